"""Detects problems with hosts' addresses: duplicates, NAT, mixed families, and peers that answer only TCP.

Each warning states only facts that were observed. A host's real address is taken to be the source of its
authenticated datagrams.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Generic, TypeVar

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.internet import is_public
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.swim.members import Member
from meshd.features.hosts.peers import hosts_accepting_tcp
from meshd.model import Address, HostId, text_first, text_id, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.servers import members_called_through_nat

T = TypeVar("T", bound=Hashable)

SHARED = AlarmKind("shared-address", check="address", conflict=True)
TRANSLATED = AlarmKind("translated-address", check="address")
FAMILIES = AlarmKind("address-families", check="address")
TCP_ONLY = AlarmKind("tcp-only")

CONNECT_S = 1.0  # timeout for a test connection to a peer's public address
HEARD_S = 60.0
"""A peer counts as running if one of its datagrams arrived within this time.

A running host sends datagrams every few seconds, even if it gets no replies.
"""


def mixed_families_alarm(me: Member, others: Iterable[Member]) -> Alarm | None:
    """Return an alarm about peers that use IPv6 while this host uses IPv4, or the reverse."""
    apart = [member for member in others if len(member.facts.address) != len(me.facts.address)]
    if not apart:
        return None
    here, there = ("IPv4", "IPv6") if len(me.facts.address) == 4 else ("IPv6", "IPv4")
    return FAMILIES(
        f"this host has an {here} address and cannot reach these hosts, which have {there} addresses: "
        f"{_format_members(apart)}",
        "set [gossip] bind to the same address family on all hosts, then run where you changed it",
        remedy="systemctl restart meshd",
    )


def tcp_only_alarms(me: Member, others: Iterable[Member], seen: Mapping[HostId, bytes]) -> list[Alarm]:
    """Explain, as far as possible, why some hosts answer only over TCP.

    ``seen`` maps each peer to the packed source address from which it last saw this host connect.
    """
    silent = [member for member in others if member.degraded and not member.cut_off]
    # If this host knows that it is behind NAT, its peers follow it, and NAT is not the cause.
    seen = {} if me.facts.hidden else seen
    astray = []
    heard = []
    unheard = []
    for member in silent:
        if seen.get(member.id, me.facts.address) != me.facts.address:
            astray.append(member)
        elif _heard_since(member, member.unanswered_since):
            heard.append(member)
        else:
            unheard.append(member)
    alarms = []
    if astray:
        there = text_ip(seen[astray[0].id])
        summary = (
            f"NAT changes this host's address: it advertises {text_ip(me.facts.address)}, "
            f"but is seen at {there} by {_format_members(astray)}"
        )
        hint = f'if those hosts can reach this host at {there}, set [gossip] advertise = "{there}", then'
        alarms.append(TCP_ONLY(summary, hint, remedy="meshctl reload"))
    if heard:
        summary = (
            f"UDP datagrams to {_format_members(heard)} are not answered, "
            "although TCP works and incoming datagrams arrive: "
            "this host's outgoing UDP traffic is being lost"
        )
        alarms.append(TCP_ONLY(summary, "check the firewalls on both hosts and between them"))
    if unheard:
        summary = (
            f"UDP datagrams to {_format_members(unheard)} are not answered "
            "and none have arrived from there since, "
            "although TCP works"
        )
        alarms.append(TCP_ONLY(summary, "check that the firewalls allow UDP in both directions"))
    return alarms


class SeenTwiceFilter(Generic[T]):
    """Filters out one-off observations: an observation counts once it has been made twice.

    An observation is forgotten if it is not repeated within HEARD_S. One unexpected source address proves
    nothing, because the sender may just have changed its address, and its new record may still be in flight.
    """

    def __init__(self) -> None:
        self._seen: dict[T, tuple[float, float]] = {}

    def check(self, found: Iterable[T], now: float) -> list[T]:
        """Add the current observations, and return those that were made at least twice."""
        for each in found:
            self._seen[each] = self._seen.get(each, (now, now))[0], now
        self._seen = {each: times for each, times in self._seen.items() if now - times[1] <= HEARD_S}
        return [each for each, (first, last) in self._seen.items() if last > first]


class NatDetector:
    """Detects hosts behind NAT, whose datagrams come from an address other than the one in their record."""

    def __init__(self) -> None:
        self._looked = float("-inf")
        self._astray: SeenTwiceFilter[tuple[HostId, bytes, bytes]] = SeenTwiceFilter()

    def check(self, others: Collection[Member], heard: Mapping[HostId, Address], now: float) -> Alarm | None:
        """Return an alarm about hosts behind NAT. ``heard`` maps each host to its latest source address."""
        facts = {member.id: member.facts for member in others}
        found = [
            (member.id, member.facts.address, heard[member.id].packed)
            for member in others
            if _heard_since(member, self._looked) and member.id in heard
        ]
        self._looked = now
        lasting = self._astray.check([each for each in found if each[1] != each[2]], now)
        moved = [
            f"{facts[id_].name} advertises {text_ip(ip)}, but its packets come from {text_ip(source)}"
            for id_, ip, source in lasting
            if id_ in facts and facts[id_].address == ip
        ]
        if not moved:
            return None
        return TRANSLATED(
            f"NAT changes addresses: {text_first(sorted(moved))}",
            "on each of those hosts, set [gossip] advertise to the address at which this host can reach "
            "it, then",
            remedy="meshctl reload",
        )


class DuplicateAddressDetector:
    """Detects underlay addresses that two hosts use at the same time."""

    def __init__(self) -> None:
        self._looked = float("-inf")
        self._by_turns: SeenTwiceFilter[bytes] = SeenTwiceFilter()
        self._claims: dict[HostId, tuple[int, bytes]] | None = None
        self._after_me: set[HostId] = set()

    def check(self, me: Member, others: Collection[Member], now: float, *, settled: bool) -> Alarm | None:
        """Return an alarm if two peers keep sending from one address, or a peer claims this host's address.

        A reinstalled host raises no alarm, because its old identity has stopped sending. ``settled`` means
        that this host is in sync with its peers. Until then, a peer's record that claims this host's address
        may be outdated and have only just arrived.
        """
        at: dict[bytes, list[Member]] = {}
        for member in others:
            at.setdefault(member.facts.address, []).append(member)
        mine = at.pop(me.facts.address, [])
        both = [ip for ip, members in at.items() if sum(_heard_since(m, self._looked) for m in members) > 1]
        self._looked = now
        found = [_format_members(at[ip]) for ip in self._by_turns.check(both, now) if len(at.get(ip, ())) > 1]
        found += self._peers_using_own_address(mine, others, settled=settled)
        if not found:
            return None
        return SHARED(
            f"several hosts have the same address: {text_first(sorted(found))}; "
            "traffic to that address may reach any of them",
            f"give each host its own address; if a host is permanently off: {shell.forget_host_command()}",
        )

    def _peers_using_own_address(
        self, mine: Collection[Member], others: Collection[Member], *, settled: bool
    ) -> list[str]:
        """Name the peers that began to advertise this host's own address while this host was running."""
        claims = {member.id: (member.incarnation, member.facts.address) for member in others}
        if self._claims is not None:
            self._after_me |= {each.id for each in mine if self._claims.get(each.id) != claims[each.id]}
        self._claims = claims if settled else None
        self._after_me &= {member.id for member in mine}
        began = [member for member in mine if member.id in self._after_me]
        return [f"this host and {_format_members(began)}"] if began else []


