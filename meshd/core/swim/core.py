"""Failure detection: SWIM with Lifeguard, as a state machine without I/O.

After every input, the caller drains take_sends, take_broadcast_messages, take_member_records and take_events,
and sets a timer for ``deadline``. It stores and broadcasts the records from take_member_records, and passes
every MEMBER record that the store accepts to ``observe``. Times are monotonic seconds.

A *claim* is a statement about a host's state at some incarnation. This module connects members.py (which
claim wins), probe.py (which hosts do not answer), peer_claims.py (suspicions and events about other hosts)
and local_member.py (this host's claims about itself).
"""

import math
from collections.abc import Callable, Mapping

import msgspec

from meshd.config import RESTART_MAX_S
from meshd.core.swim import events, health
from meshd.core.swim.local_member import ClaimResult, OwnMemberRecord
from meshd.core.swim.members import VIEW_ACCUSES, MemberTable, State, is_valid_claim
from meshd.core.swim.outbox import Flood, Outbox, drain
from meshd.core.swim.overload import LATE_S, OverloadDetector
from meshd.core.swim.peer_claims import PeerStates
from meshd.core.swim.probe import Prober
from meshd.core.swim.relay import IndirectProbeTable
from meshd.core.swim.ring import PeriodClock
from meshd.core.swim.sweep import PartitionSweep
from meshd.messages import Ack, IndirectAck, Message, Nack, Ping, PingReq, Restarting, Suspect, View
from meshd.model import Address, Body, HostId, Item, MemberFacts, Rank, Rng, SessionId

PAUSE_S = 1.0  # if a deadline is missed by more than this, the host assumes that it was paused


