"""Tracks the sessions of other hosts, which determine whose datagrams are accepted and sent.

A session is *current* once it is proved: by the host's own member record, by an answer to a fresh challenge,
or by a datagram bound to this host's current session. A session from a HELLO, which may be a replay, is only
a *candidate*: its datagrams are accepted, but none are sent to it. A replaced session is *retired* and
rejected for the life of this process. So the counter window stops replays within a session, and the retired
list stops replays of past sessions.
"""

from collections import OrderedDict

from meshd.core.wire.header import TAG_SIZE, session_header_tags
from meshd.core.wire.replay import ReplayWindow
from meshd.model import HostId, SessionId

# The most sessions to keep that were announced in a handshake request but not yet proved; the oldest are
# dropped first.
CANDIDATE_SESSIONS = 1024
# The most replaced sessions to remember, so that their datagrams are rejected: enough for 1,000 hosts
# restarting 65 times each.
RETIRED_SESSIONS = 65536


class PeerSession:
    """One session of another host."""

    __slots__ = ("binding", "destination", "host", "ring_key", "session", "source", "window")

    def __init__(self, host: HostId, session: SessionId) -> None:
        self.host = host
        self.session = session
        self.source = session_header_tags(session)  # the header bytes that identify this session's datagrams
        self.destination = self.source[:TAG_SIZE]
        # The peer's id and session, which are authenticated with each datagram to the peer but not sent.
        self.binding = host + session
        self.window = ReplayWindow()
        self.ring_key = -1  # the id of the ring key that encrypted this peer's last datagram


class Sessions:
    """All known sessions of other hosts."""

    def __init__(self, me: HostId) -> None:
        self._me = me
        # The accepted sessions, keyed by the header bytes that identify a session.
        self._by_source: dict[bytes, PeerSession] = {}
        self._current: dict[HostId, PeerSession] = {}
        self._candidates: OrderedDict[bytes, PeerSession] = OrderedDict()
        self._retired: OrderedDict[bytes, None] = OrderedDict()
        self.expelled: set[HostId] = set()
        """Hosts whose sessions are never accepted."""

    def find(self, source: bytes) -> PeerSession | None:
        """Return the session that a header's ``source`` bytes identify, or None if it is not accepted."""
        return self._by_source.get(source)

    def current(self, host: HostId) -> PeerSession | None:
        """Return the current session of ``host``, or None if none has been verified."""
        return self._current.get(host)

    def is_current(self, peer: PeerSession) -> bool:
        """Return whether ``peer`` is its host's current, verified session."""
        return self._current.get(peer.host) is peer

    def is_retired(self, source: bytes) -> bool:
        """Return whether a header's ``source`` bytes identify a session that a newer one has replaced."""
        return source in self._retired

    def set_current(self, host: HostId, session: SessionId) -> bool:
        """Make a proved ``session`` the current session of ``host``, and reject the host's other sessions.

        Returns whether ``session`` is now current. It is refused if it was replaced earlier, or if another
        host has proved it.
        """
        source = session_header_tags(session)
        old = self._current.get(host)
        if old is not None and old.session == session:
            return True
        known = self._by_source.get(source)
        if host == self._me or host in self.expelled or source in self._retired:
            return False
        if known is not None and known.host != host and self.is_current(known):
            return False
        # If a handshake request already announced the session, keep its replay window, so that no datagram is
        # accepted twice.
        peer = known if known is not None and known.host == host else PeerSession(host, session)
        self._candidates.pop(source, None)
        self.forget(host)
        self._current[host] = self._by_source[source] = peer
        return True

    def add_candidate(self, host: HostId, session: SessionId) -> None:
        """Accept datagrams from a session that a handshake request announced, but that is not proved yet.

        Does nothing if the session is already known, or was replaced earlier.
        """
        source = session_header_tags(session)
        if source in self._candidates:
            self._candidates.move_to_end(source)
        elif host != self._me and source not in self._retired and source not in self._by_source:
            self._candidates[source] = self._by_source[source] = PeerSession(host, session)
            if len(self._candidates) > CANDIDATE_SESSIONS:
                oldest, _ = self._candidates.popitem(last=False)
                del self._by_source[oldest]

    def forget(self, host: HostId) -> None:
        """Reject all known sessions of ``host``, even unverified ones, whose datagrams may arrive late."""
        gone = [source for source, peer in self._candidates.items() if peer.host == host]
        for source in gone:
            del self._candidates[source]
        if (current := self._current.pop(host, None)) is not None:
            gone.append(current.source)
        for source in gone:
            del self._by_source[source]
            self._retired[source] = None
        while len(self._retired) > RETIRED_SESSIONS:
            self._retired.popitem(last=False)
