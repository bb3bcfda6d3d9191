"""Decides which names belong to the cluster, and what their records are. No I/O.

meshd is authoritative below mesh.internal and for the reverse names of its subnets. For a short name (NAME or
NAME.NETWORK, without that domain), it answers only A and AAAA queries, and relays other types.
"""

import functools
import ipaddress
import re
import struct
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from meshd.core.state import pods, readiness
from meshd.core.state.compose import Reserved, ShortNameMatches, is_reserved_project_name, resolve_short_name
from meshd.core.state.labels import Labels
from meshd.core.state.names import Names, parent_domains
from meshd.features.dns import message
from meshd.features.dns.message import NOERROR, NXDOMAIN, Answer
from meshd.model import Endpoint, EndpointId, Network, NetworkId

DOMAIN = "mesh.internal"
"""The top-level domain ``internal`` is reserved for private use (ICANN, 2024)."""

TTL_S = 5
NEGATIVE_TTL_S = 1  # short, because clients often ask for a container just before it starts

# all.NAME and tasks.NAME list the replicas of NAME. For a service, all.NAME has only active backends.
ALL, TASKS = "all", "tasks"

_SUFFIX = f".{DOMAIN}"
_ADDRESS_BYTES = {message.A: 4, message.AAAA: 16}
# An SRV name is SERVICE or _PORT._PROTOCOL.SERVICE. The name between them, _PROTOCOL.SERVICE, has no records.
_SRV_NAME = re.compile(r"(?:(?:_(?P<port>[0-9]{1,5})\.)?_(?P<protocol>tcp|udp)\.)?(?P<service>.*)", re.DOTALL)
_SRV = struct.Struct(">HHH")  # priority, weight, port
_BACKEND_LABEL = re.compile(r"[0-9a-f]+(-[0-9a-f]+){3,7}")  # what _backend_label returns
_APEX = message.pack_name(DOMAIN)
_SOA = _APEX + b"\x0ahostmaster" + _APEX + struct.pack(">5I", 1, 3600, 600, 86400, NEGATIVE_TTL_S)


class QuerySender(NamedTuple):
    """Everything about the sender of a query that the answer depends on."""

    networks: tuple[NetworkId, ...]  # the client sees the names of these networks
    # The client has only internal networks, so its queries are not relayed: they could leak data.
    internal: bool = False
    namespace: str = ""  # the Kubernetes namespace, if the client is a pod
    search: tuple[str, ...] = ()  # search domains that the client tries before the bare name, as ".example"
    project: str = ""  # the Compose project, if the client has one
    reserved: frozenset[Reserved] = frozenset()  # the names that belong to that project
    own_domains: tuple[str, ...] = ()  # the client's search domains that the host does not have


class ServiceNames(Protocol):
    """The services that have names in the zone."""

    def addresses(self, network: NetworkId, name: str) -> Sequence[bytes]:
        """Return a service's virtual IP addresses, or nothing if the network has no such service."""

    def backends(self, network: NetworkId, name: str) -> Sequence[readiness.Backend]:
        """Return an existing service's backends."""

    def ports(self, network: NetworkId, name: str) -> Sequence[tuple[int, int, str]]:
        """Return each port of an existing service, with the backends' port and the protocol."""

    def is_foreign(self, network: NetworkId, name: str, project: str) -> bool:
        """Return whether an existing service belongs to other Compose projects than ``project``."""

    def on(self, network: NetworkId) -> list[str]:
        """Return the names of a network's services."""

    def name_at(self, network: NetworkId, ip: bytes) -> str:
        """Return the name of the service with this address, or ""."""


