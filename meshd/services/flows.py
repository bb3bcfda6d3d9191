"""Decides which UDP conntrack entries to delete when a service or its backends change. No I/O.

A UDP flow is never closed: while a client keeps sending from one port, its conntrack entry ties it to the
same backend. Once the entry is deleted, the next datagram is load-balanced afresh.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from ipaddress import ip_address
from typing import NamedTuple

from meshd.model import Service
from meshd.plan.changes.stale_flows import ConntrackEntry
from meshd.plan.names import NAME_SERVERS
from meshd.services.elements import address_in, family
from meshd.services.spec import PortMap
from meshd.services.table import Backend
from meshd.state.readiness import Flows

LOOPBACK_V4 = 127

Target = tuple[bytes, int]
"""A backend's address and port."""

REFUSED: dict[int, Target] = {ip.version: (ip.packed, 0) for ip in map(ip_address, NAME_SERVERS)}
"""By IP version: an address and port (0) at which nothing can listen.

On an internal network, flows are sent there if their service has no active backend.
"""


class Frontend(NamedTuple):
    """A UDP port that clients send to."""

    version: int  # 4 or 6
    ip: bytes | None  # a service's address, or None for all addresses of this host
    port: int


Targets = dict[Frontend, frozenset[Target]]


def targets(
    service: Service, ports: Iterable[PortMap], backends: Sequence[Backend], *, host: bool
) -> Targets:
    """Map each of a service's UDP ports to the backends whose existing flows may continue.

    ``host`` is true if ``ports`` are published host ports, and false if they are ports of the service's
    address.
    """
    udp = [port for port in ports if port.protocol == "udp"]
    found: Targets = {}
    for ip in service.ips if udp else ():
        usable = [(each, own) for each in backends if (own := address_in(each.endpoint, family(ip)))]
        staying = [own for each, own in usable if each.flows_at(own) is Flows.KEEP]
        refused = () if any(each.address(family(ip)) for each in backends) else (REFUSED[family(ip)],)
        for port in udp:
            frontend = Frontend(family(ip), None if host else ip, port.port)
            found[frontend] = frozenset((*refused, *((own, port.target) for own in staying)))
    return found


class StaleFlows:
    """Collects changes to services' UDP ports, to find the conntrack entries that they have made stale."""

    def __init__(self) -> None:
        self._allowed: Targets = {}  # for each UDP port still in use: the backends whose flows are kept
        self._closed: Targets = {}  # for each UDP port that was removed: its former backends

    def __bool__(self) -> bool:
        return bool(self._allowed or self._closed)

    def note(self, before: Mapping[Frontend, frozenset[Target]], after: Targets) -> None:
        """Note that the backends behind a service's UDP ports have changed from ``before`` to ``after``."""
        for frontend, allowed in after.items():
            self._closed.pop(frontend, None)
            if frontend not in before or frontend in self._allowed or before[frontend] - allowed:
                self._allowed[frontend] = allowed
        for frontend in before.keys() - after.keys():
            self._allowed.pop(frontend, None)
            self._closed[frontend] = before[frontend]

    def ports(self) -> set[int]:
        """Return the destination ports of the flows that may be stale."""
        return {frontend.port for frontend in (*self._allowed, *self._closed)}

    def is_stale(self, flow: ConntrackEntry, local: Set[bytes]) -> bool:
        """Return whether a UDP flow must be deleted. ``local`` holds this host's addresses."""
        version, target = family(flow.dst), (flow.from_, flow.from_port)
        to_host = flow.dst in local or (version == 4 and flow.dst[0] == LOOPBACK_V4)
        frontend = Frontend(version, None if to_host else flow.dst, flow.dport)
        if frontend in self._allowed:
            return target not in self._allowed[frontend]
        return frontend in self._closed and (not to_host or target in self._closed[frontend])
