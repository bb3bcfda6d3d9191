"""Published ports: ``--publish [IP:]HOSTPORT:PORT[/PROTO]``, ranges included. Decides the syntax and which two exclude
each other. Must not know any host's addresses or sockets.

0.0.0.0 and [::] stand for every address of one family, no address for every one of both."""

import ipaddress
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Generic, TypeVar

import msgspec

from meshd.config import ARRAY_MAX, PUBLISHED_PORTS_MAX
from meshd.errors import BadRequest
from meshd.model import EndpointId
from meshd.plan.elements import PROTOCOLS

PUBLISHED_RANGE_MAX = 1024  # ports of one range in a record: 0.1.0 leaves out what is longer

Owner = TypeVar("Owner")

_PORTS = r"(\d{1,5})(?:-(\d{1,5}))?"
_SYNTAX = re.compile(rf"(?:(\[[0-9a-fA-F:.]+\]|[0-9.]+):)?{_PORTS}:{_PORTS}(?:/([A-Za-z]+))?", re.ASCII)
_HINT = "[IP:]HOSTPORT:PORT[/tcp|udp|sctp], e.g. 8080:80 or 192.0.2.1:8000-8009:80-89/udp"
_NAMES = {number: name for name, number in PROTOCOLS.items()}


class Publication(msgspec.Struct, frozen=True):
    """``family``: 4, 6 or 0 for both. ``address``: packed, None for every one of the family. ``first``, ``inner``:
    the lowest port on the host and in the container, of ``count`` each. ``protocol``: IP's number."""

    family: int
    address: bytes | None
    first: int
    inner: int
    count: int
    protocol: int

    @classmethod
    def parse(cls, text: str) -> "Publication":
        """Read it. Raises BadRequest, one line."""
        match = _SYNTAX.fullmatch(text)
        if match is None:
            raise BadRequest(f"published: {text[:80]!r} is not of the form {_HINT}")
        address, first, last, inner, inner_last, named = match.groups()
        protocol = (named or "tcp").lower()  # as Docker takes it
        if protocol not in PROTOCOLS:
            raise BadRequest(f"published: {text[:80]!r}: protocol {named} is not one of tcp, udp, sctp")
        count = _count(text, int(first), int(last or first))
        if count != _count(text, int(inner), int(inner_last or inner)):
            raise BadRequest(f"published: {text[:80]!r}: the two ranges differ in length")
        if count > PUBLISHED_PORTS_MAX:
            raise BadRequest(
                f"published: {text[:80]!r}: {count} ports are more than {PUBLISHED_PORTS_MAX}",
                "an address of the underlay on the endpoint serves all ports",
            )
        family, packed = _address(text, address)
        return cls(family, packed, int(first), int(inner), count, PROTOCOLS[protocol])

    def __str__(self) -> str:
        """Write it as it is kept and shown: protocol named, ranges only where there is more than one port."""
        if self.address is not None:
            ip = ipaddress.ip_address(self.address)
            where = f"[{ip}]:" if ip.version == 6 else f"{ip}:"
        else:
            where = {0: "", 4: "0.0.0.0:", 6: "[::]:"}[self.family]
        return f"{where}{self._range(self.first)}:{self._range(self.inner)}/{_NAMES[self.protocol]}"

    def _range(self, first: int) -> str:
        return str(first) if self.count == 1 else f"{first}-{first + self.count - 1}"

    def ports(self) -> Iterator[tuple[int, int]]:
        """Yield (port on the host, port in the container)."""
        yield from zip(
            range(self.first, self.first + self.count),
            range(self.inner, self.inner + self.count),
            strict=True,
        )

    def families(self) -> tuple[int, ...]:
        """Return 4, 6 or both."""
        return (self.family,) if self.family else (4, 6)

    def clash(self, other: "Publication") -> int | None:
        """Return a port of the host that both want, or None."""
        low = max(self.first, other.first)
        if low >= min(self.first + self.count, other.first + other.count):
            return None
        if self.protocol != other.protocol or not set(self.families()) & set(other.families()):
            return None
        if self.address is not None and other.address is not None and self.address != other.address:
            return None
        return low

    def follows(self, other: "Publication") -> bool:
        """Tell whether both are one range, of which this is the end."""
        return (self.first, self.inner, self.protocol, self.family, self.address) == (
            other.first + other.count, other.inner + other.count, other.protocol, other.family, other.address
        )  # fmt: skip

    def with_more(self, ports: int) -> "Publication":
        """Return it with so many ports more at its end."""
        return msgspec.structs.replace(self, count=self.count + ports)

    def parts(self) -> "Iterator[Publication]":
        """Yield it in ranges of PUBLISHED_RANGE_MAX ports at most."""
        for start in range(0, self.count, PUBLISHED_RANGE_MAX):
            yield Publication(
                self.family, self.address, self.first + start, self.inner + start,
                min(PUBLISHED_RANGE_MAX, self.count - start), self.protocol,
            )  # fmt: skip


_STRETCH = 32
"""Publications are filed by runs of so many ports of the host: a range is in few of them, and few are in one."""


