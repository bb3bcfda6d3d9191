"""Parses published ports (``--publish [IP:]HOSTPORT:PORT[/PROTO]``, with ranges) and detects conflicts.

0.0.0.0 and [::] mean all addresses of one family. Omitting the address means all addresses of both. This
module does not depend on any host's addresses or sockets.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Generic, TypeVar

import msgspec

from meshd.config import ARRAY_MAX, PUBLISHED_PORTS_MAX
from meshd.core.plan.elements import PROTOCOL_NAMES, PROTOCOLS
from meshd.core.state.indexed import pop_nested
from meshd.errors import BadRequest
from meshd.model import EndpointId

PUBLISHED_RANGE_MAX = 1024  # the most ports per range in a record; a longer range takes several

Owner = TypeVar("Owner")

_PORTS = r"(\d{1,5})(?:-(\d{1,5}))?"
_SYNTAX = re.compile(rf"(?:(\[[0-9a-fA-F:.]+\]|[0-9.]+):)?{_PORTS}:{_PORTS}(?:/([A-Za-z]+))?", re.ASCII)
_HINT = "[IP:]HOSTPORT:PORT[/tcp|udp|sctp], e.g. 8080:80 or 192.0.2.1:8000-8009:80-89/udp"


class PublishedPortRange(msgspec.Struct, frozen=True):
    """A published port or range of ports."""

    family: int  # 4, 6, or 0 for both
    address: bytes | None  # the packed host address; None for all addresses of the family
    first: int  # the first port on the host
    inner: int  # the first port in the container
    count: int  # the number of ports
    protocol: int  # the IP protocol number

    @classmethod
    def parse(cls, text: str) -> "PublishedPortRange":
        """Parse one ``--publish`` value. Raises BadRequest with a one-line message."""
        match = _SYNTAX.fullmatch(text)
        if match is None:
            raise BadRequest(f"published: {text[:80]!r} is not of the form {_HINT}")
        address, first, last, inner, inner_last, named = match.groups()
        protocol = (named or "tcp").lower()  # case-insensitive, as in Docker
        if protocol not in PROTOCOLS:
            raise _invalid_port_error(text, f"protocol {named} is not one of tcp, udp, sctp")
        count = _port_range_size(text, int(first), int(last or first))
        if count != _port_range_size(text, int(inner), int(inner_last or inner)):
            raise _invalid_port_error(text, "the two ranges differ in length")
        if count > PUBLISHED_PORTS_MAX:
            hint = "to expose all ports, give the endpoint an address on the underlay"
            raise _invalid_port_error(text, f"{count} ports exceed the limit of {PUBLISHED_PORTS_MAX}", hint)
        family, packed = _parse_host_address(text, address)
        return cls(family, packed, int(first), int(inner), count, PROTOCOLS[protocol])

    def __str__(self) -> str:
        """Return the canonical text, such as ``8080:80/tcp``, which records store and commands show."""
        if self.address is not None:
            ip = ipaddress.ip_address(self.address)
            where = f"[{ip}]:" if ip.version == 6 else f"{ip}:"
        else:
            where = {0: "", 4: "0.0.0.0:", 6: "[::]:"}[self.family]
        ports = f"{self._format_range(self.first)}:{self._format_range(self.inner)}"
        return f"{where}{ports}/{PROTOCOL_NAMES[self.protocol]}"

    def _format_range(self, first: int) -> str:
        return str(first) if self.count == 1 else f"{first}-{first + self.count - 1}"

    def ports(self) -> Iterator[tuple[int, int]]:
        """Yield (port on the host, port in the container)."""
        return enumerate(range(self.inner, self.inner + self.count), self.first)

    def families(self) -> tuple[int, ...]:
        """Return 4, 6 or both."""
        return (self.family,) if self.family else (4, 6)

    def clash(self, other: "PublishedPortRange") -> int | None:
        """Return a host port that both publications need, or None."""
        low = max(self.first, other.first)
        if low >= min(self.first + self.count, other.first + other.count):
            return None
        if self.protocol != other.protocol or not set(self.families()) & set(other.families()):
            return None
        if self.address is not None and other.address is not None and self.address != other.address:
            return None
        return low

    def continues_range(self, other: "PublishedPortRange") -> bool:
        """Return whether this range continues ``other``, so that the two can be merged."""
        return (self.first, self.inner, self.protocol, self.family, self.address) == (
            other.first + other.count, other.inner + other.count, other.protocol, other.family, other.address
        )  # fmt: skip

    def extended_by(self, ports: int) -> "PublishedPortRange":
        """Return a copy whose range is extended by ``ports`` ports."""
        return msgspec.structs.replace(self, count=self.count + ports)

    def parts(self) -> "Iterator[PublishedPortRange]":
        """Split the range into ranges of at most PUBLISHED_RANGE_MAX ports."""
        for start in range(0, self.count, PUBLISHED_RANGE_MAX):
            count = min(PUBLISHED_RANGE_MAX, self.count - start)
            first = self.first + start
            inner = self.inner + start
            yield PublishedPortRange(self.family, self.address, first, inner, count, self.protocol)


_STRETCH = 32
"""The number of consecutive host ports that share one bucket of a PortIndex.

