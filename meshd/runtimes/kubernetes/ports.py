"""The ports that NetworkPolicy rules allow, and how nftables' maps hold them. No I/O."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from meshd.core.plan.elements import PROTOCOLS
from meshd.runtimes.kubernetes.protocol import NamedPort, Port

PORT_MAX = 65535
BLOCK_PORTS = 256  # a long range takes one map element for each aligned block of this size


class Ports(NamedTuple):
    """An inclusive range of one protocol's ports."""

    protocol: int  # the IP protocol number, or 0 for all protocols
    first: int = 0
    last: int = PORT_MAX

    def covers(self, other: "Ports") -> bool:
        """Return whether this range includes another. A protocol without ports has the port 0."""
        return self.protocol in (0, other.protocol) and self.first <= other.first and other.last <= self.last

    def overlaps(self, other: "Ports") -> bool:
        """Return whether two ranges have a port in common."""
        same_protocol = self.protocol == other.protocol or 0 in (self.protocol, other.protocol)
        return same_protocol and self.first <= other.last and other.first <= self.last

    def block(self) -> "Ports":
        """Return the aligned block that has the first port."""
        first = self.first - self.first % BLOCK_PORTS
        return Ports(self.protocol, first, first + BLOCK_PORTS - 1)


EVERYTHING = Ports(0)


def resolve_rule_ports(ports: tuple[Port, ...], named: Iterable[NamedPort]) -> Iterator[Ports]:
    """Yield the ports that a rule allows at a server with the ``named`` ports."""
    if not ports:
        yield EVERYTHING
    for port in ports:
        protocol = PROTOCOLS[port.protocol.lower()]
        if port.name:
            numbers = (
                each.number for each in named if (each.name, each.protocol) == (port.name, port.protocol)
            )
            yield from (Ports(protocol, number, number) for number in numbers if number)
        elif port.first:
            yield Ports(protocol, port.first, max(port.first, port.last))
        else:
            yield Ports(protocol)


def merge_ranges(ports: Iterable[Ports]) -> list[Ports]:
    """Return the fewest ranges that cover the same ports, in order."""
    found: list[Ports] = []
    for each in sorted(ports):
        if each == EVERYTHING:
            return [each]
        if found and found[-1].protocol == each.protocol and each.first <= found[-1].last + 1:
            found[-1] = found[-1]._replace(last=max(found[-1].last, each.last))
        else:
            found.append(each)
    return found


def split_for_map_elements(ranges: Iterable[Ports]) -> Iterator[Ports]:
    """Split ranges into the kinds that one map element can hold: a port, a block, a protocol, or all."""
    for each in merge_ranges(ranges):
        if each == Ports(each.protocol):
            yield each
            continue
        port = each.first
        while port <= each.last:
            single = Ports(each.protocol, port, port)
            piece = single.block() if each.covers(single.block()) else single
            yield piece
            port = piece.last + 1
