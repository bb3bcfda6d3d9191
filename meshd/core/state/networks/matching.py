"""Decides whether an existing network fits a request, for `create`, `apply`, Docker, podman and Compose.

Configuration management tools repeat their requests. Values that the request leaves to the daemon match
anything, and the network may have gained labels and subnets, or retired subnets, since it was created.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from meshd.core.state.addresses.layout import QUOTED_MAX_CHARS, parse_address
from meshd.core.state.networks import encrypted
from meshd.core.state.networks.lan import LAN_DRIVERS, MODES, mode_of, parent_of, user_options
from meshd.core.state.networks.request import (
    OPTIONS,
    NetworkRequest,
    check_options,
    needs_broadcast,
    option_value,
)
from meshd.core.state.networks.retired import all_subnets, outside_retired
from meshd.core.state.networks.subnets import parse_prefix
from meshd.core.state.networks.switches import parse_on_off
from meshd.errors import BadRequest
from meshd.model import Network


def differences(
    network: Network, request: NetworkRequest, only: Collection[str] | None = None
) -> dict[str, str]:
    """Return how ``network`` differs from ``request``, as in ``{"mtu": "mtu is 1450, not 1400"}``.

    With ``only``, just the settings with these names are compared, and the network may exclude further
    addresses. Raises BadRequest for an invalid request or an unknown name.
    """
    if network.driver != request.driver and (only is None or "driver" in only):
        return {"driver": f"driver is {network.driver}, not {request.driver}"}
    if only is None:
        check_options(dict(request.options.items() - user_options(network).items()), network.driver)
    pairs = _setting_pairs(network, request, exact=only is None)
    found = {}
    for name in pairs if only is None else only:
        if name not in pairs:
            raise BadRequest(f"unknown setting {name[:QUOTED_MAX_CHARS]!r}", f"known: {', '.join(pairs)}")
        there, asked = pairs[name]
        if there != asked:
            found[name] = f"{name} is {_format_setting(there)}, not {_format_setting(asked)}"
    return found


def encryption_hint(network: Network, request: NetworkRequest) -> str:
    """Return advice if a request and an existing network disagree about encryption, or else ""."""
    choice = request.options.get(encrypted.OPTION)
    if choice == "no" and encrypted.is_encrypted(network):
        return "encryption cannot be turned off: omit the setting, or use another network"
    if choice == "yes" and network.driver == "overlay" and not encrypted.is_encrypted(network):
        return f"to encrypt the existing network: {encrypted.update_command(network)}"
    return ""


def is_option_equal(key: str, one: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Return whether two sets of options agree on ``key``, in any spelling or by its default."""
    return _normalised(key, option_value(one, key)) == _normalised(key, option_value(other, key))


def _normalised(key: str, text: str) -> object:
    if key in OPTIONS and (parse_list := OPTIONS[key].parse_list):
        with suppress(BadRequest):
            return {item for word in text.split(",") for item in parse_list(word)}
    is_on = parse_on_off(text or "yes")
    return text if is_on is None else is_on


def _setting_pairs(
    network: Network, request: NetworkRequest, *, exact: bool
) -> dict[str, tuple[object, object]]:
    """Return the actual and the requested value of each setting. They are equal if the setting fits."""
    subnets = [str(parse_prefix(text, "subnet")) for text in request.subnets]
    gateways = [str(parse_address(text, "gateway ")) for text in request.gateways]
    ranges = outside_retired(network, (str(parse_prefix(text, "ip-range")) for text in request.ip_range))
    excluded = (
        sorted(outside_retired(network, network.exclude)),
        sorted(outside_retired(network, {str(parse_address(text)) for text in request.exclude})),
    )
    implied = exact and network.driver == "overlay" and needs_broadcast(request.options)
    wants_v6 = request.ipv6 or any(":" in cidr for cidr in subnets)
    # A request need not mention IPv6 subnets that were added later: their first index is not 0.
    has_v6 = any(":" in subnet.cidr and (wants_v6 or subnet.start == 0) for subnet in network.subnets)
    known = all_subnets(network)
    pairs: dict[str, tuple[object, object]] = {
        "driver": (network.driver, request.driver),
        "subnet": _compared_values([subnet.cidr for subnet in known], subnets),
        "gateway": _compared_values([subnet.gateway for subnet in known], gateways),
        "ip-range": _compared_ranges(network, ranges),
        "exclude": excluded if exact else _compared_values(*excluded),
        "ipv6": (has_v6, wants_v6),
        "internal": (network.internal, request.internal),
        "host-access": (network.host_access, request.host_access),
        "broadcast": (network.broadcast, request.broadcast or implied),
        "mtu": (network.mtu, request.mtu or network.mtu),
        "vni": (network.vni, request.vni or network.vni),
    }
    if request.ipv4:
        pairs["ipv4"] = any(":" not in subnet.cidr for subnet in network.subnets), True
    if network.driver in LAN_DRIVERS:
        pairs["parent"] = parent_of(network), request.parent
        pairs["mode"] = mode_of(network), request.mode or MODES[network.driver][0]
    elif not exact:
        pairs["parent"] = None, request.parent
        pairs["mode"] = None, request.mode
    for key in (*OPTIONS, *user_options(network), *request.options):
        default = OPTIONS[key].default if key in OPTIONS and OPTIONS[key].values else None
        there = network.options.get(key, default)
        fits = is_option_equal(key, network.options, request.options)
        fits |= key == encrypted.OPTION and key not in request.options  # the daemon chooses
        pairs[f"option {key}"] = there, there if fits else request.options.get(key, default)
    for key, value in request.labels.items():
        pairs[f"label {key}"] = network.labels.get(key), value
    return pairs


def _compared_values(there: list[str], asked: list[str]) -> tuple[list[str], list[str]]:
    """Return (actual, requested) values to compare. Both are ``there`` if it has all values in ``asked``."""
    return (there, there) if {*asked} <= {*there} else (there, asked)


def _compared_ranges(network: Network, asked: Collection[str]) -> tuple[list[str], list[str]]:
    """Return (actual, requested) ranges to compare. A whole subnet as the range is the same as none."""
    there = sorted(outside_retired(network, network.ip_range))
    differing = {*there} ^ {*asked}
    return there, there if differing <= {subnet.cidr for subnet in network.subnets} else sorted(asked)


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, Iterable) and not isinstance(value, str):
        return ", ".join(map(str, value)) or "none"
    return "none" if value is None else str(value) or "empty"
