"""Tries all connections between a set of network namespaces at once, from the test's own process.

Every party keeps its listening sockets for as long as the prober lives, so a round starts no process.
"""

import itertools
import resource
import selectors
import socket
import struct
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.netpolicies import PORTS, Party
from tests.support.sockets import CLONE_NEWNET, SILENCE_S, libc

FAMILIES = (socket.AF_INET, socket.AF_INET6)
RESET_AT_CLOSE = struct.pack("ii", 1, 0)


class Probe(NamedTuple):
    """A connection to `server`'s `port`. The client dials `target`, which may be a Service."""

    client: Party
    server: Party
    family: int
    protocol: str
    port: int
    target: tuple[str, int]


@contextmanager
def inside(namespace):
    """Make this thread create its sockets in the network namespace with this path."""
    with Path("/proc/thread-self/ns/net").open("rb") as home, Path(namespace).open("rb") as there:
        assert libc.setns(there.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert libc.setns(home.fileno(), CLONE_NEWNET) == 0


class Prober:
    """`namespaces` maps each party to the path of its network namespace. `stack` closes the listeners."""

    def __init__(self, namespaces, servers, stack):
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        self._namespaces = namespaces
        self._selector = stack.enter_context(selectors.DefaultSelector())
        # A reused port could pass as a connection that conntrack remembers from an earlier round.
        self._source_ports = {party: itertools.cycle(range(11000, 30000)) for party in namespaces}
        self._numbers = itertools.count(1)
        self._waiting = {}
        self._outcomes = {}
        for party in servers:
            with inside(namespaces[party]):
                for family, (protocol, port) in itertools.product(FAMILIES, PORTS):
                    self._listen(stack.enter_context(_socket(family, protocol)), party, protocol, port)

    def run(self, probes):
        """Return each probe's outcome: True if it got through, False if not, or "one way" without a reply."""
        self._outcomes = dict.fromkeys(probes, False)
        self._waiting = {}
        with ExitStack() as stack:
            for client, group in itertools.groupby(probes, lambda probe: probe.client):
                with inside(self._namespaces[client]):
                    for probe in group:
                        self._send(probe, stack)
                self._handle(0)
            deadline = time.monotonic() + 30
            while self._handle(SILENCE_S) and time.monotonic() < deadline:
                pass
        return self._outcomes

    def _handle(self, seconds):
        ready = self._selector.select(seconds)
        for key, _ in ready:
            with suppress(OSError):
                key.data(key.fileobj)
        return bool(ready)

    def _listen(self, listener, party, protocol, port):
        if protocol != "SCTP":
            if listener.family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.bind(("", port))
        if protocol == "TCP":
            listener.listen(1024)
        handlers = {"TCP": _accept, "UDP": self._echo, "SCTP": partial(self._note_init, party)}
        self._selector.register(listener, selectors.EVENT_READ, handlers[protocol])

    def _echo(self, listener):
        data, peer = listener.recvfrom(64)
        if probe := self._waiting.get(int.from_bytes(data)):
            self._outcomes[probe] = "one way"
            listener.sendto(data, peer)

    def _note_init(self, party, listener):
        number = int.from_bytes(listener.recv(256)[-16:-12])
        if (probe := self._waiting.get(number)) and probe.server is party:
            self._outcomes[probe] = True

    def _send(self, probe, stack):
        number, source_port = next(self._numbers), next(self._source_ports[probe.client])
        self._waiting[number] = probe
        client = stack.enter_context(_socket(FAMILIES[probe.family], probe.protocol))
        if probe.protocol == "SCTP":
            with suppress(OSError):
                client.sendto(_sctp_init(source_port, probe.target[1], number), (probe.target[0], 0))
            return
        client.bind(("", source_port))
        client.connect_ex(probe.target)
        if probe.protocol == "UDP":
            with suppress(OSError):
                client.send(number.to_bytes(4))
        else:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
        self._selector.register(client, selectors.EVENT_READ, partial(self._note_reply, probe))
        stack.callback(self._forget, client)

    def _note_reply(self, probe, client):
        self._forget(client)
        if client.recv(64):
            self._outcomes[probe] = True

    def _forget(self, client):
        with suppress(KeyError):
            self._selector.unregister(client)


def _socket(family, protocol):
    # A raw socket does for SCTP, which not every kernel has sockets for.
    kinds = {"TCP": (socket.SOCK_STREAM,), "UDP": (socket.SOCK_DGRAM,), "SCTP": (socket.SOCK_RAW, 132)}
    made = socket.socket(family, *kinds[protocol])
    made.setblocking(False)
    return made


def _accept(listener):
    with listener.accept()[0] as connection:
        connection.send(b"!")


def _sctp_init(source_port, port, tag):
    """Return the first packet of an SCTP association (RFC 9260, section 3.3.2)."""
    header = struct.pack("!HHI", source_port, port, 0)
    chunk = struct.pack("!BBHIIHHI", 1, 0, 20, tag, 65535, 1, 1, 1)
    crc = 0xFFFFFFFF  # CRC32c, without which conntrack takes the packet for invalid
    for byte in header + bytes(4) + chunk:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return header + struct.pack("<I", crc ^ 0xFFFFFFFF) + chunk
