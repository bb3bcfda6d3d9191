"""This host's part in a test of WireGuard between the hosts of a network that is still plain.

Each host sets up the tunnel, and sends two probes to each other host:

* One goes through the tunnel to the VXLAN port, as containers' packets will. It also completes WireGuard's
  handshake, so that the switch to the tunnel does not have to wait for that.
* One goes to WireGuard's own port, from another port. The first probe cannot show that this port is open,
  because a firewall lets the replies in if the receiver happens to begin the handshake.

No socket can receive them, so an nftables rule after all firewalls records their arrival (rules.py).
"""

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Literal

import msgspec
import trio

from meshd.core.plan import tunnel
from meshd.core.plan.reserved_numbers import VXLAN_SOURCE_PORTS
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.networks.encrypted import with_encryption
from meshd.features.monitor import frames
from meshd.features.networks import encryption, networks, vxlans
from meshd.model import Address, HostId, Network, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.query import Query
from meshd.system.kernel.wireguard.tunnel import GET_WIREGUARD

ID_BYTES = 4  # of a test's id, and of the token that names a probe's sender and target
ABANDONED_S = 120  # a host ends a test by itself if it gets no query for this long

Target = Literal["tunnel", "port"]


class TunnelTest(msgspec.Struct, frozen=True):
    """One test, among the ``hosts`` that use a network."""

    id: bytes
    network: NetworkId
    hosts: frozenset[HostId]
    # If two hosts begin a handshake at once, both may fail and wait five seconds. So in the first round, only
    # the host with the lower id sends.
    is_first_round: bool = True


class Obstacle(msgspec.Struct, frozen=True):
    """Why a host cannot encrypt a network."""

    what: str
    hint: str


BEGIN = Query("tunnel-test-begin", TunnelTest, list[Obstacle])
PROBE = Query("tunnel-test-probe", TunnelTest, list[tuple[HostId, Target]])
END = Query("tunnel-test-end", bytes, bool)


class TunnelTester:
    """Keeps the tunnel up while a test runs, and sends and records the probes."""

    def __init__(self, cluster: Cluster, rules: Ruleset) -> None:
        self._cluster = cluster
        self._deadlines: dict[bytes, float] = {}  # of the running tests, by id
        self._ruleset = rules

    def hooks(self) -> Iterator[Hooks]:
        """Keep the tunnel while a test runs."""
        yield Hooks(
            needs_tunnel=[lambda: bool(self._deadlines)],
            jobs=[PeriodicJob(self._end_abandoned_tests)],
        )

    async def begin(self, test: TunnelTest) -> list[Obstacle]:
        """Set up the tunnel, or return why that is impossible. Raises NotFound, KernelError."""
        cluster = self._cluster
        host = cluster.host_name(cluster.me)
        network = networks.settings_from_record(networks.get_live_network(cluster, test.network))
        if not await encryption.has_wireguard(cluster):
            return [Obstacle(f"{host} has no WireGuard", f"on {host}, {GET_WIREGUARD}")]
        if holder := (await vxlans.foreign_vnis(cluster, encrypted=True)).get(network.vni):
            return [Obstacle(f"on {host}, {holder} uses the VNI {network.vni}", "delete that device")]
        if obstacles := await self._firewall_obstacles(test.network, network):
            return obstacles
        self._keep_running(test.id)
        cluster.reprogram(test.network)
        await cluster.reconciler.settled()
        if error := cluster.reconciler.tunnels.trouble or self._ruleset.error:
            hint = error.hint or "run meshctl doctor"
            return [Obstacle(f"{host} cannot set up WireGuard: {error.what}", f"on {host}, {hint}")]
        return []

    async def _firewall_obstacles(self, id_: NetworkId, network: Network) -> list[Obstacle]:
        """Describe the packets that other firewalls would begin to drop, if this host is attached."""
        cluster = self._cluster
        if cluster.attachments.host_access().isdisjoint(cluster.endpoints.at(id_, cluster.me)):
            return []
        before = await cluster.hooks.host_endpoint_alarms(id_, network)
        after = await cluster.hooks.host_endpoint_alarms(id_, with_encryption(network))
        where = f"on {cluster.host_name(cluster.me)}"
        new = (each for each in after if each not in before)
        return [
            Obstacle(f"{where}, with encryption, {each.summary}", f"{where}, {each.advice}") for each in new
        ]

    def _keep_running(self, test: bytes) -> None:
        self._deadlines[test] = self._cluster.clock.now() + ABANDONED_S
        self._ruleset.put(test, {self._ruleset.key("tests", test): b""})

    async def probe(self, test: TunnelTest) -> list[tuple[HostId, Target]]:
        """Send probes, and return the other hosts' probes that have not arrived yet. Raises KernelError."""
        cluster = self._cluster
        self._keep_running(test.id)
        peers = sorted(test.hosts - {cluster.me})
        for peer in peers:
            if peer in cluster.hosts and (peer > cluster.me or not test.is_first_round):
                self._send_probes(test, peer)
                await trio.lowlevel.checkpoint()
        arrived = await cluster.reconciler.learned(self._ruleset, "arrived")
        return [
            (peer, target)
            for peer in peers
            for target in self._expected_targets(peer)
            if self._ruleset.key("arrived", _token(test, peer, target)) not in arrived
        ]

    def _send_probes(self, test: TunnelTest, peer: HostId) -> None:
        cluster = self._cluster
        theirs = cluster.hosts[peer]
        inside = Address.unpack(tunnel.address(cluster.mark, peer), cluster.settings.vxlan.port)
        probes: dict[Target, tuple[bytes, Address]] = {
            "tunnel": (tunnel.address(cluster.mark, cluster.me), inside)
        }
        if peer not in cluster.node.routes.topology.indirect:
            probes["port"] = cluster.hosts[cluster.me].vtep, Address.unpack(theirs.vtep, theirs.tunnel_port)
        for target, (source, to) in probes.items():
            payload = test.id + _token(test, cluster.me, target)
            with suppress(OSError):  # the receiver reports the probe as missing
                frames.send_vxlan_frame(text_ip(source), to, 0, payload, VXLAN_SOURCE_PORTS)

    def _expected_targets(self, peer: HostId) -> Iterable[Target]:
        """Return which of a peer's probes must arrive. Behind NAT or a relay, no port has to be open."""
        cluster = self._cluster
        is_direct = peer in cluster.members and cluster.node.routes.reach(peer).kind in ("direct", "lan")
        return ("port", "tunnel") if is_direct and not cluster.settings.gossip.advertise else ("tunnel",)

    async def end(self, test: bytes) -> bool:
        """End a test, and remove the tunnel unless it is needed. Return whether the test was running."""
        if self._deadlines.pop(test, None) is None:
            return False
        self._ruleset.put(test, {})
        await self._cluster.reconciler.settled()
        return True

    async def _end_abandoned_tests(self) -> None:
        now = self._cluster.clock.now()
        for test in [each for each, deadline in self._deadlines.items() if deadline < now]:
            await self.end(test)


def _token(test: TunnelTest, sender: HostId, target: Target) -> bytes:
    return hashlib.blake2b(test.id + sender + target.encode(), digest_size=ID_BYTES).digest()
