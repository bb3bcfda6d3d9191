"""Answers this host's containers, and the host itself. Whoever else asks gets no answer.

Most questions are asked again and again: their answers stand ready, and go out without a step of trio's between. A change
of anything that an answer could rest on throws them away.
"""

import contextlib
import functools
import socket
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import NamedTuple

import structlog
import trio

from meshd.dns import message
from meshd.dns.message import Question
from meshd.dns.upstream import Upstream, of_host, receive_one
from meshd.dns.zone import Zone
from meshd.errors import KernelError
from meshd.model import Address, Endpoint, EndpointId, NetworkId
from meshd.plan.names import NAME_PORT, NAME_SERVERS
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster
from meshd.runtime.sockets import bind
from meshd.state.names import Names
from meshd.swim.members import State

log = structlog.get_logger("meshd.dns")

ALARM = "names"

HOSTS_OWN = ("127.0.0.1", "::1", *NAME_SERVERS)
"""Where this host's own questions come from."""

LOOK_S = 10.0
"""How often this host's resolvers are looked up."""

BEAT_S = 2.0
"""The firewall leads queries elsewhere after ALIVE_S without a beat: three may be late."""

DRAIN_PACKETS = 64
TAKEN_AT_ONCE = 1000
"""Endpoints, in a few milliseconds."""

READY_MAX = 16_384
"""Answers that stand ready: 200 bytes each."""

SHUFFLED = 8
"""In so many orders stand several addresses of one name ready."""

ASKED_AT_ONCE = 128
"""Questions of one container that wait for the site's resolvers."""

STREAM_IDLE_S = 10.0
STREAMS_MAX = 256


class Asker(NamedTuple):
    """``networks``: whose names he is told. ``closed``: all of them are internal, so nothing of his goes to the site's
    resolvers either: a question can carry what nobody outside is to know."""

    networks: tuple[NetworkId, ...]
    closed: bool = False


