"""Decides when a host accepts that it was forgotten.

Any member can write a ``forget``, including one whose expulsion this host has missed. A forgotten host tears
down its containers' networks and stops, which cannot be undone. So it first asks every other member for the
ring key, under their pairwise key. A member confirms the ``forget`` by refusing, once it has compared its own
state with all the hosts that it knows. A member that knows of the expulsion does not refuse. Until all have
confirmed, the forgotten host only stops giving out addresses.
"""

import math
from typing import TYPE_CHECKING

from meshd.alarms import AlarmKind
from meshd.config import PEERS_NAMED_MAX
from meshd.model import Forgotten, HostId, Item, Kind, Rng, text_first
from meshd.node.ringkeys import FOUNDING
from meshd.swim.members import Member, State
from meshd.wire.key_exchange import Answer

if TYPE_CHECKING:
    from meshd.node.core import Node

FORGOTTEN = AlarmKind("forgotten", check="identity", fatal=True, stops_allocation=True, doubts_state=True)
REINSTATED = AlarmKind("reinstated", ends=FORGOTTEN)

ASK_EVERY_S = 0.5
ASKED_AT_ONCE = 128
STALE_S = 15.0  # a `forget` that no live member repeats for this long is considered withdrawn


class Dismissal:
    """Holds a record that says this host was forgotten, outside the store, until the members confirm it."""

    def __init__(self, node: "Node", rng: Rng) -> None:
        self._node = node
        self._rng = rng
        self.record: Item | None = None
        self.deadline = math.inf
        self._heard_at = -math.inf
        # For each member that refused this host the ring key: whether it also confirmed the `forget`.
        self._answers: dict[HostId, bool] = {}
        self._asked = False

    def hear(self, record: Item, now: float) -> None:
        """Note a record that says that this host was forgotten."""
        self._heard_at = now
        if self.record is None:
            self.deadline = now
        if self.record is None or record.version > self.record.version:
            self.record = record

    def refused(self, answer: Answer | None, by: HostId, now: float) -> None:
        """Process a member's refusal of the ring key.

        After a key rotation, a refusal is the only message that a forgotten host can read.
        """
        members = self._node.swim.members
        forgotten = answer in (Answer.FORGOTTEN, Answer.FORGOTTEN_UNCONFIRMED)
        if forgotten and by in members:
            told = Forgotten(
                members[self._node.me].facts.name, members[by].facts.name, self._node.wall_ms(now)
            )
            self.hear(Item(Kind.FORGOTTEN, self._node.me, FOUNDING, told), now)
        if (forgotten or answer == Answer.EXPELLED) and self.record is not None:
            self._answers[by] = answer != Answer.FORGOTTEN_UNCONFIRMED
            self._heard_at = now

    def confirms(self, host: HostId, now: float) -> bool:
        """Return whether this host can confirm that ``host`` was forgotten.

        It can once it has compared its state with all hosts that may know of an expulsion. Until then, each
        call syncs with those hosts.

        The forgotten host cannot ask hosts that joined while it was off, so this host answers for them.
        """
        return not self._node.survey.ask((member for member in self._witnesses() if member.id != host), now)

    def cancel(self) -> None:
        """Discard the unconfirmed `forget`. If it is still valid, peers will send it again."""
        if self.record is not None:
            self._clear()
            self._node.emit(REINSTATED("the report that this host was forgotten is not confirmed"))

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
        witnesses = self._witnesses()
        missing = [member for member in witnesses if not self._answers.get(member.id)]
        if (self._asked and not missing) or node.store.lookup(record.key) is not None:
            self._clear()
            if record.version == FOUNDING:  # this host was refused the ring key, so it can never sync
                node.set_in_sync(True, now)
            node.merge(record, None, now, flood=False)
            return
        self._asked, self.deadline = True, now + ASK_EVERY_S
        again = self._some(witnesses, 2)  # also ask any two members, so the `forget` does not go stale
        for member in dict.fromkeys([*self._some(missing, ASKED_AT_ONCE), *again]):
            node.ring_talk.ask(member.id, now, member.address)
        silent = [member for member in missing if member.id not in self._answers]
        names = text_first(sorted(member.facts.name for member in silent or missing), PEERS_NAMED_MAX)
        text = (
            f"{record.body.by} says that this host was forgotten, so this host allocates no addresses; "
            f"it will stop once all other hosts confirm that (waiting for: {names or 'none'})"
        )
        node.emit(FORGOTTEN(text, "to join as a new host, stop meshd and empty its state_dir"))

    def _some(self, members: list[Member], most: int) -> list[Member]:
        return self._rng.sample(members, min(len(members), most))

    def _clear(self) -> None:
        self.record, self.deadline, self._asked = None, math.inf, False
        self._answers.clear()

    def _witnesses(self) -> list[Member]:
        """Return the hosts that may know of an expulsion.

        That includes forgotten hosts, because an expelled host may have forgotten them first.
        """
        node = self._node
        return [
            member
            for member in node.swim.members.values()
            if member.id != node.me
            and member.facts.signer  # earlier versions do not answer
            and member.id not in node.authority.expelled
            and member.id not in node.store.shut_out
            and (member.state != State.LEFT or node.store.get(Kind.FORGOTTEN, member.id) is not None)
        ]
