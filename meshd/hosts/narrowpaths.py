"""Fits the tunnel to each peer to the measured path MTU (node/pathmtu.py).

A tunnel gets an MTU of its own (kernel/rows/tunnelroutes.py) in two cases:

* The path is narrow: it carries less than a network needs. TCP is then clamped too (plan/clamp.py).
* The kernel has learned a smaller path MTU than the measured one. The ICMP error was then about another
  packet, such as one that the peer forwards to a container, and must not shrink the tunnel.

The firewall reports such ICMP errors at once. If the peer itself has sent the error, the packet has crossed
the whole path, so the measurement still holds. After a router's error, the path is measured first.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import closing

import structlog
import trio

from meshd.errors import KernelError
from meshd.kernel.firewall import nflog
from meshd.model import EndpointId, HostId, Network, NetworkId
from meshd.node import PathChanged
from meshd.plan import clamp
from meshd.plan.elements import Elements
from meshd.plan.served import entry_mac
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Update
from meshd.runtime.reports import DevicesChanged
from meshd.state.networks.encrypted import is_encrypted, overlay_needs, overlay_overhead

log = structlog.get_logger("meshd.mtu")

ROUND_S = 5.0  # how often the kernel is asked for learned path MTUs and changed routes, which raise no event
MEASURING_S = 1.0  # the length of a round while a measurement is awaited
PAUSE_S = 1.0  # the minimum time between rounds in a large cluster, unless an ICMP error arrives
PEERS_PER_ROUND = 32  # the other peers wait for their turn, so a round costs the same in a large cluster


class NarrowPaths:
    """Keeps the tunnels' MTUs and the clamping rules in line with the measured paths."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ruleset = clamp.ruleset()
        self._wake = trio.Event()
        self._turns: deque[HostId] = deque()  # the peers whose learned path MTU is read next
        self._learned: dict[HostId, int] = {}  # the kernel's path MTUs that are too small for a network
        # The peers that ICMP errors were about since the last round. The value is true if the peer sent one.
        self._reported: dict[HostId, bool] = {}
        self._mtus: dict[HostId, int] = {}  # the tunnels that have an MTU of their own
        # The largest container packet that fits a narrow path, by peer and network.
        self._rooms: dict[tuple[HostId, NetworkId], int] = {}
        self._clamped: set[EndpointId] = set()  # the endpoints that have nftables set elements
        self._programmed = True  # whether the kernel may have routes; an earlier daemon may have left some
        self._ended = False

    def path_changed(self, event: PathChanged) -> None:
        """Start a round now if a path has become narrower than this host's interface, or was narrow."""
        cluster = self._cluster
        path, mine = cluster.node.paths.get(event.peer), cluster.hosts.get(cluster.me)
        if event.peer in self._mtus or (path and mine and path.mtu < mine.underlay_mtu):
            self._wake.set()

    def device_changed(self, _: DevicesChanged) -> None:
        """Start a round now if there are routes, which may have to follow the host's own."""
        if self._mtus:
            self._wake.set()

    def endpoint_changed(self, update: Update) -> None:
        """Clamp a new endpoint behind a narrow path before its first connection."""
        if self._rooms:
            self._clamp_endpoint(update.key.id)

    async def run(self) -> None:
        """Run rounds until cancelled."""
        inherited = False
        while not self._ended:
            self._wake = trio.Event()
            try:
                if not inherited:
                    await self._inherit()
                    inherited = True
                await self.look()
            except KernelError as error:
                log.warning("tunnel MTU not adjusted", error=error.what, seldom=True)
            awaited = self._learned.keys() - self._mtus.keys()
            earliest = trio.current_time() + PAUSE_S
            with trio.move_on_at(wakeups.after(MEASURING_S if awaited else ROUND_S)):
                await self._wake.wait()
            if len(self._cluster.node.paths) > PEERS_PER_ROUND:
                await self._pause(earliest)

    async def _pause(self, until: float) -> None:
        """Let path changes accumulate, because each round visits every path. An ICMP error ends the pause."""
        with trio.move_on_at(until):
            while not self._reported:
                self._wake = trio.Event()
                await self._wake.wait()

    async def listen(self) -> None:
        """Start a round at each ICMP error about a peer's address, until cancelled."""
        try:
            errors = nflog.PacketLog(self._cluster.settings.vxlan.port)
        except KernelError as error:
            log.warning("ICMP errors are noticed only every few seconds", error=error.what)
            return
        with closing(errors):
            while True:
                await trio.lowlevel.wait_readable(errors.fileno())
                self.received(each.packet for each in nflog.parse(errors.take()))

    def received(self, errors: Iterable[bytes]) -> None:
        """Note ICMP errors that say that a packet was too large. Each starts with its IP header."""
        peers = {facts.vtep: host for host, facts in self._cluster.hosts.items()}
        for sender, destination in map(_addresses, errors):
            if (host := peers.get(destination)) is not None:
                self._reported[host] = self._reported.get(host, False) or sender == destination
                self._wake.set()

    async def withdraw(self) -> None:
        """Delete the routes and their rules, because this host has left the cluster."""
        self._ended, self._mtus = True, {}
        try:
            await self._program(b"", 0)
        except KernelError as error:
            log.warning("tunnel routes not deleted", error=error.what)

    async def _inherit(self) -> None:
        """Keep the MTUs that an earlier daemon has set, until the paths are measured again."""
        cluster = self._cluster
        held = await cluster.reconciler.in_kernel_thread(cluster.kernel.tunnel_routes.held)
        self._mtus = {host: held[facts.vtep] for host, facts in cluster.hosts.items() if facts.vtep in held}

    async def look(self) -> None:
        """Decide each tunnel's MTU, and update the kernel. Raises KernelError."""
        cluster = self._cluster
        if (mine := cluster.hosts.get(cluster.me)) is None:
            return
        needed = max(self._needs(mine.vtep).values(), default=0)
        reported, self._reported = self._reported, {}
        await self._read_learned(mine.vtep, needed, reported)
        needs, paths = self._needs(mine.vtep), cluster.node.paths
        if self._ended:
            return
        mtus = {host: mtu for host, mtu in self._mtus.items() if needs and host not in paths}
        for host, path in paths.items():
            holds = reported.get(host) or host in self._mtus or not cluster.node.measuring(host)
            if path.mtu < needed or (host in self._learned and holds):
                mtus[host] = path.mtu
        self._mtus = {host: mtu for host, mtu in mtus.items() if host in cluster.hosts}
        self._clamp(
            {
                (host, id_): _room(mtu, mine.vtep, cluster.networks[id_])
                for host, mtu in self._mtus.items()
                for id_, size in needs.items()
                if mtu < size
            }
        )
        await self._program(mine.vtep, mine.tunnel_port)

    def _needs(self, vtep: bytes) -> dict[NetworkId, int]:
        """Return the size of the encapsulated packets of each overlay network."""
        return {
            id_: overlay_needs(network.mtu, vtep, encrypted=is_encrypted(network))
            for id_, network in self._cluster.networks.items()
            if network.driver == "overlay"
        }

    def _vteps(self, hosts: Iterable[HostId], own: bytes) -> dict[HostId, bytes]:
        """Return the addresses of those ``hosts`` to which this host can have a tunnel."""
        known = self._cluster.hosts
        return {
            host: known[host].vtep for host in hosts if host in known and len(known[host].vtep) == len(own)
        }

    async def _read_learned(self, own: bytes, needed: int, reported: Iterable[HostId]) -> None:
        """Read some of the kernel's path MTUs, and measure each path whose MTU has newly dropped."""
        cluster, before = self._cluster, self._learned
        if not needed:
            self._learned = {}
            return
        self._turns = self._turns or deque(cluster.node.paths)
        turn = [self._turns.popleft() for _ in range(min(PEERS_PER_ROUND, len(self._turns)))]
        vteps = self._vteps({*turn, *before, *reported} & cluster.node.paths.keys(), own)
        read = cluster.kernel.tunnel_routes.learned
        found = await cluster.reconciler.in_kernel_thread(read, own, [*vteps.values()]) if vteps else {}
        self._learned = {host: found[ip] for host, ip in vteps.items() if found.get(ip, needed) < needed}
        for host, mtu in self._learned.items():
            if before.get(host) != mtu and not cluster.node.measuring(host):
                cluster.node.measure_path(host, cluster.now())
                cluster.gossip.pump()

    async def _program(self, own: bytes, wireguard_port: int) -> None:
        mtus = {vtep: self._mtus[host] for host, vtep in self._vteps(self._mtus, own).items()}
        if mtus or self._programmed:
            cluster, self._programmed = self._cluster, True
            ensure = cluster.kernel.tunnel_routes.ensure
            await cluster.reconciler.in_kernel_thread(ensure, own, mtus, wireguard_port)
            self._programmed = bool(mtus)

    def _clamp(self, rooms: dict[tuple[HostId, NetworkId], int]) -> None:
        if rooms == self._rooms and self.ruleset.active:
            return
        self._rooms = rooms
        behind = {id_ for host, network in rooms for id_ in self._cluster.endpoints.at(network, host)}
        for id_ in behind | self._clamped:
            self._clamp_endpoint(id_)
        # A host forwards published ports of all networks from one MAC, so the smallest room counts.
        entries: Elements = {}
        for (host, _), room in sorted(rooms.items(), key=lambda each: -each[1]):
            entries |= clamp.elements(self.ruleset, entry_mac(host), room)
        self.ruleset.put(None, entries)

    def _clamp_endpoint(self, id_: EndpointId) -> None:
        endpoint = self._cluster.endpoints.get(id_)
        if endpoint is not None and (room := self._rooms.get((endpoint.host, endpoint.network))):
            self._clamped.add(id_)
            self.ruleset.put(id_, clamp.elements(self.ruleset, endpoint.mac, room))
        elif id_ in self._clamped:
            self._clamped.remove(id_)
            self.ruleset.put(id_, {})


def _addresses(error: bytes) -> tuple[bytes, bytes]:
    """Return the sender of an ICMP or ICMPv6 error, and the destination of the packet that it quotes."""
    if error[0] >> 4 == 6:
        return error[8:24], error[72:88]
    quoted = 4 * (error[0] & 0xF) + 8
    return error[12:16], error[quoted + 16 : quoted + 20]


def _room(path_mtu: int, vtep: bytes, network: Network) -> int:
    """Return the size of the largest container packet that fits a path."""
    return path_mtu - overlay_overhead(path_mtu, vtep, encrypted=is_encrypted(network))