@dataclass
class Zone:
    """Answers queries for the cluster's DNS names. It caches data, so replace it after every change."""

    names: Names
    endpoints: Mapping[EndpointId, Endpoint]
    networks: Mapping[NetworkId, Network]
    records: Mapping[str, Collection[bytes]]  # the addresses of each name added with `meshctl dns add`
    reach: readiness.RemoteReachability
    services: ServiceNames | None = None
    former_names: Callable[[NetworkId], Collection[str]] = lambda _: ()  # see formernames.py

    def answer(self, name: str, kind: int, client: QuerySender) -> Answer | None:
        """Return the cluster's answer, or None if the query is to be relayed."""
        if name == DOMAIN and kind == message.SOA:
            return Answer(NOERROR, [message.pack_record(kind, TTL_S, _SOA)])
        if name == DOMAIN or name.endswith(_SUFFIX):
            # Remove ".mesh.internal", twice if the client's search list appended it to a name that had it.
            short = name[: -len(_SUFFIX)].removesuffix(_SUFFIX)
            asker = self._client_for_full_name(short, client)
            code = NOERROR if self._name_exists(short, asker) else NXDOMAIN
            records = self._addresses(short, kind, asker) if kind in _ADDRESS_BYTES else None
            if kind == message.SRV:
                records = self._srv_records(short, client)
            return _build_answer(code, records or [], _APEX)
        if kind == message.PTR and (pointers := self._ptr_records(name, client)) is not None:
            return _build_answer(NOERROR if pointers else NXDOMAIN, pointers)
        if kind in _ADDRESS_BYTES:
            # A name with only IPv4 addresses gets NOERROR for AAAA, and vice versa. After an NXDOMAIN for
            # either type, musl would discard the other answer too.
            stems = (name.removesuffix(each) for each in client.search if name in self.records)
            # A static name db.corp.example must not take the callers of a running `db`, who ask for it first.
            name = next((each for each in stems if self._resolve_cluster_name(each, client)), name)
            records = self._short_name_records(name, kind, client)
            for suffix in client.search:
                if records is None and name.endswith(suffix):
                    records = self._short_name_records(
                        name[: -len(suffix)].removesuffix(_SUFFIX), kind, client
                    )
            if records is not None:
                return _build_answer(NOERROR, records)
        if client.internal:
            known = self._resolve_cluster_name(name, client) is not None or name in self.records
            return _build_answer(NOERROR if known else NXDOMAIN, [])
        return None

    def _client_for_full_name(self, name: str, client: QuerySender) -> QuerySender:
        """Remove the client's project: a full name means the same in all, unless it lists replicas."""
        anybody = client._replace(project="", reserved=frozenset())
        (label, _, rest) = name.partition(".")
        if label == ALL and self.meaning(rest.partition(".")[0], client.networks, anybody).services:
            return anybody
        return client if label in (ALL, TASKS) else anybody

    def is_vacant(self, name: str, client: QuerySender) -> bool:
        """Return whether a short name is the cluster's, but leads to no address now."""
        return self._resolve_cluster_name(name, client) == []

    def is_withheld(self, name: str, client: QuerySender) -> bool:
        """Return whether a short name must not be relayed, because a container has it or had it recently."""
        if client.namespace:
            return False
        name = name.removeprefix(f"{ALL}.").removeprefix(f"{TASKS}.")
        for network in client.networks:
            short = name.removesuffix(self._network_suffix(network))
            if "." not in short and (short in self.former_names(network) or self.names.named(network, short)):
                return True
        return False

    def _short_name_records(self, name: str, kind: int, client: QuerySender) -> list[bytes] | None:
        """Like ``_addresses``, but return no records instead of None for a withheld name."""
        records = self._addresses(name, kind, client)
        return [] if records is None and self.is_withheld(name, client) else records

    def _addresses(self, name: str, kind: int, client: QuerySender) -> list[bytes] | None:
        """Return the A or AAAA records (``kind``) of a name that is given without ".mesh.internal".

        The result is empty if the name has only addresses of the other family, and None if it has no address.
        """
        ips = self.ips(name, client)
        return None if ips is None else _address_records(kind, ips)

    def ips(self, name: str, client: QuerySender) -> Collection[bytes] | None:
        """Return the addresses of a short name's services or endpoints, or else its static ones, or None."""
        ips = self._resolve_cluster_name(name, client)
        return ips or self.records.get(name) or ips

    def _resolve_cluster_name(self, name: str, client: QuerySender) -> Collection[bytes] | None:
        """Return the addresses of the services or endpoints called ``name``, or None if there are none.

        If the whole name matches nothing, it is tried as NAME.NETWORK.
        """
        found = self._lookup(name, client.networks, client)
        if found is not None:
            return found
        for network in client.networks:
            short = name.removesuffix(self._network_suffix(network))
            if short == name:
                continue
            there = client._replace(
                reserved=frozenset(each for each in client.reserved if each[0] == network)
            )
            if (more := self._lookup(short, (network,), there)) is not None:
                found = [*(found or ()), *more]
        return found

    def _lookup(
        self, name: str, networks: Collection[NetworkId], client: QuerySender
    ) -> Collection[bytes] | None:
        """Look up one name: as a service or an endpoint, then as a name of their replicas."""
        if self._is_in_use(name, networks, client):
            having, holders = self.meaning(name, networks, client)
            if having and self.services:
                return [ip for network in having for ip in self.services.addresses(network, name)]
            usable = self._without_second_copies(holders)
            best = readiness.select_dns_replicas(usable, self.networks, self.reach)
            if (
                best
                or len(usable) < len(holders)
                or is_reserved_project_name(name, networks, client.reserved)
            ):
                return [*dict.fromkeys(ip for endpoint in best for ip in endpoint.ips)]
        label, _, short = name.partition(".")
        if label in (ALL, TASKS):
            if any(
                self._network_suffix(each) == f".{short}" and self.names.named(each, label)
                for each in networks
            ):
                return None  # this is NAME.NETWORK of a container called "tasks"
            return self._replica_addresses(label, short, networks, client)
        return (
            self._single_replica_addresses(label, short, networks)
            if _BACKEND_LABEL.fullmatch(label)
            else None
        )

    def _without_second_copies(self, endpoints: list[Endpoint]) -> list[Endpoint]:
        return [each for each in endpoints if not self.reach.data_locations.elsewhere(each)]

    def _is_in_use(self, name: str, networks: Collection[NetworkId], client: QuerySender) -> bool:
        """Return whether a service, an endpoint or the client's project has this name.

        Every relayed query asks this, and ``resolve_short_name`` would take several times as long to find
        nothing.
        """
        for network in networks:
            if self.services and self.services.addresses(network, name):
                return True
            for candidate in pods.candidate_endpoint_names(name, client.namespace):
                if self.names.named(network, candidate):
                    return True
        return bool(client.reserved) and is_reserved_project_name(name, networks, client.reserved)

    def meaning(
        self, name: str, networks: Collection[NetworkId], client: QuerySender
    ) -> ShortNameMatches[NetworkId, Endpoint]:
        """Return the networks whose service a name stands for, or else the endpoints that it stands for."""
        services = {
            network: self.services.is_foreign(network, name, client.project)
            for network in networks
            if self.services and self.services.addresses(network, name)
        }

        def containers() -> Iterator[tuple[Endpoint, Labels]]:  # searched only if no service has priority
            yield from (
                (each, each.labels) for each in self._endpoints_named(name, networks, client.namespace)
            )

        reserved = is_reserved_project_name(name, networks, client.reserved)
        return resolve_short_name(client.project, services, containers(), reserved=reserved)

    def _service_backends(self, name: str, networks: Collection[NetworkId]) -> Iterator[readiness.Backend]:
        for network in networks:
            if self.services and self.services.addresses(network, name):
                yield from self.services.backends(network, name)

    def _replica_addresses(
        self, label: str, name: str, networks: Collection[NetworkId], client: QuerySender
    ) -> list[bytes] | None:
        """Return the addresses of all.NAME or tasks.NAME."""
        having, holders = self.meaning(name, networks, client)
        if having and label == ALL:
            return [ip for each in self._service_backends(name, having) for ip in each.ips]
        if having:
            backends = (
                (each.endpoint, each.endpoint.labels) for each in self._service_backends(name, having)
            )
            holders = resolve_short_name(client.project, {}, backends).containers
        elif "." in name or not (holders or is_reserved_project_name(name, networks, client.reserved)):
            return None  # an alias example.org must not hide tasks.example.org
        holders = self._without_second_copies(holders)
        running = [each for each in holders if each.link != readiness.InterfaceState.GONE]
        alive = [each for each in running if each.host not in self.reach.failed]
        return [ip for each in alive or running for ip in each.ips]

    def _single_replica_addresses(
        self, label: str, name: str, networks: Collection[NetworkId]
    ) -> list[bytes] | None:
        """Return the addresses of ADDRESS.NAME, which SRV and PTR records point to."""
        backends = (
            each for each in self._service_backends(name, networks) if _backend_label(each.endpoint) == label
        )
        named = (each for each in self._endpoints_named(name, networks, "") if _backend_label(each) == label)
        ips = [ip for each in backends for ip in each.ips or each.endpoint.ips]
        return ips or [ip for each in named for ip in each.ips] or None

    def _srv_records(self, name: str, client: QuerySender) -> list[bytes] | None:
        """Return an SRV record for each active backend and port, or None if the name does not exist."""
        services = self.services
        asked = _SRV_NAME.fullmatch(name)
        if services is None or asked is None:
            return None
        records = []
        exists = False
        for network in client.networks:
            suffix = self._network_suffix(network)
            short = asked["service"].removesuffix(suffix)
            if not services.addresses(network, short):
                continue
            ports = {
                target
                for port, target, protocol in services.ports(network, short)
                if asked["protocol"] in (None, protocol) and asked["port"] in (None, str(port))
            }
            exists |= bool(ports)
            if asked["protocol"] and not asked["port"]:
                continue
            for backend in (each.endpoint for each in services.backends(network, short) if each.active):
                with suppress(ValueError):  # skip names that are invalid in DNS
                    target = message.pack_name(f"{_backend_label(backend)}.{short}{suffix}{_SUFFIX}")
                    records += [_SRV.pack(0, 1, port) + target for port in sorted(ports)]
        return [message.pack_record(message.SRV, TTL_S, data) for data in records] if exists else None

    def _endpoints_named(self, name: str, networks: Collection[NetworkId], namespace: str) -> list[Endpoint]:
        for candidate in pods.candidate_endpoint_names(name, namespace):
            if found := [id_ for network in networks for id_ in self.names.named(network, candidate)]:
                return [self.endpoints[id_] for id_ in found if id_ in self.endpoints]
        return []

    def _name_exists(self, name: str, client: QuerySender) -> bool:
        """Return whether a name has records or subdomains, and so must not get NXDOMAIN (RFC 8020)."""
        if (
            not name
            or name in self._record_names_and_parents
            or self._resolve_cluster_name(name, client) is not None
        ):
            return True
        if name.startswith("_") and self._srv_records(name, client) is not None:
            return True
        return any(
            self._network_suffix(network).endswith(f".{name}")
            or self.names.has_subdomains(network, name)
            or self.names.has_subdomains(network, name.removesuffix(self._network_suffix(network)))
            for network in client.networks
        )

    @functools.cached_property
    def _record_names_and_parents(self) -> set[str]:
        return {each for name in self.records for each in (name, *parent_domains(name))}

    def _network_suffix(self, network: NetworkId) -> str:
        return f".{self.networks[network].name.lower()}"

    def _ptr_records(self, name: str, client: QuerySender) -> list[bytes] | None:
        """Return a reverse name's PTR records, or None if its address is outside the client's networks."""
        ip = message.address_from_ptr_name(name)
        networks = [id_ for id_ in client.networks if ip and network_contains_ip(self.networks[id_], ip)]
        if ip is None or not networks:
            return None
        records = []
        for network in networks:
            found = [
                self._unique_endpoint_name(id_) for id_ in self.names.at(network, ip) if id_ in self.endpoints
            ]
            if self.services and (service := self.services.name_at(network, ip)):
                found.append(service)
            for short in found:
                full = f"{short}.{self.networks[network].name}{_SUFFIX}"
                with suppress(ValueError):  # skip endpoint names that are invalid in DNS, such as "a..b"
                    records.append(message.pack_record(message.PTR, TTL_S, message.pack_name(full)))
        return records

    def _unique_endpoint_name(self, id_: EndpointId) -> str:
        """Return an endpoint's name, or ADDRESS.NAME if a service or another endpoint has that name too."""
        endpoint = self.endpoints[id_]
        key = endpoint.network, endpoint.name.lower()
        shared = len(self.names.named(*key)) > 1 or (self.services and self.services.addresses(*key))
        return f"{_backend_label(endpoint)}.{endpoint.name}" if shared else endpoint.name


