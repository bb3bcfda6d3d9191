"""Validates requests for macvlan and ipvlan networks, and converts them to options.

Such a network is an existing LAN. It has the LAN's subnet and gateway, so hosts may already have routes to
it. Each host checks its own parent interface (plan/host/parents.py).
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_network

from meshd.core.state.addresses.layout import RANGE_FIRST
from meshd.errors import BadRequest, Conflict
from meshd.model import Network, NetworkId

MODES = {"macvlan": ("bridge", "private", "vepa", "passthru"), "ipvlan": ("l2", "l3", "l3s")}
"""Each driver's modes as ip-link(8) names them, with the default first."""

LAN_DRIVERS = tuple(MODES)
OWN_MAC_MODES = ("bridge", "private", "vepa")
"""The macvlan modes in which an endpoint has its own MAC. In all other modes it has the parent NIC's."""

IPVLAN_HOST_ACCESS = "ipvlan-host-access"
"""The daemon adds this option to ipvlan networks with --host-access, so that unsafe peers refuse them."""

SHIM_MODES = ("bridge", "vepa", *MODES["ipvlan"])
"""Modes in which the host can reach the endpoints through a macvlan or ipvlan device on the same parent.

The frames are delivered either by the kernel or by a switch that reflects them.
"""

ROUTED_MODES = ("l3", "l3s")
"""The ipvlan modes without ARP, in which a container's default route has a device but no gateway."""

NAME_MAX_BYTES = 15  # the longest interface name; an alternative name (altname) may have 127 bytes
PARENT = re.compile(r"[^\s/:%]{1,127}")
VLAN = re.compile(r"(?P<base>.+)\.(?P<number>[0-9]{1,4})")
VLAN_MAX = 4094


def driver_with_article(driver: str) -> str:
    """Prefix a driver's name with "a" or "an"."""
    return f"an {driver}" if driver[0] in "aeiou" else f"a {driver}"


def mode_of(network: Network) -> str:
    """Return the mode that a macvlan or ipvlan network's devices have."""
    return network.options.get("mode") or MODES[network.driver][0]


def shares_parents_mac(network: Network) -> bool:
    """Return whether a network's endpoints have the parent interface's MAC instead of their own."""
    return network.driver in LAN_DRIVERS and mode_of(network) not in OWN_MAC_MODES


def is_ipvlan_l3(network: Network) -> bool:
    """Return whether a network is an ipvlan network in mode l3 or l3s."""
    return network.driver in LAN_DRIVERS and mode_of(network) in ROUTED_MODES


def parent_of(network: Network) -> str | None:
    """Return a network's parent interface, or None if each host uses the interface of its default route."""
    return network.options.get("parent")


def subnet_scope_parent(driver: str, parent: str | None, *, host_access: bool) -> str | None:
    """Return ``parent`` if a network's subnet need only be unique among the networks on that interface.

    Returns None if the subnet must be unique among all networks. That is the case if each host chooses its
    own parent interface, or if hosts have routes to the network's addresses.
    """
    return parent if driver in LAN_DRIVERS and not host_access else None


def parse_vlan_name(parent: str) -> tuple[str, int] | None:
    """Parse ``eth0.10`` as (eth0, 10). Returns None if the name is not that of a VLAN sub-interface."""
    found = VLAN.fullmatch(parent)
    if found is None or not 1 <= int(found["number"]) <= VLAN_MAX:
        return None
    return found["base"], int(found["number"])