class PortIndex(Generic[Owner]):
    """Publications filed by their host ports, so that who stands against one more is found at no walk over all."""

    def __init__(self) -> None:
        self._filed: dict[tuple[int, int], dict[tuple[Owner, Publication], None]] = {}

    def add(self, owner: Owner, one: Publication) -> None:
        """File one publication."""
        for key in _stretches(one):
            self._filed.setdefault(key, {})[owner, one] = None

    def remove(self, owner: Owner, one: Publication) -> None:
        """Take one out that was added."""
        for key in _stretches(one):
            del self._filed[key][owner, one]
            if not self._filed[key]:
                del self._filed[key]

    def clashing(self, wanted: Publication) -> Iterator[tuple[Owner, Publication]]:
        """Yield who publishes a port that ``wanted`` wants too, and as what."""
        for protocol, stretch in _stretches(wanted):
            for owner, one in self._filed.get((protocol, stretch), ()):
                port = one.clash(wanted)
                if port is not None and port // _STRETCH == stretch:  # once, though both may lie in many
                    yield owner, one

    def at(self, protocol: int, port: int) -> Iterator[Publication]:
        """Yield what is published at one port of the host, on whatever address."""
        for _, one in self._filed.get((protocol, port // _STRETCH), ()):
            if one.first <= port < one.first + one.count:
                yield one


class Published(PortIndex[EndpointId]):
    """What this host's endpoints publish."""

    def __init__(self) -> None:
        super().__init__()
        self._of: dict[EndpointId, tuple[Publication, ...]] = {}

    def put(self, id_: EndpointId, texts: Iterable[str]) -> None:
        """Say what an endpoint publishes now; nothing takes it out. What cannot be read is left out."""
        for one in self._of.pop(id_, ()):
            self.remove(id_, one)
        wanted = tuple(dict.fromkeys(readable(texts)))
        if wanted:
            self._of[id_] = wanted
            for one in wanted:
                self.add(id_, one)


def readable(texts: Iterable[str]) -> Iterator[Publication]:
    """Read what a record says that is published; not what a later version wrote there and this one does not know."""
    for text in texts:
        with suppress(BadRequest):
            yield Publication.parse(text)


def shown(texts: Iterable[str]) -> list[str]:
    """Show what a record says that is published: a range that it has in parts as one."""
    found: list[str] = []
    last: Publication | None = None
    for text in texts:
        one = next(readable((text,)), None)
        if last and one and last.count % PUBLISHED_RANGE_MAX == 0 and one.follows(last):
            last = last.with_more(one.count)
            found[-1] = str(last)
        else:
            last = one
            found.append(text)
    return found


def _stretches(one: Publication) -> Iterator[tuple[int, int]]:
    last = one.first + one.count - 1
    return ((one.protocol, stretch) for stretch in range(one.first // _STRETCH, last // _STRETCH + 1))


def _count(text: str, first: int, last: int) -> int:
    if not 1 <= first <= last <= 65535:
        raise BadRequest(f"published: {text[:80]!r}: ports go from 1 to 65535, the lower one first")
    return last - first + 1


def _address(text: str, said: str | None) -> tuple[int, bytes | None]:
    if said is None:
        return 0, None
    try:
        ip = ipaddress.ip_address(said.strip("[]"))
    except ValueError:
        raise BadRequest(f"published: {text[:80]!r}: {said} is not an address") from None
    if (ip.version == 6) is not said.startswith("["):
        raise BadRequest(f"published: {text[:80]!r}: write a v6 address in [ ], a v4 one without")
    if ip.is_multicast:
        raise BadRequest(f"published: {text[:80]!r}: {ip} is not a host's address")
    if ip.version == 6 and ip.is_loopback:
        raise BadRequest(
            f"published: {text[:80]!r}: the kernel does not route ::1 to a container",
            "publish on 127.0.0.1 instead",
        )
    return ip.version, None if ip.is_unspecified else ip.packed


def joined(publications: Iterable[Publication]) -> tuple[Publication, ...]:
    """Put ports that lie side by side into one range."""
    found: list[Publication] = []
    for one in sorted(
        set(publications), key=lambda one: (one.protocol, one.family, one.address or b"", one.first)
    ):
        if found and one.follows(found[-1]):
            found[-1] = found[-1].with_more(one.count)
        else:
            found.append(one)
    return tuple(found)


def check_count(ports: int) -> None:
    """Raise BadRequest where one endpoint cannot publish so many ports."""
    if ports > PUBLISHED_PORTS_MAX:
        raise BadRequest(
            f"published: {ports} ports of one endpoint are more than {PUBLISHED_PORTS_MAX}; none was published",
            "an address of the underlay on the container (a macvlan network) serves all ports",
        )


def recorded(publications: Iterable[Publication]) -> tuple[Publication, ...]:
    """Return what one endpoint publishes as its record has it, each once. Raises BadRequest where it is too much."""
    found = tuple(dict.fromkeys(publications))
    check_count(sum(one.count for one in found))
    if len(found) > ARRAY_MAX:
        found = joined(found)
    parts = tuple(part for one in found for part in one.parts())
    if len(parts) > ARRAY_MAX:
        raise BadRequest(
            f"published: {len(parts)} ranges of ports of one endpoint are more than {ARRAY_MAX}",
            "publish ports that lie side by side, which are one range",
        )
    return parts


def parse_all(texts: Iterable[str]) -> tuple[Publication, ...]:
    """Read what one endpoint publishes. Raises BadRequest, also where two clash."""
    return apart(recorded(map(Publication.parse, texts)))


def apart(found: tuple[Publication, ...]) -> tuple[Publication, ...]:
    """Raise BadRequest where two clash, else return all."""
    before: PortIndex[None] = PortIndex()
    for one in found:
        for _, other in before.clashing(one):
            raise BadRequest(f"published: {other} and {one} both want port {one.clash(other)}")
        before.add(None, one)
    return found
