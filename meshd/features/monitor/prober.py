"""Tests the data paths to the hosts that share an overlay network with this one, and answers their tests.

A host sends a probe over the data path (frames.py), and asks by gossip whether it arrived. So each test
covers one direction, and both hosts learn its result. A question without an answer proves nothing. But if
failure detection finds that the peer answers only other hosts, all paths to it count as broken. Nothing here
affects membership. Under overload, all intervals grow, because tests and their retries would add to the load.
"""

import contextlib
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple, cast

import msgspec
import trio

from meshd import messages, shell
from meshd.alarms import AlarmKind
from meshd.core.plan import names, tunnel
from meshd.core.plan.reserved_numbers import VXLAN_SOURCE_PORTS
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.swim.events import LinkCut
from meshd.errors import KernelError
from meshd.features.monitor import frames
from meshd.features.monitor.schedule import Path, PathProbeSchedule
from meshd.messages import PathAnswer, PathAsk
from meshd.model import Address, HostId, NetworkId, text_first, text_ip
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.agent.streams import FAILURES

# Replaces PathAsk between hosts that can gossip only over TCP.
QUERY = Query("probe-arrived", tuple[HostId, PathAsk], cast("type[bool | None]", bool | None))
ROUND_S = 3.0  # the interval between rounds of path tests; each round tests one peer, so 15 peers take 45 s
NEW_AFTER_S = 1.0  # delay before a new path's first test, so that both hosts can program their kernels
ATTEMPTS, ATTEMPT_S = 4, 1.0
RETRY_FRAMES = 3  # each retry sends this many probes, so that partial loss does not count as an outage
ARRIVAL_S = 0.05  # how long the receiver waits for a probe after the sender has asked whether it arrived

BROKEN_PATH = AlarmKind("broken-path", check="data plane", fatal=True)
CUT_LINK = AlarmKind("cut-link", check="data plane")


class PathOutage(NamedTuple):
    """A broken direction of the data path between two hosts: no probe from ``source`` reaches ``target``."""

    source: HostId
    target: HostId
    encrypted: bool
    refusal: str = ""  # the error message if this host's kernel refuses to send the probes, or ""


