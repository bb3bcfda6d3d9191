"""Runs a DNS proxy in each Docker container that is on a meshd network, and checks that names resolve there.

Docker's resolver forwards unknown names from the host (version 28 and later, or a resolver on the host's
loopback interface), or not at all (internal networks). So meshd takes the container's queries before Docker's
resolver does (intercept.py), answers those for cluster names, and passes on the rest (dns/proxy.py).
"""

import contextlib
import errno
import json
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NoReturn

import structlog
import trio

from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import Unavailable
from meshd.features.dns import message
from meshd.features.dns.proxy import BEAT_S, Proxy, Socket
from meshd.features.dns.resolvconf import parse_server_addresses
from meshd.features.dns.server import Resolver, max_tcp_clients
from meshd.features.dns.shares import FairSlotPool
from meshd.features.dns.standby import DRAIN_S
from meshd.features.dns.zone import (
    ALL,
    DOMAIN,
    TASKS,
    QuerySender,
    answer_with_addresses,
    network_contains_ip,
)
from meshd.features.services.model.table import ServiceTable
from meshd.model import Address, EndpointId, text_ip
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.dns import dnswarning, shortnames
from meshd.runtimes.docker.dns.watchedlookups import DomainRuleLookups
from meshd.runtimes.docker.helper import engine, sandboxes
from meshd.runtimes.docker.helper.helperlink import (
    Described,
    EngineSilence,
    EngineState,
    HelperError,
    HelperLink,
    Verb,
)
from meshd.runtimes.docker.helper.sandboxes import ContainerDnsInfo, ContainerNameIndex
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import ownedtable

log = structlog.get_logger("meshd.docker")

SANDBOX_PREFIX = "docker:"  # precedes the sandbox's key in Attachment.netns_path

PART_CHARS = 20_000  # a snapshot is sent in parts of this size
IDLE_BEAT_S = 30.0  # how often the helper is checked while no container needs it
START_S = 30.0  # how long a new helper has for its first answer, on a host that is busy booting
ORPHAN_S = 60.0  # how long a proxy outlives its helper, without which it misses changes to Docker's names
# How long a starting container waits for the helper, which may itself be starting. The wait ends
# earlier once the helper is known to be down.
JOIN_S = 20.0
DESCRIBED_S = 8.0  # how long a container's first query for a cluster name waits for Docker's description
LABELS_S = 2.0  # how long its first query for a short name waits for its Compose project
FORWARDERS_S = 3.0  # how long an internal container's first outside query waits for its list of resolvers
STARTING_S = 300.0  # how long after Join a busy Docker may still create the namespace
CHECK_S, RECHECK_S = 30.0, 3.0  # intervals of the check that names resolve, after a success and a failure
DOCKERS_TYPES = (message.A, message.AAAA, message.PTR, message.MX)  # Docker forwards all other queries


