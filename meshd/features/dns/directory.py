"""Answers queries from the cluster's current state, and identifies the sender of a query."""

import functools
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence, Set
from typing import Protocol

import msgspec
import trio

from meshd.core.plan.firewall_elements import isolates_ports
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.state import compose, pods
from meshd.core.state.compose import ShortNameMatches
from meshd.core.state.names import Names
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.readiness import RemoteReachability
from meshd.core.swim.members import State
from meshd.features.dns import message
from meshd.features.dns.formernames import FormerNames
from meshd.features.dns.message import Answer, Question, Reply
from meshd.features.dns.projectnames import ProjectNames
from meshd.features.dns.records import StaticNames
from meshd.features.dns.resolvconf import HostResolvers
from meshd.features.dns.searchguard import empty_reply, short_name
from meshd.features.dns.snapshot import ContainerView, NameSnapshot, NetworkNames
from meshd.features.dns.watch import LookupWatcher, ReplyLog
from meshd.features.dns.zone import QuerySender, ServiceNames, Zone, network_contains_ip
from meshd.model import Address, Attachment, Endpoint, EndpointId, HostId, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster

HOST_SOURCES = ("127.0.0.1", "::1", *NAME_SERVERS)  # source addresses of this host's queries

INDEX_BATCH = 1000  # endpoints whose names are loaded between yields; this takes a few milliseconds
CACHE_MAX_BYTES = 8 << 20
ENTRY_BYTES = 700  # Python's overhead for one cache entry
RECORD_BYTES = 120  # Python's overhead for each DNS record of a cached answer
ENDED_LOGS_MAX = 32  # how many containers keep their reply logs after they have ended
RECENT_MAX = 128  # how many of a container's questions a snapshot answers
# The pause after a snapshot grows with its size, so that snapshots take a constant share of the CPU.
SNAPSHOT_PAUSE_S, SNAPSHOT_BYTES_PER_S = 0.2, 100_000


class ProxiedContainer(Protocol):
    """A container whose queries a proxy receives."""

    endpoints: frozenset[EndpointId]
    recent: dict[Question, None]  # the questions that meshd has answered, least recent first
    search: list[str]  # the search domains that it has instead of the host's


