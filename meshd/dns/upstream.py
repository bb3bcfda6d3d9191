"""Asks the site's own resolvers what is not this cluster's, and remembers their answers for as long as these say.

Each question leaves from a port and under an id of its own, which whoever would forge an answer has to guess. Equal
questions that are under way are asked once, but for answers that live no longer than one question.
"""

import contextlib
import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from pathlib import Path

import trio

from meshd.dns import message
from meshd.dns.message import Question
from meshd.model import Address

PORT = 53
ANSWER_S = 1.5
"""How long one resolver is waited for. Two of them are asked before glibc asks again, after 5 s."""

TRIES = 3
KEPT_MAX = 4096
"""Answers that are remembered, 512 bytes each as a rule."""

KEPT_S, KEPT_NONE_S = 300, 5
"""The longest that an answer is kept, and how long one is that says nothing of it: a failure, say."""

UNDER_WAY_MAX = 512
"""Questions that are asked at once. Each takes a descriptor."""

RESOLV_CONF = Path("/etc/resolv.conf")
BEHIND = (Path("/run/systemd/resolve/resolv.conf"), Path("/run/NetworkManager/no-stub-resolv.conf"))
"""Where local resolvers write down the servers that they ask themselves."""


def servers_in(text: str) -> list[str]:
    """Return the addresses of a resolv.conf(5), in order; link-local ones with their device."""
    found = []
    for line in text.splitlines():
        words = line.split()
        if len(words) > 1 and words[0] == "nameserver":
            with contextlib.suppress(ValueError):
                ip_address(words[1].partition("%")[0])
                found.append(words[1])
    return found


def of_host() -> tuple[list[str], set[str]]:
    """Return the resolvers that this host asks, and all that containers may have been told to ask instead."""
    own, *behind = (_read(path) for path in (RESOLV_CONF, *BEHIND))
    told = {each for text in (own, *behind) for each in servers_in(text)}
    return servers_in(own), {each for each in told if not ip_address(each.partition("%")[0]).is_loopback}


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace")
    return ""


SILENT = (OSError, trio.BrokenResourceError)
"""How a resolver fails that is away, or cuts the connection."""


class _UnderWay:
    """A question that is being asked. ``failed``: nobody answered it."""

    def __init__(self, about: bytes) -> None:
        self.about = about
        self.ended = trio.Event()
        self.failed = False


class Upstream:
    """``use`` says which resolvers there are."""

    def __init__(self, clock: Callable[[], float] = trio.current_time) -> None:
        self._clock = clock
        self._servers: list[Address] = []
        self._kept: OrderedDict[bytes, tuple[float, bytes]] = OrderedDict()
        self._asking: dict[bytes, _UnderWay] = {}

    def use(self, servers: Sequence[str]) -> None:
        """Ask these from now on, the first that answers first."""
        wanted = [Address(server, PORT) for server in servers]
        if {*wanted} != {*self._servers}:
            self._servers = wanted
            self._kept.clear()

    def is_asking(self, question: Question) -> bool:
        """Tell whether a question is under way: if this host's own resolver brings it back, it goes in a circle."""
        about = _about(question, stream=False)
        return any(each.about == about for each in self._asking.values())

    async def ask(self, packet: bytes, question: Question, *, stream: bool) -> bytes | None:
        """Return a resolver's answer to ``packet``, with its id; None where none answers. ``stream``: ask by TCP."""
        # All but the id counts, since an answer also depends on EDNS: size, DNSSEC, cookie. That may be 64 KiB.
        key = hashlib.sha256(bytes([stream]) + packet[2:]).digest()
        while (others := self._asking.get(key)) is not None:
            await others.ended.wait()
            if others.failed:
                return None
        kept = self._kept.get(key)
        if kept is not None and kept[0] > self._clock():
            return packet[:2] + kept[1]
        if len(self._asking) >= UNDER_WAY_MAX:
            return None
        mine = self._asking[key] = _UnderWay(_about(question, stream=stream))
        try:
            answer = await self._ask_each(packet[2:], question, stream=stream)
            if answer is None:
                mine.failed = True
                return None
            self._keep(key, answer)
            return packet[:2] + answer[2:]
        finally:
            del self._asking[key]
            mine.ended.set()

    async def relay(self, packet: bytes, *, stream: bool) -> bytes | None:
        """Return what the first resolver answers to a request that is no usual question, an update of its zone, say."""
        for server in self._servers[:1]:
            with trio.move_on_after(ANSWER_S), contextlib.suppress(*SILENT):
                return await (_by_tcp if stream else _by_udp)(server, packet, b"")
        return None

    def _keep(self, key: bytes, answer: bytes) -> None:
        seconds = message.lifetime(answer, KEPT_S, KEPT_NONE_S)
        if seconds:
            self._kept[key] = self._clock() + seconds, answer[2:]
            self._kept.move_to_end(key)
            if len(self._kept) > KEPT_MAX:
                self._kept.popitem(last=False)

    async def _ask_each(self, body: bytes, question: Question, *, stream: bool) -> bytes | None:
        """Ask one after the other. Who answers is asked first the next time."""
        refused: bytes | None = None
        for server in (self._servers * TRIES)[: max(TRIES, len(self._servers))]:
            id_ = secrets.token_bytes(2)
            answer = None
            with trio.move_on_after(ANSWER_S), contextlib.suppress(*SILENT):
                answer = await (_by_tcp if stream else _by_udp)(server, id_ + body, question.section)
            if answer is None:
                continue
            if answer[3] & message.RCODE in (message.SERVFAIL, message.REFUSED):
                refused = answer
                continue
            if server in self._servers[1:]:
                self._servers.remove(server)
                self._servers.insert(0, server)
            return answer
        return refused


def _about(question: Question, *, stream: bool) -> bytes:
    """Return what stays the same of a question when a resolver passes it on."""
    flags = question.flags & (message.CHECKING_DISABLED | message.RECURSION_DESIRED)
    return bytes([stream, question.edns]) + flags.to_bytes(2, "big") + question.section


def _fits(answer: bytes, asked: bytes, section: bytes) -> bool:
    """Tell whether a packet answers what was asked, and begins with the same question. Some resolvers repeat it in other
    letters."""
    end = message.HEADER.size + len(section)
    return (
        len(answer) >= end
        and answer[:2] == asked[:2]
        and answer[2] & 0x80 != 0
        and answer[message.HEADER.size : end].lower() == section.lower()
    )


async def _by_udp(server: Address, packet: bytes, section: bytes) -> bytes:
    family = trio.socket.AF_INET6 if ":" in server.host else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
        await sock.connect(tuple(server))
        await sock.send(packet)
        while True:
            answer = await sock.recv(65535)
            if _fits(answer, packet, section):
                return answer


async def _by_tcp(server: Address, packet: bytes, section: bytes) -> bytes | None:
    async with await trio.open_tcp_stream(*server) as stream:
        await stream.send_all(len(packet).to_bytes(2, "big") + packet)
        answer = await receive_one(stream)
        return answer if answer is not None and _fits(answer, packet, section) else None


async def receive_one(stream: trio.abc.ReceiveStream) -> bytes | None:
    """Receive one message of a stream (RFC 1035, 4.2.2); None where it ends before."""
    data = b""
    while len(data) < 2 or len(data) < 2 + int.from_bytes(data[:2], "big"):
        missing = (2 if len(data) < 2 else 2 + int.from_bytes(data[:2], "big")) - len(data)
        some = await stream.receive_some(missing)
        if not some:
            return None
        data += some
    return data[2:]
