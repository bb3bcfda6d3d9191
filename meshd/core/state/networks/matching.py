"""Checks whether an existing network matches a request to create a network with the same name.

Configuration management tools repeat their requests. Values that the request leaves to the daemon match
anything, and the network may have gained subnets and labels since it was created.
"""

from collections.abc import Iterable, Mapping

from meshd.core.state.addresses.layout import parse_address
from meshd.core.state.networks.lan import LAN_DRIVERS, MODES, mode_of, parent_of, user_options
from meshd.core.state.networks.request import NetworkRequest, needs_broadcast
from meshd.core.state.networks.subnets import parse_prefix
from meshd.model import Network


def differences(network: Network, request: NetworkRequest) -> list[str]:
    """List how ``network`` differs from ``request``, in the form ``internal is yes, not no``.

    Raises BadRequest if the request has an invalid address.
    """
    if network.driver != request.driver:
        return [f"driver is {network.driver}, not {request.driver}"]
    subnets = [str(parse_prefix(text, "subnet")) for text in request.subnets]
    gateways = [str(parse_address(text, "gateway ")) for text in request.gateways]
    implied = request.driver == "overlay" and needs_broadcast(request.options)
    # Ignore IPv6 subnets that were added after the network was created: their first index is not 0.
    has_v6 = any(":" in subnet.cidr and subnet.start == 0 for subnet in network.subnets)
    pairs: dict[str, tuple[object, object]] = {
        "subnet": _compared_values([subnet.cidr for subnet in network.subnets], subnets),
        "gateway": _compared_values([subnet.gateway for subnet in network.subnets], gateways),
        "ip-range": (
            sorted(network.ip_range),
            sorted(str(parse_prefix(text, "ip-range")) for text in request.ip_range),
        ),
        "exclude": (sorted(network.exclude), sorted({str(parse_address(text)) for text in request.exclude})),
        "ipv6": (has_v6, request.ipv6 or any(":" in cidr for cidr in subnets)),
        "internal": (network.internal, request.internal),
        "host-access": (network.host_access, request.host_access),
        "broadcast": (network.broadcast, request.broadcast or implied),
        "mtu": (network.mtu, request.mtu or network.mtu),
        "vni": (network.vni, request.vni or network.vni),
        "opt": (_sorted_option_texts(user_options(network)), _sorted_option_texts(request.options)),
    }
    if request.ipv4:
        pairs["ipv4"] = any(":" not in subnet.cidr for subnet in network.subnets), True
    if network.driver in LAN_DRIVERS:
        pairs["parent"] = parent_of(network), request.parent
        pairs["mode"] = mode_of(network), request.mode or MODES[network.driver][0]
    for key, value in request.labels.items():
        pairs[f"label {key}"] = network.labels.get(key), value
    return [
        f"{key} is {_format_setting(there)}, not {_format_setting(asked)}"
        for key, (there, asked) in pairs.items()
        if there != asked
    ]


def _compared_values(there: list[str], asked: list[str]) -> tuple[list[str], list[str]]:
    """Return (actual, requested) values to compare. Both are ``there`` if it has all values in ``asked``."""
    return (there, there) if {*asked} <= {*there} else (there, asked)


def _sorted_option_texts(options: Mapping[str, str]) -> list[str]:
    return sorted(f"{key}={value}" for key, value in options.items())


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, Iterable) and not isinstance(value, str):
        return ", ".join(map(str, value)) or "none"
    return "none" if value is None else str(value)
