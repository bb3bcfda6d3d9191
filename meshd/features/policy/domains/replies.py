"""Carries out domain rules: allows the addresses in a DNS reply before the container receives that reply.

A reply is recorded if any rule of the endpoint's network names the domain, even if that rule does not select
the endpoint or the endpoint is not isolated. Programs keep their answers, so the record is needed as soon as
an isolation begins or the endpoint's labels arrive.
"""

import contextlib
from collections.abc import Callable, Iterable, Set
from pathlib import Path

import structlog
import trio

from meshd.errors import KernelError
from meshd.features.dns import answers, message
from meshd.features.dns.records import StaticNames
from meshd.features.dns.server import Resolver
from meshd.features.dns.watch import LookupWatcher
from meshd.features.policy.domains import lookupfiles
from meshd.features.policy.domains.lookups import ANSWERS_MAX, EndpointDnsAnswers, expiry_from_ttl
from meshd.features.policy.model.peers import PeerRole, peer_from_address
from meshd.features.policy.model.records import PoliciesByNetwork, PolicyUpdate
from meshd.features.policy.model.selectors import DOMAIN_KINDS, is_domain_name, matching_domain_selectors
from meshd.model import EndpointId, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.kernel.firewall.conntrack import Conntrack

log = structlog.get_logger("meshd.policy")

Answer = list[tuple[bytes, tuple[str, ...]]]  # endpoints' addresses, each with the names that it resolved
QUERY = Query("policy-lookups", tuple[NetworkId, bytes], Answer)  # asks about a network and an address
LOGGED_MAX = 16  # how many of the logged replies with one address are searched for its names
PRUNE_S = 60.0  # how often lapsed answers are compared with the open connections
# Before a full table forgets an answer, the open connections are read again if they are older than this.
CONNECTIONS_FRESH_S = 5.0


