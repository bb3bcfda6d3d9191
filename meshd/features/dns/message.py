"""Parses DNS queries and builds meshd's own replies (RFC 1035, RFC 6891). No I/O.

Queries are parsed by hand because this is the hot path. Relayed messages are never rebuilt.
"""

import itertools
import random
import struct
from collections.abc import Sequence
from typing import NamedTuple

A, SOA, PTR, MX, AAAA, SRV, OPT = 1, 6, 12, 15, 28, 33, 41
IN = 1
NOERROR, SERVFAIL, NXDOMAIN, REFUSED, BADVERS = 0, 2, 3, 5, 16
FAILED = (SERVFAIL, REFUSED)  # the response codes with which a server gives no answer

RESPONSE, OPCODE, AUTHORITATIVE, TRUNCATED = 0x8000, 0x7800, 0x0400, 0x0200
RECURSION_DESIRED, RECURSION_AVAILABLE, CHECKING_DISABLED, RCODE = 0x0100, 0x0080, 0x0010, 0x000F
DNSSEC_OK = 0x8000  # the DO bit in the flags of the OPT record

LABEL_MAX, NAME_MAX = 63, 255
PLAIN_MAX_BYTES = 512  # size limit of a UDP reply to a client without EDNS
EDNS_MAX_BYTES = 1232  # size limit of meshd's UDP replies; avoids fragmentation (DNS flag day 2020)
MESSAGE_MAX_BYTES = 65535

QUESTION_NAME = b"\xc0\x0c"
"""A compression pointer to the name in the question."""

_HEADER = struct.Struct(">2xHHHHH")  # the DNS header without its id: flags, then each section's record count
_RECORD = struct.Struct(">HHIH")  # a resource record after its name: type, class, TTL, length of the data
# The EDNS OPT record: root name, type, UDP size, extended rcode, version, flags, length of the data.
_OPT = struct.Struct(">BHHBBHH")
_TYPE_CLASS = struct.Struct(">HH")


class Question(NamedTuple):
    """A standard query for one name."""

    flags: int
    name: str  # the queried name, in lower case and without the final dot
    type: int
    section: bytes  # the question section as received, which the reply repeats
    size: int = PLAIN_MAX_BYTES  # the largest UDP reply that the client accepts, in bytes
    edns: int | None = None  # the EDNS version, if the query has an OPT record
    edns_flags: int = 0


def is_request(packet: bytes) -> bool:
    """Return whether a packet is a request. Replying to a response could start an endless exchange."""
    return len(packet) >= _HEADER.size and not packet[2] & RESPONSE >> 8


def is_answer_to(reply: bytes, question: Question) -> bool:
    """Return whether a reply repeats a question, and does not report that the server has failed."""
    return reply.startswith(question.section, _HEADER.size) and reply[3] & RCODE not in FAILED


def read(packet: bytes) -> Question | None:
    """Parse a standard query of class IN. Return None for updates, signed queries and malformed packets."""
    if len(packet) < _HEADER.size:
        return None
    flags, questions, answers, authorities, additional = _HEADER.unpack_from(packet)
    if flags & (RESPONSE | OPCODE) or questions != 1 or answers or authorities or additional > 1:
        return None
    end = _HEADER.size
    labels = []
    try:
        while length := packet[end]:
            if length > LABEL_MAX or end - _HEADER.size + length + 2 > NAME_MAX:
                return None
            labels.append(packet[end + 1 : end + 1 + length])
            end += 1 + length
        kind, class_ = _TYPE_CLASS.unpack_from(packet, end + 1)
        end += 5
        opt = _OPT.unpack_from(packet, end) if additional else None
    except (IndexError, struct.error):
        return None
    if class_ != IN:
        return None
    name = b".".join(labels).lower().decode("latin-1")
    section = packet[_HEADER.size : end]
    if opt is None:
        return Question(flags, name, kind, section) if end == len(packet) else None
    owner, record, size, _, version, edns_flags, length = opt
    if owner or record != OPT or end + _OPT.size + length != len(packet):
        return None
    size = min(max(size, PLAIN_MAX_BYTES), EDNS_MAX_BYTES)
    return Question(flags, name, kind, section, size, version, edns_flags)


