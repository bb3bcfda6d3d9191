"""Asks backends themselves whether they are alive, if their host's daemon is away or the path is broken.

A dead daemon is not a dead host, so membership cannot tell whether a backend's connections still work. This
host therefore sends the backend ARP requests and neighbour solicitations through VXLAN. The container's
kernel answers them without any daemon. An nftables rule counts the frames that arrive from the backend, so
ordinary traffic is a sign of life too. The rule exists only while a backend is in doubt.
"""

import errno
import struct
from collections.abc import Mapping
from dataclasses import dataclass

import trio

from meshd.core.plan import names, tunnel
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.firewall_elements import FRAME_TYPE, link_local_from_mac
from meshd.core.plan.rulesets import Ruleset
from meshd.core.plan.service_devices import ServiceIndex, forwarding_source_mac
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.readiness import ProbeSilenceLevel
from meshd.errors import KernelError
from meshd.features.monitor import frames
from meshd.features.monitor.prober import source_ports
from meshd.features.services.model.table import ServiceTable
from meshd.model import Address, Endpoint, EndpointId, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster

ROUND_S = 0.25
# Silence is counted in probes instead of seconds, so that a stall of this daemon does not count.
BRIEF_MISSES, LASTING_MISSES = 2, 12
SETTLED_EVERY = (
    8  # a backend that keeps answering, or stays silent, is probed only in one of this many rounds
)
PROBED_PER_ROUND = 128
REFUTED_WITHIN_S = 2.0  # for each step of slowdown (swim/overload.py), the first probe waits this long
COUNTED_S = 60  # how long the kernel keeps a backend's counter after its last frame

_CHAINS = f"""\
	chain m_liveness {{
		type filter hook prerouting priority filter - 10; policy accept;
		iifname "{names.VXLAN}*" ether saddr @m_doubted update @m_heard {{ ether saddr }}
	}}"""
_ARP_REQUEST = bytes.fromhex("0806 0001 0800 06 04 0001")  # EtherType, Ethernet, IPv4, their sizes, opcode
_ICMPV6, _SOLICITATION, _SOURCE_MAC_OPTION = 58, 135, b"\x01\x01"
# Errors that say nothing about the path, because this host lacks resources to send a probe.
_NOT_SENT = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN)


def build_probe_frame(source: bytes, mac: bytes, ip: bytes) -> bytes:
    """Build the frame that makes the interface with ``mac`` and ``ip`` reply to the MAC ``source``."""
    if len(ip) == 4:  # the sender's address is 0.0.0.0, which changes no ARP cache (RFC 5227)
        return mac + source + _ARP_REQUEST + source + bytes(4) + bytes(6) + ip
    addresses = link_local_from_mac(source) + ip
    body = bytes(4) + ip + _SOURCE_MAC_OPTION + source
    message = struct.pack("!B3x", _SOLICITATION) + body
    pseudo_header = addresses + struct.pack("!HH", len(message), _ICMPV6)
    header = struct.pack("!IHBB", 6 << 28, len(message), _ICMPV6, 255) + addresses
    return mac + source + FRAME_TYPE[16] + header + frames.with_checksum(message, 2, pseudo_header)


@dataclass
class _BackendProbeState:
    """The results of probing one backend."""

    frames: int = 0  # the kernel's count of the backend's frames, when it was last read
    misses: int = 0  # consecutive probes after which no frame had arrived
    due: int = 0  # the round in which the backend is probed next

    @property
    def silence(self) -> ProbeSilenceLevel | None:
        if self.misses < BRIEF_MISSES:
            return None
        return ProbeSilenceLevel.BRIEF if self.misses < LASTING_MISSES else ProbeSilenceLevel.LASTING


