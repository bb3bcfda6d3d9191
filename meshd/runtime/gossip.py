"""Connects the gossip core (Node), which does no I/O, to a UDP socket and a timer.

After every change to the Node, ``pump`` drains its output and re-arms a single timer, as aioquic and str0m
do.

Each wake-up reads up to DRAIN_PACKETS datagrams from a non-blocking socket, without yielding in between.
Awaiting trio's ``recvfrom`` for each datagram would cost three times as much CPU time.
"""

import contextlib
import ctypes
import errno
import math
import socket
import struct
from collections.abc import Callable

import structlog
import trio

from meshd.config import DATAGRAM_MAX_BYTES
from meshd.errors import ConfigError
from meshd.kernel.netlink.netlink import enlarge_receive_buffer
from meshd.model import Address
from meshd.node import Node, NodeEvent
from meshd.runtime import sockets, wakeups
from meshd.runtime.watchdog import Heartbeat
from meshd.wire import filter as packet_filter

log = structlog.get_logger()

DRAIN_PACKETS = 64  # datagrams read per wake-up before yielding to other tasks
UDP_BUFFER_BYTES = 4 * 1024 * 1024
SEND_ERROR_TOLD_S = 60.0  # how long `status` shows a send error

_IP_MTU_DISCOVER, _IPV6_MTU_DISCOVER = 10, 23  # linux/in.h, in6.h; not in Python's socket module
_PMTUDISC_PROBE = 3  # set DF and ignore the kernel's own path MTU
_SO_ATTACH_FILTER = 26  # asm-generic/socket.h
_INSTRUCTION_BYTES = 8  # struct sock_filter


def bind(address: Address, kind: socket.SocketKind) -> socket.socket:
    """Bind a non-blocking socket, even to an address that is not assigned yet. Raises ConfigError."""
    try:
        sock = sockets.bind(address, kind)
    except OSError as error:
        proto = "TCP" if kind == socket.SOCK_STREAM else "UDP"
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(
                f"gossip.port: {proto} {address} is in use by another program; nothing was started",
                f"stop that program (ss -lpn 'sport = :{address.port}' shows it) "
                "or set another [gossip] port",
            ) from None
        what = f"cannot use {proto} {address}: {error.strerror}; nothing was started"
        if error.errno == errno.EACCES:
            hint = "set [gossip] port to 1024 or higher: lower ports are privileged"
            raise ConfigError(f"gossip.port: {what}", hint) from None
        hint = "set [gossip] bind to an address that this host has"
        raise ConfigError(f"gossip.bind: {what}", hint) from None
    if kind == socket.SOCK_DGRAM:
        enlarge_receive_buffer(sock, UDP_BUFFER_BYTES)
    return sock


