"""The option `kubernetes`, which makes an overlay meet the Kubernetes network model.

It implies host access on every host, also on one without pods, and leaves the translation of Service
addresses to kube-proxy (plan/firewall.py). It is an option and not a field of the record, so that a host that
does not know it refuses the network instead of running pods whose Services fail.
"""

from meshd.model import Network

OPTION = "kubernetes"
DRIVERS = ("overlay",)


def is_kubernetes(network: Network) -> bool:
    """Return whether a network was created with --kubernetes."""
    return OPTION in network.options
