"""Describes the packets that acceleration takes past a netfilter hook, as classes for the proof. No I/O.

Every fact here is an assumption of the proof. When in doubt, leave a field unknown.
"""

import functools
import operator
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network
from itertools import product
from socket import IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from typing import Any, NamedTuple

from meshd.core.plan import marks, names
from meshd.system.kernel.firewall.rulewalk import HEADER_GAPS

PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = range(5)
STATES = {"invalid": 1, "established": 2, "related": 4, "new": 8, "untracked": 64}  # as `ct state` loads them
IFNAMSIZ, NF_IP_PRI_CONNTRACK = 16, -200

Subnet = IPv4Network | IPv6Network


class Bounds(NamedTuple):
    """Some bytes, of which each bit may be unknown. Such a bit is 0 in ``low`` and 1 in ``high``."""

    low: bytes = b""
    high: bytes = b""

    def cut(self, start: int, size: int) -> "Bounds":
        """Return a slice. The bytes beyond the end are unknown."""
        end = start + size
        return Bounds(self.low[start:end].ljust(size, b"\0"), self.high[start:end].ljust(size, b"\xff"))

    def join(self, other: "Bounds") -> "Bounds":
        """Return these bytes, followed by the other's."""
        return Bounds(self.low + other.low, self.high + other.high)

    def equals(self, value: bytes) -> bool | None:
        """Return whether the bytes have a value, or None if that depends on the unknown bits."""
        if self.low == self.high:
            return self.low == value
        low, high, wanted = map(int.from_bytes, (*self, value))
        return None if wanted & low == low and wanted | high == high else False

    def within(self, first: bytes, last: bytes) -> bool | None:
        """Return whether the bytes are in a range, or None if that depends on the unknown bits."""
        if self.high < first or self.low > last:
            return False
        return True if first <= self.low and self.high <= last else None


def exactly(value: bytes) -> Bounds:
    """Return bytes that are fully known."""
    return Bounds(value, value)


def covering(values: Sequence[bytes]) -> Bounds:
    """Return the bits that some values of equal length have in common."""
    numbers = [*map(int.from_bytes, values)]
    low, high = (functools.reduce(merge, numbers) for merge in (operator.and_, operator.or_))
    return Bounds(low.to_bytes(len(values[0])), high.to_bytes(len(values[0])))


def host_order(number: int) -> Bounds:
    """Return a 32-bit number as the kernel stores it in a register."""
    return exactly(number.to_bytes(4, sys.byteorder))


class Device(NamedTuple):
    """A packet's input or output device. None is unknown."""

    name: Bounds | None = None
    ifindex: Bounds | None = None


def device(name: str, ifindex: int) -> Device:
    """Describe a device with a known name and index."""
    return Device(exactly(name.encode().ljust(IFNAMSIZ, b"\0")), host_order(ifindex))


_NO_DEVICE = device("", 0)
_BRIDGE_PORT = Device(covering([names.VETH.encode(), names.VXLAN.encode()]).cut(0, IFNAMSIZ))
_OWN_MARKS = Bounds(bytes(4), (marks.ALL | marks.GUARDED).to_bytes(4, sys.byteorder))


class Packets(NamedTuple):
    """A class of packets at one hook. None is unknown."""

    owner: str  # the bridge's name, or "" for the tunnel
    header: Bounds | None = None  # the IP header
    protocol: int | None = None
    state: str | None = None  # a key of STATES
    port: int | None = None  # the destination port
    into: Device = Device()
    out: Device = Device()
    mark: Bounds | None = None
    from_host: bool | None = None  # the source address is this host's
    to_host: bool | None = None  # the destination address is this host's


class PacketClasses:
    """The classes at one hook. A subset of them is an integer, with one bit for each class.

    ``version`` is their IP version at an IP hook, and otherwise 0.
    """

    def __init__(self, classes: Iterable[Packets], version: int = 0) -> None:
        self._classes = [*classes]
        self._groups: dict[str, dict[Any, int]] = {}
        self.version = version
        self.all = (1 << len(self._classes)) - 1

    def by(self, field: str) -> dict[Any, int]:
        """Return the subset that has each value of a field, such as "state" or "into.name"."""
        if field not in self._groups:
            groups = self._groups[field] = defaultdict(int)
            for number, value in enumerate(map(operator.attrgetter(field), self._classes)):
                groups[value] |= 1 << number
        return self._groups[field]


def bridged_packets(
    owner: str, subnets: Sequence[Subnet], hook: int, bridge: Device | None
) -> Iterator[Packets]:
    """Yield the classes within a network's subnets of one IP version.

    br_netfilter shows ``bridge`` to the IP hooks. Pass None for the bridge's own hooks, which see its ports.

    All states occur: conntrack sees every packet without acceleration, but with it only some, as untracked
    ones. That also applies to ICMP errors. The mark is unknown, because a frame keeps its VXLAN packet's.
    """
    seen = _BRIDGE_PORT if bridge is None else bridge
    devices = {PREROUTING: (seen, _NO_DEVICE), FORWARD: (seen, seen), POSTROUTING: (Device(), seen)}
    if hook not in devices:
        return
    addresses = [Bounds(each.network_address.packed, each.broadcast_address.packed) for each in subnets]
    for source, destination in product(addresses, repeat=2):
        for protocol in (IPPROTO_TCP, IPPROTO_UDP, IPPROTO_ICMP if len(source.low) == 4 else IPPROTO_ICMPV6):
            header = _ip_header(source, destination, protocol)
            for state in STATES:
                yield Packets(owner, header, protocol, state, None, *devices[hook], None, False, False)


def tunnelled_packets(
    nic: Device, vtep: bytes, peers: Iterable[Bounds], port: int, hook: int, priority: int
) -> Iterator[Packets]:
    """Yield the classes of VXLAN packets between this host and its peers, as one chain sees them."""
    states = ["new", "established"]
    if hook in (PREROUTING, OUTPUT) and priority <= NF_IP_PRI_CONNTRACK:
        states.append("invalid")  # the state of every packet that conntrack has not seen yet
    own = exactly(vtep)
    for peer, state in product(peers, states):
        if hook in (PREROUTING, INPUT):  # a device below the NIC may have set a mark
            header = _ip_header(peer, own, IPPROTO_UDP)
            yield Packets("", header, IPPROTO_UDP, state, port, nic, _NO_DEVICE, None, False, True)
        elif hook in (OUTPUT, POSTROUTING):
            header = _ip_header(own, peer, IPPROTO_UDP)
            yield Packets("", header, IPPROTO_UDP, state, port, Device(), nic, _OWN_MARKS, True, False)


@functools.lru_cache(1024)
def _ip_header(source: Bounds, destination: Bounds, protocol: int) -> Bounds:
    """Return a header without options or extension headers. The programs take no other."""
    before, after = (Bounds().cut(0, size) for size in HEADER_GAPS[len(source.low)])
    return before.join(exactly(bytes([protocol]))).join(after).join(source).join(destination)