def keep_junk_out(sock: socket.socket, tag: bytes) -> None:
    """Attach a socket filter that drops datagrams not meant for this session (wire/filter.py)."""
    packed = packet_filter.pack(packet_filter.program(tag))
    buffer = ctypes.create_string_buffer(packed, len(packed))
    # struct sock_fprog {unsigned short len; struct sock_filter *filter}
    head = struct.pack("@HP", len(packed) // _INSTRUCTION_BYTES, ctypes.addressof(buffer))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, head)


class Gossip:
    """Drives one Node with a UDP socket and a timer."""

    def __init__(
        self,
        node: Node,
        sock: socket.socket,
        on_event: Callable[[NodeEvent], None],
        loop: Heartbeat | None = None,
    ) -> None:
        self.node = node
        self._loop = loop or Heartbeat()
        self._every_s = self._loop.every_s
        self._sock = sock
        self._on_event = on_event
        self._timer = trio.CancelScope()
        self._last_send_error = (-math.inf, "")  # time and text of the last send error
        self.unsent_to: Address | None = None  # the destination of the last datagram that could not be sent
        self.sent = self.received = self.send_errors = 0
        self._pumping = False
        # The tag of this host's session, which a datagram must carry to pass the socket filter.
        self._tag = b""
        self._receive_bytes = DATAGRAM_MAX_BYTES
        self._dont_fragment_options = [(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_PROBE)]
        if sock.family == socket.AF_INET6:  # IPv6 fragments at the sender unless DONTFRAG is set
            self._dont_fragment_options = [
                (socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, _PMTUDISC_PROBE),
                (socket.IPPROTO_IPV6, socket.IPV6_DONTFRAG, 1),
            ]
        self._default_options = [
            (level, name, sock.getsockopt(level, name)) for level, name, _ in self._dont_fragment_options
        ]

    def now(self) -> float:
        """Return monotonic seconds. This is the only clock that the core sees."""
        return trio.current_time()

    def trouble(self) -> str:
        """Return the last send error if it happened within SEND_ERROR_TOLD_S, otherwise an empty string."""
        when, what = self._last_send_error
        return what if self.now() - when < SEND_ERROR_TOLD_S else ""

    def underlay(self, mtu: int) -> None:
        """Set the underlay's MTU, which limits the size of the path MTU probes that are sent and received."""
        self._receive_bytes = max(DATAGRAM_MAX_BYTES, mtu)
        self.node.set_underlay_mtu(mtu, self.now())
        self.pump()

    def rebind(self, sock: socket.socket) -> None:
        """Switch to another bound socket and close the old one."""
        before, self._sock = self._sock, sock
        trio.lowlevel.notify_closing(before)
        before.close()

    def pump(self) -> None:
        """Send the gossip core's datagrams, dispatch its events and re-arm the timer.

        Call this after every change to the gossip core.
        """
        if self._pumping:
            # An event handler has called this method again; the outer call will send the new datagrams.
            return
        self._pumping = True
        try:
            while True:
                datagrams, events = self.node.take_datagrams(), self.node.take_events()
                probes = self.node.take_probes()
                if not (datagrams or events or probes):
                    break
                # If a new session has begun, update the socket filter before sending. The old filter would
                # drop the replies.
                if self._tag != self.node.sealer.tag:
                    self._tag = self.node.sealer.tag
                    keep_junk_out(self._sock, self._tag)
                if probes:
                    self._send_unfragmented(probes)
                for datagram, address in datagrams:
                    self._send(datagram, address)
                for event in events:
                    self._on_event(event)
        finally:
            self._pumping = False
        self._arm()

    def _send(self, datagram: bytes, address: Address) -> None:
        try:
            self._sock.sendto(datagram, tuple(address))
            self.sent += 1
        except OSError as error:  # full buffer or no route; gossip recovers as from any lost datagram
            self.send_errors += 1
            self.unsent_to = address
            times, words = self.send_errors, error.strerror
            self._last_send_error = self.now(), f"a datagram to {address} could not be sent: {words}"
            if times & (times - 1) == 0:
                log.warning("datagram not sent", to=str(address), error=words, times=times)

    def _send_unfragmented(self, probes: list[tuple[bytes, Address]]) -> None:
        """Send path MTU probes with DF set. A probe that the kernel rejects counts as lost.

        They use the gossip socket, so that filtering, keys and replies work as for any other datagram.
        """
        for option in self._dont_fragment_options:
            self._sock.setsockopt(*option)
        try:
            for datagram, address in probes:
                with contextlib.suppress(OSError):
                    self._sock.sendto(datagram, tuple(address))
        finally:
            for option in self._default_options:
                self._sock.setsockopt(*option)

    async def run(
        self, woken: Callable[[float], None] = lambda late: None, every_s: float = math.inf
    ) -> None:
        """Receive datagrams and run the timer until cancelled.

        The timer fires at least once in ``every_s`` seconds, and calls ``woken`` with the seconds by which it
        was late. ``woken`` can run small periodic checks, for which a separate timer would be too costly.
        """
        self._every_s = min(every_s, self._loop.every_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive)
            nursery.start_soon(self._run_timer, woken)

    async def _receive(self) -> None:
        while True:
            try:
                await trio.lowlevel.wait_readable(self._sock)
            except trio.ClosedResourceError:  # ``rebind`` replaced the socket
                continue
            self._read()
            self.pump()

    def _read(self) -> None:
        """Pass the datagrams that are waiting in the socket to the gossip core."""
        datagrams = []
        for _ in range(DRAIN_PACKETS):
            try:
                datagram, source = self._sock.recvfrom(self._receive_bytes + 1)
            except BlockingIOError:
                break
            except OSError:  # an ICMP error from an earlier send; nothing was received
                continue
            datagrams.append((datagram, Address(source[0], source[1])))
        if datagrams:
            self.received += len(datagrams)
            self.node.receive_all(datagrams, self.now())

    async def _run_timer(self, woken: Callable[[float], None]) -> None:
        self.pump()
        while True:
            self._loop.beat()
            self._timer = trio.CancelScope()
            self._arm()
            with self._timer:  # ``pump`` can move the deadline during the sleep
                await trio.sleep_forever()
            woken(self.now() - self._timer.deadline)
            self._read()  # an answer that has arrived must not time out because the timer's task ran first
            self.node.tick(self.now())
            self.pump()
            wakeups.follow_probes(self.node.swim.next_probe)

    def _arm(self) -> None:
        """Move the timer to the node's next deadline, or to the periodic wake-up if that comes first.

        A timer that has already expired is left alone, so that it still fires.
        """
        now, armed = self.now(), self._timer.deadline
        if armed > now:
            due = max(now, min(self.node.deadline(), self._loop.last + self._every_s))
            if due != armed:
                self._timer.deadline = due
