"""Probes members (SWIM 3.1, Lifeguard IV-A), and keeps retrying failed ones for as long as they are known.

A probe starts with a direct ping. If that times out, this host asks some other hosts (helpers) to ping the
target, and at the same time pings it over a stream. The outcome is decided at the end of the period.

If the stream ping is answered, more direct pings follow. If none of those is answered either, UDP is blocked
in at least one direction, as opposed to a single datagram being lost. Timeouts scale with the local health
score at the start of the round. A distant target gets a longer timeout and, if it misses that, an extra
period.
"""

import math

import msgspec

from meshd.config import PROBE_PERIOD_S
from meshd.core.swim.cutlinks import CutLinkDetector
from meshd.core.swim.events import MemberDegraded, StreamProbe
from meshd.core.swim.health import OVERLOADED, PROBE_OK, Health, failed_probe_penalty
from meshd.core.swim.members import PARTICIPATES, Member, MemberTable, State
from meshd.core.swim.outbox import Outbox, drain
from meshd.core.swim.overload import LATE_S
from meshd.core.swim.ring import PeriodClock
from meshd.messages import PingReq
from meshd.model import HostId, Rng

PROBE_TIMEOUT_S = 0.3  # timeout for a direct ping; a LAN answers within 1 ms unless a scheduler stalls
# How many hosts are asked to ping an unresponsive target (k in SWIM 3.1; Lifeguard's value).
INDIRECT_PROBES = 3
# Extra UDP pings to a target that answered only over TCP, to tell blocked UDP from packet loss. With 10 %
# loss each way, the chance that all pings are lost is 1 in 20,000.
DEGRADED_PINGS = 5
DEGRADED_PING_S = 0.1  # interval between the extra pings, so that one full buffer cannot drop them all
# How many pings per second each failed member gets from the whole cluster, indefinitely.
RETRY_FAILED_PER_S = 1.0


class ProbeRound(msgspec.Struct):
    """One probe of one member. ``scale`` (the timeout factor) and ``incarnation`` are fixed at its start."""

    target: HostId
    incarnation: int
    nonce: int
    sent: float
    scale: int
    escalate_at: float
    helpers: list[HostId] = []
    nacks: set[HostId] = set()
    acked: bool = False
    direct: bool = False
    excused: bool = False
    tried_tcp: bool = False
    late: bool = False  # whether one of this host's timers ran more than LATE_S late during the probe
    again_at: float = math.inf
    pings_left: int = DEGRADED_PINGS