It is chosen so that a port range spans few buckets, and a bucket holds few ranges.
"""


class PortIndex(Generic[Owner]):
    """A lookup table of published ports by host port, to find conflicts without scanning all of them."""

    def __init__(self) -> None:
        self._buckets: dict[tuple[int, int], dict[tuple[Owner, PublishedPortRange], None]] = {}

    def add(self, owner: Owner, one: PublishedPortRange) -> None:
        """Add a published port or port range to the lookup table."""
        for key in _index_buckets(one):
            self._buckets.setdefault(key, {})[owner, one] = None

    def remove(self, owner: Owner, one: PublishedPortRange) -> None:
        """Remove a published port or port range that was added earlier."""
        for key in _index_buckets(one):
            pop_nested(self._buckets, key, (owner, one))

    def clashing(self, wanted: PublishedPortRange) -> Iterator[tuple[Owner, PublishedPortRange]]:
        """Yield the published port ranges that conflict with ``wanted``, each with its owner."""
        for protocol, stretch in _index_buckets(wanted):
            for owner, one in self._buckets.get((protocol, stretch), ()):
                port = one.clash(wanted)
                # Two ranges may overlap in several buckets. Report the conflict once, in the first of those.
                if port is not None and port // _STRETCH == stretch:
                    yield owner, one

    def at(self, protocol: int, port: int) -> Iterator[PublishedPortRange]:
        """Yield the published port ranges that cover a host port, on any address."""
        for _, one in self._buckets.get((protocol, port // _STRETCH), ()):
            if one.first <= port < one.first + one.count:
                yield one


class LocalPublishedPorts(PortIndex[EndpointId]):
    """The ports that this host's endpoints publish."""

    def __init__(self) -> None:
        super().__init__()
        self._of: dict[EndpointId, tuple[PublishedPortRange, ...]] = {}

    def put(self, id_: EndpointId, texts: Iterable[str]) -> None:
        """Replace an endpoint's published ports with those in ``texts``, skipping any that do not parse."""
        for one in self._of.pop(id_, ()):
            self.remove(id_, one)
        wanted = tuple(dict.fromkeys(parse_skipping_unknown(texts)))
        if wanted:
            self._of[id_] = wanted
            for one in wanted:
                self.add(id_, one)


def parse_skipping_unknown(texts: Iterable[str]) -> Iterator[PublishedPortRange]:
    """Parse a record's published ports, skipping any in a newer syntax that this version does not know."""
    for text in texts:
        with suppress(BadRequest):
            yield PublishedPortRange.parse(text)


def display_ports(texts: Iterable[str]) -> list[str]:
    """Format a record's published ports for display, merging ranges that were split for storage."""
    found: list[str] = []
    last: PublishedPortRange | None = None
    for text in texts:
        one = next(parse_skipping_unknown((text,)), None)
        if last and one and last.count % PUBLISHED_RANGE_MAX == 0 and one.continues_range(last):
            last = last.extended_by(one.count)
            found[-1] = str(last)
        else:
            last = one
            found.append(text)
    return found