class DomainRuleEnforcer:
    """The answers that this host's endpoints have received for the names in domain rules."""

    def __init__(
        self, cluster: Cluster, resolver: Resolver, static_names: StaticNames, policies: PoliciesByNetwork
    ) -> None:
        self._resolver = resolver
        self._static_names = static_names
        self._cluster = cluster
        self._policies = policies
        self.lookups: dict[EndpointId, EndpointDnsAnswers] = lookupfiles.load(
            self._lookup_files_dir(), self._monotonic_and_wall_time
        )
        self.on_change: Callable[[EndpointId, Set[bytes]], None] = lambda *_: None
        """Called with an endpoint and the addresses whose names have changed."""
        self._networks: set[NetworkId] | None = None  # the networks that have a domain rule
        self._by_address: dict[str, frozenset[EndpointId]] | None = None
        self._unsaved: set[EndpointId] = set()
        self._reading = trio.Lock()
        self._read_at = float("-inf")
        policies.listeners.append(self._policy_changed)

    def watch_of(self, client: str | frozenset[EndpointId]) -> LookupWatcher | None:
        """Return the watch on the container with this address or these endpoints, if it needs one."""
        if not (networks := self._networks_with_domain_rules()):
            return None
        endpoints = self._cluster.endpoints
        ids = self._addresses().get(client, ()) if isinstance(client, str) else client
        watched = [id_ for id_ in ids if id_ in endpoints and endpoints[id_].network in networks]
        return _LookupWatch(self, watched) if watched else None

    def endpoint_changed(self, id_: EndpointId) -> None:
        """Note that a local endpoint was attached, changed or detached."""
        self._by_address = None
        if id_ in self.lookups and id_ not in self._cluster.attachments:
            self._unsaved.add(id_)
            self.on_change(id_, set(self.lookups.pop(id_)))

    def names(self, id_: EndpointId, ip: bytes) -> tuple[str, ...]:
        """Return the names by which a local endpoint may now open connections to an address."""
        return self.lookups[id_][ip].current if id_ in self.lookups else ()

    def names_without_rule(self, id_: EndpointId, network: NetworkId, ip: bytes) -> list[str]:
        """Return the names that a local endpoint has resolved to an address, and that no rule has yet."""
        logs = (log for ids, log in self._resolver.directory.logs.items() if id_ in ids)
        replies = (answers.read(reply) for log in logs for _, reply in log.replies(ip)[-LOGGED_MAX:])
        names = {each.name for each in replies if each and ip in each.addresses and is_domain_name(each.name)}
        ruled = self._policies.of(network).selectors.domains
        return sorted(name for name in names if not any(s in ruled for s in matching_domain_selectors(name)))

    async def answer(self, request: tuple[NetworkId, bytes]) -> Answer:
        """Tell another host which local addresses of a network have resolved names to an outside address."""
        network, ip = request
        endpoints = self._cluster.endpoints
        found = ((id_, self.names(id_, ip)) for id_ in endpoints.at(network, self._cluster.me))
        return [(own, names) for id_, names in found if names for own in endpoints[id_].ips]

    def expire(self) -> None:
        """Stop allowing new connections to the addresses whose time is up, and save what has changed."""
        for id_, lookups in self.lookups.items():
            self._on_addresses_changed(id_, lookups.expire(self._cluster.clock.now()))
        self._save_lookups()

    async def prune(self) -> None:
        """Forget the lapsed answers that no connection uses, and those of former endpoints.

        Raises KernelError.
        """
        for id_ in self.lookups.keys() - self._cluster.attachments.keys():
            self.endpoint_changed(id_)
        # An answer that lapses during the dump may have a connection that the dump missed.
        lapsed = {id_: found for id_, lookups in self.lookups.items() if (found := lookups.lapsed())}
        if lapsed:
            await self._refresh_connected_ips(0.0)
        for id_ in lapsed.keys() & self.lookups.keys():
            lookups = self.lookups[id_]
            unused = [each for each in lapsed[id_] & lookups.lapsed() if each[0] not in lookups.in_use]
            self._on_addresses_changed(id_, lookups.forget(unused))

    def rule_names_for_query(self, id_: EndpointId, asked: str) -> dict[str, Set[bytes] | None]:
        """Return the names in domain rules that an endpoint's query stands for.

        Each name comes with the only addresses that it may allow, or None if it may allow any.
        """
        endpoint = self._cluster.endpoints.get(id_)
        if endpoint is None:
            return {}
        # meshd answers for a static name also if the client has appended a search domain to it.
        static = self._static_names
        parts = asked.split(".")
        starts = (".".join(parts[:end]) for end in range(1, len(parts)))
        found: dict[str, Set[bytes] | None] = {name: set(static[name]) for name in starts if name in static}
        aliases = (
            self.lookups[id_].leading_to(asked, self._cluster.clock.now()) if id_ in self.lookups else []
        )
        found |= dict.fromkeys((asked, *aliases))
        ruled = self._policies.of(endpoint.network).selectors.domains
        return {
            name: only
            for name, only in found.items()
            if any(each in ruled for each in matching_domain_selectors(name))
        }

    async def admit(self, ids: Iterable[EndpointId], found: answers.ResolvedName) -> None:
        """Record a reply to a container with the endpoints ``ids``, and wait until the kernel has it."""
        meant = {id_: names for id_ in ids if (names := self.rule_names_for_query(id_, found.name))}
        if not meant:
            return
        sizes = (len(self.lookups[id_].expiry) for id_ in meant.keys() & self.lookups.keys())
        if max(sizes, default=0) + len(found.addresses) > ANSWERS_MAX:
            with contextlib.suppress(KernelError):
                await self._refresh_connected_ips(CONNECTIONS_FRESH_S)
        changed = [self._record_dns_answer(id_, names, found) for id_, names in meant.items()]
        # Wait even if nothing has changed: an earlier reply may have added the same addresses just now.
        await self._cluster.reconciler.settled()
        if any(changed):
            self._save_lookups()

    def _record_dns_answer(
        self, id_: EndpointId, names: dict[str, Set[bytes] | None], found: answers.ResolvedName
    ) -> bool:
        endpoint = self._cluster.endpoints.get(id_)
        now = self._cluster.clock.now()
        network = None if endpoint is None else self._cluster.networks.get(endpoint.network)
        if network is None:
            return False
        lookups = self.lookups.setdefault(id_, EndpointDnsAnswers())
        changed = set[bytes]()
        outside = [ip for ip in found.addresses if peer_from_address(network, ip).role is PeerRole.OUTSIDE]
        for name, only in names.items():
            for target, ttl in found.aliases.items() if only is None else ():
                lookups.add_cname(target, name, expiry_from_ttl(ttl, now))
            for ip in (each for each in outside if only is None or each in only):
                changed |= lookups.add(ip, name, expiry_from_ttl(found.addresses[ip], now))
        self._unsaved.add(id_)
        self._on_addresses_changed(id_, changed)
        return bool(changed)

    def _on_addresses_changed(self, id_: EndpointId, ips: Set[bytes]) -> None:
        if ips:
            self._unsaved.add(id_)
            self.on_change(id_, ips)

    async def _refresh_connected_ips(self, fresh_s: float) -> None:
        """Find the addresses to which the endpoints have connections, unless that was done just now."""
        cluster = self._cluster
        async with self._reading:
            if cluster.clock.now() - self._read_at < fresh_s:
                return
            ips = {id_: cluster.endpoints[id_].ips for id_ in self.lookups if id_ in cluster.endpoints}
            sources = {ip for own in ips.values() for ip in own}
            called = await cluster.reconciler.in_kernel_thread(read_open_connections, sources)
            for id_ in ips.keys() & self.lookups.keys():
                lookups = self.lookups[id_]
                lookups.in_use = {ip for ip in lookups if any((own, ip) in called for own in ips[id_])}
            self._read_at = cluster.clock.now()

    def _save_lookups(self) -> None:
        unsaved = self._unsaved
        self._unsaved = set()
        for id_ in unsaved:
            try:
                lookupfiles.save(
                    self._lookup_files_dir(), id_, self.lookups.get(id_), self._monotonic_and_wall_time
                )
            except OSError as error:
                log.warning(
                    "a restart will forget the addresses of domain rules", error=str(error), seldom=True
                )

    def _policy_changed(self, update: PolicyUpdate) -> None:
        permits = (*update.permits.added, *update.permits.removed)
        if any(each.destination.form in DOMAIN_KINDS for each in permits):
            self._networks = self._by_address = None
            self._resolver.forget()  # a cached reply for a static name would bypass the watch

    def _networks_with_domain_rules(self) -> set[NetworkId]:
        if self._networks is None:
            self._networks = {id_ for id_, each in self._policies.networks.items() if each.selectors.domains}
        return self._networks

    def _addresses(self) -> dict[str, frozenset[EndpointId]]:
        """Map each address of a watched container, on any of its networks, to all of its endpoints."""
        if self._by_address is None:
            endpoints = self._cluster.endpoints
            attachments = self._cluster.attachments
            here = (
                id_
                for network in self._networks_with_domain_rules()
                for id_ in endpoints.at(network, self._cluster.me)
            )
            containers = {
                frozenset(attachments.in_same_namespace(attachments[id_]))
                for id_ in here
                if id_ in attachments
            }
            self._by_address = {
                text_ip(ip): ids
                for ids in containers
                for id_ in ids
                if id_ in endpoints
                for ip in endpoints[id_].ips
            }
        return self._by_address

    def _lookup_files_dir(self) -> Path:
        return Path(self._cluster.settings.host.run_dir) / lookupfiles.FOLDER

    def _monotonic_and_wall_time(self) -> tuple[float, float]:
        return self._cluster.clock.now(), self._cluster.clock.wall_ms() / 1000


class _LookupWatch:
    """Watches the lookups of the container that has these endpoints."""

    def __init__(self, rules: DomainRuleEnforcer, ids: list[EndpointId]) -> None:
        self._rules = rules
        self._ids = ids

    def wants(self, request: bytes) -> bool:
        question = message.read(request)
        return question is not None and any(
            self._rules.rule_names_for_query(id_, question.name) for id_ in self._ids
        )

    async def admit(self, reply: bytes) -> None:
        if (found := answers.read(reply)) and (found.addresses or found.aliases):
            await self._rules.admit(self._ids, found)


def read_open_connections(sources: Set[bytes]) -> set[tuple[bytes, bytes]]:
    """Return the source and destination of each connection from these addresses. Raises KernelError."""
    with contextlib.closing(Conntrack()) as table:
        return table.connections_from_sources(sources)
