"""Gives the name server the names and addresses of services (dns.zone.ServiceNames). No I/O."""

from collections.abc import Sequence

from meshd.core.plan import portranges
from meshd.features.services.model.table import Backend, ServiceId, ServiceTable, service_id
from meshd.model import NetworkId


class DnsNames:
    """Looks services up by name and by address."""

    def __init__(self, table: ServiceTable) -> None:
        self._table = table
        self._name_keys: dict[ServiceId, list[tuple[NetworkId, bytes]]] = {}
        self._at: dict[tuple[NetworkId, bytes], ServiceId] = {}
        # The services that have just moved. Their new address is withheld until this host's kernel has it,
        # because conntrack would never translate a connection that began earlier.
        self.unprogrammed: set[ServiceId] = set()
        table.listeners.append(self._reindex_service)
        for id_ in table:
            self._reindex_service(id_)

    def addresses(self, network: NetworkId, name: str) -> Sequence[bytes]:
        """Return a service's virtual IP addresses, or nothing if the network has no such service."""
        service = self._table.named(network, name) if name.isascii() else None
        if service is None:
            return ()
        former = [ip for ip in service.ips if ip in service.former_ips]
        if not former:
            return service.ips
        if service_id(network, name) in self.unprogrammed:
            return former
        # A new IP family waits for the end of the move, because only the backends that have moved have it.
        return [ip for ip in service.ips if ip not in former and len(ip) in map(len, former)] or former

    def backends(self, network: NetworkId, name: str) -> Sequence[Backend]:
        """Return an existing service's backends."""
        return self._table.backends(service_id(network, name))

    def ports(self, network: NetworkId, name: str) -> Sequence[tuple[int, int, str]]:
        """Return each port of an existing service, with the backends' port and the protocol.

        A range counts as its first port, because a record for each of its ports would not fit into a reply.
        """
        ranges = portranges.parse_skipping_unknown(self._table[service_id(network, name)].ports)
        return [(each.port, each.target, each.protocol) for each in ranges]

    def is_foreign(self, network: NetworkId, name: str, project: str) -> bool:
        """Return whether an existing service belongs to other Compose projects than ``project``."""
        return self._table.is_foreign(service_id(network, name), project)

    def on(self, network: NetworkId) -> list[str]:
        """Return the names of a network's services."""
        return [each.name for each in self._table.on(network).values()]

    def name_at(self, network: NetworkId, ip: bytes) -> str:
        """Return the name of the service with this address, or ""."""
        id_ = self._at.get((network, ip))
        return "" if id_ is None else self._table[id_].name

    def _reindex_service(self, id_: ServiceId) -> None:
        for place in self._name_keys.pop(id_, ()):
            if self._at.get(place) == id_:
                del self._at[place]
        if (service := self._table.get(id_)) is not None:
            self._name_keys[id_] = [(service.network, ip) for ip in service.ips]
            self._at.update(dict.fromkeys(self._name_keys[id_], id_))