class Prober:
    """Probes one member per period, and occasionally pings failed members to notice their return."""

    def __init__(
        self, roster: MemberTable, health: Health, clock: PeriodClock, out: Outbox, rng: Rng
    ) -> None:
        self._roster = roster
        self._health = health
        self._clock = clock
        self._outbox = out
        self._rng = rng
        self._round: ProbeRound | None = None
        self._retry: tuple[HostId, int, float] | None = None
        self._unanswered: tuple[HostId, int] | None = (
            None  # the last ping that no host had an ack for in time
        )
        self._pings: list[tuple[HostId, int]] = []
        self._cuts = CutLinkDetector(roster, out)

    # --- answers ------------------------------------------------------------------------------------------
    def ack(self, sender: HostId, nonce: int, now: float) -> bool:
        """Process an ack. Returns False if it does not match a ping that this host sent to ``sender``."""
        if self._retry is not None and self._retry[:2] == (sender, nonce):
            self.handle_direct_ack(self._roster.members[sender], self._retry[2], now)
            self._retry = None
            return True
        probe = self._round
        if probe is None or (probe.target, probe.nonce) != (sender, nonce):
            if self._unanswered == (sender, nonce):
                self._health.overload.acked(sender, math.inf, now)
            if awaited := self._cuts.expects_ack(sender, nonce):
                self.handle_direct_ack(self._roster.members[sender], None, now)
            return awaited
        # Once the target has answered over TCP, several UDP pings share one nonce, so skip the RTT sample.
        self.handle_direct_ack(self._roster.members[sender], None if probe.tried_tcp else probe.sent, now)
        probe.direct, probe.again_at = True, math.inf
        self._mark_acked(probe)
        return True

    def handle_direct_ack(self, member: Member, sent: float | None, now: float) -> None:
        """Record that a ping was answered over UDP: the link works, and has this round-trip time."""
        if sent is not None:
            rtt = now - sent
            usual = PROBE_TIMEOUT_S if member.rtt_s is None else member.rtt_s
            self._health.overload.acked(member.id, rtt - usual, now)
            member.note_rtt(rtt)
        self._cuts.clear(member)
        if member.degraded:
            member.unanswered_since = None
            self._outbox.events.append(MemberDegraded(member.id, degraded=False))

    def handle_indirect_ack(self, sender: HostId, nonce: int) -> None:
        """Process the report of a host that pinged the target on this host's behalf, and got an answer."""
        probe = self._round
        if probe is not None and probe.nonce == nonce and sender in probe.helpers:
            self._mark_acked(probe)

    def handle_nack(self, sender: HostId, nonce: int) -> None:
        """Process the report of a host that pinged the target on this host's behalf, and got no answer."""
        probe = self._round
        if probe is not None and probe.nonce == nonce and sender in probe.helpers:
            probe.nacks.add(sender)

    def stream_pong(self, target: HostId, nonce: int, now: float) -> None:
        """Note that the probed host answered the ping over TCP.

        Whether UDP is blocked is decided at the end of the period, because the ack may only be late, or the
        next ping may get through.
        """
        probe = self._round
        if probe is not None and (probe.target, probe.nonce) == (target, nonce):
            probe.tried_tcp = True
            self._cuts.clear(self._roster.members[target])
            probe.again_at = math.inf if probe.direct else now

    # --- time ---------------------------------------------------------------------------------------------
    @property
    def next_round_time(self) -> float:
        """When the next probe starts; inf if there is no host to probe."""
        return self._clock.starts

    def deadline(self) -> float:
        """Return when ``tick`` is due, in monotonic seconds; inf if there is no host to probe or retry."""
        probe = self._round
        if probe is None:
            return self._clock.starts
        return min(self._clock.starts, probe.again_at, math.inf if probe.acked else probe.escalate_at)

    def tick(self, now: float) -> ProbeRound | None:
        """Run the timers that are due. If a probe has just ended without any answer, return that probe."""
        failed: ProbeRound | None = None
        probe = self._round
        if probe is not None and not probe.late and now - self.deadline() > LATE_S:
            probe.late = True
            self._health.adjust(OVERLOADED)
        if probe is not None and not probe.acked and now >= probe.escalate_at:
            self._escalate_to_indirect(probe, now)
        if probe is not None and now >= probe.again_at:
            probe.pings_left -= 1
            probe.again_at = now + DEGRADED_PING_S if probe.pings_left else math.inf
            self._pings.append((probe.target, probe.nonce))
        if now >= self._clock.starts:
            if probe is not None:
                self._round = None
                if not probe.acked:
                    self._unanswered = probe.target, probe.nonce
                failed = self._end_round(probe, now)
            self._start_round(now)
        return failed

    def take_pending_pings(self) -> list[tuple[HostId, int]]:
        """Drain the (target, nonce) pairs of the pings to send. swim/core.py builds the messages."""
        return drain(self._pings)

    def start_or_stop_probing(self, now: float) -> None:
        """Start probing if the membership now has a host to probe, or stop if it has none."""
        if not self._roster.has_peers():
            self._round = self._retry = None
            self._clock.stop()
        elif self._clock.starts == math.inf:
            self._clock.start(now)

    def forget(self, member: Member) -> None:
        """Drop what is known about the link to a member that has failed or left."""
        member.unanswered_since = None
        self._cuts.clear(member)

    def excuse(self, target: HostId) -> None:
        """Let a running probe of ``target`` end without a result."""
        if self._round is not None and self._round.target == target:
            self._round.excused = True

    def cancel(self, now: float) -> None:
        """Cancel the running probe, whose outcome is meaningless because this host was paused."""
        self._round = self._retry = None
        if self._clock.starts != math.inf:
            self._clock.start(now)

    # --- the round ----------------------------------------------------------------------------------------
    def nonce(self) -> int:
        """Return a random nonce, so that only the recipient of a ping can answer it."""
        return self._rng.randrange(1, 2**63)

    def _start_round(self, now: float) -> None:
        scale = self._health.scale
        target = self._roster.ring.target(self._clock.number)
        self._clock.advance(scale, now)
        if target is not None:
            member = self._roster.members[target]
            escalate_at = max(now + PROBE_TIMEOUT_S * scale, min(now + member.answer_s, self._clock.starts))
            self._round = ProbeRound(target, member.incarnation, self.nonce(), now, scale, escalate_at)
            self._pings.append((target, self._round.nonce))
        self._ping_random_failed_member(now)
        if scale == 1:  # a slow host cannot tell a cut link from its own delays, and needs no extra load
            self._pings += self._cuts.pings(now)

    def _escalate_to_indirect(self, probe: ProbeRound, now: float) -> None:
        probe.escalate_at = math.inf
        target = self._roster.members[probe.target]
        if target.restarting(now):
            probe.excused = True  # the target announced a restart, so no answer is expected
            return
        if target.answer_s > PROBE_TIMEOUT_S * probe.scale:
            self._clock.advance(1, now)  # the helpers' answers would come too late for this period
        others = [
            host
            for host in self._roster.ring.ids()
            if host not in (self._roster.me, probe.target)
            and self._roster.members[host].state is State.ALIVE
            and not self._roster.members[host].restarting(now)
        ]
        # Ask hosts behind NAT last, because they are less likely to reach both this host and the target.
        for hidden in (False, True):
            some = [host for host in others if self._roster.members[host].facts.hidden == hidden]
            probe.helpers += self._rng.sample(some, min(INDIRECT_PROBES - len(probe.helpers), len(some)))
        self._outbox.sends += [(helper, PingReq(probe.nonce, probe.target)) for helper in probe.helpers]
        self._outbox.events.append(StreamProbe(probe.target, probe.nonce))

    def _mark_acked(self, probe: ProbeRound) -> None:
        if not probe.acked:
            probe.acked = True
            if not probe.late:
                self._health.adjust(PROBE_OK)

    def _end_round(self, probe: ProbeRound, now: float) -> ProbeRound | None:
        target = self._roster.members[probe.target]
        if probe.direct or probe.excused or target.restarting(now):
            return None
        if target.incarnation != probe.incarnation or target.state not in PARTICIPATES:
            return None  # the target has a new incarnation, or has failed or left, since the probe began
        if probe.scale < (self._health.scale if probe.late else self._health.overload.slowdown):
            return None  # the timeouts were too short for this host; at the longest, a probe always counts
        if probe.tried_tcp:
            if not target.degraded:
                target.unanswered_since = now
                self._outbox.events.append(MemberDegraded(target.id, degraded=True))
            return None
        if probe.acked:
            if self._health.scale == 1:
                self._cuts.suspect_cut(target.id, probe.nonce)
            return None
        self._health.adjust(failed_probe_penalty(len(probe.helpers), len(probe.nacks)))
        return probe

    def _ping_random_failed_member(self, now: float) -> None:
        """In some periods, ping a randomly chosen failed member.

        The probability is set so that a failed member gets RETRY_FAILED_PER_S pings a second from the whole
        cluster.
        """
        self._retry = None
        failed = self._roster.failed
        alive = max(1, len(self._roster.ring))
        share = RETRY_FAILED_PER_S * PROBE_PERIOD_S * len(failed) / alive
        if failed and self._rng.random() < share:
            self._retry = (self._rng.choice(failed), self.nonce(), now)
            self._pings.append(self._retry[:2])
