"""Path MTU discovery, using padded probes that must not be fragmented. No I/O.

A path is measured when it is new, when either end's underlay MTU or address changes, and on a reload. The
first probe has the smaller of the two underlay MTUs. If it is lost, a binary search finds the largest size
that passes. If a host does not answer even small probes, its path MTU stays unknown: it is down, or runs a
version without MTU probes. All sizes are of whole IP packets, in bytes.

If a path is found as narrow as before, one more probe tests whether it carries IP fragments. That probe has
the full size. The kernel splits it, because the peer has had a route with the path's MTU since the previous
measurement (hosts/narrowpaths.py). A path that is not narrow gets such a test only on request, with a probe
that is one byte too large for it.

Measuring a narrow path takes a dozen large packets, and most such paths stay narrow, as DSL lines do. So once
the result has been confirmed, only spot checks follow: single probes that are expected to get lost.
"""

from collections import deque
from collections.abc import Callable

import msgspec

from meshd.core.swim.outbox import drain
from meshd.model import Address, HostId, Rng

# The minimum interval between starting to measure two paths. With 1,500-byte probes that is 120 kbit/s, and
# 1,000 hosts take 100 s.
MTU_PROBE_GAP_S = 0.1
# All hosts learn of a new one at the same moment. If there are more than this many, each waits for a random
# time, so that the new host is not swamped with handshakes while it starts.
PROBED_AT_ONCE = 16
MTU_PROBE_TIMEOUT_S = 0.3  # the same timeout as for a direct ping (swim/probe.py)
# A packet size counts as too large after this many unanswered probes.
MTU_PROBE_TRIES = 3

# How often each path is measured again. One full-size probe costs as much as fifteen pings.
WIDE_AGAIN_S = 600.0
# The least interval between two such measurements, so that their traffic does not grow with the cluster.
TURN_MIN_S = 30.0
NARROW_AGAIN_S = 10.0  # the pause before an unknown or newly reduced MTU is measured again
# The interval between spot checks, which clear an alarm soon after a fix. The narrow paths take turns.
SPOT_CHECK_S = 20.0
PACKET_MAX_BYTES = 65535


class Probe(msgspec.Struct, frozen=True):
    """A request to send ``peer`` an MTU probe, as an IP packet of ``size`` bytes."""

    peer: HostId
    nonce: int
    size: int
    fragmented: bool = False  # the kernel may split the probe


class MeasuredPath(msgspec.Struct, frozen=True):
    """The measured ``mtu`` of the path to ``peer``. ``tried`` is the largest size that was probed."""

    peer: HostId
    mtu: int
    tried: int
    fragments: bool | None = None  # whether the path carries IP fragments; None if that was not tested


class _MeasurementRound(msgspec.Struct):
    """One measurement of a path's MTU, which starts at the smaller of both hosts' underlay MTUs."""

    target: int
    floor: int
    hint: int  # the path MTU from the previous measurement, which is probably still right
    size: int  # the size that is being probed
    lost: int  # the smallest probe size that went unanswered
    split_size: int = 0  # if not 0, the size with which to test fragments on a path that is not narrow
    carried: int = 0  # the largest probe size that was answered
    confirming: bool = False
    fragmented: bool = False  # the path MTU is known, and fragments are being tested
    left: int = MTU_PROBE_TRIES
    nonce: int = 0
    until: float = 0.0

    def answered(self) -> int | None:
        """Note that a probe of ``size`` bytes was answered.

        Returns the path MTU if the search is over, None if it goes on, or 0 if the results are contradictory.
        """
        if self.fragmented:
            return self.carried
        if self.confirming:
            return 0
        self.carried = self.size
        return self._next()

    def unanswered(self) -> int | None:
        """Note that all probes of the current size were lost.

        Returns the path MTU if the search is over, None if it goes on, or 0 if even the smallest size was
        lost.
        """
        if self.confirming and not self.fragmented and self.carried == self.hint:
            self._test_fragments(self.target)
            return None
        if self.confirming or self.fragmented:
            return self.carried
        if self.size == self.floor:
            return 0
        self.lost = self.size
        return self._next()

    def _test_fragments(self, size: int) -> None:
        self.size = size
        self.left = MTU_PROBE_TRIES
        self.fragmented = True

    def _next(self) -> int | None:
        self.left = MTU_PROBE_TRIES
        if self.carried == self.target and not self.split_size:
            return self.target
        if self.carried == self.target:
            self._test_fragments(self.split_size)
        elif not self.carried:
            self.size = self.floor
        elif self.carried + 1 == self.lost:
            # Probe the smallest lost size again, in case the loss was random.
            self.size = self.lost
            self.confirming = True
        elif self.carried < self.hint < self.lost:
            self.size = self.hint
        elif self.carried == self.hint:
            self.size = self.hint + 1
        else:
            self.size = (self.carried + self.lost) // 2
        return None


