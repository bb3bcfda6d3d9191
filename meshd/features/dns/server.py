"""Runs the name server, and keeps containers' queries redirected to it."""

import contextlib
import errno
import functools
import itertools
import resource
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import structlog
import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.core.plan.objects import Finding
from meshd.errors import KernelError
from meshd.features.dns import outage, replyrules
from meshd.features.dns.blocklist import OutageBlocklist
from meshd.features.dns.directory import NameDirectory
from meshd.features.dns.otherbridges import DockerBridgeWatcher
from meshd.features.dns.proxy import Proxy
from meshd.features.dns.records import StaticNames
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.features.dns.relay import Route
from meshd.features.dns.resolvconf import HostResolvers, parse_server_addresses
from meshd.features.dns.tcp import TcpServer
from meshd.features.dns.udp import UdpServer
from meshd.features.dns.zone import ServiceNames
from meshd.model import Address, EndpointId
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reports import AuxiliaryObjectsRepaired, ForeignDevicesChanged
from meshd.system.agent.sockets import bind
from meshd.system.kernel.firewall import nameserver
from meshd.system.kernel.firewall.redirected import Flows

log = structlog.get_logger("meshd.dns")

ALARM = AlarmKind("names", check="names")

# How often meshd rereads resolv.conf and sends the heartbeat that keeps the DNS redirect active. The redirect
# survives two missed heartbeats.
BEAT_S = 2.0
CHECK_S = 10.0  # interval of the check that other firewalls still accept DNS queries
UNUSED_CHECK_S = 30.0  # the same on a quiet host without endpoints
REPAIR_PAUSE_S = 1.0  # limits the cost of a conflict with a program that keeps deleting the addresses

OPEN_QUERIES_MAX = 4096  # limit on sockets for relayed UDP queries; each costs meshd at most 6 KiB
CONNECTIONS_MAX = 512  # limit on TCP clients; each holds two sockets and at most one message per direction

REFUSALS = ("connections", "isolated", "open-queries", "queue-full", "too-large", "unknown-client")