class NameDirectory:
    """Looks up DNS names and clients. The results are cached until the cluster changes."""

    def __init__(
        self, cluster: Cluster, static_names: StaticNames, resolvers: HostResolvers, state_dir: str
    ) -> None:
        self.projects = ProjectNames(cluster.me, state_dir, self.forget)
        self.former_names = FormerNames(state_dir, cluster.clock, cluster.networks)
        self.former_names.listeners.append(self.forget)
        self._cluster = cluster
        self._static_names = static_names
        self.resolvers = resolvers
        self._names = Names()
        # The endpoints whose DNS names need updating. The value is the endpoint's previous record, if any,
        # whose names must be removed.
        self._due: dict[EndpointId, Endpoint | None] = {}
        self._wake = trio.Event()
        self.outdated = trio.Event()  # set when the last snapshot may no longer be right
        self._zone: Zone | None = None
        # By source address, or by the endpoints of a container whose queries a proxy receives (proxy.py).
        self._clients: dict[str | frozenset[EndpointId], QuerySender | None] = {}
        self._reachable: dict[tuple[str, str], bool] = {}
        self._answers: dict[tuple[QuerySender, str, int], Answer] = {}
        self._cached_bytes = 0
        self._services: ServiceNames | None = None
        self._broken: Set[tuple[HostId, bool]] = frozenset()
        self._off: Set[HostId] = frozenset()
        self.replies: dict[tuple[str, bytes], Reply] = {}
        """Cached UDP replies, by source address and query (minus its id), so a repeat needs no parsing."""
        self.logs: dict[frozenset[EndpointId], ReplyLog] = {}  # by the container's endpoints
        self.log_of = functools.cache(self._find_log)
        self.askers: set[str] = set()  # the addresses of the clients that have sent a query
        self.watch_of: Callable[[str | frozenset[EndpointId]], LookupWatcher | None] = lambda _: None
        """Finds the watch on a container, given its address or its endpoints. Policy replaces this."""

    def changed(self, id_: EndpointId, before: Endpoint | None) -> None:
        """Note that an endpoint was added, changed or removed."""
        self._due.setdefault(id_, before)
        self._wake.set()
        if before is not None and id_ not in self._cluster.endpoints:
            self.askers.difference_update(map(text_ip, before.ips))

    def use_services(self, services: ServiceNames) -> None:
        """Also answer queries for these services' names. Call ``forget`` whenever a service changes."""
        self._services = services

    def set_broken(self, paths: Set[tuple[HostId, bool]]) -> None:
        """Set the broken data paths, as (host, whether encrypted), so that answers prefer other replicas."""
        self._broken = paths
        self.forget()

    def set_shut_down_hosts(self, hosts: Set[HostId]) -> None:
        """Set the hosts that have shut down, which answers treat like failed ones."""
        self._off = frozenset(hosts)
        self.forget()

    def forget(self) -> None:
        """Drop the cached DNS answers and the cached information about clients."""
        for cache in (self.replies, self._answers, self._clients, self._reachable):
            cache.clear()
        self.log_of.cache_clear()
        self._zone = None
        self._cached_bytes = 0
        self.outdated.set()

    def remember(self, container: ProxiedContainer, question: Question) -> None:
        """Include the reply to a container's question in the following snapshots."""
        if question not in container.recent:
            self.outdated.set()
        container.recent[question] = container.recent.pop(question, None)
        if len(container.recent) > RECENT_MAX:
            del container.recent[next(iter(container.recent))]

    async def snapshots(self, containers: Mapping[str, ProxiedContainer]) -> AsyncGenerator[str, None]:
        """Yield a ``NameSnapshot`` as JSON, and another after each change. ``containers`` may change too."""
        while True:
            self.outdated, snapshot = trio.Event(), NameSnapshot(static=[*self._static_names])
            for key, container in [*containers.items()]:
                if (client := self.container(container.endpoints)) is not None:
                    snapshot.views[key] = self._view(client._replace(internal=False), container)
                    for id_ in client.networks:
                        if id_.hex() not in snapshot.networks:
                            snapshot.networks[id_.hex()] = self._names_on_network(id_)
                await trio.lowlevel.checkpoint()
            yield (text := msgspec.json.encode(snapshot).decode())
            await trio.sleep(SNAPSHOT_PAUSE_S + len(text) / SNAPSHOT_BYTES_PER_S)
            await self.outdated.wait()

    def reply_for_container(
        self, container: ProxiedContainer, client: QuerySender, question: Question, *, tcp: bool
    ) -> Reply | None:
        """Like ``reply_to``, but keep a resolver from finding a cluster name in a search domain."""
        domains = container.search or self.resolvers.guarded
        reply = self.reply_to(client, question, tcp=tcp)
        return self._guard_search(container.endpoints, client, question, reply, domains) or reply

    def _guard_search(
        self,
        source: str | frozenset[EndpointId],
        client: QuerySender,
        question: Question,
        reply: Reply | None,
        domains: Sequence[str],
    ) -> Reply | None:
        """Return the empty reply to a query that starts or continues a search for a cluster name.

        ``reply`` is the zone's reply. The result must not be cached, because the container's ``SearchGuard``
        has to see every such query.
        """
        if client.namespace or question.type not in (message.A, message.AAAA):
            return None
        now = self._cluster.clock.now()
        guard = self.log_of(source).guard
        if reply is None:
            return empty_reply(question) if guard.blocks(question, domains, now) else None
        answer = self._answer(client, question.name, question.type)
        if answer and not answer.count and self._answer(client, short_name(question.name), question.type):
            guard.note(question, now)
            return reply
        return None

    def addresses_of(self, client: QuerySender, name: str) -> Collection[bytes]:
        """Return the addresses that a short name has for a client."""
        return self._current_zone().ips(name, client) or ()

    def is_withheld(self, client: QuerySender, name: str) -> bool:
        """Return whether a short name has no address, and is not relayed because a container has had it."""
        return self._current_zone().is_withheld(name, client) and not self.addresses_of(client, name)

    def names_on(self, network: NetworkId) -> list[str]:
        """Return the names of a network's endpoints and services, and its former names."""
        names = self._names_on_network(network)
        return names.endpoints + names.services

    def is_vacant(self, client: QuerySender, name: str) -> bool:
        """Return whether a short name is the cluster's, but leads to no address now."""
        return self._current_zone().is_vacant(name, client)

    def _view(self, client: QuerySender, container: ProxiedContainer) -> ContainerView:
        replies = ((each, self.reply_to(client, each, tcp=False)) for each in container.recent)
        vacant = [name for _, name in client.reserved if self.is_vacant(client, name)]
        packed = [(question, reply.pack(bytes(2))) for question, reply in replies if reply]
        domains = container.search or self.resolvers.guarded
        return ContainerView([id_.hex() for id_ in client.networks], client.search, packed, vacant, domains)

    def _names_on_network(self, id_: NetworkId) -> NetworkNames:
        network = self._cluster.networks[id_]
        services = self._services.on(id_) if self._services else []
        subnets = [each.cidr for each in network.subnets]
        endpoints = [*self._names.on(id_), *self.former_names.on(id_)]
        return NetworkNames(f".{network.name.lower()}", subnets, endpoints, services)

    async def load(self) -> None:
        """Load all endpoints' names at start-up.

        Unlike new names, these resolve at once, because the kernel still has the previous daemon's entries.
        """
        self._due = dict.fromkeys(self._cluster.endpoints)
        ids = [*self._due]
        for start in range(0, len(ids), INDEX_BATCH):
            self._index(ids[start : start + INDEX_BATCH])
            await trio.lowlevel.checkpoint()

    async def follow(self) -> None:
        """Update DNS names as endpoints change. A new name resolves only once its endpoint is reachable."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            self._index([id_ for id_ in self._due if id_ not in self._cluster.endpoints])
            due = [*self._due]
            await self._cluster.reconciler.settled()
            self._index(due)

    def publish(self, ids: Iterable[EndpointId]) -> None:
        """Update the names of endpoints that are known to be reachable, without waiting for the kernel."""
        self._index([*ids])

    def _index(self, ids: list[EndpointId]) -> None:
        due = [id_ for id_ in ids if id_ in self._due]
        for id_ in due:
            self._names.put(id_, self._due.pop(id_), self._cluster.endpoints.get(id_))
        if due:
            self.forget()

    def reply(self, source: str, request: bytes, *, tcp: bool) -> bytes | None:
        """Return meshd's reply to a DNS request, or None if the request must be relayed upstream."""
        client = self.client(source)
        question = message.read(request)
        if client is None or question is None:
            return message.error(request, message.REFUSED) if client is None or client.internal else None
        self.askers.add(source)
        reply = self.reply_to(client, question, tcp=tcp)
        # The zone itself answers in the domains of ``client.search``.
        domains = () if client.search else (*self.resolvers.guarded, *client.own_domains)
        if domains and (guarded := self._guard_search(source, client, question, reply, domains)):
            return guarded.pack(request)
        if reply is None:
            return None
        if not (tcp or ((watch := self.watch_of(source)) and watch.wants(request))):
            self._count_cached_bytes(2 * len(request))
            self.replies[source, request[2:]] = reply
        return reply.pack(request)

    def reply_to(self, client: QuerySender, question: Question, *, tcp: bool) -> Reply | None:
        """Return meshd's reply to a client's question, or None if the name is not meshd's to answer."""
        if (answer := self._answer(client, question.name, question.type)) is None:
            return None
        if question.edns:
            answer = Answer(message.BADVERS)
        return Reply(question, answer, message.MESSAGE_MAX_BYTES if tcp else question.size)

    def _answer(self, client: QuerySender, name: str, kind: int) -> Answer | None:
        key = client, name, kind
        answer = self._answers.get(key)
        if answer is None and (answer := self._current_zone().answer(name, kind, client)) is not None:
            self._count_cached_bytes(len(answer.data) + RECORD_BYTES * answer.count)
            self._answers[key] = answer
        return answer

    def _count_cached_bytes(self, size: int) -> None:
        if self._cached_bytes > CACHE_MAX_BYTES:
            self.forget()
        self._cached_bytes += ENTRY_BYTES + size

    def _current_zone(self) -> Zone:
        cluster = self._cluster
        if self._zone is None:
            failed = {member.id for member in cluster.members.values() if member.state == State.FAILED}
            static = self._static_names
            reach = RemoteReachability(
                failed | self._off, self._broken, data_locations=cluster.data_locations
            )
            self._zone = Zone(
                self._names,
                cluster.endpoints,
                cluster.networks,
                static,
                reach,
                self._services,
                self.former_names.on,
            )
        return self._zone

    def client(self, source: str) -> QuerySender | None:
        """Return the client at a source address, or None if it is neither this host nor a local container."""
        if source not in self._clients:
            self._count_cached_bytes(0)
            self._clients[source] = self._identify_client(source)
        return self._clients[source]

    def container(self, ids: frozenset[EndpointId]) -> QuerySender | None:
        """Return the client that has these local endpoints, or None if none of them exists any more."""
        if ids not in self._clients:
            self._count_cached_bytes(0)
            self._clients[ids] = self.client_for_endpoints(ids & self._cluster.attachments.keys(), ())
        return self._clients[ids]

    def _identify_client(self, source: str) -> QuerySender | None:
        cluster = self._cluster
        if source in HOST_SOURCES:
            return QuerySender(tuple(sorted(cluster.networks)))
        ip = Address(source, 0).packed
        local = self._local_networks()
        # If no endpoint has the source address (a virtual IP, or a new container), find the client's network
        # by the subnet that contains the address.
        return self.client_for_endpoints(
            self._container_at(source),
            (id_ for id_ in local if network_contains_ip(cluster.networks[id_], ip)),
        )

    def _container_at(self, source: str) -> frozenset[EndpointId]:
        """Return all endpoints of the local container that has an address."""
        local = self._cluster.attachments
        ip = Address(source, 0).packed
        ids = [id_ for each in self._local_networks() for id_ in self._names.at(each, ip) if id_ in local]
        return frozenset(other for id_ in ids for other in local.in_same_namespace(local[id_]))

    def _find_log(self, client: str | frozenset[EndpointId]) -> ReplyLog:
        """Return the log of the container with this address or these endpoints. Other clients share one."""
        known = self._cluster.endpoints
        ids = self._container_at(client) if isinstance(client, str) else client
        if ids not in self.logs:
            ended = [each for each in self.logs if not all(id_ in known for id_ in each)]
            for each in ended[:-ENDED_LOGS_MAX]:
                del self.logs[each]
            self.logs[ids] = ReplyLog()
        self.logs[ids].endpoints |= {id_: known[id_] for id_ in ids if id_ in known}
        return self.logs[ids]

    def has_address(self, log: ReplyLog, name: str) -> bool:
        """Return whether meshd would now give a log's container an address for a name."""
        client = self.client_for_endpoints(log.endpoints, (each.network for each in log.endpoints.values()))
        answer = self._current_zone().answer(name, message.A, client) if client else None
        return bool(answer and answer.count)

    def client_for_endpoints(
        self, ids: Collection[EndpointId], otherwise: Iterable[NetworkId]
    ) -> QuerySender | None:
        """Describe the client that has the endpoints ``ids``, or else is on the networks ``otherwise``."""
        cluster = self._cluster
        endpoints = [cluster.endpoints[id_] for id_ in ids if id_ in cluster.endpoints]
        found = {each.network for each in endpoints} or set(otherwise)
        networks = tuple(sorted(found & cluster.networks.keys()))
        if not networks:
            return None
        namespace = max((pods.namespace_of(each.name) for each in endpoints), default="")
        local = [cluster.attachments[id_] for id_ in ids if id_ in cluster.attachments]
        own = tuple(
            sorted({domain for each in local for domain in self.resolvers.other_domains(each.search_domains)})
        )
        searches = not namespace and all(map(self._tries_search_domains_first, local))
        search = tuple(f".{domain}" for domain in (*self.resolvers.search, *own)) if searches else ()
        project = max((compose.identity_from_labels(each.labels).project for each in endpoints), default="")
        internal = all(cluster.networks[id_].internal for id_ in networks)
        reserved = frozenset(
            name for each in endpoints for name in self.projects.names_reserved_for(each.labels)
        )
        return QuerySender(networks, internal, namespace, search, project, reserved, own)

    def _tries_search_domains_first(self, attachment: Attachment) -> bool:
        """Return whether a container's resolver may append search domains before it tries the bare name."""
        if attachment.owner.startswith("docker/"):
            # Docker gives containers ndots:0 (bare name first), unless the host's resolv.conf sets ndots.
            return self.resolvers.sets_ndots
        return not attachment.cluster_search

    def may_reach(self, source: str, server: str) -> bool:
        """Return whether meshd's firewall lets the container at ``source`` reach the DNS server ``server``.

        The answer can be False only if the server's address is on a meshd network.
        """
        if (source, server) not in self._reachable:
            self._count_cached_bytes(0)
            client = self.client(source)
            ip = Address(server, 0).packed
            self._reachable[source, server] = client is not None and all(
                (id_ in client.networks and not isolates_ports(network))
                or server in [subnet.gateway for subnet in network.subnets]
                for id_ in self._local_networks()
                if network_contains_ip(network := self._cluster.networks[id_], ip)
            )
        return self._reachable[source, server]

    def meaning(self, client: QuerySender, name: str) -> ShortNameMatches[NetworkId, Endpoint]:
        """Return the networks whose service a short name stands for, or else the endpoints."""
        return self._current_zone().meaning(name, client.networks, client)

    def is_on_network(self, address: str) -> bool:
        """Return whether an address is on a bridge or overlay network that this host's containers use."""
        ip = Address(address.partition("%")[0], 0).packed
        return any(network_contains_ip(self._cluster.networks[id_], ip) for id_ in self._local_networks())

    def _local_networks(self) -> list[NetworkId]:
        """Return the networks that have an endpoint on this host, except LAN networks such as macvlan."""
        cluster = self._cluster
        networks = cluster.networks
        used = cluster.endpoints.networks_of(cluster.me)
        return [id_ for id_ in used if id_ in networks and networks[id_].driver not in LAN_DRIVERS]