def pack_record(kind: int, ttl: int, data: bytes, owner: bytes = QUESTION_NAME) -> bytes:
    """Pack a resource record."""
    return owner + _RECORD.pack(kind, IN, ttl, len(data)) + data


def pack_name(name: str) -> bytes:
    """Pack a domain name. Raises ValueError if a label is empty or the name is too long."""
    packed = b""
    for label in name.encode("latin-1").split(b"."):
        if not 1 <= len(label) <= LABEL_MAX:
            raise ValueError(name)
        packed += bytes([len(label)]) + label
    if len(packed) >= NAME_MAX:
        raise ValueError(name)
    return packed + b"\0"


class Answer:
    """A response code with packed records. Many replies can share one answer."""

    def __init__(self, code: int, records: Sequence[bytes] = (), authority: bytes = b"") -> None:
        self.code = code
        self.count = len(records)
        self.authority = authority
        self.longest = max(map(len, records), default=1)
        # The records are stored twice in a row, so that any rotation of them is one slice.
        self.data = b"".join(records) * 2
        self._offsets = [0, *itertools.accumulate(map(len, [*records] * 2))]
        self._firsts: list[int] = []

    def rotated(self, count: int) -> bytes:
        """Return ``count`` records in rotated order. Each record comes first once per randomly ordered round.

        With plain round-robin, two clients that take turns could each get the same first address every time.
        """
        if not self._firsts:
            self._firsts = random.sample(range(self.count), self.count)
        first = self._firsts.pop()
        return self.data[self._offsets[first] : self._offsets[first + count]]


class Reply:
    """A DNS reply, prepared for one query. Above ``limit`` bytes it is truncated, and gets the TC flag."""

    __slots__ = ("_answer", "_count", "_head", "_tail", "log_due")

    def __init__(self, question: Question, answer: Answer, limit: int) -> None:
        edns = question.edns is not None
        self.log_due = 0.0  # when a cached reply must be logged again
        self._answer = answer
        self._tail = answer.authority
        if edns:
            echoed = question.edns_flags & DNSSEC_OK
            self._tail += _OPT.pack(0, OPT, EDNS_MAX_BYTES, answer.code >> 4, 0, echoed, 0)
        room = limit - _HEADER.size - len(question.section) - len(self._tail)
        self._count = min(answer.count, room // answer.longest)
        flags = _reply_flags(question.flags, answer.code)
        flags |= AUTHORITATIVE if answer.code in (NOERROR, NXDOMAIN) else 0
        flags |= TRUNCATED if self._count < answer.count else 0
        header = _HEADER.pack(flags, 1, self._count, bool(answer.authority), edns)
        self._head = header[2:] + question.section
        if answer.count <= 1:
            self._head += answer.data[: self._count * answer.longest] + self._tail
            self._count = 0

    def pack(self, query: bytes) -> bytes:
        """Return the packed reply, with the DNS id copied from ``query``."""
        if not self._count:
            return query[:2] + self._head
        return query[:2] + self._head + self._answer.rotated(self._count) + self._tail


def error(request: bytes, code: int) -> bytes:
    """Build an error reply to any DNS request, even one that meshd cannot parse."""
    question = read(request)
    if question is not None:
        return Reply(question, Answer(code), question.size).pack(request)
    flags = _reply_flags(_HEADER.unpack_from(request)[0], code)
    return request[:2] + _HEADER.pack(flags, 0, 0, 0, 0)[2:]


def _reply_flags(asked: int, code: int) -> int:
    echoed = asked & (OPCODE | RECURSION_DESIRED | CHECKING_DISABLED)
    return RESPONSE | RECURSION_AVAILABLE | echoed | code & RCODE


def address_from_ptr_name(name: str) -> bytes | None:
    """Return the packed address in a name below in-addr.arpa or ip6.arpa, or None for other names."""
    labels = name.split(".")
    if labels[-2:] == ["in-addr", "arpa"] and len(labels) == 6:
        numbers = [int(label) if label.isdecimal() and len(label) < 4 else 256 for label in labels[3::-1]]
        return bytes(numbers) if max(numbers) < 256 else None
    if labels[-2:] == ["ip6", "arpa"] and len(labels) == 34:
        digits = "".join(labels[31::-1])
        return bytes.fromhex(digits) if len(digits) == 32 and set(digits) <= set("0123456789abcdef") else None
    return None