class Resolver:
    """One of these per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._names = Names()
        self._due: dict[EndpointId, Endpoint | None] = {}
        """Endpoints that have changed, as ``_names`` has them still."""
        self._wake = trio.Event()
        self._ready: dict[tuple[str, bytes], tuple[bytes, ...]] = {}
        self._askers: dict[str, Asker | None] = {}
        self._asking: Counter[str] = Counter()
        self._random = Random()
        self._zone: Zone | None = None
        self._nursery: trio.Nursery | None = None
        self.upstream = Upstream()
        self.answered = 0
        self.waits = False
        """Whether queries wait in systemd's sockets while the daemon restarts."""

    # --- what is known --------------------------------------------------------------------------------------
    def changed(self, id_: EndpointId, before: Endpoint | None) -> None:
        """Take in that an endpoint came, changed or went. One that comes is named once it can be reached from here."""
        self._due.setdefault(id_, before)
        self._wake.set()

    def forget(self) -> None:
        """Work every answer out anew: something that it may rest on has changed."""
        self._ready.clear()
        self._askers.clear()
        self._zone = None

    async def follow(self) -> None:
        """Keep names in step with endpoints, for ever."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            self._take([id_ for id_ in self._due if id_ not in self._cluster.endpoints])
            due = [*self._due]
            await self._cluster.reconciler.settled()
            self._take(due)

    def _take(self, ids: Iterable[EndpointId]) -> None:
        for id_ in ids:
            if id_ in self._due:
                self._names.put(id_, self._due.pop(id_), self._cluster.endpoints.get(id_))
        self.forget()

    def zone(self) -> Zone:
        """Return all that answers rest on."""
        if self._zone is None:
            cluster = self._cluster
            failed = {member.id for member in cluster.members.values() if member.state == State.FAILED}
            self._zone = Zone(self._names, cluster.endpoints, cluster.networks, cluster.records, failed)
        return self._zone

    def _asker(self, source: str) -> Asker | None:
        """Return who asks from an address: this host itself is on all networks; None for a stranger."""
        if source not in self._askers:
            if len(self._askers) >= READY_MAX:  # an endpoint that may forward asks from any address
                self._askers.clear()
            self._askers[source] = self._find_asker(source)
        return self._askers[source]

    def _find_asker(self, source: str) -> Asker | None:
        cluster = self._cluster
        address = Address(source, 0)
        if source in HOSTS_OWN:
            return Asker(tuple(sorted(cluster.networks)))
        found: set[NetworkId] = set()
        for network in cluster.endpoints.networks_of(cluster.me):
            for id_ in self._names.at(network, address.packed):
                attachment = cluster.attachments.get(id_)
                if attachment is None:
                    continue
                found.add(network)
                beside = cluster.attachments.beside(attachment)
                found |= {cluster.endpoints[each].network for each in beside if each in cluster.endpoints}
        known = tuple(sorted(found & cluster.networks.keys()))
        return Asker(known, all(cluster.networks[each].internal for each in known)) if known else None

    # --- answering ------------------------------------------------------------------------------------------
    async def run(self, passed: Sequence[socket.socket]) -> None:
        """Answer, for ever, on what systemd ``passed``, else on sockets of our own."""
        own: list[socket.socket] = []
        self.waits = bool(passed)
        try:
            for host in () if passed else NAME_SERVERS:
                own.append(bind(Address(host, NAME_PORT), socket.SOCK_DGRAM))
                own.append(bind(Address(host, NAME_PORT), socket.SOCK_STREAM))
        except OSError as error:
            for sock in own:
                sock.close()
            why = f"port {NAME_PORT} cannot be used: {error.strerror}"
            self._cluster.alarm(ALARM, f"containers do not find each other by name: {why}")
            return
        sockets = [*passed, *own]
        await self.serve(
            [sock for sock in sockets if sock.type == socket.SOCK_DGRAM],
            [sock for sock in sockets if sock.type == socket.SOCK_STREAM],
        )

    async def serve(self, udp: Sequence[socket.socket], tcp: Sequence[socket.socket]) -> None:
        """Answer, for ever."""
        self._due = dict.fromkeys(
            self._cluster.endpoints
        )  # they can be reached: the kernel has kept their rows
        for some in _batches([*self._due]):
            self._take(some)
            await trio.lowlevel.checkpoint()
        async with contextlib.AsyncExitStack() as stack:
            for sock in udp:
                stack.enter_context(sock)
            nursery = await stack.enter_async_context(trio.open_nursery())
            self._nursery = nursery
            nursery.start_soon(self.follow)
            nursery.start_soon(self._follow_host)
            for sock in sorted(udp, key=lambda sock: sock.family)[:1]:  # by IPv4: IPv6 may be turned off
                nursery.start_soon(self._beat, sock)
            for sock in udp:
                nursery.start_soon(self._datagrams, sock)
            for sock in tcp:
                listener = trio.SocketListener(trio.socket.from_stdlib_socket(sock))
                nursery.start_soon(self._streams, listener)

    async def _follow_host(self) -> None:
        """Ask whom this host asks, and have containers' queries to them led here: resolvers change with networks."""
        cluster = self._cluster
        while True:
            own, told = of_host()
            said = cluster.settings.dns.upstream
            self.upstream.use([each for each in said or own if each not in NAME_SERVERS])
            try:
                opens = cluster.settings.firewall.open_forward
                lead = functools.partial(cluster.kernel.names.lead, {*told, *said}, opens=opens)
                await cluster.reconciler.in_kernel_thread(lead)
                cluster.calm(ALARM)
            except KernelError as error:
                remedy = f": {error.hint}" if error.hint else ""
                cluster.alarm(ALARM, f"containers do not find each other by name: {error.what}{remedy}")
            await trio.sleep_until(wakeups.after(LOOK_S))

    async def _beat(self, sock: socket.socket) -> None:
        """Tell the firewall that somebody answers here (kernel/firewall/nameredirect.py), from another port each time."""
        while True:
            with contextlib.suppress(OSError), socket.socket(sock.family, socket.SOCK_DGRAM) as other:
                other.sendto(b"", sock.getsockname()[:2])
            await trio.sleep_until(wakeups.after(BEAT_S))

    async def _datagrams(self, sock: socket.socket) -> None:
        ready = self._ready
        while True:
            await trio.lowlevel.wait_readable(sock)
            for _ in range(DRAIN_PACKETS):
                try:
                    packet, source = sock.recvfrom(4096)
                    stands = ready.get((source[0], packet[2:]))
                    if stands is not None:
                        sock.sendto(packet[:2] + stands[packet[1] % len(stands)], source)
                        self.answered += 1
                        continue
                except BlockingIOError:
                    break
                except OSError:
                    continue  # an asker that is gone
                self._datagram(sock, packet, source)

    def _datagram(self, sock: socket.socket, packet: bytes, source: tuple[str, int]) -> None:
        """Answer from what is known here, or begin to ask others."""
        asker = self._asker(source[0]) if message.is_request(packet) else None
        if asker is None:
            return
        question = message.read(packet)
        own = self._own(question, asker) if question is not None else None
        if own is None:
            if self._asking[source[0]] < ASKED_AT_ONCE and self._nursery is not None:
                self._asking[source[0]] += 1
                self._nursery.start_soon(self._pass_on, sock, packet, source, question)
            return
        if len(self._ready) >= READY_MAX:
            self._ready.clear()
        self._ready[source[0], packet[2:]] = own
        self.answered += 1
        with contextlib.suppress(OSError):
            sock.sendto(packet[:2] + own[packet[1] % len(own)], source)

    def _own(self, question: Question, asker: Asker, most: int | None = None) -> tuple[bytes, ...] | None:
        """Return an answer of this cluster's without its id, in several orders where it has any; None where the site's resolvers
        are to be asked."""
        if question.flags & message.OPCODE:
            return (message.answer(b"", question, message.NOTIMP),)
        found = self.zone().answer(question, asker.networks, self._random)
        if found is None:
            return (message.answer(b"", question, message.NXDOMAIN),) if asker.closed else None
        times = SHUFFLED if len(found.records) > 1 else 1
        packed = []
        for _ in range(times):
            packed.append(message.answer(b"", question, found.code, found.records, most=most))
            self._random.shuffle(found.records)
        return tuple(packed)

    async def _pass_on(
        self, sock: socket.socket, packet: bytes, source: tuple[str, int], question: Question | None
    ) -> None:
        try:
            answer = await self._ask(packet, source[0], question, stream=False)
        finally:
            self._asking[source[0]] -= 1
            if not self._asking[source[0]]:
                del self._asking[source[0]]
        if answer is not None:
            with contextlib.suppress(OSError):
                sock.sendto(answer, source)

    async def _ask(
        self, packet: bytes, source: str, question: Question | None, *, stream: bool
    ) -> bytes | None:
        """Return what the site's resolvers say; that nobody answers, where so it is. None: no answer to what is no question."""
        if question is None:
            asker = self._asker(source)
            if asker is None or asker.closed or source in HOSTS_OWN:  # the host's own might go in a circle
                return None
            return await self.upstream.relay(packet, stream=stream)
        answer = None
        if source in HOSTS_OWN and self.upstream.is_asking(question):
            log.warning("this host's resolver asks meshd what meshd asks it", name=question.name, seldom=True)
        else:
            answer = await self.upstream.ask(packet, question, stream=stream)
        return answer or message.answer(packet[:2], question, message.SERVFAIL)

    async def _streams(self, listener: trio.SocketListener) -> None:
        limit = trio.Semaphore(STREAMS_MAX)

        async def one(stream: trio.SocketStream) -> None:
            async with limit:
                with contextlib.suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
                    await self._stream(stream)

        await trio.serve_listeners(one, [listener])

    async def _stream(self, stream: trio.SocketStream) -> None:
        """Answer one question after the other, as long as any come."""
        source = stream.socket.getpeername()[0]
        while True:
            packet = None
            with trio.move_on_after(STREAM_IDLE_S):
                packet = await receive_one(stream)
            asker = self._asker(source)
            if packet is None or asker is None or not message.is_request(packet):
                return
            question = message.read(packet)
            own = self._own(question, asker, 65535) if question is not None else None
            answer = packet[:2] + own[0] if own else await self._ask(packet, source, question, stream=True)
            if answer is None:
                return
            await stream.send_all(len(answer).to_bytes(2, "big") + answer)


def _batches(ids: Sequence[EndpointId]) -> Iterator[Sequence[EndpointId]]:
    return (ids[start : start + TAKEN_AT_ONCE] for start in range(0, len(ids), TAKEN_AT_ONCE))
