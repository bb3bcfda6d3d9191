"""Chooses the path to each peer: its recorded address, an address behind NAT, or a relay. No I/O.

Every path is just an address for gossip. A relayed peer's address is inside the tunnel, in the relay's prefix
(plan/tunnel.py). So one test serves all paths: send a Challenge to the address, and wait for a Response.

* A peer moves to an address only after a Response has come from that address.
* It moves to a path that is no better only after the current path has stopped answering. A much nearer relay
  counts as better (relaychoice.py), and so does a server's first path to a hidden host.
* Silence alone changes nothing, because the peer's kernel forwards without its daemon.

Paths are stored in host-local records, so they survive a restart. While all datagrams come from the addresses
in their senders' records, nothing is sent. direct.py may let a relayed peer's traffic bypass the relay, whose
path is still kept here. docs/internals/nat.md has the whole design.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from meshd.core.node import relaychoice
from meshd.core.node.punch import DirectPath
from meshd.core.plan import tunnel
from meshd.core.plan.topology import NatTopology
from meshd.core.state.internet import is_public
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.members import PARTICIPATES, Member, State
from meshd.core.swim.outbox import drain
from meshd.core.wire.items import has_ip_address_length
from meshd.messages import DISTANCES_MAX, Challenge, Response
from meshd.model import Address, HostId, Item, Kind, MemberFacts, Rng, Route, Version, text_ip

CAPABILITY = "nat"
CHECK_S = 10.0  # how often a path through NAT or a relay is checked, which also keeps the NAT mapping open
SEARCH_S = 1.0  # the pause between checks after a path has been lost
SEARCH_FOR_S = 40.0  # after this long without a path, the pause is CHECK_S again
TRIES, TRY_S = 3, 0.25  # the challenges that one check sends to each address, and their interval
# A path must stay lost for this long before another host is asked to relay. If only the peer's daemon has
# died, the peer is suspect by then.
RELAY_AFTER_S = 4.0
SOURCES_MAX = 4  # the most unexpected source addresses of one peer that a check tries

UNTESTED, RECORDED, LEARNED, RELAYED = "", "recorded", "learned", "relayed"
_MOVED = (LEARNED, RELAYED)  # the paths that do not lead to the peer's recorded address
_RANK = {UNTESTED: 0, RECORDED: 0, LEARNED: 1, RELAYED: 2}  # the lower, the better
_UNKNOWN = Route()


class PeerReachability(NamedTuple):
    """How this host reaches a peer.

    ``kind`` is "nat" if the address of either host is translated on the way, and "lan" if it is not although
    one of them is behind NAT. It is "none" if the peer's recorded address is useless and no path is known.
    """

    kind: Literal["direct", "lan", "nat", "relay", "none"]
    address: Address  # where gossip is sent, or the tunnel that carries it on a path between two NAT routers
    relay: HostId = b""
    lost: bool = False  # the path has stopped answering


class _PeerPathState(msgspec.Struct):
    """The path to one peer, and the state of its checks."""

    route: Route = _UNKNOWN
    due: float = math.inf  # when to send the next challenges
    began: float = -math.inf  # when the latest check began
    tries: int = 0  # how often the running check has sent challenges; 0 between checks
    challenges: dict[int, Address] = {}  # the destinations of the latest check's challenges, by nonce
    sources: list[Address] = []  # unexpected source addresses of the peer's datagrams, the newest last
    answered: bool = False  # the current path has answered in the latest check
    fallback: Route | None = None  # the best other path that has answered in the latest check
    lost_at: float | None = None  # since when the current path has not answered
    search_at: float = math.inf  # from when hosts are asked to relay
    move: relaychoice.RelaySwitchTrial = msgspec.field(default_factory=relaychoice.RelaySwitchTrial)
    nearer: HostId = b""  # a relay that is being tried although the current one works


def _only_port_differs(source: Address, recorded: Address) -> bool:
    """Such a source does not mean that the peer is hidden. Even conntrack changes a port to avoid a clash."""
    return source.host == recorded.host and source.port != recorded.port


class PeerPathSelector:
    """This host's paths to its peers. ``save`` stores a host-local record."""

    def __init__(
        self, swim: Swim, store: Store, mark: str, rng: Rng, save: Callable[[Item, float], None], now: float
    ) -> None:
        self._swim = swim
        self._members = swim.members
        self._me = swim.me
        self._store = store
        self._mark = mark
        self._rng = rng
        self._save = save
        self._links = {
            item.id: _PeerPathState(item.body, due=now)
            for item in store.all(Kind.ROUTE)
            if isinstance(item.body, Route) and item.body != _UNKNOWN and item.body.kind in _RANK
        }
        before = store.body(Kind.MEMBER, self._me)
        self._has_moved = isinstance(before, MemberFacts) and before.address != self._own_member_facts.address
        self._was_hidden = isinstance(before, MemberFacts) and before.hidden
        self._requests = relaychoice.RequestedRelays(
            before.relays if isinstance(before, MemberFacts) else (), now
        )
        self._heard: dict[HostId, Address] = {}  # the address in use for a peer, once it has sent from there
        self._notable: set[HostId] = set()  # the peers that are hidden, list relays or use another IP version
        self._early: dict[HostId, Address] = {}  # the sources of hosts whose records have not arrived yet
        self._early_seen: dict[HostId, bytes] = {}  # the addresses at which such hosts see this one
        self._departed: set[HostId] = set()  # the hidden hosts that have left
        self._tunnel_up = False
        self._stale = True  # whether ``settle`` has work to do
        self._sends: list[tuple[HostId, Challenge | Response, Address]] = []
        self._changed: list[HostId] = []
        self.topology = NatTopology()
        self.punched: dict[HostId, DirectPath] = {}  # the relayed peers whose traffic bypasses the relay
        self._elsewhere: set[Address] = set()  # the recorded addresses of the hidden hosts at other sites

    # --- queries --------------------------------------------------------------------------------------------
    def address_of(self, member: Member) -> Address:
        """Return the address to which a member's datagrams are sent."""
        if member.id in self.punched:
            return self._tunnel_address(member)
        return self._route_address(member)

    def _tunnel_address(self, member: Member) -> Address:
        return Address.unpack(tunnel.address(self._mark, member.id), member.facts.port)

    def _route_address(self, member: Member) -> Address:
        link = self._links.get(member.id)
        if link is None or link.route.kind not in _MOVED:
            return member.address
        return Address.unpack(link.route.address, link.route.port)

    def addresses(self) -> Mapping[HostId, Address]:
        """Return the address in use for every other member that has not left."""
        recorded = self._swim.addresses
        moved = {peer: self.address_of(self._members[peer]) for peer in self._links if peer in recorded}
        return {**recorded, **moved} if moved else recorded

    def stream_address(self, peer: HostId, usual: Address) -> Address:
        """Return where to open a TCP stream to a peer. A host behind NAT accepts them only in the tunnel."""
        member = self._members.get(peer)
        if member is None or not (self._route(peer).kind in _MOVED or member.facts.hidden):
            return usual
        reach = self.reach(peer)
        is_unknown = reach.kind == "none" and member.facts.hidden
        if self._is_behind_nat(member) or is_unknown or peer in self.punched:
            return self._tunnel_address(member)
        return reach.address

    def reach(self, peer: HostId) -> PeerReachability:
        """Return how this host reaches a member."""
        member = self._members[peer]
        link = self._links.get(peer)
        address = self._route_address(member)
        if link is None:
            return PeerReachability("direct", address)
        if peer in self.punched:
            return PeerReachability("nat", self.punched[peer].address, lost=self.punched[peer].lost)
        route = link.route
        lost = link.lost_at is not None
        if route.kind == RELAYED:
            return PeerReachability("relay", address, route.relay, lost)
        if route.seen or self._is_behind_nat(member):
            return PeerReachability("nat", address, lost=lost)
        if not route.kind and (member.facts.hidden or self._has_other_ip_family(member)):
            return PeerReachability("none", address, lost=lost)
        on_lan = route.kind == RECORDED and (member.facts.hidden or self._own_member_facts.hidden)
        return PeerReachability("lan" if on_lan else "direct", address, lost=lost)

    def relay_of(self, peer: HostId) -> HostId:
        """Return the relay on a peer's route, also while a direct path bypasses it, or else b""."""
        return self._route(peer).relay

    def has_working_relay(self, peer: HostId, answered_at: float) -> bool:
        """Return whether the path through a peer's relay probably works.

        If the peer has fallen silent there after it last answered directly, its daemon may be down, and
        the relay's own state decides.
        """
        relay = self._members.get(self.relay_of(peer))
        if relay is None or relay.id not in self.topology.relays:
            return False
        lost_at = self._links[peer].lost_at
        return lost_at is None or (lost_at > answered_at and self._could_relay(relay))

    def has_answered_since(self, peer: HostId, since: float) -> bool:
        """Return whether a peer has answered the latest check of its route, which began after ``since``."""
        link = self._links[peer]
        return link.answered and link.began > since

    def public_addresses(self) -> list[str]:
        """Return the addresses at which peers see this host, if NAT changes its address."""
        return sorted({text_ip(link.route.seen) for link in self._links.values() if link.route.seen})

    def own_address_seen_by(self, peer: HostId) -> bytes:
        """Return the address at which a peer sees this host, or b"" if that is the recorded one."""
        return self._route(peer).seen

    def has_heard_directly(self, member: Member) -> bool:
        """Return whether a member's datagrams have come from its recorded address, so without NAT."""
        return self._heard.get(member.id) == member.address

    def is_elsewhere(self, address: Address) -> bool:
        """Return whether an address is that of a host behind NAT at another site, and so leads nowhere."""
        return address in self._elsewhere

    def manages_path_to(self, member: Member) -> bool:
        """Return whether a member is a peer whose path this host chooses."""
        able = CAPABILITY in member.facts.features and CAPABILITY in self._own_member_facts.features
        return able and member.id != self._me and member.state is not State.LEFT

    @property
    def _own_member_facts(self) -> MemberFacts:
        return self._members[self._me].facts

    def _route(self, peer: HostId) -> Route:
        return link.route if (link := self._links.get(peer)) is not None else _UNKNOWN

    def is_forgotten(self, peer: HostId) -> bool:
        """Return whether a peer was forgotten. It may still be running, but no tunnel accepts it."""
        return self._store.body(Kind.FORGOTTEN, peer) is not None

    def _has_other_ip_family(self, member: Member) -> bool:
        return len(member.facts.address) != len(self._own_member_facts.address)

    def _is_behind_nat(self, member: Member) -> bool:
        route = self._route(member.id)
        return route.kind == LEARNED and len(route.address) == len(member.facts.address)

    # --- inputs ---------------------------------------------------------------------------------------------
    def heard(self, peer: HostId, source: Address, now: float) -> bool:
        """Note an authenticated datagram's source. Return whether it is the usual one, or challenge it."""
        if (member := self._members.get(peer)) is None:
            self._early[peer] = source
        elif source == self._route_address(member):
            self._heard[peer] = source
            return True
        elif peer in self.punched and source == self._tunnel_address(member):
            return True
        elif self.manages_path_to(member) and not _only_port_differs(source, member.address):
            link = self._links.setdefault(peer, _PeerPathState())
            if source not in link.sources:
                link.sources = [*link.sources, source][-SOURCES_MAX:]
                if not link.tries:  # a running check keeps its pace, so the current path has time to answer
                    link.due = min(link.due, max(now, link.began + TRY_S))
            elif link.due == math.inf:
                link.due = max(now, link.began + CHECK_S)
        return False

    def receive(self, peer: HostId, message: Challenge | Response, source: Address, now: float) -> None:
        """Process a challenge or its answer."""
        member = self._members.get(peer)
        if member is None or not self.manages_path_to(member):
            return
        if isinstance(message, Challenge):
            if (path := self._route_for_address(member, source)) is None:
                return
            direct = RECORDED in (path.kind, self._route(peer).kind)
            distances = (
                (*self._relay_round_trip_times(path.relay).items(),)[:DISTANCES_MAX] if path.relay else ()
            )
            self._sends.append((peer, Response(message.nonce, self._seen(member), direct, distances), source))
            if has_ip_address_length(message.seen):
                self._record_observed_address(member, message.seen, now)
        elif (link := self._links.get(peer)) is not None and message.nonce in link.challenges:
            asked = link.challenges[message.nonce]
            self._handle_challenge_answer(member, link, asked, source, now)
            if asked == self._route_address(member):
                self._update_relay_trial(link, dict(message.distances), now)
            if has_ip_address_length(message.seen) or (message.direct and not message.seen):
                self._record_observed_address(member, message.seen, now)

    def seen_before_joining(self, peer: HostId, seen: bytes) -> None:
        """Note the translated address at which a host whose record has not arrived yet sees this one."""
        self._early_seen[peer] = seen
        self._stale = True

    def member_changed(self, peer: HostId, now: float) -> None:
        """Follow a change to a peer's membership record."""
        if (member := self._members.get(peer)) is None or peer == self._me:
            return
        self._stale |= bool(self._notable or self._links or self._early_seen)
        seen = self._early_seen.pop(peer, b"")
        if not self.manages_path_to(member):
            if member.facts.hidden:
                self._departed.add(peer)
                self._stale = True
            self._notable.discard(peer)
            if peer in self._links:
                self._set_peer_route(member, _UNKNOWN, now)
                del self._links[peer]
            return
        self._departed.discard(peer)
        if seen:
            self._record_observed_address(member, seen, now)
        if (source := self._early.pop(peer, None)) is not None:
            self.heard(peer, source, now)
        facts = member.facts
        route = self._route(peer)
        if facts.hidden or facts.relays or self._has_other_ip_family(member):
            self._notable.add(peer)
            self._stale = True
        else:
            self._notable.discard(peer)
        is_recorded = (route.address, route.port) == (facts.address, facts.port)
        if (route.kind == RECORDED and not is_recorded) or (route.kind == LEARNED and is_recorded):
            self._set_peer_route(member, Route(seen=route.seen), now)
        self.check(peer, now)

    def check(self, peer: HostId, now: float, interval_s: float = SEARCH_S) -> None:
        """Check the path to a peer soon, if NAT or a relay is involved or a relay could help.

        The check begins no sooner than ``interval_s`` after the start of the previous one.
        """
        member = self._members.get(peer)
        if member is None or not self._needs_regular_checks(member):
            return
        link = self._links.setdefault(peer, _PeerPathState())
        if not link.tries:
            link.due = min(link.due, max(now, link.began + interval_s))
        if (
            not link.route.kind
            and self._heard.get(peer) == member.address
            and self._is_either_behind_nat(member)
        ):
            self._set_peer_route(
                member, Route(RECORDED, member.facts.address, member.facts.port, seen=link.route.seen), now
            )

    def finish_loading(self, now: float) -> None:
        """Finish the start, once all stored membership records have been applied."""
        self._links = {peer: link for peer, link in self._links.items() if peer in self._members}
        if self._has_moved:
            self.moved(now)

    def moved(self, now: float) -> None:
        """Forget which peers are on this host's LAN, because this host has a new address."""
        self._heard.clear()
        self._early.clear()
        self._early_seen.clear()
        self._stale = True
        for peer, link in self._links.items():
            member = self._members[peer]
            seen = link.route.seen if member.state in PARTICIPATES else b""
            self._set_peer_route(
                member,
                replace(_UNKNOWN if link.route.kind == RECORDED else link.route, seen=seen, worked=b""),
                now,
            )
        for peer in self._members:
            self.member_changed(peer, now)

    def set_punched(self, peer: HostId, path: DirectPath | None) -> None:
        """Let a relayed peer's traffic take a direct path, or with None return it to the relay."""
        if path == self.punched.get(peer):
            return
        if path is None:
            del self.punched[peer]
        else:
            self.punched[peer] = path
        self._stale = True
        self._changed.append(peer)
        self._swim.excuse(peer)

    def set_tunnel(self, up: bool, now: float) -> None:
        """Note whether this host's WireGuard tunnel works. Without it, no relay can be used."""
        if up != self._tunnel_up:
            self._tunnel_up = up
            self._stale = True
            for peer in self._members:
                self.check(peer, now)

    def _is_either_behind_nat(self, member: Member) -> bool:
        return member.facts.hidden or self._own_member_facts.hidden

    def _needs_regular_checks(self, member: Member) -> bool:
        """Return whether the path to a member is checked regularly."""
        if not self.manages_path_to(member):
            return False
        route = self._route(member.id)
        cut = member.cut_off and self._tunnel_up
        return (
            route.kind in _MOVED
            or cut
            or self._is_either_behind_nat(member)
            or self._has_other_ip_family(member)
        )

    # --- checks ---------------------------------------------------------------------------------------------
    def deadline(self) -> float:
        """Return when ``tick`` is due, in monotonic seconds."""
        return min([self._requests.deadline(), *(link.due for link in self._links.values())])

    def tick(self, now: float) -> None:
        """Send the challenges that are due, and end the checks that are over."""
        self._stale |= now >= self._requests.deadline()
        for peer, link in self._links.items():
            if now < link.due:
                continue
            member = self._members[peer]
            if not link.tries:
                link.began = now
                link.challenges = {}
                link.answered = False
                link.fallback = None
            if link.tries == TRIES:
                self._end_unanswered_check(member, link, now)
                continue
            asked = {address: nonce for nonce, address in link.challenges.items()}
            for address in self._addresses_to_challenge(member, link):
                nonce = asked.get(address) or self._rng.randrange(1, 2**63)
                link.challenges[nonce] = address
                self._sends.append((peer, Challenge(nonce, self._seen(member)), address))
            link.tries += 1
            link.due = now + max(TRY_S, member.answer_s)

    def _addresses_to_challenge(self, member: Member, link: _PeerPathState) -> Iterable[Address]:
        """Return the addresses to challenge: the current path, better ones, and relays if they are needed."""
        # A server does not call private addresses, which its provider may take for a scan. If it does have a
        # direct path to a hidden host, that host's own checks reveal it.
        recorded = [member.address] if self._own_member_facts.hidden or not member.facts.hidden else []
        candidates = [*recorded, self._route_address(member), *link.sources]
        relays = sorted(self.topology.relays if link.lost_at is not None else {link.nearer} - {b""})
        candidates += [
            Address.unpack(tunnel.address_via_relay(relay, member.id), member.facts.port) for relay in relays
        ]
        return [
            address
            for address in dict.fromkeys(candidates)
            if self._route_for_address(member, address) is not None
        ]

    def _route_for_address(self, member: Member, address: Address) -> Route | None:
        """Return the path that an address of a member stands for, or None if it must not be used."""
        packed = address.packed
        if address == member.address:
            return Route(RECORDED, packed, address.port)
        if not packed.startswith(tunnel.SITE):
            return Route(LEARNED, packed, address.port)
        # A relay must itself be reached directly, or packets could be nested without end.
        for relay in self.topology.relays - {self._me, member.id}:
            if packed == tunnel.address_via_relay(relay, member.id) and self._route(relay).kind != RELAYED:
                return Route(RELAYED, packed, address.port, relay)
        return None

    def _handle_challenge_answer(
        self, member: Member, link: _PeerPathState, asked: Address, source: Address, now: float
    ) -> None:
        """Process the answer to a challenge that was sent to ``asked``."""
        if (path := self._route_for_address(member, asked)) is None:
            return
        # A faster copy of the answer may come from anywhere, and must not keep a host from its recorded
        # address. But a hidden host's address may be a stranger's, who has only passed the challenge on.
        is_genuine = source == asked or (
            path.kind == RECORDED and (source.host == asked.host or not member.facts.hidden)
        )
        if asked == self._route_address(member):
            self._adopt_working_path(member, link, path if is_genuine else link.route, now)
        elif is_genuine:
            is_nearer = path.kind == RELAYED and path.relay == link.nearer
            is_better = is_nearer or _RANK[path.kind] < _RANK[link.route.kind]
            # Other sites probe a new hidden host through the servers, so these must not wait for a timeout.
            is_first = not link.route.kind and member.facts.hidden and not self._own_member_facts.hidden
            if is_better or is_first or (link.lost_at is not None and not link.answered):
                self._adopt_working_path(member, link, path, now)
            elif link.fallback is None or _RANK[path.kind] < _RANK[link.fallback.kind]:
                link.fallback = path

    def _update_relay_trial(self, link: _PeerPathState, peers: Mapping[HostId, int], now: float) -> None:
        """Start or end the trial of a nearer relay. ``peers`` has the distances from the peer."""
        current = link.route.relay
        own = self._relay_round_trip_times(current) if peers else {}
        link.move.suggest(relaychoice.find_much_nearer_relay(current, own, peers), now)
        before = link.nearer
        link.nearer = link.move.relay_on_trial(now)
        self._stale |= link.nearer != before
        if link.nearer:
            link.due = now + SEARCH_S

    def _relay_round_trip_times(self, current: HostId) -> dict[HostId, int]:
        """Return the round-trip time to each possible relay in milliseconds, the most useful relays first."""
        candidates = sorted(
            (
                member.id != current,
                self.reach(member.id).kind == "lan",
                relaychoice.relay_rtt_ms(member, current),
                member.id,
            )
            for member in filter(self._could_relay, self._members.values())
            if member.distance_s is not None
            # Servers do not move their traffic to a home's line, however near it is.
            and (member.id == current or self._own_member_facts.hidden or not member.facts.hidden)
        )
        return {relay: ms for *_, ms, relay in candidates}

    def _adopt_working_path(self, member: Member, link: _PeerPathState, path: Route, now: float) -> None:
        """End a check, because ``path`` works."""
        was = self._route_address(member)
        was_lost = link.lost_at is not None
        seen = self._seen(member)
        if path.kind == RECORDED and not (
            self._is_either_behind_nat(member) or self._has_other_ip_family(member)
        ):
            path = _UNKNOWN  # the usual case needs no record
        if path.kind == RELAYED:
            worked = self._heard.get(member.id) == member.address
            path = replace(path, worked=member.facts.address if worked else link.route.worked)
        link.answered = True
        link.lost_at = None
        link.search_at = math.inf
        link.tries = 0
        self._set_peer_route(member, replace(path, seen=link.route.seen), now)
        link.due = now + CHECK_S if self._needs_regular_checks(member) else math.inf
        address = self._route_address(member)
        if address != was or was_lost:
            link.sources = []
            self._stale = True
            self._changed.append(member.id)
            self._swim.excuse(member.id)
        if self._seen(member) not in (seen, b""):  # tell the peer at once how this host sees it
            self._sends.append((member.id, Challenge(0, self._seen(member)), address))

    def _end_unanswered_check(self, member: Member, link: _PeerPathState, now: float) -> None:
        """End a check that the current path has not answered."""
        link.nearer = b""
        if link.fallback is not None:
            self._adopt_working_path(member, link, link.fallback, now)
            return
        link.tries = 0
        link.sources = []
        link.due = math.inf
        self._stale = True
        if not self._needs_regular_checks(member):
            link.lost_at = None
            link.search_at = math.inf
            return
        if link.lost_at is None:
            link.lost_at = now
            self._changed.append(member.id)
        away = member.state not in PARTICIPATES or member.restarting(now) or self.is_forgotten(member.id)
        if away or not self._tunnel_up:
            link.search_at = math.inf
        elif link.search_at == math.inf:
            certain = member.cut_off or self.reach(member.id).kind == "none"
            link.search_at = now if certain else now + RELAY_AFTER_S
        if member.state in PARTICIPATES:  # failure detection keeps pinging the others
            link.due = now + (
                SEARCH_S if now - link.search_at < SEARCH_FOR_S and self._tunnel_up else CHECK_S
            )

    def _seen(self, member: Member) -> bytes:
        return self._route(member.id).address if self._is_behind_nat(member) else b""

    def _record_observed_address(self, member: Member, seen: bytes, now: float) -> None:
        """Note at which address a peer sees this host; b"" means the recorded one."""
        route = self._route(member.id)
        if seen != route.seen:
            self._links.setdefault(member.id, _PeerPathState())
            self._set_peer_route(member, replace(route, seen=seen), now)
            self._swim.excuse(member.id)  # the peer's answers have gone to the wrong address until now

    def _set_peer_route(self, member: Member, route: Route, now: float) -> None:
        link = self._links[member.id]
        if route == link.route:
            return
        link.route = route
        if route.kind != RELAYED:
            self.set_punched(member.id, None)
        self._stale = True
        self._changed.append(member.id)
        before = self._store.get(Kind.ROUTE, member.id)
        version = Version(0, 0 if before is None else before.version.counter + 1, self._me)
        self._save(Item(Kind.ROUTE, member.id, version, route), now)

    # --- outputs --------------------------------------------------------------------------------------------
    def settle(self, now: float) -> bool:
        """Update this host's membership record and ``topology``. Return whether ``topology`` has changed."""
        if not self._stale:
            return False
        routes = [link.route for link in self._links.values()]
        hidden = bool(self._early_seen) or any(route.seen for route in routes)
        was_hidden = self._own_member_facts.hidden
        hidden = hidden or (self._was_hidden and self._has_only_hidden_peers())
        self._was_hidden = hidden
        used = {route.relay for route in routes if route.relay}
        nearer = {link.nearer for link in self._links.values() if link.nearer}
        relays = self._requests.update(used, self._relays_on_trial(now) | nearer, now)
        if (hidden, relays) != (was_hidden, self._own_member_facts.relays):
            self._swim.describe(replace(self._own_member_facts, hidden=hidden, relays=relays), now)
        if hidden != was_hidden:
            for peer in self._members:
                self.check(peer, now)
        before = self.topology
        self.topology = self._compute_topology()
        self._stale = False
        indirect = (self._members[peer] for peer in self.topology.indirect)
        self._elsewhere = {member.address for member in indirect if member.facts.hidden}
        return before != self.topology

    def _has_only_hidden_peers(self) -> bool:
        """Return whether hidden hosts remain at another site, and no server reaches this host's own address.

        Then the last server has left, and with it the evidence that this host is behind NAT.
        """
        links = (each for each in self._links.items() if not self.is_forgotten(each[0]))
        paths = {(self._members[peer].facts.hidden, link.route.kind) for peer, link in links}
        return (True, RELAYED) in paths and (False, RECORDED) not in paths

    def own_record_changed(self) -> None:
        """Note that this host has left the cluster, or has changed its mind about relaying."""
        self._stale = True

    def _relays_on_trial(self, now: float) -> set[HostId]:
        lost = {
            peer: now - link.search_at
            for peer, link in self._links.items()
            if link.search_at <= now and self._members[peer].state in PARTICIPATES
        }
        able = filter(self._could_relay, self._members.values()) if lost and self._tunnel_up else ()
        # A host on the same LAN rarely reaches a peer that this host does not.
        candidates = sorted(relaychoice.rank_relays(able), key=lambda relay: self.reach(relay).kind == "lan")
        return {
            relay
            for searched_s in lost.values()
            for relay in relaychoice.candidates_to_try(candidates, searched_s)
        }

    def _could_relay(self, member: Member) -> bool:
        if not self.manages_path_to(member) or member.state is not State.ALIVE or member.facts.no_relay:
            return False
        reach = self.reach(member.id)
        unusable = reach.lost or member.cut_off or self.is_forgotten(member.id)
        return reach.kind not in ("relay", "none") and member.id not in self.punched and not unusable

    def _compute_topology(self) -> NatTopology:
        members = self._members
        own = self._own_member_facts
        asking = (members[peer].facts for peer in self._notable if not self.is_forgotten(peer))
        named = {*own.relays}.union(*(facts.relays for facts in asking))
        present = (members[relay] for relay in named if relay in members)
        relays = frozenset(m.id for m in present if m.state is not State.LEFT and not m.facts.no_relay)
        indirect = {*self._departed}
        seen_at = {}
        via = {}
        keepalive = set[HostId]()
        for peer, link in self._links.items():
            route = link.route
            member = members[peer]
            kind = self.reach(peer).kind
            if self._recorded_address_unusable(member, route):
                indirect.add(peer)
            if peer in self.punched:
                seen_at[peer] = self.punched[peer].address.packed
            elif route.kind == RELAYED:
                via[peer] = route.relay
            elif route.kind == LEARNED or (kind == "none" and member.facts.hidden):
                seen_at[peer] = route.address
            if route.kind == RELAYED or route.seen:
                keepalive.add(peer)
        if members[self._me].state is State.LEFT:
            return NatTopology(indirect=frozenset(indirect))
        # A cut link concerns only its ends and the relay.
        far = any(
            members[peer].facts.hidden or self._has_other_ip_family(members[peer]) for peer in self._notable
        )
        needed = own.hidden or far or self._me in relays or bool(own.relays or via or seen_at)
        ports = {peer: path.address.port for peer, path in self.punched.items()}
        return NatTopology(needed, frozenset(indirect), seen_at, via, frozenset(keepalive), relays, ports)

    def _recorded_address_unusable(self, member: Member, route: Route) -> bool:
        """Return whether a member's recorded address is useless from here, or may be another machine's."""
        if route.seen or route.kind == LEARNED:
            return True
        if route.kind == RECORDED:
            return False
        if self._is_either_behind_nat(member) or self._has_other_ip_family(member):
            return True
        # A link that is merely cut keeps its plain overlays, which then resume without the daemons.
        address = member.facts.address
        return route.kind == RELAYED and not (is_public(address) or route.worked == address)

    def take_sends(self) -> list[tuple[HostId, Challenge | Response, Address]]:
        """Drain the messages to send, each with its recipient and the address to use."""
        return drain(self._sends)

    def take_changed(self) -> list[HostId]:
        """Drain the peers whose ``reach`` may have changed."""
        return [*dict.fromkeys(drain(self._changed))]
