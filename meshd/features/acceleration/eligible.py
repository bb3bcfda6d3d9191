"""Says which networks and endpoints can be accelerated at all. No I/O."""

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.request import OPTIONS
from meshd.model import Endpoint, Network

ENCRYPTED, KUBERNETES, UNSUPPORTED = "encrypted", "kubernetes", "unsupported"

_HARMLESS_OPTIONS = {key for key, option in OPTIONS.items() if option.accelerated}


def network_exclusion_reason(network: Network) -> str:
    """Return why none of a network's endpoints is accelerated, or ""."""
    if is_encrypted(network):
        return ENCRYPTED
    # NetworkPolicy asks conntrack who opened a connection, and can be turned on at any time.
    if is_kubernetes(network):
        return KUBERNETES
    return "" if network.driver == "overlay" and network.options.keys() <= _HARMLESS_OPTIONS else UNSUPPORTED


def is_eligible(endpoint: Endpoint, network: Network | None) -> bool:
    """Return whether the records allow an endpoint's acceleration. plan.py has the further conditions."""
    if network is None or network_exclusion_reason(network):
        return False
    return kind_of(endpoint) not in (EndpointKind.GUEST, EndpointKind.HOST)