class PathMtuDiscovery:
    """Measures the paths from this host to its live peers. Idle until ``underlay`` is called.

    ``floor(host)`` returns the minimum MTU of that host's address family, and ``answer_s(host)`` the time
    that its answers may take.
    """

    def __init__(self, rng: Rng, floor: Callable[[HostId], int], answer_s: Callable[[HostId], float]) -> None:
        self._rng = rng
        self._floor = floor
        self._answer_s = answer_s
        self._own_underlay_mtu = 0
        self._tests_fragments = False
        self._peer_underlay_mtu: dict[
            HostId, int
        ] = {}  # the underlay MTU that each host publishes, alive or not
        self._peers: dict[HostId, Address] = {}
        self._priority_peers: dict[
            HostId, None
        ] = {}  # peers to measure next, ahead of the periodic measurements
        self._periodic_queue: deque[HostId] = deque()
        self._next_at = float("inf")
        self._rounds: dict[HostId, _MeasurementRound] = {}
        self._recheck_at: dict[HostId, float] = {}  # when to measure each unconfirmed path again
        self._spot_checks: deque[Probe] = deque()  # in the order in which they are sent
        self._spot_check_at = float("inf")
        self.paths: dict[HostId, MeasuredPath] = {}
        self._probes: list[Probe] = []
        self._changed: list[HostId] = []

    # --- inputs ---------------------------------------------------------------------------------------------
    def underlay(self, mtu: int, now: float) -> None:
        """Set this host's underlay MTU, and measure all paths again if it has changed."""
        if mtu != self._own_underlay_mtu:
            self._own_underlay_mtu = mtu
            self.measure(now)

    def test_fragments(self, wanted: bool, now: float) -> None:
        """Start or stop testing fragments on the paths that are not narrow."""
        if wanted != self._tests_fragments:
            self._tests_fragments = wanted
            self.measure(now)

    def measure(self, now: float) -> None:
        """Measure all paths again."""
        for peer in self._peers:
            self._measure_peer_soon(peer, now)

    def measure_immediately(self, peer: HostId, now: float) -> None:
        """Measure one path at once, if its host is alive."""
        if peer in self._peers:
            self._measure_peer_soon(peer, now)
            self._priority_peers = {peer: None, **self._priority_peers}

    def measuring(self, peer: HostId) -> bool:
        """Return whether a path is being measured, or about to be."""
        return peer in self._priority_peers or peer in self._rounds

    def carries(self, peer: HostId) -> int:
        """Return the largest packet size known to reach ``peer``, even during a measurement; 0 if unknown."""
        found = self._rounds.get(peer)
        known = self.paths.get(peer)
        if found is not None and found.lost <= found.target:
            return found.carried
        return known.mtu if known is not None else 0

    def upper_limit(self, peer: HostId) -> int:
        """Return the smaller of this host's and a peer's underlay MTUs."""
        return min(self._own_underlay_mtu, self._peer_underlay_mtu.get(peer) or self._own_underlay_mtu)

    def set_peer_underlay(self, host: HostId, mtu: int, now: float) -> None:
        """Set another host's underlay MTU. 0 means unknown."""
        if self._peer_underlay_mtu.get(host, 0) != mtu:
            self._peer_underlay_mtu[host] = mtu
            if host in self._peers:
                self._measure_peer_soon(host, now + self._first_probe_delay())

    def add(self, peer: HostId, address: Address, now: float) -> None:
        """Measure the path to a live peer soon, if it is new or has moved."""
        if peer not in self._peers:
            self._periodic_queue.append(peer)
        if self._peers.get(peer) != address:
            self._peers[peer] = address
            self._measure_peer_soon(peer, now + self._first_probe_delay())

    def assume(self, path: MeasuredPath) -> None:
        """Take the MTU of a path that another part has tested, and keeps testing."""
        if self.paths.get(path.peer) != path:
            self.remove(path.peer)
            self.paths[path.peer] = path
            self._changed.append(path.peer)

    def remove(self, peer: HostId) -> None:
        """Forget the path to a peer that is not alive any more."""
        if peer in self._peers:
            del self._peers[peer]
            self._periodic_queue.remove(peer)
            self._priority_peers.pop(peer, None)
            self._rounds.pop(peer, None)
            self._recheck_at.pop(peer, None)
            self._end_spot_checks(peer)
        if self.paths.pop(peer, None) is not None:
            self._changed.append(peer)

    def answered(self, peer: HostId, nonce: int, now: float) -> None:
        """Process the answer to a probe, if it is still expected."""
        found = self._rounds.get(peer)
        if found is not None and found.nonce == nonce:
            self._continue_round(peer, found, found.answered(), now)
        elif any((check.peer, check.nonce) == (peer, nonce) for check in self._spot_checks):
            for check in self._spot_checks:  # the other narrow paths probably had the same cause
                self._measure_peer_soon(check.peer, now)

    def tick(self, now: float) -> None:
        """Handle timeouts, and start the measurements that are due."""
        for peer, found in list(self._rounds.items()):
            if now >= found.until:
                if found.left:
                    self._queue_probe(peer, found, now)
                else:
                    self._continue_round(peer, found, found.unanswered(), now, lost=True)
        for peer in [peer for peer, at in self._recheck_at.items() if now >= at]:
            self._measure_peer_soon(peer, now)
        if now >= self._next_at:
            self._start_next_measurement(now)
        if now >= self._spot_check_at:
            self._probes.append(self._spot_checks[0])
            self._spot_checks.rotate(-1)
            self._spot_check_at = now + SPOT_CHECK_S

    # --- outputs --------------------------------------------------------------------------------------------
    def deadline(self) -> float:
        """When ``tick`` is to be called next."""
        timeouts = (found.until for found in self._rounds.values())
        return min(self._next_at, self._spot_check_at, *self._recheck_at.values(), *timeouts)

    def take_probes(self) -> list[Probe]:
        """Drain the probes to send."""
        return drain(self._probes)

    def take_changed(self) -> list[HostId]:
        """Drain the peers whose path has changed."""
        return drain(self._changed)

    # --- scheduling measurements ----------------------------------------------------------------------------
    def _first_probe_delay(self) -> float:
        """Return a delay that spreads all hosts' first probes of a peer to one per MTU_PROBE_GAP_S."""
        excess = len(self._peers) - PROBED_AT_ONCE
        return self._rng.random() * excess * MTU_PROBE_GAP_S if excess > 0 else 0.0

    def _measure_peer_soon(self, peer: HostId, now: float) -> None:
        self._priority_peers[peer] = None
        self._rounds.pop(peer, None)
        self._recheck_at.pop(peer, None)
        if self._own_underlay_mtu:
            self._next_at = min(self._next_at, now + MTU_PROBE_GAP_S)

    def _start_next_measurement(self, now: float) -> None:
        """Start the next measurement. Paths queued as urgent go first; the others take turns.

        Each path has a turn once per WIDE_AGAIN_S, or less often in a large cluster (TURN_MIN_S).
        """
        if self._priority_peers:
            peer = next(iter(self._priority_peers))
            del self._priority_peers[peer]
        elif self._periodic_queue:
            peer = self._periodic_queue[0]
            self._periodic_queue.rotate(-1)
        else:
            self._next_at = float("inf")
            return
        pause = (
            MTU_PROBE_GAP_S
            if self._priority_peers
            else max(WIDE_AGAIN_S / len(self._periodic_queue), TURN_MIN_S)
        )
        self._next_at = now + max(MTU_PROBE_GAP_S, pause)
        self._recheck_at.pop(peer, None)
        if peer not in self._rounds:
            target = self.upper_limit(peer)
            floor = self._floor(peer)
            if target >= floor:
                hint = self.paths[peer].mtu if peer in self.paths else 0
                split = min(target + 1, PACKET_MAX_BYTES) if self._tests_fragments else 0
                self._rounds[peer] = _MeasurementRound(
                    target, floor, hint, size=target, lost=target + 1, split_size=split
                )
                self._queue_probe(peer, self._rounds[peer], now)

    def _nonce(self) -> int:
        return self._rng.randrange(1, 1 << 62)

    def _queue_probe(self, peer: HostId, found: _MeasurementRound, now: float) -> None:
        if found.left == MTU_PROBE_TRIES:  # the tries of one size share a nonce, so a late answer counts
            found.nonce = self._nonce()
        found.left -= 1
        found.until = now + max(MTU_PROBE_TIMEOUT_S, self._answer_s(peer))
        self._probes.append(Probe(peer, found.nonce, found.size, found.fragmented))

    def _continue_round(
        self, peer: HostId, found: _MeasurementRound, result: int | None, now: float, *, lost: bool = False
    ) -> None:
        if result is None:
            self._queue_probe(peer, found, now)
            return
        del self._rounds[peer]
        self._end_spot_checks(peer)
        path = MeasuredPath(peer, result, found.target, not lost if found.fragmented else None)
        if found.fragmented:
            self._begin_spot_checks(path, found.size, now)
        elif result != found.target:
            self._recheck_at[peer] = now + NARROW_AGAIN_S
        if result and self.paths.get(peer) != path:
            self.paths[peer] = path
            self._changed.append(peer)

    def _begin_spot_checks(self, path: MeasuredPath, split_size: int, now: float) -> None:
        if path.mtu < path.tried:
            self._spot_checks.append(Probe(path.peer, self._nonce(), path.mtu + 1))
        if not path.fragments:
            self._spot_checks.append(Probe(path.peer, self._nonce(), split_size, fragmented=True))
        if self._spot_checks:
            self._spot_check_at = min(self._spot_check_at, now + NARROW_AGAIN_S)

    def _end_spot_checks(self, peer: HostId) -> None:
        self._spot_checks = deque(check for check in self._spot_checks if check.peer != peer)
        if not self._spot_checks:
            self._spot_check_at = float("inf")
