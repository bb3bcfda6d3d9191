"""Which services have each LAN address, and how many of them this host can serve. No I/O."""

from collections.abc import Callable, Iterator, Mapping, Set

from meshd.core.plan import portranges
from meshd.core.state.families import ip_version_of
from meshd.features.services import lancheck
from meshd.features.services.balancing.publishing import PublishedPorts
from meshd.features.services.model import lanspec
from meshd.features.services.model.table import ServiceId, ServiceTable
from meshd.model import HostId


class ServicesByLanAddress(Mapping[bytes, Set[ServiceId]]):
    """Maps each packed LAN address to the services that have it."""

    def __init__(self, me: HostId, table: ServiceTable, publishing: PublishedPorts) -> None:
        self._me = me
        self._table = table
        self._publishing = publishing
        self._services: dict[bytes, set[ServiceId]] = {}
        self._addresses: dict[ServiceId, tuple[bytes, ...]] = {}
        self.listeners: list[Callable[[], None]] = []
        """Called when a service that has or had a LAN address has changed, or its backends have."""
        table.listeners.append(self._service_changed)
        for id_ in table:
            self._service_changed(id_)

    def __getitem__(self, ip: bytes) -> Set[ServiceId]:
        return self._services[ip]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._services)

    def __len__(self) -> int:
        return len(self._services)

    def served(self, ip: bytes) -> tuple[int, bool]:
        """Count the address's services for which this host has an open port and reaches a ready backend.

        Also return whether one of those backends is on this host.
        """
        count = 0
        local = False
        for id_ in self.get(ip, ()):
            if any(each.has_address(ip) for each in self._publishing.forwarded(id_)):
                ready = (each for each in self._table.backends(id_) if each.state == "ready")
                hosts = {each.endpoint.host for each in ready if each.address(ip_version_of(ip))}
                count = count + bool(hosts)
                local = local or self._me in hosts
        return count, local

    async def translates_port(self, asked: lancheck.Port) -> bool:
        """Return whether this host leads its containers' calls to a port straight to a service."""
        ip, protocol, port = asked
        ranges = (each for id_ in self._table for each in self._publishing.forwarded(id_))
        return ip in self._publishing.lan_ips and any(
            each.protocol == protocol and port in each.ports and each.has_address(ip) for each in ranges
        )

    def published_udp_ports(self, ip: bytes) -> set[int]:
        """Return the UDP ports that the address's services publish on it."""
        ranges = (
            each
            for id_ in self.get(ip, ())
            for each in portranges.parse_skipping_unknown(self._table[id_].published)
        )
        return {
            port for each in ranges if each.protocol == "udp" and each.has_address(ip) for port in each.ports
        }

    def _service_changed(self, id_: ServiceId) -> None:
        service = self._table.get(id_)
        before = self._addresses.pop(id_, ())
        after = lanspec.packed_addresses(service.lan_addresses) if service else ()
        for ip in {*before} - {*after}:
            self._services[ip].remove(id_)
            if not self._services[ip]:
                del self._services[ip]
        for ip in after:
            self._services.setdefault(ip, set()).add(id_)
            self._addresses[id_] = after
        for listener in self.listeners if before or after else ():
            listener()
