"""Decides when this host believes a record that says it was forgotten (removed from the cluster).

A forgotten host tears down its containers' networks and stops, which cannot be undone. But any member can
write that record, even an expelled host whose expulsion this host has missed. So this host first asks every
other member for the ring key, in a request that only that member can read. A member confirms the removal by
refusing the key, once it has compared its state with all the hosts that it knows. A member that knows the
record's author to be expelled does not refuse. Until all have confirmed, this host only stops giving out
addresses.
"""

import math
from collections.abc import Callable

from meshd.alarms import Alarm, AlarmKind
from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.ringkeys import FOUNDING
from meshd.core.node.survey import ComparedPeers
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.members import Member, State
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.model import Forgotten, HostId, Item, Kind, Rng, text_first

FORGOTTEN = AlarmKind("forgotten", check="identity", fatal=True, stops_allocation=True, doubts_state=True)
REINSTATED = AlarmKind("reinstated", ends=FORGOTTEN)

ASK_EVERY_S = 0.5
ASKED_AT_ONCE = 128
STALE_S = 15.0  # drop the report that this host was forgotten if no peer repeats it for this long


class RemovalConfirmation:
    """Holds a record that says this host was forgotten, outside the store, until the members confirm it.

    ``report`` raises an alarm. ``accept`` is called with the record once it is confirmed.
    """

    def __init__(
        self,
        swim: Swim,
        store: Store,
        authority: MembershipAuthority,
        survey: ComparedPeers,
        rng: Rng,
        report: Callable[[Alarm], None],
        accept: Callable[[Item, float], None],
    ) -> None:
        self._swim = swim
        self._store = store
        self._authority = authority
        self._survey = survey
        self._rng = rng
        self._report = report
        self._accept = accept
        self.record: Item | None = None
        self.deadline = math.inf
        self._heard_at = -math.inf
        # Maps each member that refused this host the ring key to whether it also confirmed this host's
        # removal.
        self._answers: dict[HostId, bool] = {}
        self._asked = False

    def hold_removal_record(self, record: Item, now: float) -> None:
        """Note a record that says that this host was forgotten."""
        self._heard_at = now
        if self.record is None:
            self.deadline = now
        if self.record is None or record.version > self.record.version:
            self.record = record

    def refused(self, answer: KeyRequestStatus | None, by: HostId, now: float, wall_ms: int) -> None:
        """Process a member's refusal of the ring key.

        If this host was forgotten and the key was then rotated, it cannot decrypt any gossip. It then learns
        of its removal only from such a refusal.
        """
        me = self._swim.me
        members = self._swim.members
        forgotten = answer in (KeyRequestStatus.FORGOTTEN, KeyRequestStatus.FORGOTTEN_UNCONFIRMED)
        if forgotten and by in members:
            told = Forgotten(members[me].facts.name, members[by].facts.name, wall_ms)
            self.hold_removal_record(Item(Kind.FORGOTTEN, me, FOUNDING, told), now)
        if (forgotten or answer == KeyRequestStatus.EXPELLED) and self.record is not None:
            self._answers[by] = answer != KeyRequestStatus.FORGOTTEN_UNCONFIRMED
            self._heard_at = now

    def can_confirm_removal(self, host: HostId, now: float) -> bool:
        """Return whether this host can confirm that ``host`` was forgotten.

        The removal is void if an expelled host wrote it. So this host confirms only after comparing its state
        with all hosts that may know of an expulsion, including those that ``host`` has never met. Until then,
        each call starts syncs with them.
        """
        return not self._survey.sync_uncompared_members(
            (member for member in self._witnesses() if member.id != host), now
        )

    def cancel(self) -> None:
        """Discard the unconfirmed report that this host was forgotten. Peers will repeat a true report."""
        if self.record is not None:
            self._clear()
            self._report(REINSTATED("the report that this host was forgotten is not confirmed"))

    def tick(self, heard_at: float, now: float) -> list[Member]:
        """Return the members to ask now whether this host was forgotten.

        Once all members have confirmed the removal, accept it and return []. The caller asks by requesting
        the ring key. ``heard_at`` is when this host last read a datagram. The removal is accepted only after
        a round of requests, so that this host has time to learn of members that joined while it was off.
        """
        record = self.record
        if record is None or not isinstance(record.body, Forgotten) or now < self.deadline:
            return []
        if heard_at - self._heard_at > STALE_S:
            self.cancel()
            return []
        witnesses = self._witnesses()
        missing = [member for member in witnesses if not self._answers.get(member.id)]
        if (self._asked and not missing) or self._store.lookup(record.key) is not None:
            self._clear()
            self._accept(record, now)
            return []
        self._asked, self.deadline = True, now + ASK_EVERY_S
        # Keep asking two members: unless some member repeats that this host was forgotten, the report is
        # dropped after STALE_S.
        again = self._sample_members(witnesses, 2)
        silent = [member for member in missing if member.id not in self._answers]
        names = text_first(sorted(member.facts.name for member in silent or missing))
        text = (
            f"{record.body.by} says that this host was forgotten, so this host allocates no addresses; "
            f"it will stop once all other hosts confirm that (waiting for: {names or 'none'})"
        )
        hint = (
            "to join as a new host: stop meshd, remove its state_dir and the directory state in its run_dir, "
            "start meshd, and run meshctl join TOKEN with a new token"
        )
        self._report(FORGOTTEN(text, hint))
        return [*dict.fromkeys([*self._sample_members(missing, ASKED_AT_ONCE), *again])]

    def _sample_members(self, members: list[Member], most: int) -> list[Member]:
        return self._rng.sample(members, min(len(members), most))

    def _clear(self) -> None:
        self.record, self.deadline, self._asked = None, math.inf, False
        self._answers.clear()

    def _witnesses(self) -> list[Member]:
        """Return the hosts that may know of an expulsion that this host has missed.

        Hosts marked as forgotten are included, because the expelled host may have written those marks too.
        """
        return [
            member
            for member in self._swim.members.values()
            if member.id != self._swim.me
            # A host without a signing key runs an earlier version of meshd, which does not answer.
            and member.facts.signer
            and member.id not in self._authority.expelled
            and member.id not in self._store.excluded_hosts
            and (member.state != State.LEFT or self._store.get(Kind.FORGOTTEN, member.id) is not None)
        ]
