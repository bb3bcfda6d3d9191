"""Chooses the address that this host uses to talk to its peers.

The kernel is asked which source address it would use (``Source``), so routes and policy rules are respected.

A host keeps using the same address while any of its interfaces has it, because peers know the host by that
address. If the interface loses the address, meshd waits for it to get one again. It does not fall back to a
default route on another interface, which might send overlay traffic into a network that must never see it.

The interface's remaining address may be a floating one, such as keepalived's. The host then uses it only as a
fallback, until it has an address of its own again (``leave_fallback``).
"""

import ipaddress
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from meshd.core.state.families import ip_version_of
from meshd.errors import ConfigError

ELSEWHERE = (ipaddress.ip_address("192.0.0.8").packed, ipaddress.ip_address("100::1").packed)
"""Addresses that no host has (RFC 7600, RFC 6666), so only a default route matches them."""
SEE = "`ip address` lists this host's addresses"
REBIND = "set gossip.bind to another address or interface and run `systemctl restart meshd`"

Source = Callable[[bytes, str], bytes | None]
"""Returns the kernel's source address for a destination, through the named interface or any ("").

Returns None if there is no route, or if the destination is this host.
"""


class LocalAddress(NamedTuple):
    """An address of this host."""

    ip: bytes
    prefix: int
    nic: str  # the name of its interface
    here: bool = False  # the address is on the interface that gossip.bind names, or that meshd last used
    lasting: bool = True  # the address is neither temporary nor deprecated
    outward: bool = True  # the address's interface leads to other hosts
    leased: bool = False  # the address has a lifetime, as those from DHCP and SLAAC do

    @property
    def has_subnet(self) -> bool:
        """Whether the prefix is shorter than /32 or /128."""
        return self.prefix < 8 * len(self.ip)

    @property
    def network(self) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
        """The network that the address is in."""
        return ipaddress.ip_network((self.ip, self.prefix), strict=False)

    @property
    def loopback(self) -> bool:
        """Whether this is a loopback address."""
        return ipaddress.ip_address(self.ip).is_loopback


class AddressCriteria(msgspec.Struct, frozen=True):
    """The settings and history from which this host chooses its address for gossip and VXLAN."""

    bind: str | None = None  # the address or interface that the operator configured
    family: int = 0  # 4, 6, or 0 for either
    before: bytes = b""  # the address used so far, if known
    nic: str = ""  # the interface of the address used so far, if known
    seeds: tuple[bytes, ...] = ()  # packed addresses of the seed hosts
    peers: tuple[bytes, ...] = ()  # packed addresses of known peers
    waited: bool = False  # meshd has waited long enough for the interface used so far to regain an address
    additional: tuple[bytes, ...] = ()  # the addresses that the host had at the same time as ``before``
    lost: bytes = b""  # if ``before`` is a fallback, the address that it replaced

    @property
    def address(self) -> bytes:
        """Return the gossip.bind setting as a packed address, or b"" if it is unset or names an interface."""
        try:
            return ipaddress.ip_address(self.bind or "").packed
        except ValueError:
            return b""


def choose(wanted: AddressCriteria, held: Sequence[LocalAddress], source: Source) -> bytes:
    """Return the address to use. Raises ConfigError if none is available or the operator has to choose."""
    if wanted.address:
        if all(each.ip != wanted.address for each in held):
            raise ConfigError(
                f"gossip.bind: no interface of this host has {wanted.bind}",
                f"{SEE}; assign that address to an interface, or {REBIND}",
            )
        return wanted.address
    family = wanted.family or (ip_version_of(wanted.before) if wanted.before else 0)
    held = [each for each in held if family in (0, ip_version_of(each.ip)) and not each.loopback]
    if any(each.ip == wanted.before and (each.here or not wanted.bind) for each in held):
        return wanted.before
    others = (*wanted.seeds, *wanted.peers)
    if here := [each for each in held if each.here]:
        return _choose_address_on_nic(others, here, source)
    kind = f"IPv{family} address" if family else "address"
    if wanted.bind:
        raise ConfigError(
            f"gossip.bind: this host has no interface {wanted.bind} with an {kind}",
            f"{SEE}; assign it an address, or {REBIND}",
        )
    if not (wanted.before and wanted.nic):
        return _choose_initial(wanted, held, source, kind)
    if wanted.waited:
        for other, way in _source_per_destination(others, held, source):
            if ipaddress.ip_address(other) in way.network:
                return way.ip
    raise ConfigError(
        f"{wanted.nic} no longer has an {kind}",
        f"assign it an address, or {REBIND}",
    )


