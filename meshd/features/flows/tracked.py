"""Counts the connections in the policy's nftables sets (policy/nftables/tracking.py). Functions block."""

import contextlib
import errno
import struct
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from socket import IPPROTO_TCP, IPPROTO_UDP
from typing import Literal, NamedTuple

from meshd.core.plan.elements import IFNAME_BYTES, PREFIX
from meshd.errors import KernelError
from meshd.features.flows.shapes import LookBack
from meshd.features.policy.audit import history
from meshd.features.policy.nftables.reusedports import LINGER_S
from meshd.features.policy.nftables.templates import FAMILY, IN, OUT
from meshd.features.policy.nftables.tracking import BRIEF_S, FLOW_S, HALF_CLOSED_S, IDLE_S
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import nftelements
from meshd.system.kernel.firewall.conntrack import Conntrack
from meshd.system.kernel.netlink import netlink

# A peer that vanishes leaves its connections open, hence a limit for those. Conntrack, which tells where
# a translated flow leads, remembers datagrams for only 30 seconds.
LOOK_BACK = LookBack(open=24 * 3600, tcp=BRIEF_S, datagrams=30, denied=history.RECENT_S)
ENTRIES_MAX = 100_000  # per set; the kernel's time for a dump grows with the square of its size
HANDSHAKE_S = 0.4  # how long a connection attempt may take before it counts as unanswered

Outcome = Literal["open", "closed", "unanswered"]
Counts = dict[Outcome, int]  # unlike a Counter, this costs the garbage collector nothing
NO_CONNECTIONS: Counts = {"open": 0, "closed": 0, "unanswered": 0}
ConnectionSets = Mapping[str, Mapping[bytes, float]]
"""For each of the sets, its keys with the seconds until they expire."""
_Entry = tuple[bytes, bytes, int, int, int]  # bridge port, peer's address, protocol, own port, peer's port


class ConnectionGroup(NamedTuple):
    """The connections between a local endpoint and one address that have the same server port."""

    device: bytes  # the endpoint's bridge port, as ``encode_bridge_port_name`` returns it
    outgoing: bool
    peer: bytes
    protocol: int
    port: int
    backend: tuple[bytes, int] | None = None  # the address and port to which this host has redirected them
    keeps_source: bool = False  # that backend sees the caller's own address


def encode_bridge_port_name(name: str) -> bytes:
    """Return the name of a bridge port as the sets hold it."""
    return name.encode().ljust(IFNAME_BYTES, b"\0")


class _DumpLimitError(Exception):
    """Ends the dump of a set."""


