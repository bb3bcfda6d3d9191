"""Parses the ports of a service: ``--port 80:8000`` and ``--publish 192.0.2.0/24:8080-8089:80-89``. No I/O.

Records store these values as text. Versions of meshd without addresses, ranges or hosts (``8080:80@a,b``)
cannot parse these forms and skip the whole value, so they leave the port closed instead of open everywhere.
They could not parse ``@*`` either, so records keep that apart, in ``Service.everywhere``.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import NamedTuple

from meshd.core.plan import portadvice
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.publish import PublishedPortRange
from meshd.errors import BadRequest

PORT_HIGHEST = 65_535
PROTOCOLS = {"tcp": 6, "udp": 17}
FORMS = {
    "port": "PORT[:BACKEND_PORT][/udp], such as 80:8000, 53/udp or 10000-10099/udp",
    "publish": "[ADDRESS:]HOST_PORT[:PORT][/udp][@HOST,...|@*], such as 8080:80, 10.0.0.0/24:5432:5432, "
    "[fd00::1]:80:80 or 80:80@host1,host2",
}
EVERYWHERE = "@*"

Subnet = IPv4Network | IPv6Network

_WHERE = r"\[[0-9A-Fa-f:.]+(?:/[0-9]{1,3}\]|\](?:/[0-9]{1,3})?)|[0-9]+\.[0-9.]+(?:/[0-9]{1,2})?"
_PORTS = r"([0-9]{1,5})(?:-([0-9]{1,5}))?"
_HOSTS = r"\*|[\w.-]+(?:,[\w.-]+)*"
_SYNTAX = re.compile(rf"(?:({_WHERE}):)?{_PORTS}(?::{_PORTS})?(?:/([A-Za-z]+))?(?:@({_HOSTS}))?")


class PortRangeMapping(NamedTuple):
    """Maps consecutive service ports to backend ports or, if published, host ports to service ports."""

    port: int  # the first port that clients call
    target: int  # the port that ``port`` leads to
    protocol: str  # "tcp" or "udp"
    size: int = 1  # the number of ports
    where: Subnet | None = None  # a published port is open only on the hosts' addresses in this subnet
    hosts: tuple[str, ...] = ()  # the sorted names of the hosts on which it is open; empty for all hosts
    everywhere: bool = False  # the user has said all hosts, which includes any that joins (withheld.py)

    def __str__(self) -> str:
        ports = f"{self._format_range(self.port)}:{self._format_range(self.target)}"
        hosts = f"@{','.join(self.hosts)}" if self.hosts else ""
        return f"{self._prefix()}{ports}/{self.protocol}{EVERYWHERE if self.everywhere else hosts}"

    def called(self) -> str:
        """Describe what clients call, as in "8080/tcp" or "192.0.2.1:8080-8089/tcp"."""
        return f"{self._prefix()}{self._format_range(self.port)}/{self.protocol}"

    @property
    def ports(self) -> range:
        """The ports that clients call."""
        return range(self.port, self.port + self.size)

    @property
    def is_plain_single_port(self) -> bool:
        """Whether this is a single port without an address or hosts, which every version understands."""
        return self.size == 1 and self.where is None and not self.hosts

    def target_port_of(self, port: int) -> int:
        """Return the port that one of ``ports`` leads to."""
        return self.target + port - self.port

    def has_family(self, version: int) -> bool:
        """Return whether the ports are open on any address of an IP version."""
        return self.where is None or self.where.version == version

    def has_host(self, name: str) -> bool:
        """Return whether the ports are open on the host of this name."""
        return not self.hosts or name in self.hosts

    def has_address(self, ip: bytes) -> bool:
        """Return whether the ports are open on a packed address, provided that a host has it."""
        if self.where is None:
            return True
        first, last = self.addresses(self.where.version)
        return len(ip) == len(first) and first <= ip <= last

    def addresses(self, version: int) -> tuple[bytes, bytes]:
        """Return the lowest and the highest packed address on which the ports are open."""
        if self.where is not None:
            return self.where.network_address.packed, self.where.broadcast_address.packed
        length = 4 if version == 4 else 16
        return bytes(length), b"\xff" * length

    def shared(self, other: "PortRangeMapping") -> range:
        """Return the ports that both ranges need on the same address of the same host."""
        apart = self.where is not None and other.where is not None and not self.where.overlaps(other.where)
        apart |= bool(self.hosts) and not any(map(other.has_host, self.hosts))
        if apart or self.protocol != other.protocol:
            return range(0)
        return range(max(self.port, other.port), min(self.ports.stop, other.ports.stop))

    def common(self, other: "PortRangeMapping") -> "PortRangeMapping | None":
        """Return the ports, addresses and hosts that both ranges lead to the same targets, if any."""
        shared = self.shared(other)
        if not shared or self.target_port_of(shared[0]) != other.target_port_of(shared[0]):
            return None
        where = other.where if self.covers_addresses_of(other) else self.where
        hosts = tuple(filter(other.has_host, self.hosts)) or other.hosts
        target = self.target_port_of(shared[0])
        everywhere = self.everywhere and other.everywhere
        return PortRangeMapping(shared[0], target, self.protocol, len(shared), where, hosts, everywhere)

    def covers(self, other: "PortRangeMapping") -> bool:
        """Return whether this range has all ports, addresses and hosts of ``other``."""
        has_hosts = all(map(self.has_host, other.hosts)) if other.hosts else not self.hosts
        has_hosts &= self.everywhere or not other.everywhere
        return has_hosts and len(self.shared(other)) == other.size and self.covers_addresses_of(other)

    def covers_addresses_of(self, other: "PortRangeMapping") -> bool:
        """Return whether this range is open on every address on which ``other`` is."""
        if other.where is None:
            return self.where is None
        return all(map(self.has_address, other.addresses(other.where.version)))

    def without(self, ports: Set[int]) -> Iterator["PortRangeMapping"]:
        """Yield the parts of the range that remain if ``ports`` are left out."""
        first = self.port
        for stop in (*sorted(port for port in ports if port in self.ports), self.ports.stop):
            if first < stop:
                yield self._replace(port=first, target=self.target_port_of(first), size=stop - first)
            first = stop + 1

    def on_all_addresses(self) -> PublishedPortRange:
        """Return the same ports in the form that a PortIndex takes."""
        return PublishedPortRange(0, None, self.port, self.target, self.size, PROTOCOLS[self.protocol])

    def clash(self, other: PublishedPortRange) -> int | None:
        """Return a host port that both this range and an endpoint's published range need, or None."""
        meets = any(map(self.has_family, other.families()))
        if not meets or (other.address is not None and not self.has_address(other.address)):
            return None
        return self.on_all_addresses().clash(other)

    def _format_range(self, first: int) -> str:
        return str(first) if self.size == 1 else f"{first}-{first + self.size - 1}"

    def _prefix(self) -> str:
        if self.where is None:
            return ""
        is_address = self.where.prefixlen in (0, self.where.max_prefixlen)
        text = self.where.network_address if is_address else self.where
        return f"[{text}]:" if self.where.version == 6 else f"{text}:"