def answer_with_addresses(kind: int, ips: Collection[bytes]) -> Answer:
    """Answer a query for a short name that has these addresses, and no other records."""
    return _build_answer(NOERROR, _address_records(kind, ips))


def _address_records(kind: int, ips: Collection[bytes]) -> list[bytes]:
    return [message.pack_record(kind, TTL_S, ip) for ip in ips if len(ip) == _ADDRESS_BYTES.get(kind)]


def _backend_label(endpoint: Endpoint) -> str:
    """Return the DNS label of a backend, such as 10-1-0-2. Its name would not do: replicas may share it."""
    return re.sub(r"[.:]", "-", ipaddress.ip_address(endpoint.ips[0]).exploded) if endpoint.ips else ""


def _build_answer(code: int, records: list[bytes], apex: bytes = b"\0") -> Answer:
    """Build an answer. If ``records`` is empty, add an SOA record for negative caching (RFC 2308).

    ``apex`` is the packed name of the DNS zone that the SOA record belongs to.
    """
    authority = b"" if records else message.pack_record(message.SOA, NEGATIVE_TTL_S, _SOA, apex)
    return Answer(code, records, authority)


_prefix = functools.lru_cache(4096)(ipaddress.ip_network)


def network_contains_ip(network: Network, ip: bytes) -> bool:
    """Return whether a packed address lies in one of a network's subnets."""
    address = ipaddress.ip_address(ip)
    return any(address in _prefix(subnet.cidr) for subnet in network.subnets)
