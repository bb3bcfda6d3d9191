"""Finds cut links: members that answer other hosts, but not this one.

Failure detection hides such a fault on purpose, because the member is alive. But containers' traffic has no
other way than the direct one. So after a probe that only a helper answered, this host keeps pinging the
member, until it gets an answer.
"""

import itertools

import msgspec

from meshd.core.swim.events import LinkCut
from meshd.core.swim.members import Member, MemberTable
from meshd.core.swim.outbox import Outbox
from meshd.model import HostId

CUT_AFTER_PERIODS = 4  # a link counts as cut once the pings of this many periods are all unanswered
PINGS_IN_DOUBT = 2  # pings per period until then, so that packet loss does not count as a cut
MEMBERS_PER_PERIOD = 8  # limit on the members that are pinged in one period; the others wait for their turn


class _SuspectedCut(msgspec.Struct):
    nonce: int
    periods: int = 0  # the number of periods in which the member was pinged


class CutLinkDetector:
    """Sets and clears ``Member.cut_off``."""

    def __init__(self, roster: MemberTable, out: Outbox) -> None:
        self._roster = roster
        self._outbox = out
        self._suspected: dict[HostId, _SuspectedCut] = {}  # least recently pinged first

    def suspect_cut(self, host: HostId, nonce: int) -> None:
        """Note that only a helper got an answer to the probe with this nonce."""
        self._suspected.setdefault(host, _SuspectedCut(nonce))

    def expects_ack(self, host: HostId, nonce: int) -> bool:
        """Return whether an ack with this nonce answers one of the pings from ``pings``."""
        return host in self._suspected and self._suspected[host].nonce == nonce

    def clear(self, member: Member) -> None:
        """Stop doubting the link to a member that has answered directly, failed or left."""
        self._suspected.pop(member.id, None)
        self._set_cut_off_flag(member, cut=False)

    def pings(self, now: float) -> list[tuple[HostId, int]]:
        """Start a period, and return the (target, nonce) pairs of the pings to send in it."""
        pings = []
        for host in [*itertools.islice(self._suspected, MEMBERS_PER_PERIOD)]:
            member = self._roster.members.get(host)
            doubt = self._suspected.pop(host)
            if member is None or (member.restarting(now) and not member.cut_off):
                continue
            self._suspected[host] = doubt
            self._set_cut_off_flag(member, cut=doubt.periods >= CUT_AFTER_PERIODS)
            doubt.periods += 1
            pings += [(host, doubt.nonce)] * (1 if member.cut_off else PINGS_IN_DOUBT)
        return pings

    def _set_cut_off_flag(self, member: Member, *, cut: bool) -> None:
        if member.cut_off != cut:
            member.cut_off = cut
            self._outbox.events.append(LinkCut(member.id, cut))