class Resolver:
    """The daemon's name server."""

    def __init__(self, cluster: Cluster, static_names: StaticNames) -> None:
        self._cluster = cluster
        self._resolvers = HostResolvers()
        self._run_dir = Path(cluster.settings.host.run_dir)
        state_dir = cluster.settings.host.state_dir
        self.directory = NameDirectory(cluster, static_names, self._resolvers, state_dir)
        self._upstream: list[str] = []
        self._udp: UdpServer | None = None
        self._check_now = trio.Event()
        self._refused = Counter(dict.fromkeys(REFUSALS, 0))
        self.redirect = DnsRedirectRuleset()
        self.blocklist = OutageBlocklist(cluster, self.redirect, self._resolvers)
        self.blocklist.sources += [lambda _: static_names, self.directory.former_names.on]
        self.directory.former_names.listeners.append(self.blocklist.network_changed)
        self.reply_rules = replyrules.new_reply_route_set()
        self.other_bridges = DockerBridgeWatcher(cluster, self.redirect)
        # Called with the list of redirected resolvers whenever that list changes.
        self.listeners: list[Callable[[Sequence[str]], None]] = []
        # Finds the proxy in a Docker container. The Docker feature replaces this function.
        self.proxy_of: Callable[[EndpointId], Proxy | None] = lambda _: None
        self.docker_lookups = outage.DockerLookups()  # set by the proxies in Docker containers
        self.queries = Counter(answered=0, relayed=0)
        self._stopping = False
        self.started = trio.Event()  # set once the name server runs, or has found that it cannot
        self.waits = False  # whether queries wait in systemd's sockets while the daemon restarts
        self.changed, self.forget = self.directory.changed, self.directory.forget

    def use_services(self, services: ServiceNames) -> None:
        """Make these services' names part of the cluster's names."""
        self.directory.use_services(services)
        self.blocklist.sources.append(services.on)

    @property
    def serves(self) -> bool:
        """Whether the name server runs."""
        return self._udp is not None

    @property
    def own_resolvers(self) -> Sequence[str]:
        """The resolvers in the host's resolv.conf."""
        return self._resolvers.own

    @property
    def active_host_resolvers(self) -> Sequence[str]:
        """The redirected resolvers that the host still uses."""
        return self._resolvers.current

    @property
    def redirected(self) -> Sequence[str]:
        """The resolvers for which nftables redirects containers' queries to meshd's name server."""
        return self._resolvers.redirected

    def upstream_for(self, resolver: str) -> Sequence[str]:
        """Return the servers to which a query that was addressed to ``resolver`` is relayed, in order."""
        if self._upstream:
            return sorted(self._upstream, key=lambda server: server != resolver)
        return [resolver] if resolver in self.redirected else self._resolvers.own

    def relays_for(self, source: str) -> bool:
        """Return False if the container with the address ``source`` is only on internal networks."""
        client = self.directory.client(source)
        return client is None or not client.internal

    def reinstall_redirect(self) -> None:
        """Reinstall the DNS redirect now, because a new network may need a routing rule for DNS replies."""
        self._check_now.set()

    def device_changed(self, event: ForeignDevicesChanged) -> None:
        """Check the name server's addresses now, if their device has changed."""
        if not event.device or event.device in nameserver.DEVICES:
            self.reinstall_redirect()

    async def missing(self) -> list[Finding]:
        """List the addresses and devices that the name server lacks. Raises KernelError."""
        cluster = self._cluster
        return await cluster.reconciler.in_kernel_thread(cluster.kernel.names.missing) if self.serves else []

    def refused(self) -> dict[str, int]:
        """Return how many queries and connections were refused or dropped, by reason."""
        overflows = self._udp.dropped_query_count() if self._udp is not None else 0
        return {**self._refused, "queue-full": self._refused["queue-full"] + overflows}

    async def run(self, passed: Sequence[socket.socket]) -> None:
        """Serve until cancelled, on the sockets that systemd has ``passed``, or else on new ones."""
        self.waits = bool(passed)
        self.blocklist.docker_has_standby = self.waits  # the standby is a systemd unit
        with contextlib.ExitStack() as stack:
            try:
                sockets = [stack.enter_context(sock) for sock in passed or _open_listening_sockets()]
            except OSError as error:
                users = shell.quote_command("ss", "-tulpn", f"sport = :{NAME_PORT}")
                self._report_dns_alarm(
                    f"port {NAME_PORT} cannot be used: {error.strerror}",
                    f"stop the program that uses it ({users}), then run",
                    "systemctl restart meshd",
                )
                self.started.set()
                return
            await self._serve(sockets, stack.enter_context(contextlib.closing(Flows())))

    async def _serve(self, sockets: Sequence[socket.socket], flows: Flows) -> None:
        udp = sorted((sock for sock in sockets if sock.type == socket.SOCK_DGRAM), key=lambda s: s.family)
        tcp = [sock for sock in sockets if sock.type == socket.SOCK_STREAM]
        self.reload_host_resolvers()
        await self.directory.load()
        # The limits below leave half of the file descriptors for other work.
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        open_queries = min(OPEN_QUERIES_MAX, descriptors // 4)
        connections = max_tcp_clients()
        router = functools.partial(self._choose_upstream, flows)
        self._udp = UdpServer(self.directory, router, open_queries, self.queries, self._refused)
        streams = TcpServer(self.directory, router, connections, self.queries, self._refused)
        relayed = outage.ResolverCheck(self._udp.relay, lambda: self.upstream_for(""))
        docker = outage.ResolverCheck(self.docker_lookups, lambda: self.own_resolvers)
        self.started.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.directory.follow)
            nursery.start_soon(self.directory.projects.save_on_change)
            nursery.start_soon(self.directory.former_names.run)
            nursery.start_soon(self._maintain_redirect)
            nursery.start_soon(self.blocklist.follow)
            nursery.start_soon(self.other_bridges.run)
            nursery.start_soon(self._udp.run, udp)
            nursery.start_soon(outage.watch_resolver_outage, self._cluster, relayed, docker)
            for sock in tcp:
                nursery.start_soon(streams.run, sock)
            for sock in udp[:1]:
                nursery.start_soon(self._send_heartbeats, sock.family, sock.getsockname()[0])

    def _choose_upstream(self, flows: Flows, protocol: int, local: Any, peer: Any) -> Route:
        """Choose the upstream servers to relay a query to, when meshd has no answer of its own."""
        flow = flows.find(protocol, local, peer)
        if flow is None or flow.server not in self.redirected:  # the query was addressed to meshd
            return Route(self._upstream or self._resolvers.own)
        if self._upstream:
            return Route(sorted(self._upstream, key=lambda server: server != flow.server))
        if self.directory.may_reach(peer[0], flow.server):
            return Route([flow.server], flow)
        self._refused["isolated"] += 1
        return Route([], flow)

    def reload_host_resolvers(self) -> bool:
        """Read the host's resolvers. Return whether they have changed."""
        settings = self._cluster.settings
        changed = self._resolvers.refresh(self._run_dir, settings.dns.upstream)
        if changed:
            self._upstream = parse_server_addresses(settings.dns.upstream)
            self.directory.forget()
            self.blocklist.network_changed()
            for listener in self.listeners:
                listener(self.redirected)
        return changed

    def _is_idle_without_clients(self) -> bool:
        """Return whether this host is quiet, and has no container whose queries could be redirected."""
        cluster = self._cluster
        return not (cluster.attachments or cluster.kept) and cluster.activity.is_quiet

    async def _maintain_redirect(self) -> None:
        cluster = self._cluster
        reported = self.refused()
        await self.blocklist.load()  # before the first write, which replaces the previous daemon's list
        while not self._stopping:
            self._check_now = trio.Event()
            check_at = wakeups.aligned_deadline_after(
                UNUSED_CHECK_S if self._is_idle_without_clients() else CHECK_S
            )
            try:
                await self._start_redirect()
                cluster.alarms.clear(ALARM)
            except KernelError as error:
                self._report_dns_alarm(error.problem, error.hint, error.remedy)
            before = reported
            reported = self.refused()
            for reason in (each for each in REFUSALS if reported[each] > before[each]):
                log.warning("DNS queries were refused; see docs/internals/dns.md", reason=reason, seldom=True)
            with trio.move_on_at(check_at):
                await self._check_now.wait()

    async def _send_heartbeats(self, family: int, address: str) -> None:
        """Send the heartbeat that keeps the redirect active (redirect.py), and follow resolv.conf."""
        while not self._stopping:
            if self._is_idle_without_clients():
                with trio.move_on_at(wakeups.aligned_deadline_after(BEAT_S)):
                    await self._cluster.activity.wait_for_activity()  # an attach ends this before it returns
                if not self._stopping and (
                    self.reload_host_resolvers() or not self._is_idle_without_clients()
                ):
                    self.reinstall_redirect()
                continue
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
                sock.bind((address, 0))  # fails if the address is not local, so no heartbeat leaves the host
                sock.sendto(b"", (address, 53))  # raises PermissionError when the redirect's rule takes it
            await trio.sleep_until(wakeups.aligned_deadline_after(BEAT_S))
            if not self._stopping and self.reload_host_resolvers():
                self.reinstall_redirect()

    async def _start_redirect(self) -> None:
        """Redirect containers' queries here, unless a firewall would drop them. Raises KernelError."""
        cluster = self._cluster
        opens = cluster.settings.firewall.open_forward
        try:
            repaired = await cluster.reconciler.in_kernel_thread(
                functools.partial(cluster.kernel.names.open, opens=opens)
            )
        except KernelError:
            self._stop_redirect()
            raise
        await self.other_bridges.refresh()  # a firewall change may now block queries from Docker's bridges
        if not self._stopping:
            self.reply_rules.put(None, replyrules.desired_rules(cluster.networks.values()))
            self.redirect.start(self.redirected)
        await cluster.reconciler.settled()
        if repaired:
            cluster.hooks.on_event(AuxiliaryObjectsRepaired(repaired))
            await trio.sleep(REPAIR_PAUSE_S)
        if self.redirect.error is not None:
            raise self.redirect.error

    def _stop_redirect(self) -> None:
        self.redirect.stop()
        if self.serves:  # otherwise the rules may be those of another cluster's name server
            self.reply_rules.put(None, ())

    async def stop(self) -> None:
        """Stop redirecting DNS queries before the daemon exits, unless systemd queues them meanwhile."""
        if self._udp is not None:
            self._udp.stop()
        if self.waits and not self._cluster.left.is_set():
            return
        self._stopping = True
        await self.blocklist.update()
        if self.blocklist.has_clients() and not self._cluster.left.is_set():
            await self._cluster.reconciler.settled()
            await self._cluster.reconciler.unlearn(self.redirect, [self.redirect.key("alive", 53)])
            return  # the table stays, and now refuses the cluster's names
        self._stop_redirect()
        await self._cluster.reconciler.settled()
        if self.serves:  # otherwise the addresses may be those of another cluster's name server
            await self._cluster.reconciler.in_kernel_thread(self._cluster.kernel.names.clear)

    def _report_dns_alarm(self, why: str, hint: str = "", remedy: str = "") -> None:
        summary = f"containers do not find each other by name: {why}"
        self._cluster.alarms.report(ALARM(summary, hint, remedy=remedy))


def max_tcp_clients() -> int:
    """Return how many TCP clients a server may have, given the limit on file descriptors."""
    return min(CONNECTIONS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 8)


def _open_listening_sockets() -> Iterator[socket.socket]:
    """Open the listening sockets of each address family that this kernel has. Raises OSError."""
    for host, kind in itertools.product(NAME_SERVERS, (socket.SOCK_DGRAM, socket.SOCK_STREAM)):
        try:
            yield bind(Address(host, NAME_PORT), kind)
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise
