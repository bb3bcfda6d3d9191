"""Processes claims about other hosts: emits events, manages suspicions and declares failures."""

import math
from collections.abc import Mapping

from meshd.config import INCARNATION_MAX, RESTART_MAX_S
from meshd.core.swim import events
from meshd.core.swim.health import Health
from meshd.core.swim.members import PARTICIPATES, Member, MemberTable, State, is_valid_claim
from meshd.core.swim.outbox import Outbox
from meshd.core.swim.probe import Prober
from meshd.core.swim.suspicion import Suspicion, Suspicions, wanted_confirmations
from meshd.core.swim.verdicts import PendingFailureVerdicts, is_credible
from meshd.messages import Restarting, Suspect
from meshd.model import HostId, Item, Kind, Rank, Version

# How often this host repeats its own suspicions to the suspects. A suspicion can outlast the partition that
# caused it, and the suspect has then never heard of it.
REMIND_INTERVAL_S = 1.0

_NEWS: Mapping[State, type[events.MemberAlive | events.MemberFailed | events.MemberLeft]] = {
    State.ALIVE: events.MemberAlive,
    State.FAILED: events.MemberFailed,
    State.LEFT: events.MemberLeft,
}


class PeerStates:
    """Updates the state of the other members, and tracks the suspicions about them."""

    def __init__(self, roster: MemberTable, prober: Prober, health: Health, out: Outbox) -> None:
        self._roster = roster
        self._prober = prober
        self._health = health
        self._outbox = out
        self._suspicions = Suspicions()
        self._verdicts = PendingFailureVerdicts(roster, health.overload, out)
        self._remind_at = math.inf

    def deadline(self) -> float:
        """Return when ``tick`` is due, in monotonic seconds; inf if nothing is pending."""
        expiry = self._suspicions.next_expiry(self._confirmations_needed()) if self._suspicions else math.inf
        return min(self._verdicts.deadline, self._remind_at, expiry)

    def extend_suspicions(self, by_s: float) -> None:
        """Extend all suspicions by the time for which this host was paused."""
        self._suspicions.extend(by_s)

    def tick(self, now: float) -> None:
        """Declare the members whose suspicion has expired to be failed, and follow up the held verdicts."""
        if now >= self._verdicts.deadline:
            silent, believed = self._verdicts.tick(now)
            for member in silent:
                self.accuse(member, self._roster.me, self._health.scale, None, now)
            for verdict in believed:
                self.declare_failed(verdict, now)
        if self._suspicions:
            self._suspicions.raise_timeout_scale(self._health.overload.slowdown)
        while self._suspicions and (due := self._suspicions.due(now, self._confirmations_needed())):
            for host in due:
                self.declare_failed(self._roster.members[host].item(Rank.FAILED), now)
        if now >= self._remind_at:
            self._remind_at = math.inf
            for host in self._suspicions.suspects_accused_by(self._roster.me):
                self._notify_suspect(self._roster.members[host], now)

    def _notify_suspect(self, member: Member, now: float) -> None:
        """Send this host's suspicion to the suspect, so that it can refute it even if gossip misses it."""
        claim = Suspect(member.id, member.incarnation, self._roster.me, member.facts)
        self._outbox.sends.append((member.id, claim))
        self._remind_at = min(self._remind_at, now + REMIND_INTERVAL_S)

    def declare_failed(self, verdict: Item, now: float) -> None:
        """Apply a verdict, and queue it to be stored and gossiped."""
        self._outbox.items.append(verdict)
        self.apply_record(verdict, now)

    def hold_if_doubtful(self, item: Item, now: float) -> bool:
        """Hold a peer's MEMBER record if it is a verdict that the accused should answer first."""
        if item.version.counter != Rank.FAILED or item.id == self._roster.me:
            return False
        accused = self._roster.members.get(item.id)
        if accused is None or item.version <= accused.version or is_credible(accused, now):
            return False
        self._verdicts.hold(item, now)
        return True

    def apply_record(self, item: Item, now: float, *, quiet: bool = False) -> None:
        """Apply a MEMBER record about another host if it is newer, and emit events for the changes."""
        applied = self._roster.apply(item)
        if applied is None:
            return
        member, before, old = applied
        if member.suspicion is None:
            self._suspicions.stop(member.id)
        if member.state not in PARTICIPATES:
            self._prober.forget(member)
        self._prober.start_or_stop_probing(now)
        if quiet:
            return
        was = before or ""
        facts = member.facts
        incarnation = member.incarnation
        if before is State.SUSPECT and member.state is State.ALIVE and facts == old:
            self._health.overload.record_false_suspicion(now)
        if member.state is not before and member.state is not State.SUSPECT:
            self._outbox.events.append(_NEWS[member.state](member.id, facts, incarnation, was))
        elif old is not None and member.state in PARTICIPATES and facts != old:
            restarted = facts.session != old.session
            self._outbox.events.append(events.MemberChanged(member.id, facts, incarnation, restarted))

    def handle_suspicion(self, sender: HostId, claim: Suspect, now: float) -> None:
        """Process a suspicion about another host, received from ``sender``."""
        version = Version(claim.incarnation, Rank.ALIVE, claim.facts.session)
        premise = Item(kind=Kind.MEMBER, id=claim.accused, version=version, body=claim.facts)
        held = self._roster.members.get(claim.accused)
        if not is_valid_claim(premise):
            self._outbox.events.append(events.WildClaim(claim.accused, claim.incarnation))
            return
        if held is None or claim.incarnation > held.incarnation:
            # This host missed the suspected host's "alive" record at this incarnation. Build that record from
            # the Suspect message.
            self._outbox.items.append(premise)
            self.apply_record(premise, now)
            held = self._roster.members[claim.accused]
        elif claim.incarnation < held.incarnation or held.state not in PARTICIPATES:
            return
        if claim.accuser != self._roster.me and not held.restarting(now):
            self.accuse(held, claim.accuser, self._health.scale, sender, now)

    def accuse(self, member: Member, accuser: HostId, scale: int, source: HostId | None, now: float) -> None:
        """Record that ``accuser`` suspects ``member``, and gossip any news of the suspicion.

        An accusation is news if it starts the suspicion or shortens it.
        """
        suspicion = member.suspicion
        if suspicion is None:
            suspicion = member.suspicion = Suspicion(member.incarnation, now, scale)
            self._suspicions.start(member.id, suspicion)
            self._outbox.events.append(events.MemberSuspect(member.id, member.incarnation, accuser))
        if not suspicion.accuse(accuser, self._confirmations_needed()):
            return
        self._suspicions.invalidate_deadline()
        claim = Suspect(member.id, member.incarnation, accuser, member.facts)
        self._outbox.flood.append((claim, source))
        if accuser == self._roster.me:
            self._notify_suspect(member, now)

    def handle_restart_notice(self, sender: HostId, message: Restarting, now: float) -> None:
        """Process a host's announcement that it is restarting and should not be suspected."""
        member = self._roster.members.get(message.host)
        if member is None or member.state not in PARTICIPATES or message.host == self._roster.me:
            return
        if message.incarnation < member.incarnation or message.incarnation > INCARNATION_MAX:
            return
        if message.incarnation <= member.restart_incarnation:
            return  # this restart was already announced
        duration_s = min(message.duration_ms / 1000, RESTART_MAX_S)
        member.restart_incarnation, member.restart_until = message.incarnation, now + duration_s
        if member.suspicion is not None:
            member.suspicion = None
            self._suspicions.stop(member.id)
            alive = events.MemberAlive(member.id, member.facts, member.incarnation, State.SUSPECT)
            self._outbox.events.append(alive)
        self._outbox.events.append(events.MemberRestarting(member.id, duration_s))
        self._outbox.flood.append((message, sender))

    def _confirmations_needed(self) -> int:
        return wanted_confirmations(len(self._roster.ring))