def _index_buckets(one: PublishedPortRange) -> Iterator[tuple[int, int]]:
    last = one.first + one.count - 1
    return ((one.protocol, stretch) for stretch in range(one.first // _STRETCH, last // _STRETCH + 1))


def _invalid_port_error(text: str, why: str, hint: str = "") -> BadRequest:
    return BadRequest(f"published: {text[:80]!r}: {why}", hint)


def _port_range_size(text: str, first: int, last: int) -> int:
    if not 1 <= first <= last <= 65535:
        raise _invalid_port_error(text, "ports must be from 1 to 65535, with the lower port of a range first")
    return last - first + 1


def _parse_host_address(text: str, said: str | None) -> tuple[int, bytes | None]:
    if said is None:
        return 0, None
    try:
        ip = ipaddress.ip_address(said.strip("[]"))
    except ValueError:
        raise _invalid_port_error(text, f"{said} is not an address") from None
    if (ip.version == 6) is not said.startswith("["):
        raise _invalid_port_error(text, "write an IPv6 address in [ ], and an IPv4 address without brackets")
    if ip.is_multicast:
        raise _invalid_port_error(text, f"{ip} is not a host's address")
    if ip.version == 6 and ip.is_loopback:
        raise _invalid_port_error(
            text, "the kernel does not route ::1 to a container", "publish on 127.0.0.1 instead"
        )
    return ip.version, None if ip.is_unspecified else ip.packed


def merge_adjacent(publications: Iterable[PublishedPortRange]) -> tuple[PublishedPortRange, ...]:
    """Merge adjacent ports into ranges."""
    found: list[PublishedPortRange] = []
    for one in sorted(
        set(publications), key=lambda one: (one.protocol, one.family, one.address or b"", one.first)
    ):
        if found and one.continues_range(found[-1]):
            found[-1] = found[-1].extended_by(one.count)
        else:
            found.append(one)
    return tuple(found)


def check_port_count_limit(ports: int) -> None:
    """Raise BadRequest if ``ports`` is more than one endpoint may publish."""
    if ports > PUBLISHED_PORTS_MAX:
        raise BadRequest(
            f"published: {ports} ports on one endpoint exceed the limit of {PUBLISHED_PORTS_MAX}; none was "
            "published",
            "to expose all ports, give the container an address on the underlay (a macvlan network)",
        )


def normalize_for_storage(publications: Iterable[PublishedPortRange]) -> tuple[PublishedPortRange, ...]:
    """Return an endpoint's published ports in the form in which its record stores them, without duplicates.

    Raises BadRequest if there are too many ports or ranges.
    """
    found = tuple(dict.fromkeys(publications))
    check_port_count_limit(sum(one.count for one in found))
    if len(found) > ARRAY_MAX:
        found = merge_adjacent(found)
    parts = tuple(part for one in found for part in one.parts())
    if len(parts) > ARRAY_MAX:
        raise BadRequest(
            f"published: {len(parts)} port ranges on one endpoint exceed the limit of {ARRAY_MAX}",
            "publish consecutive ports, which count as one range",
        )
    return parts


def parse_all(texts: Iterable[str]) -> tuple[PublishedPortRange, ...]:
    """Parse all of an endpoint's --publish values. Raises BadRequest if one is invalid or two conflict."""
    return check_disjoint(normalize_for_storage(map(PublishedPortRange.parse, texts)))


def check_disjoint(found: tuple[PublishedPortRange, ...]) -> tuple[PublishedPortRange, ...]:
    """Return ``found`` unchanged, or raise BadRequest if two of its port ranges need the same host port."""
    before: PortIndex[None] = PortIndex()
    for one in found:
        for _, other in before.clashing(one):
            raise BadRequest(f"published: {other} and {one} both use port {one.clash(other)}")
        before.add(None, one)
    return found