def leave_fallback(
    chosen: bytes, wanted: AddressCriteria, held: Sequence[LocalAddress]
) -> tuple[bytes, bytes]:
    """Replace the result of ``choose`` if it is only a fallback, and the host has its own address again.

    Returns the address to use, and the next value of ``wanted.lost``.
    """
    here = {each.ip: each for each in held if each.here and len(each.ip) == len(chosen)}
    current = here.get(chosen)
    lost = wanted.lost or wanted.before
    if current is None or current.leased or lost in (b"", chosen):
        return chosen, b""
    may_float = chosen in wanted.additional or not current.has_subnet or not current.lasting
    if not (wanted.lost or may_float):
        return chosen, b""
    if lost in here and here[lost].lasting and not _floats_beside(here[lost], current):
        return lost, b""
    for other in here.values():
        if other.lasting and _floats_beside(current, other):
            return other.ip, b""
    return chosen, lost


def _floats_beside(address: LocalAddress, own: LocalAddress) -> bool:
    """Return whether ``address`` looks like a floating address, and ``own`` like the host's own one."""
    if address.leased:
        return False
    same_subnet = own.network.overlaps(address.network)
    if address.has_subnet:
        return own.leased and same_subnet
    return own.leased or (own.has_subnet and same_subnet)


def peer_on_other_subnet(
    address: bytes, held: Iterable[LocalAddress], peers: Iterable[bytes]
) -> tuple[bytes, LocalAddress] | None:
    """Find a peer on the subnet of a local interface that does not have this host's gossip ``address``.

    Returns the peer and this host's address on that subnet, or None. Packets to such a peer leave through the
    other interface, while the peer's packets are sent to ``address``.
    """
    own = [each.network for each in held if each.ip == address]
    nic = next((each.nic for each in held if each.ip == address), "")
    others = [(each.network, each) for each in held if each.lasting and each.outward and each.nic != nic]
    for peer in peers if others else ():
        ip = ipaddress.ip_address(peer)
        if not any(ip in network for network in own):
            for network, other in others:
                if ip in network:
                    return peer, other
    return None


def _choose_initial(
    wanted: AddressCriteria, held: Sequence[LocalAddress], source: Source, kind: str
) -> bytes:
    """Choose the address of a host that no peer knows yet.

    In order of preference: its own address in the seed list, the source address towards another host, the
    default route's source address, or an address of its only interface.
    """
    for seed in wanted.seeds:
        if any(each.ip == seed for each in held):
            return seed
    for _, way in _source_per_destination((*wanted.seeds, *wanted.peers, *ELSEWHERE), held, source):
        return way.ip
    offered = [each for each in held if each.lasting and each.outward]
    if len({each.nic for each in offered}) == 1:
        return _choose_address_on_nic((), offered, source)
    if not offered:
        raise ConfigError(f"gossip.bind: this host has no {kind} that other hosts could reach", SEE)
    those = ", ".join(f"{ipaddress.ip_address(each.ip)} ({each.nic})" for each in offered)
    raise ConfigError(
        f"gossip.bind: cannot choose an address because this host has no default route; it has {those}",
        "set gossip.bind to the address at which the other hosts reach this host, or to its interface",
    )


def _choose_address_on_nic(others: Iterable[bytes], held: Sequence[LocalAddress], source: Source) -> bytes:
    for _, way in _source_per_destination((*others, *ELSEWHERE), held, source, held[0].nic):
        return way.ip
    return next((each.ip for each in held if each.lasting), held[0].ip)


def _source_per_destination(
    destinations: Iterable[bytes], held: Sequence[LocalAddress], source: Source, nic: str = ""
) -> Iterator[tuple[bytes, LocalAddress]]:
    """Yield each destination that has a route, with the source address to use.

    A temporary address (RFC 8981) is replaced by a stable one from the same subnet.
    """
    by_ip = {each.ip: each for each in held}
    for destination in destinations:
        found = by_ip.get(source(destination, nic) or b"")
        if found is None:
            continue
        beside = [each for each in held if (each.nic, each.network) == (found.nic, found.network)]
        yield destination, next((each for each in (found, *beside) if each.lasting), found)