class _Container:
    """A container with an endpoint on a meshd network. ``key`` is the path of its network namespace."""

    def __init__(self, key: str, owner: "DnsProxies") -> None:
        self.key = key
        self._owner = owner
        self.endpoints: frozenset[EndpointId] = frozenset()
        self.id = ""  # Docker's id for the container, once it is known
        self.life = trio.CancelScope()  # cancelled when the container has no endpoint left
        self.session = trio.CancelScope()  # cancelled to start the proxy anew
        self.starting = True  # whether Docker may have yet to create the namespace
        self.intercepted = False  # whether the current helper has been asked to intercept its queries
        self.proxy: Proxy | None = None
        self.serving = trio.CancelScope()  # the scope of the latest proxy, which outlives its session
        self.recent: dict[message.Question, None] = {}  # see directory.ProxiedContainer
        self.search: list[str] = []  # see ContainerDnsInfo
        self.awaits_labels = True
        self.failures = 0  # consecutive checks in which it could not resolve cluster names
        self.bypass = ""  # see dnswarning.bypassing_name_server
        self.error = ""  # why the helper could not intercept its queries
        self.forwarders: list[str] | None = None  # see sandboxes.read_upstream_resolvers
        self.forwarders_known = False
        self.waited = False  # whether a query has waited for the current helper to describe the container
        self._forwarded: message.Question | None = None  # its latest query for the host's resolvers

    async def reply(self, request: bytes, *, tcp: bool) -> bytes | None:
        """Return meshd's reply to a request, or None if Docker's resolver must answer."""
        owner = self._owner
        directory = self._owner.resolver.directory
        question = message.read(request)
        if question and self.awaits_labels and self._needs_labels(question):
            await self._wait_for_labels()
        client = directory.container(self.endpoints)
        if client is None:
            return None
        ours = self._cluster_reply(client._replace(internal=False), question, tcp=tcp) if question else None
        if ours is None and not client.internal:
            self._note_forwarded(question, tcp=tcp)
            return None
        sandbox = await self._wait_for_sandbox()
        if sandbox is None:  # Docker may have the same name, and the container may have Docker's networks
            if ours and question and (owner.trouble or question.name.endswith(DOMAIN)):
                return ours.pack(request)
            return None if owner.trouble else message.error(request, message.SERVFAIL)
        self.search = sandbox.search
        if (
            question
            and question.type in DOCKERS_TYPES
            and self._has_docker_precedence(sandbox, client, question.name)
        ):
            self.recent.pop(question, None)
            ours = self._normalize_docker_answer(sandbox, question, ours, tcp=tcp) if ours else None
            return ours.pack(request) if ours else None
        if ours and question:
            directory.remember(self, question)
        if ours is None and await self._is_internal_only(sandbox, client):
            ours = directory.reply_to(client, question, tcp=tcp) if question else None
            return ours.pack(request) if ours else message.error(request, message.REFUSED)
        if ours is None:
            self._note_forwarded(question, tcp=tcp)
        return None if ours is None else ours.pack(request)

    def _note_forwarded(self, question: message.Question | None, *, tcp: bool) -> None:
        """Count a UDP query towards the alarm dead-resolvers, if Docker will ask the host's resolvers."""
        sandbox = self._owner.sandboxes.by_key.get(self.key)
        if tcp or question is None or sandbox is None or sandbox.resolvers:
            return
        # Depending on ndots, Docker itself denies an unknown name without a dot.
        if "." in question.name and not self._owner.sandboxes.knows(self.key, question.name):
            self._forwarded = question
            self._owner.resolver.docker_lookups.asked = True

    def log(self, reply: bytes) -> None:
        """Log a reply to this container, whether it is meshd's or Docker's."""
        replies = self._owner.resolver.directory.log_of(self.endpoints)
        replies.add(reply, time.monotonic())
        if sandbox := self._owner.sandboxes.by_key.get(self.key):
            replies.search = sandbox.search
        if self._forwarded and message.is_answer_to(reply, self._forwarded):
            self._owner.resolver.docker_lookups.answered = True

    def _needs_labels(self, question: message.Question) -> bool:
        """Return whether a question may be for a name in the container's project, or for its own name."""
        client = self._owner.resolver.directory.container(self.endpoints)
        name = (
            shortnames.strip_network_suffix(self._owner.cluster, client, question.name)
            if client
            else question.name
        )
        return "." not in name or name.partition(".")[0] in (ALL, TASKS) or question.type == message.PTR

    async def _wait_for_labels(self) -> None:
        """Wait for a starting container's labels, because its project decides what a short name means."""
        owner = self._owner
        known = self._owner.cluster.endpoints
        if any(known[id_].labels_pending for id_ in self.endpoints if id_ in known):
            await owner.until(lambda: bool(self.id or owner.trouble), LABELS_S)
        owner.resolver.directory.publish(self.endpoints)
        self.awaits_labels = False

    def _cluster_reply(
        self, client: QuerySender, question: message.Question, *, tcp: bool
    ) -> message.Reply | None:
        """Return the cluster's reply. Like Docker, say that a container's short name has no MX record."""
        cluster = self._owner.cluster
        directory = self._owner.resolver.directory
        is_mx = question.type == message.MX and "." not in shortnames.strip_network_suffix(
            cluster, client, question.name
        )
        if is_mx and directory.reply_to(client, question._replace(type=message.A), tcp=tcp):
            return message.Reply(question, answer_with_addresses(message.MX, ()), question.size)
        return directory.reply_for_container(self, client, question, tcp=tcp)

    def _normalize_docker_answer(
        self, sandbox: ContainerDnsInfo, question: message.Question, ours: message.Reply, *, tcp: bool
    ) -> message.Reply | None:
        """Give Docker's answer in the form that remote containers have. None leaves it to Docker."""
        ips = shortnames.docker_answer_addresses(
            self._owner.cluster, self._containers_with_name(sandbox, question.name)
        )
        if not ips or question.name in sandbox.links:
            return None
        if question.type == message.PTR or question.edns:
            return ours
        limit = message.MESSAGE_MAX_BYTES if tcp else question.size
        return message.Reply(question, answer_with_addresses(question.type, ips), limit)

    def _containers_with_name(self, sandbox: ContainerDnsInfo, name: str) -> list[shortnames.NamedContainer]:
        found = self._owner.sandboxes.holders(sandbox, name)
        return [
            shortnames.NamedContainer(self._owner.endpoints_of(each.key), network) for network, each in found
        ]

    async def _wait_for_sandbox(self) -> ContainerDnsInfo | None:
        owner = self._owner
        if not self.waited:
            await owner.until(lambda: self.key in owner.sandboxes.by_key or bool(owner.trouble), DESCRIBED_S)
            self.waited = True
        return owner.sandboxes.by_key.get(self.key)

    def _has_docker_precedence(self, sandbox: ContainerDnsInfo, client: QuerySender, name: str) -> bool:
        """Return whether Docker knows a name, and its answer takes precedence over meshd's."""
        owner = self._owner
        holders = self._containers_with_name(sandbox, name)
        return name in sandbox.links or (
            bool(holders)
            and not shortnames.should_meshd_answer(
                owner.cluster, owner.resolver, owner.service_table, self.endpoints, client, name, holders
            )
        )

    async def _is_internal_only(self, sandbox: ContainerDnsInfo, client: QuerySender) -> bool:
        """Return whether a container whose meshd networks are all internal must get no outside names.

        Docker 20.10 would forward its queries from the host. But the container may also have one of Docker's
        networks, or a resolver of its own, which Docker queries from inside the container.
        """
        cluster = self._owner.cluster
        owners = [cluster.attachments[id_].owner for id_ in self.endpoints if id_ in cluster.attachments]
        others = [
            each for each in sandbox.names if not any(binding.attachment_owner(each) in one for one in owners)
        ]
        # Endpoints that were rebuilt from the kernel do not say which of Docker's networks is theirs.
        if sandbox.resolvers or len(others) > sum(not one.startswith(OWNER) for one in owners):
            return False
        with trio.move_on_after(FORWARDERS_S):  # daemon.json may name a resolver on the internal network
            await self.read_forwarders(sandbox.container)
        self.forwarders_known = True
        networks = [cluster.networks[id_] for id_ in client.networks if id_ in cluster.networks]
        ips = [
            Address(each, 0).packed
            for each in parse_server_addresses(self.forwarders or ())
            if "%" not in each
        ]
        return not any(network_contains_ip(network, ip) for network in networks for ip in ips)

    def watched(self) -> DomainRuleLookups:
        """Return the object that resolves the names in domain rules for this container."""
        resolver = self._owner.resolver
        known = self._owner.cluster.endpoints
        return DomainRuleLookups(
            resolver,
            lambda: resolver.directory.watch_of(self.endpoints),
            self._forwarders_for,
            lambda: [text_ip(ip) for id_ in self.endpoints if id_ in known for ip in known[id_].ips],
        )

    async def _forwarders_for(self, name: str) -> list[str] | None:
        """Return where Docker forwards a name ([] if unknown), or None if the name is not an outside one."""
        owner = self._owner
        client = owner.resolver.directory.container(self.endpoints)
        if client is None or client.internal:
            return None
        if (sandbox := await self._wait_for_sandbox()) is None:
            return []
        if self._has_docker_precedence(sandbox, client, name):
            return None
        with trio.move_on_after(FORWARDERS_S):
            await self.read_forwarders(sandbox.container)
        self.forwarders_known = True
        return self.forwarders or sandbox.resolvers

    async def read_forwarders(self, container: str) -> None:
        """Ask Docker where it forwards the container's queries, unless that is known."""
        settings = self._owner.cluster.settings.docker
        link = self._owner.link
        if self.forwarders_known or not (settings.names or link):
            return
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError, HelperError):
            if link is None or settings.names:
                self.forwarders = await sandboxes.read_upstream_resolvers(settings.socket, container)
            else:
                self.forwarders = await link.ask("forwarders", container)
            self.forwarders_known = True

    async def socket(self, kind: Verb) -> trio.socket.SocketType:
        """Open a socket in the container's network namespace. Raises OSError."""
        with trio.move_on_after(engine.ANSWER_S), contextlib.suppress(HelperError):
            await self._owner.until(lambda: self.intercepted, DESCRIBED_S)  # the helper may be restarting
            if self._owner.link is not None:
                return (await self._owner.link.sockets(kind, self.key))[0]
        raise OSError(errno.EIO, "the helper unit has opened no socket")


