"""A simulated cluster whose hosts share a few cores, so that one host's work delays the others'.

The costs are rounded from real daemons on a 2 GHz machine: those of datagrams and of batches of events from
tests/bench/bench_healing.py, and the others from profiles. As under Linux, a host that has been idle runs at
once, and so does not notice by itself how busy the machine is.
"""

from collections import Counter

from meshd.core.node import Changed
from meshd.core.swim.events import MemberAlive, MemberFailed, MemberSuspect
from meshd.messages import News, Stamps
from meshd.system.agent.gossip import DRAIN_PACKETS, UDP_BUFFER_BYTES
from tests.sim.world import World

SLICE_S = 0.005
WAKE_UP_S, DATAGRAM_S, STREAM_S = 0.0004, 0.0002, 0.005
BYTE_S = 0.0000002  # for reading the records in a datagram
RECORD_S = 0.00005  # for each record that a sync lists or carries
# The kernel doubles the size of a socket's buffer, and charges 2,304 bytes for a full datagram.
BUFFER_DATAGRAMS = 2 * UDP_BUFFER_BYTES // 2304
EVENT_S = {Changed: 0.002, MemberSuspect: 0.001, MemberAlive: 0.005, MemberFailed: 0.03}
FURTHER_EVENT_S = 0.001  # the daemon updates the kernel once for a batch of events of the same kind


class SharedCores(World):
    """``cores`` is None while CPU time is free, and inf if each host has a core of its own.

    ``used_s`` adds up the CPU time of all hosts. ``most_unread`` is the longest queue that any socket has had.
    """

    def __init__(self, seed):
        super().__init__(seed)
        self.cores, self.used_s = None, 0.0
        self.most_unread = 0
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
        kinds = [type(event) for *_, event in self.log[logged:] if type(event) in EVENT_S]
        first_s = [cpu_s for kind, cpu_s in EVENT_S.items() if kind in kinds]
        events_s = sum(first_s) + FURTHER_EVENT_S * (len(kinds) - len(first_s))
        self.work(host, WAKE_UP_S + DATAGRAM_S * (self.carried["datagrams"] - sent) + events_s)

    def _arrive(self, host, datagram, source):
        """Queue a datagram. Like the daemon, a host reads a batch of them when it next runs."""
        if len(host.unread) == BUFFER_DATAGRAMS:
            self.carried["overflows"] += 1
            return
        host.unread.append((datagram, source))
        self.most_unread = max(self.most_unread, len(host.unread))
        if len(host.unread) == 1:
            self._when_idle(host, lambda: self._read(host))

    def _read(self, host):
        unread, host.unread = host.unread[:DRAIN_PACKETS], host.unread[DRAIN_PACKETS:]
        if host.node is not None:
            host.node.receive_all(unread, self.now)
            if host.node.deadline() <= self.now:
                host.node.tick(self.now)
            self._drain(host)
            self.work(host, sum(DATAGRAM_S + BYTE_S * len(datagram) for datagram, _ in unread))
        if host.unread:
            self._when_idle(host, lambda: self._read(host))

    def _fire(self, host, node, due):
        if not host.unread:
            super()._fire(host, node, due)

    def _when_idle(self, host, action):
        if host.asleep_until > self.now:
            self.at(host.asleep_until - self.now, lambda: self._when_idle(host, action))
        else:
            action()

    def _is_paused(self, host):
        return False  # a busy host answers late, but it answers

    def _carry_stream(self, host, messages, receive):
        records = sum(len(each.items) for each in messages if isinstance(each, News))
        records += sum(len(each.stamps) for each in messages if isinstance(each, Stamps))
        self.work(host, STREAM_S + RECORD_S * records)
        self.at(self._delay(), lambda: self._when_idle(host, receive))

    def _stream_probe(self, host, wanted):
        node, other = host.node, self._called(host, wanted)

        def answered():
            if host.node is node and other.node is not None and self._connects(host, other):
                node.stream_pong(wanted.peer, wanted.nonce, self.now)
                self._drain(host)

        for end in (host, other):
            self.work(end, STREAM_S)
        self.at(6 * self._delay(), lambda: self._when_idle(other, lambda: self._when_idle(host, answered)))
