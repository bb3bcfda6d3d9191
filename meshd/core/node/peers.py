"""Tracks how to talk to each peer: its address, its session, and whether it is a gossip neighbour."""

import math

from meshd.core.node.pathmtu import MeasuredPath, PathMtuDiscovery
from meshd.core.node.ringkeys import RingKeys
from meshd.core.node.routes import PeerPathSelector
from meshd.core.spread.rings import GossipRings
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.swim.members import Member, State
from meshd.core.wire.seal import Sealer
from meshd.model import Address, HostFacts, HostId, Item, Kind, MemberFacts, Rank, SessionId


class PeerTracker:
    """Keeps the sessions, gossip neighbours, routes and measured paths in step with the member records."""

    def __init__(
        self,
        *,
        store: Store,
        swim: Swim,
        routes: PeerPathSelector,
        sealer: Sealer,
        ring: RingKeys,
        path_mtu: PathMtuDiscovery,
        now: float,
    ) -> None:
        self._me = swim.me
        self._store = store
        self._swim = swim
        self._routes = routes
        self._sealer = sealer
        self._ring = ring
        self._path_mtu = path_mtu
        self.neighbours = GossipRings(swim.me)
        self.heard_from: dict[HostId, Address] = {}
        """The source address of each host's last datagram."""
        self.heard_at = -math.inf
        """When a datagram from another host was last read."""
        self.alone_until = now
        """When this host last went from having no live peer to having one, or else when it started."""
        self.tcp_only: set[HostId] = set()
        """The peers that answer only over TCP. Cleared whenever any peer answers over UDP."""
        self._latest_handshakes: dict[HostId, tuple[int, SessionId]] = {}
        """The highest incarnation that each host has stated in a handshake, and its session then."""

    def address_of(self, host: HostId) -> Address | None:
        """Return the address in use for a member, or else the source of the host's last datagram."""
        member = self._swim.members.get(host)
        if member is None:
            return self.heard_from.get(host)
        # A host that has left has no path any more, but must still be told if it was expelled.
        if member.facts.hidden and member.state is State.LEFT:
            return self.heard_from.get(host, member.address)
        return self._routes.address_of(member)

    def others(self) -> list[Member]:
        """Return the other hosts, running or not, that have not left and were not forgotten or expelled."""
        present = (m for m in self._swim.members.values() if m.state != State.LEFT and m.id != self._me)
        return [member for member in present if self._store.get(Kind.FORGOTTEN, member.id) is None]

    def note_handshake(self, host: HostId, incarnation: int, session: SessionId) -> None:
        """Remember the session that a host has stated in a handshake, unless it is from an earlier run."""
        handshake = (incarnation, session)
        self._latest_handshakes[host] = max(handshake, self._latest_handshakes.get(host, handshake))

    def update_peer(self, item: Item, now: float) -> None:
        """Update the gossip neighbours, current sessions and measured paths from a member record."""
        facts = item.body
        if not isinstance(facts, MemberFacts) or item.id == self._me:
            return
        self._ring.remember_public_key(item.id, facts.key)
        if item.version.counter == Rank.ALIVE:
            if len(self.neighbours) == 1:
                self.alone_until = now
            self.neighbours.add(item.id)
            # A host that was off may get a record of the peer's previous run after a handshake with its
            # present one. Following that record would retire the live session, which cannot be undone.
            incarnation, session = self._latest_handshakes.get(item.id, (0, facts.session))
            if session == facts.session or incarnation <= item.version.incarnation:
                self._sealer.set_session(item.id, facts.session)
        else:
            # When a failed host is back, anti-entropy updates it.
            self.neighbours.remove(item.id)
            self._path_mtu.remove(item.id)

    def update_path_to_member(self, host: HostId, now: float) -> None:
        """Update the path to a host after the failure detector has applied the host's record."""
        self._routes.member_changed(host, now)
        self.choose_measured_path(host, now)

    def choose_measured_path(self, host: HostId, now: float) -> None:
        """Measure the MTU of the path to a live host, unless the path leads through the tunnel or nowhere."""
        member = self._swim.members.get(host)
        if member is None or host == self._me or member.version.counter != Rank.ALIVE:
            return
        reach = self._routes.reach(host)
        if (direct := self._routes.punched.get(host)) is not None:
            self._path_mtu.assume(MeasuredPath(host, direct.mtu, direct.mtu, direct.fragments))
        elif reach.kind in ("relay", "none"):
            self._path_mtu.remove(host)
        else:
            self._path_mtu.add(host, reach.address, now)

    def update_underlay_mtu(self, item: Item, now: float) -> None:
        """Pass the underlay MTU from another host's record to path MTU discovery."""
        if isinstance(item.body, HostFacts) and item.id != self._me:
            self._path_mtu.set_peer_underlay(item.id, item.body.underlay_mtu, now)
