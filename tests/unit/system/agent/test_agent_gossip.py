"""The gossip socket: bursts that must fit, and what status says of datagrams that the kernel refuses to send."""

import errno
import math
import socket
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshd.config import DATAGRAM_MAX_BYTES
from meshd.core.wire.header import VERSION
from meshd.errors import ConfigError
from meshd.model import Address
from meshd.system.agent import wakeups
from meshd.system.agent.gossip import SEND_ERROR_SHOWN_S, GossipDriver, attach_session_filter, bind
from tests.unit.steps import raising

BURST = 800


class Sends:
    """A node with one datagram to an address that takes none from a socket like this: all hosts of the link."""

    def __init__(self):
        self.sealer = SimpleNamespace(tag=b"tag1")
        self.routes = SimpleNamespace(is_elsewhere=lambda address: False)
        self._left = [(b"x", Address("127.255.255.255", 9))]

    def take_datagrams(self):
        left, self._left = self._left, []
        return left

    def take_events(self):
        return []

    take_probes = take_punches = take_events

    def deadline(self):
        return float("inf")


async def test_a_datagram_that_the_kernel_refused_is_told_with_its_words_and_not_for_ever(autojump_clock):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        gossip = GossipDriver(Sends(), sock, print)
        await trio.sleep(100)
        assert gossip.recent_send_error() == ""
        gossip.pump()
        assert (
            gossip.recent_send_error()
            == "a datagram to 127.255.255.255:9 could not be sent: Permission denied"
        )
        await trio.sleep(SEND_ERROR_SHOWN_S)
        assert (gossip.recent_send_error(), gossip.send_errors) == ("", 1)


class Waits(Sends):
    """A node that has something to do at ``due``."""

    def __init__(self):
        super().__init__()
        self.due, self.ticks = float("inf"), []
        self.swim = SimpleNamespace(next_probe=0.0)

    def deadline(self):
        return self.due

    def tick(self, now):
        self.ticks.append(now)
        self.due = float("inf")


async def test_what_falls_due_earlier_after_a_change_is_done_in_time(nursery, autojump_clock):
    node = Waits()
    with bind(Address("127.0.0.1", 0), socket.SOCK_DGRAM) as sock:
        gossip = GossipDriver(node, sock, print)
        nursery.start_soon(gossip.run)
        await trio.sleep(1)
        node.due = due = trio.current_time() + 2
        gossip.pump()
        await trio.sleep(60)
        assert node.ticks == [due]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("due", "held_until", "late"), [(12, 12, 0), (12, 14.5, 2.5), (3, 10, 0), (-math.inf, 11, 1)]
)
async def test_how_late_the_timer_went_is_told_before_the_node_ticks(
    nursery, mock_clock, due, held_until, late
):
    node = Waits()
    with bind(Address("127.0.0.1", 0), socket.SOCK_DGRAM) as sock:
        gossip = GossipDriver(node, sock, print)
        nursery.start_soon(gossip.run, node.ticks.append)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(10)
        node.due = due
        gossip.pump()
        mock_clock.jump(held_until - 10)  # something runs that long without a checkpoint
        gossip.pump()
        await trio.testing.wait_all_tasks_blocked()
        assert node.ticks == [late, held_until]
        nursery.cancel_scope.cancel()


async def test_the_timer_goes_as_often_as_asked_also_where_the_node_needs_it_less(nursery, autojump_clock):
    node = Waits()
    with bind(Address("127.0.0.1", 0), socket.SOCK_DGRAM) as sock:
        nursery.start_soon(GossipDriver(node, sock, print).run, lambda late: None, 2)
        await trio.sleep(7)
        assert node.ticks == [2, 4, 6]
        nursery.cancel_scope.cancel()