def build_lan_options(
    driver: str,
    parent: str | None,
    mode: str | None,
    subnets: Sequence[str],
    options: Mapping[str, str],
    on_parent: Callable[[str], Iterable[tuple[NetworkId, Network]]],
) -> dict[str, str]:
    """Validate the settings specific to macvlan and ipvlan, and return the network's options.

    ``on_parent`` returns the networks that specify a given parent. Raises BadRequest, or Conflict if the
    parent is already used in another mode.
    """
    if driver not in LAN_DRIVERS:
        for flag, value in (("parent", parent), ("mode", mode)):
            if value is not None:
                raise BadRequest(
                    f"{driver_with_article(driver)} network has no {flag}",
                    f"omit --{flag}, or use -d macvlan or -d ipvlan",
                )
        return dict(options)
    if mode is not None and mode not in MODES[driver]:
        raise BadRequest(f"{driver} has no mode {mode[:80]!r}", f"one of {', '.join(MODES[driver])}")
    if parent is not None and (not PARENT.fullmatch(parent) or parent in (".", "..")):
        raise BadRequest(
            f"parent {parent[:80]!r} is not a valid interface name",
            "`ip link` lists the interfaces; a name cannot contain /, : or a space",
        )
    if parent == "lo":
        raise BadRequest(
            "parent lo is the loopback device, which is not connected to a LAN",
            "specify a network interface on the LAN",
        )
    if not subnets:
        raise BadRequest(
            f"{driver_with_article(driver)} network needs the LAN's own subnet",
            "pass --subnet, with --gateway for the LAN's router and --ip-range for addresses that nothing "
            "else on the LAN assigns",
        )
    mode = mode or MODES[driver][0]
    if parent is not None:
        _check_parent_mode(driver, parent, mode, on_parent(parent))
    told = {"mode": mode} | ({} if parent is None else {"parent": parent})
    return {**options, **told}


def needs_ip_range(driver: str, mode: str | None) -> bool:
    """Return whether a network shares its subnets with other machines. In modes l3 and l3s it has its own."""
    return driver in LAN_DRIVERS and mode not in ROUTED_MODES


def subnets_without_range(subnets: Sequence[str], ip_range: Sequence[str]) -> tuple[str, ...]:
    """Return the subnets that lack a range. IPv6 addresses follow the IPv4 range, if the network has IPv4."""
    deciding = [cidr for cidr in subnets if ":" not in cidr] or subnets
    starts = [ip_network(text).network_address for text in ip_range]
    return tuple(cidr for cidr in deciding if not any(start in ip_network(cidr) for start in starts))


def check_ip_range(network: Network, ip_range: Sequence[str]) -> None:
    """Raise BadRequest unless the user has said which addresses of a LAN a new network may assign.

    Probing an address is not enough, because a machine that is switched off does not answer.
    """
    if not needs_ip_range(network.driver, network.options.get("mode")):
        return
    if missing := subnets_without_range([subnet.cidr for subnet in network.subnets], ip_range):
        raise BadRequest(
            f"network {network.name} needs an --ip-range in {missing[0]}, or a container could take the "
            "address of a machine that is switched off; nothing was created",
            "set --ip-range (in a file, ip_range) to a block outside the router's DHCP pool in which no "
            f"machine has a fixed address; if no other machine uses the subnet, set it to {missing[0]}",
        )


def user_options(network: Network) -> dict[str, str]:
    """Return the options that the user gave, without derived ones. Raises BadRequest for an unknown mode."""
    if network.driver not in LAN_DRIVERS:
        return {key: value for key, value in network.options.items() if key != RANGE_FIRST}
    if mode_of(network) not in MODES[network.driver]:
        raise BadRequest(f"{network.driver} has no mode {mode_of(network)[:80]!r}")
    derived = ("mode", "parent", RANGE_FIRST, IPVLAN_HOST_ACCESS)
    return {key: value for key, value in network.options.items() if key not in derived}


def _check_parent_mode(
    driver: str, parent: str, mode: str, others: Iterable[tuple[NetworkId, Network]]
) -> None:
    """Raise Conflict if another network uses the parent in a different mode.

    Networks without a configured parent are checked on each host instead.
    """
    for _, other in others:
        if other.driver in LAN_DRIVERS and (other.driver, mode_of(other)) != (driver, mode):
            raise Conflict(
                f"parent {parent} is used in {other.driver} mode {mode_of(other)} by network {other.name}",
                "a parent interface supports only one mode: use the same mode, or another parent",
            )
