"""Decides which UDP conntrack entries to delete when a service or its backends change. No I/O.

A UDP flow is never closed: while a client keeps sending from one port, its conntrack entry ties it to the
same backend. Once the entry is deleted, the next datagram is load-balanced afresh.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.changes.stale_flows import (
    ConntrackEntry,
    bypasses_published_ports,
    is_local_address,
    is_loopback,
)
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.state.families import ip_version_of
from meshd.core.state.readiness import Flows
from meshd.features.services.balancing.elements import address_in_family
from meshd.features.services.model.table import Backend
from meshd.model import Service

Target = tuple[bytes, int]
"""A backend's address, and the port to which a frontend's first port leads."""

REFUSED: dict[int, Target] = {ip.version: (ip.packed, 0) for ip in map(ip_address, NAME_SERVERS)}
"""By IP version: an address and port (0) at which nothing can listen.

On an internal network, flows are sent there if their service has no active backend.
"""


class UdpFrontend(NamedTuple):
    """A UDP port or port range that clients send to."""

    version: int  # 4 or 6
    ip: bytes | None  # a service's address, or None for this host's addresses
    ports: (
        PortRangeMapping  # its target is 0, because a frontend stays the same if the backends' port changes
    )


Targets = dict[UdpFrontend, frozenset[Target]]


def udp_backends_by_port(
    service: Service, ports: Iterable[PortRangeMapping], backends: Sequence[Backend], *, host: bool
) -> Targets:
    """Map each of a service's UDP ports to the backends whose existing flows may continue.

    ``host`` is true if ``ports`` are published host ports, and false if they are ports of the service's
    address.
    """
    udp = [port for port in ports if port.protocol == "udp"]
    found: Targets = {}
    for ip in service.ips if udp else ():
        usable = [
            (each, own) for each in backends if (own := address_in_family(each.endpoint, ip_version_of(ip)))
        ]
        staying = [own for each, own in usable if each.existing_flow_action(own) is Flows.KEEP]
        refused = (
            () if any(each.address(ip_version_of(ip)) for each in backends) else (REFUSED[ip_version_of(ip)],)
        )
        for port in (each for each in udp if each.has_family(ip_version_of(ip))):
            frontend = UdpFrontend(ip_version_of(ip), None if host else ip, port._replace(target=0))
            found[frontend] = frozenset((*refused, *((own, port.target) for own in staying)))
    return found


class StaleUdpFlowTracker:
    """Collects changes to services' UDP ports, to find the conntrack entries that they have made stale."""

    def __init__(self) -> None:
        self._allowed: Targets = {}  # for each UDP port still in use: the backends whose flows are kept
        self._closed: Targets = {}  # for each UDP port that was removed: its former backends
        self._by_port: dict[tuple[int, bytes | None, int], list[UdpFrontend]] = {}  # built when first needed

    def __bool__(self) -> bool:
        return bool(self._allowed or self._closed)

    def note(self, before: Mapping[UdpFrontend, frozenset[Target]], after: Targets) -> None:
        """Note that the backends behind a service's UDP ports have changed from ``before`` to ``after``."""
        self._by_port = {}
        for frontend, allowed in after.items():
            self._closed.pop(frontend, None)
            if frontend not in before or frontend in self._allowed or before[frontend] - allowed:
                self._allowed[frontend] = allowed
        for frontend in before.keys() - after.keys():
            self._allowed.pop(frontend, None)
            self._closed[frontend] = before[frontend]

    def restore(self, earlier: "StaleUdpFlowTracker") -> None:
        """Take back the changes of a cleanup that has failed. Later changes to a port take precedence."""
        self._by_port = {}
        later = {*self._allowed, *self._closed}
        self._allowed |= {key: each for key, each in earlier._allowed.items() if key not in later}
        self._closed |= {key: each for key, each in earlier._closed.items() if key not in later}

    def ports(self) -> set[int]:
        """Return the destination ports of the flows that may be stale."""
        return {port for frontend in (*self._allowed, *self._closed) for port in frontend.ports.ports}

    def is_stale(self, flow: ConntrackEntry, local: Set[bytes]) -> bool:
        """Return whether a UDP flow must be deleted. ``local`` holds this host's addresses."""
        if not self._by_port:
            for each in (*self._allowed, *self._closed):  # a port that is still in use comes first
                for port in each.ports.ports:
                    self._by_port.setdefault((each.version, each.ip, port), []).append(each)
        if bypasses_published_ports(flow):
            return False
        to_host = is_local_address(flow.dst, local)
        for frontend in self._by_port.get(
            (ip_version_of(flow.dst), None if to_host else flow.dst, flow.dport), ()
        ):
            offset = flow.dport - frontend.ports.port if flow.from_port else 0
            target = flow.reply_src, flow.from_port - offset
            if not frontend.ports.has_address(flow.dst):
                continue
            if frontend in self._allowed:
                # A backend cannot answer 127.0.0.1. Such a flow began while the tables were being restored.
                return target not in self._allowed[frontend] or is_loopback(flow.reply_dst)
            if not to_host or target in self._closed[frontend]:
                return True
        return False