async def test_once_the_session_is_renewed_datagrams_to_it_alone_get_past_the_kernel():
    def to(tag):
        return bytes((VERSION, 1, 0, 0)) + tag + bytes(40)

    with (
        bind(Address("127.0.0.1", 0), socket.SOCK_DGRAM) as sock,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer,
    ):
        node = Sends()
        gossip = GossipDriver(node, sock, print)
        attach_session_filter(sock, node.sealer.tag)
        for renewed in (False, True):
            if renewed:
                node.sealer.tag = b"tag2"
                node._left = [(b"x", Address("127.255.255.255", 9))]
                gossip.pump()
            for tag in (b"tag1", b"tag2"):
                peer.sendto(to(tag), sock.getsockname())
            assert sock.recv(100)[4:8] == node.sealer.tag
            assert received(sock) == 0


def test_a_burst_of_full_datagrams_waits_whatever_rmem_max_is():
    with (
        bind(Address("127.0.0.1", 0), socket.SOCK_DGRAM) as sock,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer,
    ):
        for _ in range(BURST):
            peer.sendto(bytes(DATAGRAM_MAX_BYTES), sock.getsockname())
        arrived = sum(1 for _ in iter(lambda: received(sock), 0))
    assert arrived == BURST


def received(sock):
    """Read one datagram; 0 where none waits."""
    try:
        return len(sock.recv(DATAGRAM_MAX_BYTES))
    except BlockingIOError:
        return 0


class Hears(Waits):
    """A node that keeps what it receives, and has probes to send that must not be fragmented."""

    def __init__(self, *probes):
        super().__init__()
        self._left, self.heard, self.underlays, self._probes = [], [], [], probes

    def take_probes(self):
        left, self._probes = self._probes, []
        return left

    def receive_all(self, datagrams, now):
        self.heard += datagrams
        self.came.set()

    def set_underlay_mtu(self, mtu, now):
        self.underlays.append(mtu)


async def test_a_datagram_is_heard_as_long_as_the_underlay_allows_and_at_the_new_socket_after_a_move(nursery):
    node = Hears()
    former, new = (bind(Address(f"127.0.0.{n}", 0), socket.SOCK_DGRAM) for n in (1, 2))
    gossip = GossipDriver(node, former, print)
    nursery.start_soon(gossip.run)
    gossip.set_underlay_mtu(9000)
    await trio.testing.wait_all_tasks_blocked()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer, new:
        peer.bind(("127.0.0.1", 0))
        for sock in (former, new):
            node.heard, node.came = [], trio.Event()
            if sock is new:
                gossip.rebind(new)
                await trio.testing.wait_all_tasks_blocked()
            peer.sendto(bytes(8900), sock.getsockname())
            await node.came.wait()
            assert node.heard == [(bytes(8900), Address(*peer.getsockname()))]
        assert (former.fileno(), gossip.received, node.underlays) == (-1, 2, [9000])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("family", "level", "options"),
    [
        (socket.AF_INET, socket.IPPROTO_IP, {10: 3}),  # IP_MTU_DISCOVER: IP_PMTUDISC_PROBE
        (socket.AF_INET6, socket.IPPROTO_IPV6, {23: 3, socket.IPV6_DONTFRAG: 1}),
    ],
)
async def test_only_a_probe_is_sent_unfragmented_and_one_too_large_is_no_error(family, level, options):
    sent = []

    class Watched(socket.socket):
        def options(self):
            return {name: self.getsockopt(level, name) for name in options}

        def sendto(self, data, to):
            sent.append((data, self.options()))
            if data == b"probe":
                raise OSError(errno.EMSGSIZE, "too large")

    with Watched(family, socket.SOCK_DGRAM) as sock:
        to = Address("127.0.0.1" if family == socket.AF_INET else "::1", 9)
        usual, node = sock.options(), Hears(*[(b"probe", to)] * 2)
        gossip = GossipDriver(node, sock, print)
        gossip.set_underlay_mtu(1500)
        assert sent == [(b"probe", options)] * 2
        node._left = [(b"news", to)] * 2
        gossip.pump()
    assert (sent[2:], gossip.sent, gossip.send_errors) == ([(b"news", usual)] * 2, 2, 0)
    assert usual != options


