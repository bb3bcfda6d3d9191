"""Serves a container's DNS sockets while the daemon is away, so that no cluster name is denied.

The standby runs in the helper unit, from the daemon's last snapshot. It repeats the daemon's recent answers,
holds other queries for cluster names until a daemon is back, and passes the rest to the container's resolver.

The next daemon needs no handover, and so may be of any version. Its redirect takes precedence, because the
kernel runs the newest of several chains with equal priority first. The standby notices that its own queries
are answered by someone else, sends the held queries the same way, and ends.
"""

import contextlib
import secrets
import socket
from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from meshd.features.dns import message
from meshd.features.dns.proxy import DOCKER, Proxy, Socket, SocketKind
from meshd.features.dns.searchguard import SearchGuard, empty_reply, short_name
from meshd.features.dns.shares import FairSlotPool
from meshd.features.dns.snapshot import NameSnapshot
from meshd.features.dns.zone import DOMAIN

# For this long, answers are repeated and queries are held. A released address rests twice as long.
GRACE_S = 60.0
HOLD_S = 10.0  # as long as glibc waits
HOLD_LOCAL_S = 4.0  # for a service that has a local replica to fall back on; musl waits 5 s
POLL_S, IDLE_POLL_S = 0.25, 1.0  # intervals of the probe, within and after GRACE_S
DRAIN_S = 3.0  # how long a replaced proxy still passes on replies
OPEN_MAX = 256  # limit on a container's held queries and TCP connections


class RedirectedNamespace(Protocol):
    """A container's network namespace, whose DNS queries are redirected to ``listeners``."""

    @property
    def listeners(self) -> Sequence[socket.socket]:
        """The UDP and the TCP socket."""

    def client(self, kind: SocketKind) -> socket.socket:
        """Open a socket in the namespace. Raises OSError."""

    def is_stale(self) -> bool:
        """Return whether the container has stopped."""


class StandbyDnsServer:
    """Serves the container ``key``. ``is_local`` says whether the container's own resolver knows a name."""

    def __init__(
        self,
        key: str,
        namespace: RedirectedNamespace,
        snapshot: NameSnapshot,
        is_local: Callable[[str], bool],
    ) -> None:
        self.key = key
        self._namespace = namespace
        self._snapshot = snapshot
        self._is_local = is_local
        self._view = snapshot.views[key]
        self._replies = dict(self._view.replies)
        self._answered = {question.name for question in self._replies}
        self._guard = SearchGuard()
        self._until = trio.current_time() + GRACE_S
        self._replaced = trio.Event()
        self._probe = b"\0\0\1\0\0\1" + bytes(6) + message.pack_name(f"{secrets.token_hex(8)}.{DOMAIN}")
        self._probe += b"\0\6\0\1"

    async def run(self) -> None:
        """Serve until another proxy gets the container's queries, or the container stops."""
        udp, tcp = (trio.socket.from_stdlib_socket(each.dup()) for each in self._namespace.listeners)
        with udp, tcp:
            proxy = Proxy(
                self, [udp, tcp], FairSlotPool(OPEN_MAX, trio.CancelScope.cancel), lambda: None, self
            )
            async with trio.open_nursery() as nursery:
                nursery.start_soon(proxy.run)
                while not self._namespace.is_stale():
                    await proxy.beat()
                    reply = await self._query_as_container(self._probe, HOLD_S)
                    if reply and reply != message.error(self._probe, message.REFUSED):
                        self._replaced.set()
                        await trio.sleep(DRAIN_S)
                        break
                    await trio.sleep(POLL_S if trio.current_time() < self._until else IDLE_POLL_S)
                nursery.cancel_scope.cancel()

    async def socket(self, kind: SocketKind) -> Socket:
        """Open a socket in the container's network namespace. Raises OSError."""
        return trio.socket.from_stdlib_socket(self._namespace.client(kind))

    async def reply(self, request: bytes, *, tcp: bool) -> bytes | None:
        """Return the reply to a request if it is known at once."""
        if request == self._probe:
            return message.error(request, message.REFUSED)
        question = message.read(request)
        if question is None:
            return None
        now = trio.current_time()
        known = self._replies.get(question) if now < self._until else None
        if self._snapshot.has(self._view, question._replace(name=short_name(question.name))):
            # A resolver also goes on searching after SERVFAIL, and after Docker's empty answer for AAAA.
            has_address = known and any(known[6:8])  # the number of records
            if not has_address and (question.type == message.AAAA or self.wants(request)):
                self._guard.note(question, now)
        elif self._guard.blocks(question, self._view.domains, now):
            return empty_reply(question).pack(request)
        return request[:2] + known[2:] if known and not (tcp and _is_truncated(known)) else None

    def wants(self, request: bytes) -> bool:
        """Return whether only the daemon has the right answer to a request."""
        question = message.read(request)
        if question is None or not self._snapshot.has(self._view, question):
            return False
        name = question.name
        return (
            not self._is_local(name)
            or name in self._answered
            or self._snapshot.is_service(self._view, name)
            or self._snapshot.is_vacant(self._view, name)
        )

    async def resolve(self, request: bytes, ours: bytes | None, *, tcp: bool) -> bytes | None:
        """Return the next daemon's reply, or else SERVFAIL. Returns None to fall back on a local replica."""
        if ours is not None or (question := message.read(request)) is None:
            return ours
        has_replica = self._is_local(question.name) and self._snapshot.is_service(self._view, question.name)
        has_replica &= not self._snapshot.is_vacant(self._view, question.name)
        if question.type != message.SOA:  # an older standby's probe must not wait
            patience = HOLD_LOCAL_S if has_replica else HOLD_S
            with trio.move_on_at(min(self._until, trio.current_time() + patience)):
                await self._replaced.wait()
        reply = await self._query_as_container(request, DRAIN_S) if self._replaced.is_set() else None
        if reply and not (tcp and _is_truncated(reply)):
            return reply
        return None if has_replica else message.error(request, message.SERVFAIL)

    async def _query_as_container(self, request: bytes, seconds: float) -> bytes | None:
        """Send a query as the container would, and return the reply if one arrives in time."""
        with trio.move_on_after(seconds), contextlib.suppress(OSError), await self.socket("probe") as sock:
            await sock.connect(DOCKER)
            await sock.send(request)
            return await sock.recv(message.MESSAGE_MAX_BYTES)
        return None


def _is_truncated(reply: bytes) -> bool:
    return bool(int.from_bytes(reply[2:4]) & message.TRUNCATED)
