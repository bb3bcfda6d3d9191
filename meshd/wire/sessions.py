"""Tracks the sessions of other hosts, which determine whose datagrams are accepted and sent.

A session is *current* once it is proved: by the host's own member record, by an answer to a fresh challenge,
or by a datagram bound to this host's current session. A session from a HELLO, which may be a replay, is only
a *candidate*: its datagrams are accepted, but none are sent to it. A replaced session is *retired* and
rejected for the life of this process. So the counter window stops replays within a session, and the retired
list stops replays of past sessions.
"""

from collections import OrderedDict

from meshd.model import HostId, SessionId
from meshd.wire.header import TAG_SIZE, source_tags
from meshd.wire.replay import Window

CANDIDATE_SESSIONS = 1024  # sessions learnt from HELLO and not yet proved; the oldest go first
RETIRED_SESSIONS = 65536  # replaced sessions remembered: 1,000 hosts restarting 65 times each


class Peer:
    """One session of another host."""

    __slots__ = ("binding", "destination", "host", "ring_key", "session", "source", "window")

    def __init__(self, host: HostId, session: SessionId) -> None:
        self.host = host
        self.session = session
        self.source = source_tags(session)  # its source tag and session tag
        self.destination = self.source[:TAG_SIZE]
        self.binding = host + session  # authenticated with each datagram to it
        self.window = Window()
        self.ring_key = -1  # id of the ring key of its last datagram


class Sessions:
    """All known sessions of other hosts."""

    def __init__(self, me: HostId) -> None:
        self._me = me
        self._by_source: dict[bytes, Peer] = {}  # current and candidate sessions
        self._current: dict[HostId, Peer] = {}
        self._candidates: OrderedDict[bytes, Peer] = OrderedDict()
        self._retired: OrderedDict[bytes, None] = OrderedDict()
        self.expelled: set[HostId] = set()
        """Hosts whose sessions are never accepted."""

    def find(self, source: bytes) -> Peer | None:
        """Return the session with these tags, if its datagrams are to be read."""
        return self._by_source.get(source)

    def current(self, host: HostId) -> Peer | None:
        """Return the proved session of ``host``."""
        return self._current.get(host)

    def is_current(self, peer: Peer) -> bool:
        """Return whether ``peer`` is proved."""
        return self._current.get(peer.host) is peer

    def is_retired(self, source: bytes) -> bool:
        """Return whether the session with these tags was replaced."""
        return source in self._retired

    def learn(self, host: HostId, session: SessionId) -> bool:
        """Make a proved session current, and retire all other sessions of ``host``.

        Returns whether it is now current. A session that is retired, or that another host has proved, is
        rejected.
        """
        source = source_tags(session)
        old = self._current.get(host)
        if old is not None and old.session == session:
            return True
        known = self._by_source.get(source)
        if host == self._me or host in self.expelled or source in self._retired:
            return False
        if known is not None and known.host != host and self.is_current(known):
            return False
        # a candidate keeps its window, so that no datagram is accepted twice
        peer = known if known is not None and known.host == host else Peer(host, session)
        self._candidates.pop(source, None)
        self.forget(host)
        self._current[host] = self._by_source[source] = peer
        return True

    def consider(self, host: HostId, session: SessionId) -> None:
        """Add a session from a HELLO as a candidate, unless it is already known or retired."""
        source = source_tags(session)
        if source in self._candidates:
            self._candidates.move_to_end(source)
        elif host != self._me and source not in self._retired and source not in self._by_source:
            self._candidates[source] = self._by_source[source] = Peer(host, session)
            if len(self._candidates) > CANDIDATE_SESSIONS:
                oldest, _ = self._candidates.popitem(last=False)
                del self._by_source[oldest]

    def forget(self, host: HostId) -> None:
        """Retire every session of ``host``, including candidates, whose datagrams may have been delayed."""
        gone = [source for source, peer in self._candidates.items() if peer.host == host]
        for source in gone:
            del self._candidates[source]
        current = self._current.pop(host, None)
        if current is not None:
            gone.append(current.source)
        for source in gone:
            del self._by_source[source]
            self._retired[source] = None
        while len(self._retired) > RETIRED_SESSIONS:
            self._retired.popitem(last=False)