class TrackingSetReader:
    """One reading of an nftables table's sets. ``read_young`` returns the entries that acceleration has."""

    def __init__(self, table: str, read_young: Callable[[], ConnectionSets] = dict) -> None:
        self._table = table
        self._read_young = read_young
        self._young: ConnectionSets = {}
        self.found = False  # whether the table exists
        self.cut = False  # whether a set had more than ENTRIES_MAX entries

    def count(self, routed_from: Callable[[bytes, bytes], bytes]) -> dict[ConnectionGroup, Counts]:
        """Count the connections. Raises KernelError.

        ``routed_from`` takes a bridge port and a called address. It returns the caller's address if the call
        leaves the network, so that the host may redirect it, and otherwise b"".
        """
        began = time.monotonic()
        self._young = self._read_young()  # first, because connections move from there to the sets
        attempts = {way: self._read_set_entries(f"brief_{way}") for way in (IN, OUT)}
        half_closed = self._read_set_entries(f"half_{IN}") | self._read_set_entries(f"half_{OUT}")
        outcomes = {
            way: dict(self._flows_except_tcp_attempts(way, attempts[way], half_closed)) for way in (IN, OUT)
        }
        for way, waiting in attempts.items():
            if waiting:
                youngest_s = BRIEF_S - max(waiting.values()) + time.monotonic() - began
                time.sleep(max(0.0, HANDSHAKE_S - youngest_s))
                self._young = self._read_young()
                outcomes[way].update(
                    (entry, "unanswered") for entry in self._unanswered_attempts(way, waiting)
                )
        totals: dict[ConnectionGroup, Counts] = defaultdict(NO_CONNECTIONS.copy)
        for calls, outcome in _pop_routed_connections(outcomes[OUT], routed_from):
            totals[calls][outcome] += 1
        for way, entries in outcomes.items():
            counts = Counter(
                (device, peer, protocol, peer_port if way == OUT else own_port, outcome)
                for (device, peer, protocol, own_port, peer_port), outcome in entries.items()
            )
            for (device, peer, protocol, port, outcome), count in counts.items():
                totals[ConnectionGroup(device, way == OUT, peer, protocol, port)][outcome] += count
        return totals

    def _flows_except_tcp_attempts(
        self, way: str, attempts: dict[_Entry, float], half_closed: dict[_Entry, float]
    ) -> Iterator[tuple[_Entry, Outcome]]:
        """Yield all flows except TCP connection attempts, and remove them from ``attempts``."""
        # Connections move from ``open`` to ``closed``, so this order misses none.
        opened = self._read_set_entries(f"open_{way}")
        closed = self._read_set_entries(f"closed_{way}")
        yield from ((entry, "closed") for entry in closed)
        for entry, left_s in opened.items():
            timeout_s = IDLE_S if left_s > HALF_CLOSED_S else HALF_CLOSED_S if left_s > LINGER_S else LINGER_S
            if timeout_s == IDLE_S and entry not in half_closed:
                if IDLE_S - left_s <= LOOK_BACK.open:
                    yield entry, "open"
            elif timeout_s - max(left_s, half_closed.get(entry, 0)) <= LOOK_BACK.tcp:
                yield entry, "closed"
        for entry, left_s in (
            self._read_set_entries(f"flows_{way}") | self._read_set_entries(f"others_{way}")
        ).items():
            if FLOW_S - left_s <= LOOK_BACK.datagrams:
                yield entry, "open"
        for entry in [*attempts]:
            if entry[2] != IPPROTO_TCP:  # a flow beyond its opener's rate limit
                yield entry, "open"
            if entry[2] != IPPROTO_TCP or entry in opened or entry in closed:
                del attempts[entry]

    def _unanswered_attempts(self, way: str, attempts: dict[_Entry, float]) -> list[_Entry]:
        """Return the attempts that are still waiting, and are in no set of answered connections.

        An entry also stays in ``brief`` after a reset, or if its ports were used before. The other sets are
        read again because the dump of a changing set skips entries.
        """
        began = time.monotonic()
        waiting = self._read_set_entries(f"brief_{way}")
        silent = [entry for entry in attempts if entry in waiting]
        for name in (f"closed_{way}", "reused", f"open_{way}"):
            answered = self._read_set_entries(name) if silent else {}
            if len(answered) > ENTRIES_MAX and not name.startswith("open"):
                return []
            silent = [entry for entry in silent if entry not in answered]
        took_s = time.monotonic() - began  # an entry may have expired from the other sets meanwhile
        return [entry for entry in silent if waiting[entry] > took_s]

    def _read_set_entries(self, name: str) -> dict[_Entry, float]:
        """Return the entries of a set in both IP versions, with the seconds until they expire."""
        found: dict[_Entry, float] = {}
        implied = IPPROTO_UDP if name.startswith("flows") else IPPROTO_TCP
        for version, size in ((4, 4), (6, 16)):
            # The key's field for the protocol has no bytes in the sets of a single protocol.
            field = "1s3x" if name.startswith(("brief", "others")) else "0s"
            layout = struct.Struct(f">{IFNAME_BYTES}s{size}s{field}H2xH2x")
            entries = self._dump(f"{name}{version}")
            entries.update(self._young.get(f"{name}{version}", {}))
            for key, left_s in entries.items():
                device, peer, protocol, own_port, peer_port = layout.unpack(key)
                found[device, peer, protocol[0] if protocol else implied, own_port, peer_port] = left_s
        return found

    def _dump(self, name: str) -> dict[bytes, float]:
        found: dict[bytes, float] = {}

        def take(chunk: bytes) -> None:
            found.update(nftelements.parse_lifetimes(chunk))
            if len(found) > ENTRIES_MAX:
                raise _DumpLimitError

        with failures.as_kernel_error("the tracked connections"):
            link = netlink.Netlink(netlink.NETLINK_NETFILTER)
        try:
            link.dump_once(nftelements.dump_request(FAMILY, self._table, PREFIX + name), take)
            self.found = True
        except _DumpLimitError:
            self.cut = True
        except KernelError as error:
            if error.errno != errno.ENOENT:  # the sets for IPv6 exist only where it is used
                raise
        finally:
            link.close()
        return found


def _pop_routed_connections(
    outgoing: dict[_Entry, Outcome], routed_from: Callable[[bytes, bytes], bytes]
) -> Iterator[tuple[ConnectionGroup, Outcome]]:
    """Remove the connections that this host routes from ``outgoing``, and yield them as conntrack sees them.

    After DNAT, as for a Kubernetes Service, the sets may have two entries, or one that misses the replies.
    """
    called = {entry[:2] for entry in outgoing}
    devices = {(source, peer): device for device, peer in called if (source := routed_from(device, peer))}
    if not devices:
        return
    with contextlib.closing(Conntrack()) as conntrack:
        for nat, own_port, is_established in conntrack.between(devices.keys()):
            calls = ConnectionGroup(
                device := devices[nat.src, nat.dst], True, nat.dst, nat.protocol, nat.dport
            )
            outcome = outgoing.pop((device, nat.dst, nat.protocol, own_port, nat.dport), None)
            if nat.is_dnat_applied:
                calls = calls._replace(
                    backend=(nat.reply_src, nat.from_port), keeps_source=nat.reply_dst == nat.src
                )
                outgoing.pop((device, nat.reply_src, nat.protocol, own_port, nat.from_port), None)
            if is_established:
                yield calls, "open"
            elif outcome:
                yield calls, "closed" if outcome == "open" and nat.protocol == IPPROTO_TCP else outcome
    routed = {(device, peer, IPPROTO_TCP) for (_, peer), device in devices.items()}
    for entry in [each for each, outcome in outgoing.items() if outcome == "open" and each[:3] in routed]:
        del outgoing[entry]  # conntrack has seen its end