class DnsProxies:
    """Keeps a proxy in each container while the helper unit is connected (``serve``)."""

    _nursery: trio.Nursery

    def __init__(self, cluster: Cluster, resolver: Resolver, service_table: ServiceTable) -> None:
        self.resolver = resolver
        self.service_table = service_table
        self.cluster = cluster
        self._containers: dict[str, _Container] = {}
        # Docker's id and the sandbox's key for each endpoint's container, as Docker has reported them.
        self._reported: dict[EndpointId, tuple[str, str]] = {}
        self._connections = FairSlotPool(max_tcp_clients(), trio.CancelScope.cancel)
        self._changed = trio.Event()
        self._progress = trio.Event()
        self._beat_now = trio.Event()
        self.expected = False  # whether a starting container should wait for the helper
        self.backoff: trio.CancelScope | None = None  # the wait for the next helper, unless the last one hung
        self.link: HelperLink | None = None
        self.sandboxes = ContainerNameIndex()
        self.trouble = ""  # why the helper cannot reach Docker
        self.docker_silent_s = 0.0  # for how long Docker has left the helper's request unanswered

    def changed(self) -> None:
        """Note that a local endpoint was added, moved into a container or removed."""
        self._changed.set()

    def reported(self, endpoints: list[EndpointId], sandbox: tuple[str, str]) -> None:
        """Note which container has these endpoints. Those rebuilt from the kernel have no other record."""
        if any(self._reported.get(each) != sandbox for each in endpoints):
            self._reported |= dict.fromkeys(endpoints, sandbox)
            self.changed()

    def endpoints_of(self, key: str) -> frozenset[EndpointId]:
        """Return the endpoints of the container with this sandbox key."""
        return self._containers[key].endpoints if key in self._containers else frozenset()

    def proxy_of(self, endpoint: EndpointId) -> Proxy | None:
        """Return the proxy that receives the queries of an endpoint's container, if it has one."""
        return next((each.proxy for each in self._containers.values() if endpoint in each.endpoints), None)

    async def listening_addresses(self, endpoint: EndpointId, protocol: int) -> list[tuple[str, int]]:
        """Ask the helper on which addresses and ports an endpoint's container listens. Raises Unavailable."""
        if self.link is not None and endpoint in self._reported:
            _, key = self._reported[endpoint]
            with contextlib.suppress(HelperError):
                words = await self.link.ask("ports", json.dumps([key, protocol]))
                return [(address, int(port)) for address, port in map(str.split, words or ())]
        raise Unavailable("the helper unit cannot inspect the container")

    async def prepare(self, key: str) -> None:
        """Wait until the helper knows of a container that is joining a network, unless the helper is down."""

        def is_ready() -> bool:
            found = self._containers.get(key)
            return not self.expected or (not self._changed.is_set() and (not found or found.intercepted))

        self.end_backoff()
        if self.expected:
            self.changed()
            await self.until(is_ready, JOIN_S)

    async def until(self, holds: Callable[[], bool], seconds: float) -> None:
        """Wait for at most ``seconds`` until a condition on this object holds."""
        with trio.move_on_after(seconds):
            while not holds():
                await self._progress.wait()

    def _wake_waiters(self) -> None:
        self._progress.set()
        self._progress = trio.Event()

    def end_backoff(self) -> None:
        """Try the helper again now, and have starting containers wait for the result."""
        if self.backoff is not None:
            self.backoff.cancel()
            self.backoff = None
            self.expected = True

    def note_helper_unreachable(self) -> None:
        """Note that the helper cannot be reached, so that starting containers do not wait for it."""
        self.expected = False
        self._wake_waiters()

    async def run(self) -> None:
        """Follow the containers until cancelled."""
        self.resolver.proxy_of = self.proxy_of
        await self.resolver.started.wait()
        async with trio.open_nursery() as self._nursery:
            while True:
                self._changed = trio.Event()
                wanted = self._wanted_containers() if self.resolver.serves else {}
                if wanted and not self._containers:
                    self._beat_now.set()
                for key in self._containers.keys() - wanted.keys():
                    self._containers.pop(key).life.cancel()
                for key, endpoints in wanted.items():
                    if (container := self._containers.get(key)) is None:
                        container = self._containers[key] = _Container(key, self)
                        self._nursery.start_soon(self._supervise, container)
                    container.endpoints = frozenset(endpoints)
                    container.id = max(self._reported.get(each, ("", ""))[0] for each in endpoints)
                self.resolver.directory.outdated.set()
                self._update_dns_alarm()
                self._wake_waiters()
                await self._changed.wait()

    def _wanted_containers(self) -> dict[str, list[EndpointId]]:
        """Return each container's endpoints by its key, except for containers that are only on the LAN."""
        cluster = self.cluster
        self._reported = {id_: each for id_, each in self._reported.items() if id_ in cluster.attachments}
        found: dict[str, list[EndpointId]] = {}
        for id_, attachment in cluster.attachments.items():
            if id_ in self._reported:
                found.setdefault(self._reported[id_][1], []).append(id_)
            elif attachment.netns_path.startswith(SANDBOX_PREFIX):
                found.setdefault(attachment.netns_path.removeprefix(SANDBOX_PREFIX), []).append(id_)

        def uses_name_server(id_: EndpointId) -> bool:
            endpoint = cluster.endpoints.get(id_)
            network = cluster.networks.get(endpoint.network) if endpoint else None
            return network is not None and network.driver not in LAN_DRIVERS

        return {key: ids for key, ids in found.items() if any(map(uses_name_server, ids))}

    async def serve(self, link: HelperLink) -> None:
        """Use a connected helper until it exits. Raises trio.TooSlowError if it hangs."""
        self.link = link
        self._restart_all()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_heartbeats, link)
                nursery.start_soon(self._send_snapshots, link)
                await link.run(self._on_helper_event)
                nursery.cancel_scope.cancel()
        finally:
            self.link = None
            self.trouble = ""
            self.docker_silent_s = 0.0
            self._restart_all()

    def _restart_all(self) -> None:
        for container in self._containers.values():
            container.intercepted = False
            container.failures = 0
            container.session.cancel()
        self._update_dns_alarm()
        self._wake_waiters()

    def _on_helper_event(self, news: Described | EngineState | EngineSilence) -> None:
        if isinstance(news, Described):
            self.sandboxes.put(news.sandbox)
        elif isinstance(news, EngineSilence):
            self.docker_silent_s = news.seconds
        else:
            self.sandboxes, self.trouble = ContainerNameIndex(), news.error
            for container in self._containers.values():
                container.waited = False
        self._wake_waiters()

    async def _send_snapshots(self, link: HelperLink) -> None:
        async with contextlib.aclosing(self.resolver.directory.snapshots(self._containers)) as snapshots:
            async for text in snapshots:
                for start in range(0, len(text) + PART_CHARS, PART_CHARS):  # the last part is empty
                    await link.ask("snapshot", text[start : start + PART_CHARS])

    async def _send_heartbeats(self, link: HelperLink) -> NoReturn:
        """Ping the helper, so that each side notices if the other hangs."""
        patience = START_S
        while True:
            self._beat_now = trio.Event()
            with trio.fail_after(patience):
                dropped = await link.ask("ping") or []
            self.expected, patience = True, engine.ANSWER_S
            for key in self._containers.keys() & dropped:
                self._containers[key].serving.cancel()
                self._containers[key].session.cancel()
            with trio.move_on_at(wakeups.aligned_deadline_after(BEAT_S if self._containers else IDLE_BEAT_S)):
                await self._beat_now.wait()

    async def _supervise(self, container: _Container) -> None:
        """Run a container's proxy, or check how the container fares without one, until it has left."""
        until = trio.current_time() + STARTING_S
        with container.life:
            while True:
                with trio.CancelScope() as container.session:
                    try:
                        if self.link is not None:
                            await self._run_proxy(container, self.link)
                    except* HelperError as errors:
                        container.error = str(errors.exceptions[0])
                    except* Exception as errors:  # a bug here must not stop the daemon
                        log.error("a container's DNS proxy failed", exc_info=errors)
                    if self.link and container.starting and not container.id and trio.current_time() < until:
                        await trio.sleep(0.1)  # Docker may still be about to create the namespace
                        continue
                    await trio.sleep(RECHECK_S)
                    await self._check_name_resolution(container, lambda: self._reaches_name_server(container))
                    await trio.sleep(0 if container.failures == 1 else CHECK_S)
        container.serving.cancel()
        if self.link is not None and container.key not in self._containers:
            with trio.move_on_after(engine.ANSWER_S):
                await self.link.ask("release", container.key)

    async def _run_proxy(self, container: _Container, link: HelperLink) -> None:
        def answered() -> None:
            self.resolver.queries["answered"] += 1

        container.starting = container.starting and not container.id  # Docker reports it once it has started
        await link.ask("await" if container.starting else "intercept", container.key)
        container.intercepted = True
        self._wake_waiters()
        sockets = await link.sockets("listeners", container.key)
        proxy = Proxy(container, sockets[:2], self._connections, answered, container.watched(), container.log)
        container.proxy = proxy
        container.error = ""
        container.starting = False
        container.serving.deadline, container.serving = trio.current_time() + DRAIN_S, trio.CancelScope()
        self._nursery.start_soon(_run_proxy_and_clean_up, container, proxy, sockets, container.serving)
        try:
            await trio.sleep(RECHECK_S)
            while True:
                await self._check_name_resolution(container, lambda: self._uses_proxy(container, link, proxy))
                await trio.sleep_until(
                    wakeups.aligned_deadline_after(RECHECK_S if container.failures else CHECK_S)
                )
        finally:
            container.proxy = None
            container.bypass = ""
            container.serving.deadline = trio.current_time() + ORPHAN_S

    async def _uses_proxy(self, container: _Container, link: HelperLink, proxy: Proxy) -> bool:
        """Return whether the proxy answers, and the container's resolv.conf sends its queries there."""
        with trio.move_on_after(FORWARDERS_S), contextlib.suppress(HelperError):
            container.bypass = dnswarning.bypassing_name_server(
                self.resolver, await link.ask("resolvers", container.key) or ()
            )
        return not container.bypass and await proxy.probe()

    async def _check_name_resolution(
        self, container: _Container, resolves: Callable[[], Awaitable[bool]]
    ) -> None:
        before = container.failures
        container.failures = 0 if await resolves() else before + 1
        if before or container.failures:
            self._update_dns_alarm()

    async def _reaches_name_server(self, container: _Container) -> bool:
        """Return False if Docker does not forward the queries of a container without a proxy to meshd."""
        if container.id:
            await container.read_forwarders(container.id)
        client = self.resolver.directory.container(container.endpoints)
        endpoints = self.cluster.endpoints
        # Without a source of facts there is nothing to judge by, and the alarm docker-names says so.
        if client is None or not container.forwarders_known:
            return True
        ips = [ip for id_ in container.endpoints if id_ in endpoints for ip in endpoints[id_].ips]
        return dnswarning.forwarders_reach_meshd(
            self.resolver, container.forwarders, ips, internal=client.internal
        )

    def _is_internal_on_old_docker(self, container: _Container) -> bool:
        """Return whether a container is only on internal networks, and Docker lists no forwarders for it."""
        client = self.resolver.directory.container(container.endpoints)
        return client is not None and client.internal and container.forwarders is None

    def _update_dns_alarm(self) -> None:
        endpoints = self.cluster.endpoints
        failing = [
            dnswarning.FailingContainer(
                min(names),
                each.proxy is not None,
                each.error if self.link else "",
                each.bypass,
                self._is_internal_on_old_docker(each),
            )
            for each in self._containers.values()
            if each.failures > 1
            and (names := [endpoints[id_].name for id_ in each.endpoints if id_ in endpoints])
        ]
        self.cluster.alarms.update(dnswarning.ALARM, dnswarning.dns_failure_alarm(failing))


async def _run_proxy_and_clean_up(
    container: _Container, proxy: Proxy, sockets: list[Socket], scope: trio.CancelScope
) -> None:
    udp, tcp, table = sockets
    with udp, tcp, scope:
        try:
            await proxy.run()
        except* Exception as errors:  # a bug here must not stop the daemon
            log.error("a container's DNS proxy failed", exc_info=errors)
            container.session.deadline = trio.current_time() + RECHECK_S
        finally:
            await ownedtable.close_table_socket(partial(os.close, table.detach()))
