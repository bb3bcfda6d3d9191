"""Finds out who has an address, and where a published port leads. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from msgspec.structs import replace

from meshd.core.plan import portranges, publish
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.plan.elements import PROTOCOL_NAMES
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import compose, pods
from meshd.core.state.names import name_and_aliases
from meshd.core.state.networks.vips import packed_vips
from meshd.features.diagnose.stopped import StoppedContainer
from meshd.features.flows.shapes import Called, Party, PartyKind
from meshd.features.services.model import lanspec
from meshd.features.services.model.table import ServiceId, ServiceTable
from meshd.model import Endpoint, EndpointId, HostId, NetworkId, text_id, text_ip
from meshd.system.agent.tables import Tables


class End(NamedTuple):
    """One end of a connection."""

    party: Party
    names: frozenset[str]  # the values of the filter ``endpoint`` that select it, in lower case
    argument: str = ""  # how to give it to `meshctl trace`
    id: bytes = b""  # of the endpoint or the host
    tracked: bool = False  # its own host counts the connections that it opens


_SOME_HOST = End(Party("host", "any host"), frozenset())


def describe_container_end(
    party: Party, origin: compose.ComposeIdentity, known_as: Iterable[str], *, expand: bool
) -> End:
    """Describe a container. Unless ``expand`` is set, it takes the name of its Compose service."""
    found = [party.name, *known_as]
    argument = party.name
    if namespace := pods.namespace_of(party.name):
        found.append(party.name.removesuffix(f".{namespace}{pods.SUFFIX}"))
        party = replace(party, kind="pod", project=namespace)
    elif origin.project and origin.service:
        found += [origin.service, f"{origin.project}/{origin.service}"]
        party = replace(party, project=origin.project)
        if not (expand or origin.one_off):
            party = replace(party, kind="compose", name=found[-1])
    return End(party, frozenset(map(str.lower, found)), argument)


def describe_stopped_container(container: StoppedContainer, *, expand: bool, one_off: bool = False) -> End:
    """Describe a stopped container."""
    party = Party("endpoint", container.name, container.network, hosts=(container.host,), stopped=True)
    origin = compose.ComposeIdentity(container.project, container.service, one_off=one_off)
    return describe_container_end(party, origin, [*container.aliases, *container.ips], expand=expand)


def describe_ended_endpoint(
    tables: Tables, endpoint: Endpoint, ended_at: float, *, expand: bool
) -> tuple[StoppedContainer, End]:
    """Describe an endpoint that has ended, in the same terms as a stopped container."""
    origin = compose.identity_from_labels(endpoint.labels)
    container = StoppedContainer(
        endpoint.name, [*endpoint.aliases], origin.project, origin.service, tables.host_name(endpoint.host),
        tables.networks.display_name(endpoint.network) or "", [*map(text_ip, endpoint.ips)], ended_at,
    )  # fmt: skip
    return container, describe_stopped_container(container, expand=expand, one_off=origin.one_off)


class Ends:
    """A copy of this host's records. Create it in the event loop, and then call ``index`` in a thread."""

    def __init__(self, tables: Tables, services: ServiceTable, *, expand: bool) -> None:
        self.me = tables.me
        self.expand = expand
        self.endpoints = dict(tables.endpoints)
        self.networks = dict(tables.networks)
        self.network_names = {id_: tables.networks.display_name(id_) or "" for id_ in self.networks}
        self.hosts = dict(tables.hosts)
        self._host_names = {id_: tables.host_name(id_) for id_ in (self.me, *self.hosts)}
        self._bare_names = {id_: tables.bare_name(id_) for id_ in self._host_names}
        self._services = dict(services)
        self._backends = services.backend_ids()
        self._holders: dict[tuple[NetworkId | None, bytes], bytes] = {}  # the id of an endpoint or a service
        self._host_at: dict[bytes, HostId] = {}
        self._own_names: dict[HostId, list[str]] = defaultdict(list)  # those of each host's own endpoints
        self._subnets: dict[NetworkId, list[tuple[bytes, bytes]]] = defaultdict(list)
        self._publishers: dict[HostId, list[EndpointId]] = defaultdict(list)
        self._lan_addresses: set[bytes] = set()
        self._published_backends: set[EndpointId] = set()
        self._vips: set[tuple[NetworkId, bytes]] = set()
        self._stopped: dict[tuple[str, str], End] = {}
        self._ambiguous: set[str] = set()  # the names that several containers have
        self._described: dict[bytes, End] = {}

    def index(self, stopped: Iterable[StoppedContainer]) -> None:
        """Build the lookup tables."""
        owners: dict[str, object] = {}
        for id_, endpoint in self.endpoints.items():
            owner = (endpoint.host, endpoint.name) if kind_of(endpoint) is EndpointKind.DOCKER else id_
            self._ambiguous |= {
                name for name in name_and_aliases(endpoint) if owners.setdefault(name, owner) != owner
            }
            for ip in endpoint.ips:
                self._holders[endpoint.network, ip] = self._holders[None, ip] = id_
            if kind_of(endpoint) is EndpointKind.HOST:
                self._own_names[endpoint.host] += [*name_and_aliases(endpoint), *map(text_ip, endpoint.ips)]
            if endpoint.published:
                self._publishers[endpoint.host].append(id_)
        for id_, service in self._services.items():
            self._holders |= {(service.network, ip): id_ for ip in service.ips}
            self._lan_addresses.update(lanspec.packed_addresses(service.lan_addresses))
            if service.published:
                self._published_backends |= self._backends[id_]
        # Hosts at different sites may have the same address, and then it means this host.
        for id_, host in sorted(self.hosts.items(), key=lambda each: each[0] == self.me):
            addresses = {host.vtep, *host.addresses, *host.nic_addresses}
            self._host_at |= dict.fromkeys(addresses - self._lan_addresses, id_)
        for id_, network in self.networks.items():
            self._vips.update((id_, ip) for ip in packed_vips(network))
            for subnet in network.subnets if network.driver in BRIDGED_DRIVERS else ():
                prefix = ip_network(subnet.cidr)
                self._subnets[id_].append((prefix[0].packed, prefix[-1].packed))
                if subnet.gateway:
                    self._host_at[ip_address(subnet.gateway).packed] = self.me
        for each in stopped:
            self._stopped |= {
                (each.network, ip): describe_stopped_container(each, expand=self.expand) for ip in each.ips
            }

    def all_ends(self) -> Iterator[End]:
        """Yield all hosts, services, endpoints and stopped containers."""
        yield from self._stopped.values()
        yield from map(self._describe, (*self._host_names, *self._services, *self.endpoints))

    def is_on(self, network: NetworkId, ip: bytes) -> bool:
        """Return whether an address is in one of a network's subnets, and is not the gateway."""
        subnets = () if ip in self._host_at else self._subnets.get(network, ())
        return any(len(ip) == len(first) and first <= ip <= last for first, last in subnets)

    def at(self, network: NetworkId, ip: bytes) -> End:
        """Describe an address, as seen from a network."""
        if id_ := self._holders.get((network, ip)) or self._host_at.get(ip):
            return self.of(id_)
        text = text_ip(ip)
        shown = self.network_names[network]
        if (network, ip) in self._vips:  # no record says which endpoint has it
            return End(Party("endpoint", text, shown), frozenset([text]), text, tracked=True)
        if self.is_on(network, ip):
            return self._stopped.get((shown, text)) or End(
                Party("unknown", text, shown), frozenset([text]), text
            )
        if id_ := self._holders.get((None, ip)):
            return self.of(id_)
        return End(Party("outside", text), frozenset([text]), text)

    def identify_caller(self, callee: EndpointId, ip: bytes) -> End:
        """Describe the source of a connection to a local endpoint."""
        network = self.networks[id_ := self.endpoints[callee].network]
        # All hosts have an overlay's gateway address, and may call a published service's backends from it.
        is_shared = callee in self._published_backends and network.driver == "overlay"
        if is_shared and text_ip(ip) in (each.gateway for each in network.subnets):
            return _SOME_HOST
        return self.at(id_, ip)

    def published_port_target(self, ip: bytes, protocol: str, port: int) -> tuple[End, int] | None:
        """Return the endpoint or service behind a port of a host's address or a LAN address, and its port."""
        host = self._host_at.get(ip, b"")
        for id_ in self._publishers.get(host, ()):
            for each in publish.parse_skipping_unknown(self.endpoints[id_].published):
                matches = PROTOCOL_NAMES[each.protocol] == protocol and each.address in (None, ip)
                if matches and 0 <= port - each.first < each.count:
                    return self.of(id_), each.inner + port - each.first
        for id_, service in self._services.items() if host or ip in self._lan_addresses else ():
            for ports in portranges.parse_skipping_unknown(service.published):
                is_open = ports.has_address(ip) and ports.has_host(self._bare_names.get(host, ""))
                if is_open and ports.protocol == protocol and port in ports.ports:
                    return self.of(id_), ports.target_port_of(port)
        return None

    def reached_as(self, id_: EndpointId, protocol: str, port: int) -> Iterator[Called]:
        """Yield an endpoint's port, and the ports of its host and of services that lead there."""
        endpoint = self.endpoints[id_]
        yield self.of(id_).party.called(f"{port}/{protocol}")
        for each in publish.parse_skipping_unknown(endpoint.published):
            if PROTOCOL_NAMES[each.protocol] == protocol and 0 <= port - each.inner < each.count:
                yield self.of(endpoint.host).party.called(f"{each.first + port - each.inner}/{protocol}")
        for service in (service for service, backends in self._backends.items() if id_ in backends):
            for ports in portranges.parse_skipping_unknown(self._services[service].ports):
                if ports.protocol == protocol and 0 <= port - ports.target < ports.size:
                    yield self.of(service).party.called(f"{ports.port + port - ports.target}/{protocol}")

    def of(self, id_: bytes) -> End:
        """Describe a service, an endpoint or a host."""
        if id_ not in self._described:
            self._described[id_] = self._describe(id_)
        return self._described[id_]

    def _describe(self, id_: bytes) -> End:
        if id_ in self._services:
            return self._describe_service(id_)
        if id_ in self.endpoints:
            return self.describe_endpoint(id_, self.endpoints[id_])
        name = self._host_names.get(id_, text_id(id_)[:8])
        addresses = [text_ip(ip) for ip, host in self._host_at.items() if host == id_]
        known_as = frozenset([name.lower(), *addresses, *self._own_names.get(id_, ())])
        return End(Party("host", name, hosts=(name,)), known_as, id=id_)

    def describe_endpoint(self, id_: EndpointId, endpoint: Endpoint) -> End:
        """Describe an endpoint, which may have ended."""
        host = self.of(endpoint.host)
        ids = [text_id(id_)[:length] for length in (8, 12, None)]
        argument = endpoint.name if endpoint.name and endpoint.name.lower() not in self._ambiguous else ids[1]
        if kind_of(endpoint) is EndpointKind.HOST:
            return host._replace(argument=argument)
        kind: PartyKind = "client" if kind_of(endpoint) is EndpointKind.CLIENT else "endpoint"
        network = self.network_names.get(endpoint.network, "")
        end = describe_container_end(
            Party(kind, endpoint.name or ids[0], network, hosts=host.party.hosts),
            compose.identity_from_labels(endpoint.labels),
            [*endpoint.aliases, *map(text_ip, endpoint.ips), *ids],
            expand=self.expand,
        )
        return end._replace(argument=argument, id=id_, tracked=endpoint.network in self._subnets)

    def _describe_service(self, id_: ServiceId) -> End:
        """Describe a service. A filter for one of its backends selects it too."""
        service = self._services[id_]
        backends = [*map(self.of, self._backends[id_])]
        projects = {each.party.project for each in backends}
        project = projects.pop() if len(projects) == 1 else service.owner.partition("/")[0]
        hosts = tuple(sorted({host for each in backends for host in each.party.hosts}))
        party = Party("service", service.name, self.network_names[service.network], project, hosts)
        full_name = f"{party.network}/{service.name}".lower()
        own = frozenset([service.name, full_name, service.owner.lower(), *map(text_ip, service.ips)])
        # A service's address is the source of a connection only if a backend has called itself.
        return End(party, own.union(*(each.names for each in backends)), service.name, tracked=True)
