"""Determines the address at which other hosts reach this one.

init reports the address, and join checks it before writing any files. Without --bind, the daemon
chooses its address by the rules in meshd/core/plan/host/ownaddress.py. For the first host, this module makes
the same choice, to warn of a doubtful one. It only queries the kernel and sends no packets.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from meshctl.errors import Failed
from meshctl.params import INTERFACE, IP, ParsedParamType
from meshctl.setup.interfaces import Address, HostNetworkReader, Interface, open_host_network
from meshctl.setup.token import address_and_port

SHOW_ADDRESSES = "this host's addresses: ip -br address"
ELSEWHERE = ("192.0.0.8", "100::1")
"""Addresses that no host has (RFC 7600, RFC 6666), so only a default route matches them."""
INWARD = ("dummy", "vxlan")
"""Link kinds whose addresses other hosts cannot reach."""
PRIVATE = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
"""The prefixes for LANs and carrier-grade NAT. ``ipaddress.is_private`` differs between Python versions."""

BIND = ParsedParamType(
    "address|interface", lambda text: (INTERFACE if is_interface_name(text) else IP).parse(text)
)
"""An address of this host, or the name of the interface that has it."""


class ChosenAddress(NamedTuple):
    """The address chosen for this host, and its interface."""

    address: str
    interface: str
    others: list[str]  # this host's addresses on other interfaces, at which peers may also reach it


def is_interface_name(text: str) -> bool:
    """Return whether ``text`` is an interface name rather than an address: it has letters but no colons."""
    return ":" not in text and any(c.isalpha() for c in text)


def is_private(seed: str) -> bool:
    """Return whether the address in ADDRESS:PORT is reachable only within its own network."""
    ip, _ = address_and_port(seed)
    return any(ip in ipaddress.ip_network(prefix) for prefix in PRIVATE)


def shares_16_bit_prefix(one: str, other: str) -> bool:
    """Return whether two ADDRESS:PORT pairs share 16 bits, and so are probably in one network."""
    return address_and_port(one)[0].packed[:2] == address_and_port(other)[0].packed[:2]


def choose_first_host_address(bind: str | None) -> ChosenAddress:
    """Choose the address of a cluster's first host.

    Raises Failed if there is no clear choice, or if ``bind`` does not belong to this host.
    """
    with open_host_network() as host:
        interfaces, addresses = host.interfaces(), host.addresses()
        if bind is not None and not is_interface_name(bind):
            _check_bind_reachable(bind, addresses)
            return ChosenAddress(bind, "", [])
        addresses = [each for each in addresses if not each.at.is_loopback]
        if bind is not None:
            here = _addresses_on(bind, interfaces, addresses)
            return ChosenAddress(
                _default_route_source(here, host, here[0].ifindex) or _preferred_address(here), bind, []
            )
        offered = [each for each in addresses if each.stable and _can_reach_peers(each.ifindex, interfaces)]
        address = _default_route_source(addresses, host)
        if address is None and len({each.ifindex for each in offered}) == 1:
            address = _default_route_source(offered, host, offered[0].ifindex) or _preferred_address(offered)
    shown = {each: f"{each.at.ip} ({interfaces[each.ifindex].name})" for each in addresses}
    if address is None:
        raise Failed(
            "cannot choose this host's address: it has no default route, "
            f"and {', '.join(shown[each] for each in offered) or 'no address that others could reach'}",
            "use --bind to give the address or interface at which other hosts reach this host",
            unchanged=True,
        )
    index = next(each.ifindex for each in addresses if str(each.at.ip) == address)
    return ChosenAddress(
        address, interfaces[index].name, [shown[each] for each in offered if each.ifindex != index]
    )


def check_seeds_routable(seeds: Sequence[str], bind: str | None, port: int) -> None:
    """Raise Failed if this host's addresses or routes show that it cannot join the hosts at ``seeds``.

    ``port`` is this host's gossip port.
    """
    places = [address_and_port(seed) for seed in seeds]
    with open_host_network() as host:
        addresses = host.addresses()
        if bind is not None:
            _check_bind_address(bind, {ip.version for ip, _ in places}, addresses, host)
        own = {each.at.ip for each in addresses if not each.at.is_loopback}
        if all(ip in own and number == port for ip, number in places):
            raise Failed(
                f"the token's host is at {places[0][0]}, and so is this host: either this is the same host, "
                "or both have the same address, as virtual machines often do on their first interface",
                "on the token's host, set [gossip] bind in /etc/meshd/meshd.toml to the interface that "
                "both share, then: "
                "systemctl restart meshd; meshctl token",
                unchanged=True,
            )
        if not any(ip.is_loopback or ip in own or host.source(str(ip)) for ip, _ in places):
            those = ", ".join(str(ip) for ip, _ in places)
            what = f"this host has no route to the token's hosts: {those}"
            raise Failed(what, "see: ip route", unchanged=True)


def _check_bind_address(
    bind: str, families: set[int], addresses: Sequence[Address], host: HostNetworkReader
) -> None:
    """Raise Failed if --bind does not belong to this host, or has no address of a usable IP version.

    ``families`` holds the IP versions of the members' addresses in the token.
    """
    if is_interface_name(bind):
        own = {each.at.version for each in _addresses_on(bind, host.interfaces(), addresses)}
    else:
        _check_bind_reachable(bind, addresses)
        own = {ipaddress.ip_address(bind).version}
    if not families & own:
        what = f"--bind {bind}: the token's hosts are reached over IPv{families.pop()}"
        raise Failed(what, SHOW_ADDRESSES, unchanged=True)


def _check_bind_reachable(bind: str, addresses: Sequence[Address]) -> None:
    """Raise Failed if other hosts cannot reach this one at ``bind``."""
    ip = ipaddress.ip_address(bind)
    if ip.is_unspecified or ip.is_multicast or (ip.version == 6 and ip.is_link_local):
        what = f"--bind {bind} is not an address that other hosts can reach"
        raise Failed(what, SHOW_ADDRESSES, unchanged=True)
    if not any(each.at.ip == ip or (each.at.is_loopback and ip in each.at.network) for each in addresses):
        raise Failed(f"--bind {bind} is not an address of this host", SHOW_ADDRESSES, unchanged=True)


def _addresses_on(
    name: str, interfaces: Mapping[int, Interface], addresses: Sequence[Address]
) -> list[Address]:
    """Return the addresses of an interface and of its bridge or bond. Raises Failed if there are none."""
    indexes: list[int] = []
    index = next((index for index, each in interfaces.items() if name in (each.name, *each.altnames)), 0)
    while index in interfaces and index not in indexes:
        indexes.append(index)
        index = interfaces[index].master
    here = [each for each in addresses if each.ifindex in indexes and not each.at.is_loopback]
    if not here:
        what = "has no address" if indexes else "is not an interface of this host"
        raise Failed(f"--bind {name}: {name} {what}", SHOW_ADDRESSES, unchanged=True)
    return here


def _default_route_source(
    addresses: Sequence[Address], host: HostNetworkReader, index: int = 0
) -> str | None:
    """Return the default route's source address. A non-zero ``index`` limits this to that ifindex.

    A temporary address is replaced by the stable address in the same subnet.
    """
    for elsewhere in ELSEWHERE:
        source = host.source(elsewhere, index)
        for found in addresses:
            if str(found.at.ip) == source:
                network = (found.ifindex, found.at.network)
                return _preferred_address(
                    [found, *(a for a in addresses if (a.ifindex, a.at.network) == network)]
                )
    return None


def _preferred_address(addresses: Sequence[Address]) -> str:
    return str(next((each for each in addresses if each.stable), addresses[0]).at.ip)


def _can_reach_peers(index: int, interfaces: Mapping[int, Interface]) -> bool:
    """Return whether an interface can lead to other hosts. A bridge that connects only containers cannot."""
    interface = interfaces[index]
    bridged = {each.master for each in interfaces.values() if each.kind not in ("veth", "tun", "vxlan")}
    is_inner_bridge = interface.kind == "bridge" and index not in bridged
    return interface.name != "lo" and interface.kind not in INWARD and not is_inner_bridge