def _heard_since(member: Member, since: float | None) -> bool:
    """Return whether a datagram has come from a host after the time ``since``."""
    return member.last_seen is not None and since is not None and member.last_seen > since


def _format_members(members: Iterable[Member]) -> str:
    names = sorted(f"{m.facts.name} ({text_id(m.id)[:8]} at {text_ip(m.facts.address)})" for m in members)
    return text_first(names)


class AddressChecks:
    """Runs all of this module's periodic checks."""

    def __init__(self) -> None:
        self._shared = DuplicateAddressDetector()
        self._translated = NatDetector()
        self._forwarded: set[HostId] = set()  # the hidden peers that could advertise their public address

    async def test_public_addresses(self, cluster: Cluster) -> None:
        """Find out which hidden peers should advertise their public address, and can be reached there.

        If their router forwards no port, advertising would cut them off from other hosts' queries.
        """
        seen_at = cluster.node.routes.topology.seen_at
        peers = [cluster.members[host] for host in seen_at if host in cluster.members]
        wanted = {
            peer.id: Address.unpack(seen_at[peer.id], peer.facts.port)
            for peer in peers
            if should_advertise_public_ip(cluster, peer)
        }
        self._forwarded = await hosts_accepting_tcp(wanted, CONNECT_S) if wanted else set()

    def check(self, cluster: Cluster, heard: Mapping[HostId, Address], *, settled: bool) -> None:
        """Raise or clear the alarms about shared addresses, NAT and mixed IP versions.

        ``heard`` maps each host to the source address of its latest datagram. ``settled`` means that this
        host is in sync with its peers.
        """
        me = cluster.members[cluster.me]
        now = cluster.clock.now()
        gone = cluster.gone()
        others = [member for member in cluster.members.values() if member is not me and member.id not in gone]
        routes = cluster.node.routes
        # Hosts at other sites may have the same private addresses as those at this one. They are not marked
        # as hidden if a neighbour relays all their traffic.
        at_this_site = [
            each
            for each in others
            if each.id not in routes.topology.indirect
            or (is_public(each.facts.address) and not each.facts.hidden)
        ]
        need_advertise = [
            each for each in others if not routes.manages_path_to(each) or each.id in self._forwarded
        ]
        without_path = [
            each
            for each in others
            if not routes.manages_path_to(each) or routes.reach(each.id).kind == "none"
        ]
        cluster.alarms.update(SHARED, self._shared.check(me, at_this_site, now, settled=settled))
        cluster.alarms.update(TRANSLATED, self._translated.check(need_advertise, heard, now))
        cluster.alarms.update(FAMILIES, mixed_families_alarm(me, without_path))


def should_advertise_public_ip(cluster: Cluster, peer: Member) -> bool:
    """Return whether a host behind NAT should advertise its public address.

    Only a plain overlay needs that, and only a host that has the public address to itself can do it. It is no
    use to a host in a home, which gets no VXLAN packets anyway.
    """
    seen_at = cluster.node.routes.topology.seen_at
    if not peer.facts.hidden or not seen_at.get(peer.id) or [*seen_at.values()].count(seen_at[peer.id]) > 1:
        return False
    if members_called_through_nat(cluster):
        return False
    shared = map(cluster.networks.get, cluster.networks_in_use() & {*cluster.endpoints.networks_of(peer.id)})
    return any(each is not None and each.driver == "overlay" and not is_encrypted(each) for each in shared)
