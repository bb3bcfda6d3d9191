"""What is wrong with the addresses of this host and others: two hosts have one, NAT changes them on the way, or they
are of two families; and what was seen where a host answers by TCP alone. Each sentence claims only what was seen.

A host counts as being where its sealed datagrams come from."""

from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Generic, TypeVar

from meshd.config import PEERS_NAMED_MAX
from meshd.hosts.peers import forget_command
from meshd.model import Address, HostId, text_first, text_id, text_ip
from meshd.runtime.cluster import Cluster
from meshd.swim.members import Member

T = TypeVar("T", bound=Hashable)

SHARED, TRANSLATED, FAMILIES = "shared-address", "translated-address", "address-families"
"""Kinds of alarms."""

HEARD_S = 60.0
"""A host that was heard within this time speaks now: one that gets no answers does so every few seconds."""


def families(me: Member, others: Iterable[Member]) -> str:
    """Name hosts whose addresses are of the other family."""
    apart = [member for member in others if len(member.facts.address) != len(me.facts.address)]
    if not apart:
        return ""
    here, there = ("IPv4", "IPv6") if len(me.facts.address) == 4 else ("IPv6", "IPv4")
    return (
        f"this host has an {here} address and these an {there} one, so that they never meet: {_listed(apart)}; set [gossip] "
        f"bind to addresses of one family; where one is off for good: {forget_command(apart)}"
    )


def unanswered(me: Member, others: Iterable[Member], seen: Mapping[HostId, bytes]) -> list[str]:
    """Say why hosts answer by TCP alone, as far as it shows. ``seen``: this host's packed address as each last saw it."""
    silent = [member for member in others if member.degraded]
    astray = [member for member in silent if seen.get(member.id, me.facts.address) != me.facts.address]
    rest = [member for member in silent if member not in astray]
    heard = [member for member in rest if _spoke(member, member.unanswered_since)]
    unheard = [member for member in rest if member not in heard]
    lines = []
    if astray:
        there = text_ip(seen[astray[0].id])
        lines.append(
            f"NAT changes this host's address: it says that it is at {text_ip(me.facts.address)}, and is seen at {there} by "
            f'{_listed(astray)}; where {there} leads to this host from there, set [gossip] advertise = "{there}", then '
            "meshctl reload"
        )
    if heard:
        lines.append(
            f"datagrams to {_listed(heard)} are not answered, TCP is, and datagrams from there arrive: what this host sends by "
            "UDP is lost on the way; look at firewalls there, here and in between"
        )
    if unheard:
        lines.append(
            f"datagrams to {_listed(unheard)} are not answered, TCP is, and none has come from there since: look whether firewalls "
            "let UDP pass, both ways"
        )
    return lines


class Lasting(Generic[T]):
    """What was seen at two looks or more, for as long as it is seen again within HEARD_S. Once proves nothing: the news
    of a changed address may be on its way."""

    def __init__(self) -> None:
        self._seen: dict[T, tuple[float, float]] = {}

    def look(self, found: Iterable[T], now: float) -> list[T]:
        """Take what is seen now; return all that lasts."""
        for each in found:
            self._seen[each] = self._seen.get(each, (now, now))[0], now
        self._seen = {each: times for each, times in self._seen.items() if now - times[1] <= HEARD_S}
        return [each for each, (first, last) in self._seen.items() if last > first]


class Translated:
    """Hosts whose datagrams come from another address than theirs."""

    def __init__(self) -> None:
        self._looked = float("-inf")
        self._astray: Lasting[tuple[HostId, bytes, bytes]] = Lasting()

    def look(self, others: Collection[Member], heard: Mapping[HostId, Address], now: float) -> str:
        """Name them. ``heard``: the source address of each host's last datagram."""
        addresses = {member.id: member.facts.address for member in others}
        names = {member.id: member.facts.name for member in others}
        found = [
            (member.id, member.facts.address, heard[member.id].packed)
            for member in others
            if _spoke(member, self._looked) and member.id in heard
        ]
        self._looked = now
        lasting = self._astray.look([each for each in found if each[1] != each[2]], now)
        moved = [
            f"{names[id_]} says that it is at {text_ip(ip)}, and is heard from {text_ip(source)}"
            for id_, ip, source in lasting
            if addresses.get(id_) == ip
        ]
        if not moved:
            return ""
        return (
            f"NAT changes addresses: {text_first(sorted(moved), PEERS_NAMED_MAX)}; there, set [gossip] advertise to the address "
            "that leads to it from here, then meshctl reload"
        )


class Shared:
    """Addresses that two hosts have."""

    def __init__(self) -> None:
        self._looked = float("-inf")
        self._by_turns: Lasting[bytes] = Lasting()
        self._claims: dict[HostId, tuple[int, bytes]] | None = None
        self._after_me: set[HostId] = set()

    def look(self, me: Member, others: Collection[Member], now: float, *, settled: bool) -> str:
        """Name hosts that speak by turns from one address, and those that have this host's own. Where a host was set up
        anew, the old one was heard, then the new one, and that is all. ``settled``: this host knows what its peers
        know, so that whatever comes is news."""
        at: dict[bytes, list[Member]] = {}
        for member in others:
            at.setdefault(member.facts.address, []).append(member)
        mine = at.pop(me.facts.address, [])
        both = [ip for ip, members in at.items() if sum(_spoke(m, self._looked) for m in members) > 1]
        self._looked = now
        found = [_listed(at[ip]) for ip in self._by_turns.look(both, now) if len(at.get(ip, ())) > 1]
        found += self._taken(mine, others, settled=settled)
        if not found:
            return ""
        return (
            f"several hosts have one address: {text_first(sorted(found), PEERS_NAMED_MAX)}; what is sent there reaches one or the "
            "other: give each its own; where one is off for good: meshctl forget HOST --fenced"
        )

    def _taken(self, mine: Collection[Member], others: Collection[Member], *, settled: bool) -> list[str]:
        """Name the hosts that began at this host's own address while it was there, which can send it nothing."""
        claims = {member.id: (member.incarnation, member.facts.address) for member in others}
        if self._claims is not None:
            self._after_me |= {each.id for each in mine if self._claims.get(each.id) != claims[each.id]}
        self._claims = claims if settled else None
        self._after_me &= {member.id for member in mine}
        began = [member for member in mine if member.id in self._after_me]
        return [f"this host and {_listed(began)}"] if began else []


def _spoke(member: Member, since: float | None) -> bool:
    """Return whether a datagram has come from a host since then."""
    return member.last_seen is not None and since is not None and member.last_seen > since


def _listed(members: Iterable[Member]) -> str:
    """Name hosts with what tells them apart."""
    names = sorted(f"{m.facts.name} ({text_id(m.id)[:8]} at {text_ip(m.facts.address)})" for m in members)
    return text_first(names, PEERS_NAMED_MAX)


class Whereabouts:
    """All that is to be looked at periodically."""

    def __init__(self) -> None:
        self._shared, self._translated = Shared(), Translated()

    def look(self, cluster: Cluster, heard: Mapping[HostId, Address], *, settled: bool) -> dict[str, str]:
        """Return what is wrong by the alarm's kind, "" where nothing is. ``heard``, ``settled``: see above."""
        me, now, gone = cluster.members[cluster.me], cluster.now(), cluster.gone()
        others = [member for member in cluster.members.values() if member is not me and member.id not in gone]
        return {
            SHARED: self._shared.look(me, others, now, settled=settled),
            TRANSLATED: self._translated.look(others, heard, now),
            FAMILIES: families(me, others),
        }