class Swim:
    """One host's view of which hosts are alive, for one run of its daemon."""

    def __init__(
        self,
        me: HostId,
        facts: MemberFacts,
        *,
        incarnation: int,
        rng: Rng,
        now: float,
        wall_offset_s: float,
        digest: Callable[[], bytes],
    ) -> None:
        """Start with this host as the only member.

        ``incarnation`` is the Unix time at start-up, in milliseconds. ``wall_offset_s`` is the wall clock
        minus ``now``, and only affects the probe order. ``digest`` returns the digest of all replicated
        state, which pings and acks carry.
        """
        self.me = me
        self._digest = digest
        self._outbox = Outbox()
        self._own_claim = OwnMemberRecord(me, facts, incarnation)
        self._member_table = MemberTable(me)
        self._member_table.apply(self._own_claim.item)
        self.overload = OverloadDetector(self._member_table.addresses)
        self.health = health.Health(self.overload)
        self._indirect_probes = IndirectProbeTable()
        self._prober = Prober(
            self._member_table, self.health, PeriodClock(me, wall_offset_s), self._outbox, rng
        )
        self._peer_states = PeerStates(self._member_table, self._prober, self.health, self._outbox)
        self._sweep = PartitionSweep(self._member_table, self.overload, self._outbox, rng)
        self.members = self._member_table.members
        """All known members, this host included. Read only."""
        self.addresses: Mapping[HostId, Address] = self._member_table.addresses
        """The gossip address of every other member that has not left."""
        self.members[me].last_seen = now

    # --- state --------------------------------------------------------------------------------------------

    @property
    def incarnation(self) -> int:
        """This host's incarnation."""
        return self._own_claim.incarnation

    @property
    def clone_heard_at(self) -> float:
        """When another process last claimed this host's identity; -inf for never."""
        return self._own_claim.clone_heard_at

    def alive_and_suspect_ids(self) -> list[HostId]:
        """Return the alive and suspect hosts, this one included, in an order that all hosts share."""
        return self._member_table.ring.ids()

    # --- inputs -------------------------------------------------------------------------------------------
    def load(self, item: Item, now: float) -> None:
        """Load a MEMBER record from disk at start-up, without emitting events."""
        if not is_valid_claim(item):
            return
        if item.id == self.me:
            self._own_claim.restore_incarnation(item, now)
            self._member_table.apply(self._own_claim.item)
        else:
            self._peer_states.apply_record(item, now, quiet=True)

    def hold_if_doubtful(self, item: Item, now: float) -> bool:
        """Return whether a valid MEMBER record from a peer must not be stored yet (verdicts.py).

        If such a record turns out to be true, take_member_records returns it later.
        """
        self._handle_pause(now)
        return self._peer_states.hold_if_doubtful(item, now)

    def observe(self, item: Item, now: float) -> None:
        """Process a MEMBER record about any host, which the store has just accepted."""
        self._handle_pause(now)
        if not is_valid_claim(item):
            self._outbox.events.append(events.WildClaim(item.id, item.version.incarnation))
        elif item.id != self.me:
            self._peer_states.apply_record(item, now)
            if self._sweep.partition_ended(self.members[item.id]):
                self._resume_after_partition(now)
        else:
            result = self._own_claim.evaluate_own_record(item, now)
            self._handle_own_claim_result(result, item.version.incarnation, facts=item.body)

    def readmit(self, item: Item, now: float) -> None:
        """Process the MEMBER record of a newly admitted host, which counted as "left" until now."""
        member = self.members.get(item.id)
        if member is not None and member.state is State.LEFT:
            member.version = member.version._replace(incarnation=-1)
        self.observe(item, now)

    def raise_incarnation(self, at_least: int, now: float) -> None:
        """Raise this host's incarnation above ``at_least``, which a peer has on record, if that is higher."""
        self._handle_pause(now)
        self._handle_own_claim_result(self._own_claim.evaluate_alive_claim(at_least, now), at_least)

    def note_datagram(self, sender: HostId, now: float) -> None:
        """Note that an authenticated datagram arrived. This does not affect failure detection."""
        self._handle_pause(now)
        if (member := self.members.get(sender)) is not None:
            member.last_seen = now

    def receive(self, sender: HostId, message: Message, now: float) -> None:
        """Process a message from an authenticated ``sender``. Non-membership messages are ignored."""
        self.note_datagram(sender, now)
        if sender == self.me or self._own_claim.left:
            return
        match message:
            case Ping():
                self._handle_digest_and_view(sender, message.digest, message.you, now)
                ack = Ack(message.nonce, self._digest(), self._member_table.view(sender))
                self._outbox.sends.append((sender, ack))
            case Ack():
                is_direct = self._prober.ack(sender, message.nonce, now)
                if is_direct or self._forward_indirect_ack(sender, message.nonce, now):
                    self._handle_digest_and_view(sender, message.digest, message.you, now)
            case PingReq():
                self._start_indirect_probe(sender, message, now)
            case IndirectAck():
                self._prober.handle_indirect_ack(sender, message.nonce)
                self._sweep.answered(message.nonce)
            case Nack():
                self._prober.handle_nack(sender, message.nonce)
            case Suspect() if message.accused == self.me:
                result = self._own_claim.evaluate_accusation(message.incarnation, now)
                self._handle_own_claim_result(result, message.incarnation, message.accuser)
            case Suspect():
                self._peer_states.handle_suspicion(sender, message, now)
            case Restarting():
                self._peer_states.handle_restart_notice(sender, message, now)

    def stream_pong(self, target: HostId, nonce: int, now: float) -> None:
        """Report that ``target`` has answered the TCP ping that a StreamProbe event requested."""
        self._handle_pause(now)
        self._prober.stream_pong(target, nonce, now)
        self._sweep.stream_pong(nonce)

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call this at ``deadline``; earlier calls do nothing."""
        if self._own_claim.left:
            return
        self._handle_pause(now)
        self.overload.tick(now)
        self._outbox.sends += self._indirect_probes.tick(now)
        failed_probe = self._prober.tick(now)
        if failed_probe is not None:
            self._peer_states.accuse(
                self.members[failed_probe.target], self.me, failed_probe.scale, None, now
            )
            if len(failed_probe.nacks) < len(failed_probe.helpers) / 2:
                self._sweep.start(now)
        for target, nonce in self._prober.take_pending_pings():
            self._ping(target, nonce)
        if now >= self._sweep.deadline:
            self._continue_sweep(now)
        self._peer_states.tick(now)

    def move(self, address: Address, now: float) -> None:
        """Announce ``address`` as this host's new gossip address, at a higher incarnation."""
        facts = self.members[self.me].facts
        self.describe(msgspec.structs.replace(facts, address=address.packed, port=address.port), now)

    def describe(self, facts: MemberFacts, now: float) -> None:
        """Announce new facts about this host, at a higher incarnation."""
        self._handle_pause(now)
        self._own_claim.move(facts, now)
        self._member_table.apply(self._own_claim.item)

    def excuse(self, target: HostId) -> None:
        """Draw no conclusion from a running probe of ``target``, because the path to it has just changed."""
        self._prober.excuse(target)

    def renew(self, session: SessionId, now: float) -> None:
        """Switch to a new session, at a higher incarnation."""
        self._handle_pause(now)
        self._own_claim.renew(session, now)
        self._member_table.apply(self._own_claim.item)

    def leave(self, now: float) -> None:
        """Leave permanently. Queue the LEFT record, and stop all probing and answering."""
        self._handle_pause(now)
        self._own_claim.leave()
        self._member_table.apply(self._own_claim.item)

    def restarting(self, now: float, duration_s: float) -> None:
        """Announce to all hosts that this host will be back within ``duration_s`` seconds."""
        self._handle_pause(now)
        duration_ms = int(1000 * min(duration_s, RESTART_MAX_S))
        self._outbox.flood.append((Restarting(self.me, self.incarnation, duration_ms), None))

    # --- outputs ------------------------------------------------------------------------------------------
    def has_output(self) -> bool:
        """Return whether any of the ``take_`` methods would return something."""
        outbox = self._outbox
        return bool(outbox.sends or outbox.events or outbox.items or outbox.flood or self._own_claim.pending)

    def take_sends(self) -> list[tuple[HostId, Message]]:
        """Drain the unicast messages, each with its recipient."""
        return drain(self._outbox.sends)

    def take_broadcast_messages(self) -> list[Flood]:
        """Drain the messages to gossip to all neighbours, each with the host that it came from, or None."""
        return drain(self._outbox.flood)

    def take_member_records(self) -> list[Item]:
        """Drain the new MEMBER records: this host's changed record, and records about other hosts."""
        own = [self._own_claim.item] if self._own_claim.pending else []
        self._own_claim.pending = False
        return own + drain(self._outbox.items)

    def take_events(self) -> list[events.SwimEvent]:
        """Drain the events, in order."""
        return drain(self._outbox.events)

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` must be called next; inf if never."""
        if self._own_claim.left:
            return math.inf
        return min(
            self._prober.deadline(),
            self._indirect_probes.deadline(),
            self._peer_states.deadline(),
            self._sweep.deadline,
        )

    @property
    def next_probe(self) -> float:
        """When the next probe starts, in monotonic seconds; inf if there is no host to probe."""
        return self._prober.next_round_time

    # --- this host ----------------------------------------------------------------------------------------
    def _handle_pause(self, now: float) -> None:
        """If this host was paused past its deadline, cancel running probes and extend suspicions.

        It received nothing during the pause, so a missing answer proves nothing.
        """
        late_s = now - self.deadline()
        # A suspicion's deadline shows no delay, because a confirmation can move it into the past.
        if late_s > LATE_S and now - self._prober.deadline() > LATE_S:
            self.overload.delayed(now)
        if late_s <= PAUSE_S:
            return
        self._prober.cancel(now)
        self._sweep.cancel()
        self._indirect_probes.clear()
        self._peer_states.extend_suspicions(late_s)
        self.health.adjust(health.PAUSED)
        self._outbox.events.append(events.Paused(late_s))

    def _resume_after_partition(self, now: float) -> None:
        """Return to the normal probe rate, and drop the probes that the partition may have swallowed.

        The health score would need 45 seconds to recover by itself. Meanwhile, this host would be slow to
        notice a crash, and to repair the updates that it has missed, because probes carry the digests.
        """
        self.health.score = 0
        self._prober.cancel(now)
        self._sweep.cancel()

    def _handle_own_claim_result(
        self, result: ClaimResult, incarnation: int, accuser: HostId | None = None, facts: Body = None
    ) -> None:
        """Emit events and adjust the health score after evaluating another host's claim about this host."""
        if result is ClaimResult.WILD:
            self._outbox.events.append(events.WildClaim(self.me, incarnation))
        elif result is ClaimResult.REFUTED:
            self.health.adjust(health.SELF_REFUTED)
            self._outbox.events.append(events.SelfAccused(incarnation, accuser))
        elif result in (ClaimResult.CLONED, ClaimResult.YIELDED) and isinstance(facts, MemberFacts):
            self._outbox.events.append(
                events.Cloned(facts.session, facts, yields=result is ClaimResult.YIELDED)
            )
        self._member_table.apply(self._own_claim.item)

    def _handle_digest_and_view(self, peer: HostId, digest: bytes, peer_view: View, now: float) -> None:
        """Process the peer's digest and its view of this host, which every ping and ack carries."""
        self._outbox.events.append(events.DigestSeen(peer, digest))
        if peer_view.state >= VIEW_ACCUSES:
            result = self._own_claim.evaluate_accusation(peer_view.incarnation, now)
            self._handle_own_claim_result(result, peer_view.incarnation, peer)
        elif peer_view.state and peer_view.incarnation > self._own_claim.incarnation:
            result = self._own_claim.evaluate_alive_claim(peer_view.incarnation, now)
            self._handle_own_claim_result(result, peer_view.incarnation, peer)

    # --- pings --------------------------------------------------------------------------------------------
    def _ping(self, target: HostId, nonce: int) -> None:
        self._outbox.sends.append((target, Ping(nonce, self._digest(), self._member_table.view(target))))

    def _continue_sweep(self, now: float) -> None:
        pings, lost = self._sweep.tick(now)
        for target, nonce in pings:
            self._ping(target, nonce)
        for member in lost:
            self._peer_states.declare_failed(member.item(Rank.FAILED), now)

    def _start_indirect_probe(self, accuser: HostId, request: PingReq, now: float) -> None:
        target = self.members.get(request.target)
        if request.target == self.me:
            self._outbox.sends.append((accuser, IndirectAck(request.nonce)))
        elif target is None or target.state is State.LEFT:
            self._outbox.sends.append((accuser, Nack(request.nonce)))
        else:
            nonce = self._prober.nonce()
            self._indirect_probes.add(nonce, accuser, request.nonce, request.target, now)
            self._ping(request.target, nonce)

    def _forward_indirect_ack(self, sender: HostId, nonce: int, now: float) -> bool:
        if (relay := self._indirect_probes.ack(sender, nonce)) is None:
            return False
        self._prober.handle_direct_ack(self.members[sender], relay.sent, now)
        self._outbox.sends.append((relay.accuser, IndirectAck(relay.asked_nonce)))
        return True
