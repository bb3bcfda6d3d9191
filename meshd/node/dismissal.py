"""Decides when a host accepts that it was forgotten.

Any member can write a ``forget``, including one whose expulsion this host has missed. A forgotten host tears
down its containers' networks and stops, which cannot be undone. So it first asks every other member for the
ring key, under their pairwise key. A member confirms the ``forget`` by refusing. A member that knows of the
expulsion does not refuse.
"""

import math
from typing import TYPE_CHECKING

from meshd.config import PEERS_NAMED_MAX
from meshd.model import Forgotten, HostId, Item, Kind, Noticed, Rng, Version, text_first
from meshd.node.events import Alarm
from meshd.node.ringkeys import FOUNDING
from meshd.swim.members import Member, State
from meshd.wire.key_exchange import Answer

if TYPE_CHECKING:
    from meshd.node.core import Node

ASK_EVERY_S = 0.5
ASKED_AT_ONCE = 128
STALE_S = 15.0  # a report that no live member has repeated for this long was withdrawn
SETTLED_MS = 24 * 3600 * 1000
"""A forgotten host is still asked for this long after this host learnt of it: an expelled host may have
forgotten first the hosts that know of its expulsion, and then this one."""


class Dismissal:
    """A ``forget`` of this host that waits for confirmation. It stays out of the store meanwhile."""

    def __init__(self, node: "Node", rng: Rng) -> None:
        self._node = node
        self._rng = rng
        self.record: Item | None = None
        self.deadline = math.inf
        self._first_heard_ms = 0
        self._heard_at = -math.inf
        self._confirmed: set[HostId] = set()
        self._asked = False

    def hear(self, record: Item, now: float) -> None:
        """Note a record that says that this host was forgotten."""
        self._heard_at = now
        if self.record is None:
            self.deadline, self._first_heard_ms = now, self._node.wall_ms(now)
        if self.record is None or record.version > self.record.version:
            self.record = record

    def refused(self, answer: Answer | None, by: HostId, now: float) -> None:
        """Process a member's refusal of the ring key.

        After a rotation, that is the only message that a forgotten host can read.
        """
        members = self._node.swim.members
        if answer == Answer.FORGOTTEN and by in members:
            told = Forgotten(
                members[self._node.me].facts.name, members[by].facts.name, self._node.wall_ms(now)
            )
            self.hear(Item(Kind.FORGOTTEN, self._node.me, FOUNDING, told), now)
        if answer in (Answer.FORGOTTEN, Answer.EXPELLED) and self.record is not None:
            self._confirmed.add(by)
            self._heard_at = now

    def note_other(self, host: HostId, now: float) -> None:
        """Note when this host learnt from a peer that another one was forgotten."""
        now_ms = self._node.wall_ms(now)
        self._node.merge(
            Item(Kind.NOTICED, host, Version(0, now_ms, self._node.me), Noticed(now_ms)), None, now
        )

    def cancel(self) -> None:
        """Discard the record. If it is still valid, it will arrive again."""
        if self.record is not None:
            self._clear()
            self._node.emit(Alarm("reinstated", "the report that this host was forgotten is not confirmed"))

    def tick(self, now: float) -> None:
        """Ask the members that have not confirmed, and accept the record once all have.

        The first round is never enough, so that this host has time to learn of members that joined while it
        was off.
        """
        node, record = self._node, self.record
        if record is None or not isinstance(record.body, Forgotten) or now < self.deadline:
            return
        if node.heard_at - self._heard_at > STALE_S:
            self.cancel()
            return
        witnesses = [member for member in node.swim.members.values() if self._is_witness(member)]
        missing = [member for member in witnesses if member.id not in self._confirmed]
        if (self._asked and not missing) or node.store.lookup(record.key) is not None:
            self._clear()
            if record.version == FOUNDING:  # it was refused the key, so it cannot sync with any peer
                node.set_in_sync(True, now)
            node.merge(record, None, now, flood=False)
            return
        self._asked, self.deadline = True, now + ASK_EVERY_S
        again = self._some(witnesses, 2)  # their answers keep the report from going stale
        for member in dict.fromkeys([*self._some(missing, ASKED_AT_ONCE), *again]):
            node.ring_talk.ask(member.id, now, member.address)
        names = text_first(sorted(member.facts.name for member in missing), PEERS_NAMED_MAX)
        text = (
            f"{record.body.by} says that this host was forgotten, so it gives out no addresses; it stops "
            f"once all other hosts confirm that (waiting for: {names or 'none'}); to join as a new host, "
            "stop meshd and empty its state_dir"
        )
        node.emit(Alarm("forgotten", text))

    def _some(self, members: list[Member], most: int) -> list[Member]:
        return self._rng.sample(members, min(len(members), most))

    def _clear(self) -> None:
        self.record, self.deadline, self._asked = None, math.inf, False
        self._confirmed.clear()

    def _is_witness(self, member: Member) -> bool:
        node = self._node
        if member.id == node.me or not member.facts.signer:  # earlier versions do not answer
            return False
        if member.id in node.authority.expelled or member.id in node.store.shut_out:
            return False
        if node.store.get(Kind.FORGOTTEN, member.id) is None:
            return member.state != State.LEFT
        noticed = node.store.get(Kind.NOTICED, member.id)
        return noticed is not None and noticed.version.counter > self._first_heard_ms - SETTLED_MS
