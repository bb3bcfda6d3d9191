"""A simulated cluster whose hosts share a few cores, so that one host's work delays the others'.

The costs are rounded from profiles of real daemons on a 2 GHz machine. As under Linux, a host that has been
idle runs at once, and so does not notice by itself how busy the machine is.
"""

from collections import Counter

from meshd.core.node import Changed
from meshd.core.swim.events import MemberAlive, MemberFailed, MemberSuspect
from tests.sim.world import World

SLICE_S = 0.005
WAKE_UP_S, DATAGRAM_S, STREAM_S = 0.0004, 0.0002, 0.005
EVENT_S = {Changed: 0.002, MemberSuspect: 0.001, MemberAlive: 0.005, MemberFailed: 0.03}


class SharedCores(World):
    """``cores`` is None while CPU time is free. ``used_s`` adds up the CPU time of all hosts."""

    def __init__(self, seed):
        super().__init__(seed)
        self.cores, self.used_s = None, 0.0
        self._owed_s = Counter()  # the CPU time that each busy host still needs

    def work(self, host, cpu_s):
        """Keep a host busy for as long as it takes to get this much CPU time."""
        if self.cores is not None and host is not None:
            self.used_s += cpu_s
            was_idle = host not in self._owed_s
            self._owed_s[host] += cpu_s
            if was_idle:
                self._run_slice(host)

    def _run_slice(self, host):
        cpu_s = min(SLICE_S, self._owed_s[host])
        if cpu_s <= 0 or self.cores is None:  # the work is done, or CPU time has become free
            del self._owed_s[host]
            self._arm(host)
            return
        self._owed_s[host] -= cpu_s
        wall_s = cpu_s * max(1, len(self._owed_s) / self.cores)
        host.asleep_until = self.now + wall_s
        self.at(wall_s, lambda: self._run_slice(host))

    def _drain(self, host):
        logged, sent = len(self.log), self.carried["datagrams"]
        super()._drain(host)
        events_s = sum(EVENT_S.get(type(event), 0) for *_, event in self.log[logged:])
        self.work(host, WAKE_UP_S + DATAGRAM_S * (self.carried["datagrams"] - sent) + events_s)

    def _arrive(self, host, datagram, source):
        """Queue a datagram. Like the daemon, a host reads all that are waiting when it next runs."""
        host.unread.append((datagram, source))
        if len(host.unread) == 1:
            self._when_idle(host, lambda: self._read(host))

    def _read(self, host):
        unread, host.unread = host.unread, []
        if host.node is not None:
            host.node.receive_all(unread, self.now)
            if host.node.deadline() <= self.now:
                host.node.tick(self.now)
            self._drain(host)
            self.work(host, DATAGRAM_S * len(unread))

    def _fire(self, host, node, due):
        if not host.unread:
            super()._fire(host, node, due)

    def _when_idle(self, host, action):
        if host.asleep_until > self.now:
            self.at(host.asleep_until - self.now, lambda: self._when_idle(host, action))
        else:
            action()

    def _stream_probe(self, host, wanted):
        node, other = host.node, self._called(host, wanted)

        def answered():
            if host.node is node and other.node is not None:
                node.stream_pong(wanted.peer, wanted.nonce, self.now)
                self._drain(host)

        for end in (host, other):
            self.work(end, STREAM_S)
        self.at(6 * self._delay(), lambda: self._when_idle(other, lambda: self._when_idle(host, answered)))