class BackendLivenessProber:
    """Probes the backends that are in doubt, and tells the service table which of them are silent."""

    def __init__(self, cluster: Cluster, served: ServiceIndex, table: ServiceTable) -> None:
        self._served = served
        self._cluster = cluster
        self._table = table
        self._probed: dict[EndpointId, _BackendProbeState] = {}
        self._round = 0
        self._changed = trio.Event()
        sets = {
            "doubted": SetSpec("bridge", ("ether_addr",)),
            "heard": SetSpec("bridge", ("ether_addr",), learned=True, timeout_s=COUNTED_S, counted=True),
        }
        self.ruleset = Ruleset("liveness", sets, {"bridge": _CHAINS}, from_records=False)
        table.listeners.append(lambda _: self._changed.set())

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            if not self._probed and self._table.backends_needing_probe():
                # Creating the table runs nft, which must not delay the removal of the backends' slots.
                # Under overload the failure is probably false, and 30 ms on each host would cause the next.
                await trio.sleep(REFUTED_WITHIN_S * (self._cluster.node.slowdown - 1))
                await self._cluster.reconciler.settled()
            self._changed = trio.Event()
            doubted = {
                id_: each
                for id_, each in self._table.backends_needing_probe().items()
                if self._may_have_connections(each.network)
            }
            self._probed = {
                id_: self._probed.get(id_) or _BackendProbeState(due=self._round) for id_ in doubted
            }
            self.ruleset.put(None, {self.ruleset.key("doubted", each.mac): b"" for each in doubted.values()})
            self._report_silent_backends()
            if not doubted:
                await self._changed.wait()
            while not self._changed.is_set():
                await self._probe_round(doubted)
                await self._sleep_until_due()

    def _may_have_connections(self, network: NetworkId) -> bool:
        """Return whether this host may have connections to a network's backends."""
        cluster = self._cluster
        return bool(self._served.networks.get(network) or cluster.endpoints.at(network, cluster.me))

    async def _sleep_until_due(self) -> None:
        """Skip the rounds in which no backend is due, unless a service changes."""
        idle = max(0, min(each.due for each in self._probed.values()) - self._round - 1)
        self._round += idle
        with trio.move_on_after(idle * ROUND_S):
            await self._changed.wait()

    async def _probe_round(self, doubted: Mapping[EndpointId, Endpoint]) -> None:
        """Probe the backends that are due, and wait ROUND_S for their answers."""
        self._round += 1
        reconciler = self._cluster.reconciler
        probed = self._probed
        due = sorted(
            (id_ for id_ in probed if probed[id_].due <= self._round), key=lambda id_: probed[id_].due
        )
        del due[PROBED_PER_ROUND:]
        for id_ in due:
            probed[id_].due = self._round + SETTLED_EVERY
        await reconciler.settled()
        networks = {doubted[id_].network for id_ in due}
        ports = {network: await source_ports(self._cluster, network) for network in networks}
        sources = {network: self._probe_source_macs(network) for network in networks}
        sent = []
        for id_ in due:
            backend = doubted[id_]
            if self._send_probes(backend, sources[backend.network], ports[backend.network]):
                sent.append(id_)
        await trio.sleep(ROUND_S * self._cluster.node.slowdown)
        if not sent or self.ruleset.error is not None:
            return
        try:
            heard = await reconciler.learned(self.ruleset, "heard")
            if not heard and not await reconciler.read_elements(self.ruleset):
                return  # another program has flushed the rule that counts the answers
        except KernelError:
            return
        for id_ in sent:
            each = probed[id_]
            usage = heard.get(self.ruleset.key("heard", doubted[id_].mac))
            count = 0 if usage is None else usage.packets
            each.misses = each.misses + 1 if count in (0, each.frames) else 0
            each.frames = count
            if 0 < each.misses < LASTING_MISSES:
                each.due = self._round
        self._report_silent_backends()

    def _probe_source_macs(self, network: NetworkId) -> list[bytes]:
        """Return the MACs to probe from: those that other hosts most likely have in their FDBs.

        A host without a daemon has not learnt of this host's newer endpoints, so the oldest is used.
        """
        cluster = self._cluster
        local = (cluster.endpoints[id_] for id_ in cluster.endpoints.at(network, cluster.me))
        oldest = min(local, key=lambda each: each.created_ms, default=None)
        found = [] if oldest is None else [oldest.mac]
        return [*found, forwarding_source_mac(cluster.me)] if self._served.networks.get(network) else found

    def _send_probes(self, backend: Endpoint, sources: list[bytes], ports: range) -> bool:
        """Probe each of a backend's addresses. Return whether a missing answer would count as silence."""
        cluster = self._cluster
        ends = (self._cluster.me, backend.host)
        network = cluster.networks.get(backend.network)
        if network is None or not sources or any(host not in cluster.hosts for host in ends):
            return False
        if not is_encrypted(network) and backend.host in cluster.node.routes.topology.indirect:
            return False  # its address may be another machine's here
        here, there = (
            text_ip(tunnel.address(cluster.mark, host) if is_encrypted(network) else cluster.hosts[host].vtep)
            for host in ends
        )
        target = Address(there, cluster.settings.vxlan.port)
        try:
            for source in sources:
                for ip in backend.ips:
                    frames.send_vxlan_frame(
                        here, target, network.vni, build_probe_frame(source, backend.mac, ip), ports
                    )
        except OSError as error:
            return error.errno not in _NOT_SENT
        return True

    def _report_silent_backends(self) -> None:
        self._table.set_silent_backends(
            {id_: each.silence for id_, each in self._probed.items() if each.silence}
        )