async def test_answers_to_a_new_session_are_let_in_before_its_first_datagram_leaves(monkeypatch):
    done = []
    monkeypatch.setattr("meshd.system.agent.gossip.attach_session_filter", lambda _, tag: done.append(tag))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        gossip = GossipDriver(Sends(), sock, print)
        monkeypatch.setattr(gossip, "send", lambda datagram, _: done.append(datagram))
        gossip.pump()
    assert done == [b"tag1", b"x"]


class Tells(Hears):
    """A node that has an event for its start, for each tick and for each batch of datagrams: their sizes."""

    def __init__(self):
        super().__init__()
        self.events = ["start"]

    def take_events(self):
        left, self.events = self.events, []
        return left

    def tick(self, now):
        super().tick(now)
        self.events.append("tick")

    def receive_all(self, datagrams, now):
        self.events.append([len(datagram) for datagram, _ in datagrams])


async def test_an_event_that_a_handler_causes_waits_for_those_before_it():
    node, handled = Tells(), []

    def handle(event):
        if event == "start":
            node.events.append("caused")
            gossip.pump()
        handled.append(event)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        gossip = GossipDriver(node, sock, handle)
        node.events.append("second")
        gossip.pump()
    assert handled == ["start", "second", "caused"]


async def test_start_ticks_and_each_64_reads_are_acted_on_at_once(autojump_clock, monkeypatch):
    """A datagram that is too large stays so, and an ICMP error costs nothing but its read."""
    node, handled, filtered, errors = Tells(), [], [], []
    node.due, node.swim.next_probe = 2.0, 0.25
    monkeypatch.setattr(
        "meshd.system.agent.gossip.attach_session_filter", lambda _, tag: filtered.append(tag)
    )

    class Local(socket.socket):
        def getsockopt(self, *_):
            return 0

        def recvfrom(self, size):
            if errors:
                raise errors.pop()
            return self.recv(size), ("127.0.0.1", 9)

    near, far = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with Local(fileno=near.detach()) as sock, far:
        async with trio.open_nursery() as nursery:
            gossip = GossipDriver(node, sock, lambda event: handled.append((trio.current_time(), event)))
            nursery.start_soon(gossip.run)
            await trio.sleep(3)
            gossip.set_underlay_mtu(576)
            errors.append(ConnectionRefusedError())
            for size in (*[1] * 63, 2000):
                far.send(bytes(size))
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
    assert handled == [(0, "start"), (2, "tick"), (3, [1] * 63), (3, [1233])]
    assert (gossip.received, filtered, wakeups.aligned_deadline_after(1)) == (64, [b"tag1"], 5.25)


async def test_refused_datagrams_are_logged_less_and_less_often(monkeypatch):
    logged, node = [], Sends()
    monkeypatch.setattr(
        "meshd.system.agent.gossip.log", SimpleNamespace(warning=lambda _, times, **__: logged.append(times))
    )
    node._left *= 9
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        GossipDriver(node, sock, print).pump()
    assert logged == [1, 2, 4, 8]


@pytest.mark.parametrize(
    ("number", "kind", "what", "hint"),
    [
        (errno.EADDRINUSE, socket.SOCK_STREAM, "gossip.port: TCP [::1]:9 is in use by another program", "sport = :9"),
        (errno.EACCES, socket.SOCK_DGRAM, "gossip.port: cannot use UDP [::1]:9: no", "1024 or higher"),
        (errno.EINVAL, socket.SOCK_DGRAM, "gossip.bind: cannot use UDP [::1]:9: no", "that this host has"),
    ],
)  # fmt: skip
def test_a_port_that_cannot_be_taken_names_the_setting_to_change(monkeypatch, number, kind, what, hint):
    monkeypatch.setattr("meshd.system.agent.sockets.bind", raising(OSError(number, "no")))
    with pytest.raises(ConfigError) as caught:
        bind(Address("::1", 9), kind)
    assert str(caught.value) == f"{what}; nothing was changed"
    assert hint in caught.value.hint