class DataPathProber:
    """Probes the VXLAN and WireGuard paths to other hosts, and keeps the list of broken paths."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self._served = served
        self._cluster = cluster
        self._schedule = PathProbeSchedule(cluster.me)
        self._networks: dict[Path, list[NetworkId]] = {}  # the networks that use each path
        self._stale = True  # whether the paths that are in use must be recomputed
        # A counter that makes successive tests of a path use different networks.
        self._network_rotation = itertools.count()
        self._source_ports: dict[NetworkId, range] = {}  # of the networks' VXLAN devices, as last read
        self._testing: set[Path] = set()
        self._looking_up: set[tuple[HostId, PathAsk]] = set()  # the questions that await the kernel thread
        # The channel on which each running test awaits its answer, keyed by the peer and the test's nonce.
        self._answers: dict[tuple[HostId, bytes], trio.MemorySendChannel[bool]] = {}
        self._outgoing: dict[Path, PathOutage] = {}
        self._incoming: dict[Path, PathOutage] = {}
        self._cut: set[HostId] = set()  # the peers that answer other hosts, but not this one
        self._broken: frozenset[Path] = frozenset()
        self.listeners: list[Callable[[], None]] = []
        """Called when the result of ``broken`` has changed."""
        self.ruleset = frames.probe_arrival_ruleset()
        self.results = Counter(arrived=0, lost=0, unanswered=0)

    def changed(self, _: object = None) -> None:
        """Note that the endpoints, networks, services or members have changed."""
        self._stale = True

    def topology_changed(self, _: object) -> None:
        """Note that a path now leads through NAT or a relay, or no longer does. Plain VXLAN cannot."""
        self._stale = True
        self._schedule.schedule_immediate_test(self._outgoing)
        self._report_path_changes()

    def outages(self) -> list[PathOutage]:
        """Return the broken paths from and to this host."""
        me = self._cluster.me
        cut = {path: PathOutage(me, *path) for path in self._broken if path.host in self._cut}
        outgoing = {path: each for path, each in cut.items() if path in self._networks} | self._outgoing
        return [*outgoing.values(), *self._incoming.values()]

    def broken(self) -> frozenset[Path]:
        """Return the paths that cannot carry a connection, because at least one direction is broken."""
        return self._broken

    def on_peer_link_changed(self, event: LinkCut) -> None:
        """Note that the link to a peer was cut or restored."""
        if event.cut:
            self._cut.add(event.id)
        else:
            self._cut.discard(event.id)
            self._schedule.schedule_immediate_test([path for path in self._outgoing if path.host == event.id])
        self._report_path_changes()

    async def run(self) -> None:
        """Test paths until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._refresh_used_paths()
                if not self._networks:
                    await self._cluster.activity.wait_for_activity()
                await trio.sleep_until(
                    wakeups.aligned_deadline_after(
                        NEW_AFTER_S if self._schedule.has_untested_paths else ROUND_S
                    )
                )
                if (slowdown := self._cluster.node.slowdown) > 1:
                    await trio.sleep_until(wakeups.aligned_deadline_after(ROUND_S * (slowdown - 1)))
                for path in (
                    *self._schedule.take_round_paths(self._outgoing),
                    *self._schedule.take_untested_paths(),
                ):
                    if path not in self._testing:
                        self._testing.add(path)
                        nursery.start_soon(self._probe_path, path)

    def _refresh_used_paths(self) -> None:
        """Recompute which paths are in use, and drop the outages of unused paths."""
        if not self._stale:
            return
        cluster = self._cluster
        self._stale = False
        able = (cluster.hosts.keys() & cluster.alive()) - {cluster.me}
        networks = defaultdict(list)
        indirect = cluster.node.routes.topology.indirect
        for id_ in sorted(cluster.networks_in_use()):
            network = cluster.networks.get(id_)
            if network is not None and network.driver == "overlay":
                hosts = cluster.endpoints.hosts_on_network(id_)
                # Every host forwards a published service's clients to the hosts that have endpoints.
                is_called_by_all = self._served.networks.get(id_) and cluster.me in hosts
                for host in able if is_called_by_all else able & hosts:
                    if is_encrypted(network) or host not in indirect:
                        networks[Path(host, is_encrypted(network))].append(id_)
        self._networks = dict(networks)
        self._source_ports.clear()
        self._schedule.update(self._networks.keys())
        self.ruleset.put(None, {self.ruleset.key("probed", frames.DESTINATION): b""} if networks else {})
        for outages in (self._outgoing, self._incoming):
            for path in outages.keys() - self._networks.keys():
                del outages[path]
        self._report_path_changes()

    async def _probe_path(self, path: Path) -> None:
        """Probe one path until a probe arrives or ATTEMPTS tries are reported lost. Record the result."""
        cluster = self._cluster
        networks = self._networks.get(path, [])
        nonce = cluster.entropy(frames.NONCE_BYTES)
        lost = 0
        refusal = ""
        network = networks[next(self._network_rotation) % len(networks)] if networks else b""
        self._answers[path.host, nonce], answers = trio.open_memory_channel[bool](1)
        try:
            # Allow extra attempts, because a peer that is still setting up the path does not answer.
            for attempt in range(2 * ATTEMPTS):
                ports = self._source_ports.get(network, range(0))
                # A device without a range gets one when it is recreated, so it is read every time.
                if networks and (attempt or not ports):
                    ports = await source_ports(cluster, network)
                    self._source_ports[network] = ports
                if network not in cluster.networks or not cluster.hosts.keys() >= {cluster.me, path.host}:
                    return
                refusal = self._send_probes(path, network, nonce, ports, RETRY_FRAMES if attempt else 1)
                with trio.move_on_after(ATTEMPT_S * cluster.node.slowdown):
                    await self._query_probe_arrival(
                        path.host, PathAsk(nonce, network, last=lost == ATTEMPTS - 1)
                    )
                    if await answers.receive():
                        self._record_probe_arrival(path)
                        return
                    lost += 1
                    if lost == ATTEMPTS:
                        break
                    await trio.sleep_forever()
        finally:
            del self._answers[path.host, nonce]
            self._testing.discard(path)
        self.results["lost" if lost == ATTEMPTS else "unanswered"] += 1
        if lost == ATTEMPTS and path in self._networks:
            self._outgoing[path] = PathOutage(cluster.me, path.host, path.encrypted, refusal)
            self._report_path_changes()

    async def _query_probe_arrival(self, peer: HostId, ask: PathAsk) -> None:
        """Ask a peer whether a probe has arrived. The answer, if any, goes to ``answered``."""
        cluster = self._cluster
        member = cluster.members.get(peer)
        if member is None or not member.degraded:
            cluster.peers.send(peer, [ask])
            return
        query = messages.Query(QUERY.name, msgspec.json.encode((cluster.me, ask)))
        with contextlib.suppress(*FAILURES, msgspec.DecodeError):
            reply, *_ = await cluster.peers.streams.query(peer, member.address, query)
            if (arrived := msgspec.json.decode(reply.body, type=QUERY.answer)) is not None:
                self.answered(peer, PathAnswer(ask.nonce, arrived))

    def _send_probes(self, path: Path, network: NetworkId, nonce: bytes, ports: range, count: int) -> str:
        """Send ``count`` probes along a path. Return the error message if the kernel refuses, or else ""."""
        cluster = self._cluster
        source, target = (
            text_ip(tunnel.address(cluster.mark, host) if path.encrypted else cluster.hosts[host].vtep)
            for host in (cluster.me, path.host)
        )
        to = Address(target, cluster.settings.vxlan.port)
        try:
            for _ in range(count):
                frames.send(source, to, cluster.networks[network].vni, nonce, ports)
        except OSError as error:
            return error.strerror or str(error)
        return ""

    def _record_probe_arrival(self, path: Path) -> None:
        self.results["arrived"] += 1
        if self._outgoing.pop(path, None) is not None:
            # One path has recovered. The other broken paths probably had the same cause, so retest them.
            self._schedule.schedule_immediate_test(self._outgoing)
            self._report_path_changes()

    def answered(self, peer: HostId, answer: PathAnswer) -> None:
        """Pass a peer's answer to the test that waits for it."""
        if (waiting := self._answers.get((peer, answer.nonce))) is not None:
            with contextlib.suppress(trio.WouldBlock):
                waiting.send_nowait(answer.arrived)

    async def answer(self, peer: HostId, ask: PathAsk) -> None:
        """Tell a peer whether its probe has arrived. Stay silent if this host was not watching for probes."""
        if (peer, ask) in self._looking_up:
            return  # a busy kernel thread must not get more work because the peer repeats its question
        self._looking_up.add((peer, ask))
        try:
            arrived = await self._check_probe_arrival(peer, ask)
        finally:
            self._looking_up.remove((peer, ask))
        if arrived is not None:
            self._cluster.peers.send(peer, [PathAnswer(ask.nonce, arrived)])

    async def answer_arrival_query(self, request: tuple[HostId, PathAsk]) -> bool | None:
        """Answer the same question over TCP."""
        return await self._check_probe_arrival(*request)

    async def _check_probe_arrival(self, peer: HostId, ask: PathAsk) -> bool | None:
        """Look up and record whether a peer's probe has arrived. Return None if this host cannot tell."""
        cluster = self._cluster
        if not cluster.ready:
            return None
        was_listening = bool(self.ruleset.wanted())
        self._refresh_used_paths()
        network = cluster.networks.get(ask.network)
        if network is None or ask.network not in self._networks.get(Path(peer, is_encrypted(network)), ()):
            return None
        if not was_listening or self.ruleset.error is not None:
            return None
        probe = self.ruleset.key("arrived", frames.mac_from_nonce(ask.nonce))
        asked_at = trio.current_time()
        try:
            arrived = probe in await cluster.reconciler.learned(self.ruleset, "arrived")
            if not arrived:  # the question may have overtaken the probe
                await trio.sleep(ARRIVAL_S)
                arrived = probe in await cluster.reconciler.learned(self.ruleset, "arrived")
        except KernelError:
            return None
        if not arrived and trio.current_time() - asked_at > frames.REMEMBERED_S / 2:
            return None  # the kernel may have forgotten the probe by now
        path = Path(peer, is_encrypted(network))
        if arrived and self._incoming.pop(path, None) is not None:
            # The path from the peer has recovered, so this host's broken outgoing paths may have too.
            self._schedule.schedule_immediate_test(self._outgoing)
            self._report_path_changes()
        elif not arrived and ask.last and path in self._networks and path not in self._incoming:
            self._incoming[path] = PathOutage(peer, cluster.me, path.encrypted)
            # The path from the peer is broken, so the path to the peer probably is too.
            self._schedule.schedule_immediate_test([path])
            self._report_path_changes()
        return arrived

    def _report_path_changes(self) -> None:
        """Update the alarms, and notify the listeners of any change."""
        self._report_outages()
        self._report_cut_links()
        cut = (Path(host, encrypted) for host in self._cut for encrypted in (False, True))
        indirect = (Path(host, False) for host in self._cluster.node.routes.topology.indirect)
        broken = frozenset((*self._outgoing, *self._incoming, *cut, *indirect))
        if broken != self._broken:
            self._broken = broken
            for listener in self.listeners:
                listener()

    def _report_cut_links(self) -> None:
        cluster = self._cluster
        # relays/reachability.py reports peers beyond NAT or a relay, once the search for a path has failed.
        cut = {h for h in self._cut if h in cluster.members and cluster.node.routes.reach(h).kind == "direct"}
        if not cut:
            cluster.alarms.clear(CUT_LINK)
            return
        others = sorted(map(cluster.host_name, cut))
        summary = (
            f"{cluster.host_name(cluster.me)} reaches {text_first(others)} only through "
            "other hosts, which relay no container traffic"
        )
        kind = msgspec.structs.replace(CUT_LINK, fatal=any(each.host in cut for each in self._networks))
        cluster.alarms.report(
            kind(summary, "to find the cause, run", remedy=shell.meshctl("ping", others[0]))
        )

    def _report_outages(self) -> None:
        """Raise or clear the broken-path alarms: one per direction, for VXLAN and for WireGuard."""
        cluster = self._cluster
        for way, outages in (("to", self._outgoing), ("from", self._incoming)):
            for encrypted in (False, True):
                subject = f"{way} {transport_name(encrypted)}"
                found = {path.host: each for path, each in outages.items() if path.encrypted == encrypted}
                if not found:
                    cluster.alarms.clear(BROKEN_PATH, subject)
                    continue
                others = sorted(map(cluster.host_name, found))
                ends = cluster.host_name(cluster.me), text_first(others)
                source, target = ends if way == "to" else ends[::-1]
                summary = (
                    f"no container traffic passes from {source} to {target} "
                    f"({self._describe_transport_port(encrypted)})"
                )
                if refusal := next((each.refusal for each in found.values() if each.refusal), ""):
                    summary += f": this host's kernel refuses to send it ({refusal})"
                remedy = shell.meshctl("ping", others[0])
                alarm = BROKEN_PATH(summary, "to find the cause, run", remedy=remedy, subject=subject)
                cluster.alarms.report(alarm)

    def _describe_transport_port(self, encrypted: bool) -> str:
        settings = self._cluster.settings
        if encrypted:
            return f"WireGuard, UDP port {settings.wireguard.port}"
        return f"VXLAN, UDP port {settings.vxlan.port}"


async def source_ports(cluster: Cluster, network: NetworkId) -> range:
    """Return the source ports of a network's VXLAN packets. An empty range stands for the ephemeral ports."""
    try:
        return await cluster.reconciler.in_kernel_thread(
            cluster.kernel.vxlan_source_ports, names.vxlan(network)
        )
    except KernelError:
        return VXLAN_SOURCE_PORTS


def transport_name(encrypted: bool) -> str:
    """Name a path's transport, for metrics and the API."""
    return "wireguard" if encrypted else "vxlan"
