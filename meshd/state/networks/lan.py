"""What a request for a macvlan or ipvlan network must say, and the options that it becomes. Such a network is an
existing LAN: its subnet and gateway are the LAN's, and hosts may route them. Each host checks its own devices
(plan/host/parents.py)."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from meshd.errors import BadRequest, Conflict
from meshd.model import Network, NetworkId
from meshd.state.addresses.layout import RANGE_FIRST

MODES = {"macvlan": ("bridge", "private", "vepa", "passthru"), "ipvlan": ("l2", "l3", "l3s")}
"""The modes of each driver as ip-link(8) calls them, the default first."""

LAN_DRIVERS = tuple(MODES)
OWN_MAC_MODES = ("bridge", "private", "vepa")
"""Modes in which an endpoint has a MAC of its own; in the others its device has its parent's."""

IPVLAN_HOST_ACCESS = "ipvlan-host-access"
"""An option that the daemon sets. Versions that cannot give a host an ipvlan do not know it, so they leave the
network alone."""

SHIM_MODES = ("bridge", "vepa", *MODES["ipvlan"])
"""Modes in which the host's own device reaches the endpoints on the same parent: by the kernel, or by a
switch that sends frames back."""

ROUTED_MODES = ("l3", "l3s")
"""Modes without ARP: the default route names the device alone."""

NAME_MAX_BYTES = 15  # of an interface; its alternative names may have 127
PARENT = re.compile(r"[^\s/:%]{1,127}")
VLAN = re.compile(r"(?P<base>.+)\.(?P<number>[0-9]{1,4})")
VLAN_MAX = 4094


def article(driver: str) -> str:
    """Put the right article before a driver's name."""
    return f"an {driver}" if driver[0] in "aeiou" else f"a {driver}"


def mode_of(network: Network) -> str:
    """Return the mode that a macvlan or ipvlan network's devices have."""
    return network.options.get("mode") or MODES[network.driver][0]


def shares_parents_mac(network: Network) -> bool:
    """Return whether a network's endpoints have their parent's MAC instead of their own."""
    return network.driver in LAN_DRIVERS and mode_of(network) not in OWN_MAC_MODES


def is_routed(network: Network) -> bool:
    """Return whether a network is an ipvlan network in mode l3 or l3s."""
    return network.driver in LAN_DRIVERS and mode_of(network) in ROUTED_MODES


def parent_of(network: Network) -> str | None:
    """Return the parent that was named; None: each host takes its default route's device."""
    return network.options.get("parent")


def own_lan(driver: str, parent: str | None, *, host_access: bool) -> str | None:
    """Return the parent that tells a network's LAN from others, which may have the same subnet. None where each
    host chooses the parent, or where hosts have routes to the network's addresses."""
    return parent if driver in LAN_DRIVERS and not host_access else None


def vlan_of(parent: str) -> tuple[str, int] | None:
    """Read ``eth0.10`` as (eth0, 10); None for a name that is no VLAN sub-interface's."""
    found = VLAN.fullmatch(parent)
    if found is None or not 1 <= int(found["number"]) <= VLAN_MAX:
        return None
    return found["base"], int(found["number"])


def plan_options(
    driver: str,
    parent: str | None,
    mode: str | None,
    subnets: Sequence[str],
    options: Mapping[str, str],
    on_parent: Callable[[str], Iterable[tuple[NetworkId, Network]]],
) -> dict[str, str]:
    """Check what only these drivers know and return the network's options. ``on_parent``: returns the networks
    that name a parent. Raises BadRequest, and Conflict where the parent is used in another mode."""
    if driver not in LAN_DRIVERS:
        for flag, value in (("parent", parent), ("mode", mode)):
            if value is not None:
                raise BadRequest(
                    f"{article(driver)} network has no {flag}",
                    f"leave --{flag} out, or use -d macvlan or -d ipvlan",
                )
        return dict(options)
    if mode is not None and mode not in MODES[driver]:
        raise BadRequest(f"{driver} has no mode {mode[:80]!r}", f"one of {', '.join(MODES[driver])}")
    if parent is not None and (not PARENT.fullmatch(parent) or parent in (".", "..")):
        raise BadRequest(
            f"parent {parent[:80]!r} cannot be an interface's name",
            "see `ip link` for its names: no /, : or space",
        )
    if parent == "lo":
        raise BadRequest("parent lo is the loopback device, which is on no LAN", "name the network card")
    if not subnets:
        raise BadRequest(
            f"{article(driver)} network needs the LAN's own subnet",
            "--subnet, with --gateway for the LAN's router and --ip-range for the part that nobody else gives out",
        )
    mode = mode or MODES[driver][0]
    if parent is not None:
        _check_parent(driver, parent, mode, on_parent(parent))
    told = {"mode": mode} | ({} if parent is None else {"parent": parent})
    return {**options, **told}


def asked_options(network: Network) -> dict[str, str]:
    """Return the options that were asked for. Raises BadRequest for a mode that there is not."""
    if network.driver not in LAN_DRIVERS:
        return {key: value for key, value in network.options.items() if key != RANGE_FIRST}
    if mode_of(network) not in MODES[network.driver]:
        raise BadRequest(f"{network.driver} has no mode {mode_of(network)[:80]!r}")
    derived = ("mode", "parent", RANGE_FIRST, IPVLAN_HOST_ACCESS)
    return {key: value for key, value in network.options.items() if key not in derived}


def _check_parent(driver: str, parent: str, mode: str, others: Iterable[tuple[NetworkId, Network]]) -> None:
    """Refuse a parent in another mode: one device has one mode. Networks without a named parent are checked on
    each host."""
    for _, other in others:
        if other.driver in LAN_DRIVERS and (other.driver, mode_of(other)) != (driver, mode):
            raise Conflict(
                f"parent {parent} is used in {other.driver} mode {mode_of(other)} by network {other.name}",
                "one device carries one mode: use the same, or another parent",
            )
