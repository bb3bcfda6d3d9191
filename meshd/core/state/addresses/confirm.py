"""Tracks the confirmation of grants, which is needed only while some member runs an earlier version.

A block could get two owners if it is granted again by a host that does not know of the first grant: the heir
of a forgotten host, or a host restored from a backup. This version prevents that by comparing state with
other members first (node/takeover.py, node/freshness.py). Earlier versions do not.

They rely on *confirmers*, the hosts that could inherit the block. The new owner uses a block only after all
confirmers have the grant on disk. A confirmer that has seen a conflicting grant does not answer.
"""

import math
from collections.abc import Collection, Iterable

from meshd.config import HOLD_IDS_MAX, HOLD_RETRY_S
from meshd.core.state import capabilities
from meshd.core.state.addresses.grants import GrantBook, GrantId
from meshd.core.swim.members import Member
from meshd.errors import Unavailable
from meshd.model import NO_PARENT, HostId


def exempt_hosts(members: Collection[Member], gone: Collection[HostId]) -> set[HostId]:
    """Return the hosts that need not confirm grants.

    If all members run a version that needs no confirmations, all hosts are returned. Otherwise only the hosts
    in ``gone``, which have left the cluster permanently, are returned.
    """
    if capabilities.members_lacking("grants", members, gone):
        return {*gone}
    return {*gone, *(member.id for member in members)}


class Unconfirmed(Unavailable):
    """This host owns the addresses, but may not use them until their ``grants`` are confirmed.

    ``why`` describes the grants in the error message.
    """

    code = "unconfirmed"

    def __init__(
        self, what: str, grants: Iterable[GrantId], why: str = "was transferred to this host"
    ) -> None:
        super().__init__(f"{what} {why} but cannot be used yet", "retry")
        self.grants = frozenset(grants)


class ConfirmationTracker:
    """Tracks this host's unconfirmed grants, and which hosts have confirmed each grant so far."""

    def __init__(self, me: HostId, book: GrantBook) -> None:
        self._me = me
        self._book = book
        self._confirmed_by: dict[GrantId, set[HostId]] = {}
        self._asked_at: dict[tuple[GrantId, HostId], float] = {}

    def __len__(self) -> int:
        return len(self._confirmed_by)

    def watch(self, key: GrantId) -> None:
        """Start collecting confirmations of a grant, if it is unconfirmed and this host is its recipient."""
        grant = self._book.grant(key)
        mine = grant is not None and grant.owner == self._me and grant.parent != NO_PARENT
        if mine and key not in self._book.confirmed:
            self._confirmed_by.setdefault(key, set())

    def follow(self, key: GrantId) -> None:
        """Start collecting confirmations of an unconfirmed grant, even if this host is not its recipient.

        This serves grants that separate an index's IPv4 and IPv6 addresses (singles.py), and go to no host.
        """
        if self._book.grant(key) is not None and not self._book.valid(key):
            self._confirmed_by.setdefault(key, set())

    def heard(self, confirmer: HostId, keys: Iterable[GrantId]) -> None:
        """Record that a confirmer has these grants on disk and knows of no conflicting ones."""
        for key in keys:
            if key in self._confirmed_by:
                self._confirmed_by[key].add(confirmer)

    def missing(self, key: GrantId, excused: Collection[HostId]) -> set[HostId]:
        """Return the hosts that have yet to confirm a grant, except those in ``excused``."""
        return {*self._book.confirmers(key)} - self._confirmed_by.get(key, set()) - {*excused, self._me}

    def take_confirmed(self, excused: Collection[HostId]) -> list[GrantId]:
        """Mark the grants that all their confirmers have acknowledged as confirmed, and return them."""
        done = [key for key in self._confirmed_by if self._book.held(key) and not self.missing(key, excused)]
        for key in done:
            del self._confirmed_by[key]
            self._book.confirm(key)
        if done:
            self._asked_at = {
                asked: at for asked, at in self._asked_at.items() if asked[0] in self._confirmed_by
            }
        return done

    def due(
        self, now: float, alive: Collection[HostId], excused: Collection[HostId]
    ) -> dict[HostId, list[GrantId]]:
        """Return the grants to ask each confirmer about now.

        A confirmer is asked about at most HOLD_IDS_MAX grants at once. A request is repeated after
        HOLD_RETRY_S.
        """
        found: dict[HostId, list[GrantId]] = {}
        for key in self._confirmed_by:
            if not self._book.held(key):
                continue  # an earlier grant of this block has not arrived, so the confirmers are unknown
            for confirmer in self.missing(key, excused):
                if (
                    confirmer in alive
                    and now - self._asked_at.get((key, confirmer), -math.inf) >= HOLD_RETRY_S
                ):
                    keys = found.setdefault(confirmer, [])
                    if len(keys) < HOLD_IDS_MAX:
                        keys.append(key)
                        self._asked_at[key, confirmer] = now
        return found