def parse(option: str, text: str) -> PortRangeMapping:
    """Parse a value of the option "port" or "publish". Raises BadRequest."""
    match = _SYNTAX.fullmatch(text)
    if match is None or ((match[1] or match[7]) and option != "publish"):
        hint = portadvice.port_syntax_hint(text) or f"write it as {FORMS[option]}"
        raise BadRequest(f"{option}: {text[:80]!r} is not a valid port", hint)
    what = f"{option}: {text[:80]!r}"
    protocol = (match[6] or "tcp").lower()
    if protocol not in PROTOCOLS:
        raise BadRequest(f"{what}: the protocol must be tcp or udp")
    ports = _parse_port_range(what, match[2], match[3])
    targets = _parse_port_range(what, match[4], match[5]) if match[4] else ports
    if len(ports) != len(targets):
        raise BadRequest(f"{what}: the two ranges differ in length", "map each port to a port of its own")
    where = _parse_subnet(what, match[1]) if match[1] else None
    everywhere = match[7] == "*"
    hosts = tuple(sorted({*match[7].split(",")})) if match[7] and not everywhere else ()
    return PortRangeMapping(ports[0], targets[0], protocol, len(ports), where, hosts, everywhere)


@functools.lru_cache(1024)
def parse_skipping_unknown(texts: tuple[str, ...]) -> tuple[PortRangeMapping, ...]:
    """Parse the ports in a service's record, skipping any that only a newer meshd can read."""
    found = []
    for text in texts:
        with suppress(BadRequest):
            found.append(parse("publish", text))
    return tuple(found)


def map_to_backend_ports(
    published: PortRangeMapping, ports: Iterable[PortRangeMapping]
) -> list[PortRangeMapping]:
    """Map a published range's host ports to the backends' ports, given the service's own ``ports``.

    The result has one range for each of ``ports`` that the published range leads to.
    """
    found = []
    called = published._replace(port=published.target)
    for own in ports:
        if shared := called.shared(own):
            port = published.port + shared[0] - published.target
            found.append(
                published._replace(port=port, target=own.target_port_of(shared[0]), size=len(shared))
            )
    return found


def _parse_port_range(what: str, first: str, last: str | None) -> range:
    low = int(first)
    high = int(last or first)
    if not (0 < low <= PORT_HIGHEST and 0 < high <= PORT_HIGHEST):
        raise BadRequest(f"{what}: a port is a number from 1 to {PORT_HIGHEST}")
    if high < low:
        raise BadRequest(f"{what}: a range starts with its lower port")
    return range(low, high + 1)


def _parse_subnet(what: str, text: str) -> Subnet:
    bare = text.replace("[", "").replace("]", "")
    try:
        given = ip_interface(bare)
    except ValueError:
        raise BadRequest(f"{what}: {bare} is not an address or a subnet") from None
    ip = given.ip
    subnet = given.network
    if (ip.version == 6) != text.startswith("["):
        raise BadRequest(f"{what}: an IPv4 address takes no brackets")
    if ip != subnet.network_address:
        raise BadRequest(
            f"{what}: {bare} has host bits set", f"write the address {ip} or the subnet {subnet}"
        )
    if ip.is_unspecified and subnet.num_addresses == 1:  # as in Docker: every address of this family
        return subnet.supernet(new_prefix=0)
    if subnet.is_multicast or getattr(ip, "ipv4_mapped", None):
        raise BadRequest(f"{what}: {bare} is not a host's address")
    if subnet.num_addresses == 1 and str(ip) in NAME_SERVERS:
        raise BadRequest(f"{what}: {bare} is reserved for meshd's name server", "choose a host's address")
    if ip.version == 6 and (subnet.is_loopback or subnet.is_link_local):
        hint = "publish on 127.0.0.1, or on another address of the host"
        raise BadRequest(f"{what}: the kernel does not route {bare} to a container", hint)
    return subnet
