"""The option `kubernetes`, which makes an overlay meet the Kubernetes network model.

It implies host access on every host, also on one without pods, and leaves the translation of Service
addresses to kube-proxy (plan/firewall.py). It is an option because earlier versions refuse a network with an
unknown option. They would ignore an unknown field of the record, and run pods whose Services fail.
"""

from meshd.model import Network

OPTION = "kubernetes"


def is_kubernetes(network: Network) -> bool:
    """Return whether a network was created with --kubernetes."""
    return OPTION in network.options
