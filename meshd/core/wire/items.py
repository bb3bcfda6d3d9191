"""Encodes and validates records as msgpack, for the wire and the disk.

The layout is [kind, id, incarnation, counter, writer, dead, origin, seq, body or nil]. Types, sizes and
ranges come from the annotations in meshd/model, and _RULES adds the checks that annotations cannot express.

A newer host's additions are preserved, so that mixed versions hold the same records and have the same digest.
That covers records of unknown kinds (Opaque) and extra fields at the end of a body (Extensible.rest). So add
a new field at the end of a body, with a default. Never add one to a nested struct, and never widen a field
beyond what older hosts accept. The record itself cannot be extended: elements after the body are ignored.
"""

import functools
from collections.abc import Callable
from typing import Annotated, Any, Final, TypeVar

import msgspec

from meshd.config import ARRAY_MAX, ITEM_MAX_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.pack import convert_to_type, pack, to_plain, unpack
from meshd.errors import BadRequest
from meshd.model import (
    DEAD_BODY,
    FIRST_LOCAL_KIND,
    ID_BYTES,
    LIVE_BODY,
    U64,
    Body,
    Confirmed,
    DnsRecord,
    Endpoint,
    Extensible,
    Grant,
    HostFacts,
    Id16,
    Isolation,
    Item,
    Kind,
    MemberFacts,
    Opaque,
    Rule,
    Service,
    Unchecked,
    Version,
)

T = TypeVar("T")

WRITER_MAX_BYTES = ID_BYTES
SAME_KEPT = 16_384  # size of the cache that interns repeated ids, interface names and sets of labels
KIND_MAX = 255  # the journal stores a record's kind in one byte


class _RecordHeader(msgspec.Struct, frozen=True, array_like=True):
    """The encoded fields of a record, except its body."""

    kind: Annotated[int, msgspec.Meta(ge=1, le=KIND_MAX)]
    id: Id16
    incarnation: U64
    counter: U64
    writer: Annotated[bytes, msgspec.Meta(max_length=WRITER_MAX_BYTES)]
    dead: bool
    origin: Id16
    seq: U64


_FIELDS: dict[type, int] = {
    shape: len(shape.__struct_fields__) - 1  # the number of known fields, not counting ``rest``
    for shape in (*LIVE_BODY.values(), *DEAD_BODY.values())
}
_RECORD_FIELDS: Final = len(_RecordHeader.__struct_fields__)


def has_ip_address_length(packed: bytes) -> bool:
    """Return whether ``packed`` has the length of an IPv4 or IPv6 address."""
    return len(packed) == 4 or len(packed) == 16


_RULES: dict[type, Callable[[Any], bool]] = {
    MemberFacts: lambda facts: has_ip_address_length(facts.address),
    HostFacts: lambda facts: has_ip_address_length(facts.vtep),
    Endpoint: lambda endpoint: all(map(has_ip_address_length, endpoint.ips)),
    Service: lambda service: all(map(has_ip_address_length, service.ips)),
    DnsRecord: lambda record: has_ip_address_length(record.ip),
}
"""Extra validation, by body type, that the type annotations cannot express."""

_REPEATED: dict[type, tuple[str, ...]] = {
    Endpoint: ("network", "host", "ifname", "labels", "health", "passing", "declares"),
    MemberFacts: ("software", "features"),
    HostFacts: ("routes", "nic", "operator"),
    Grant: ("network", "owner", "donor", "parent", "successors"),
    Confirmed: ("network",),
    Service: ("network", "creator"),
    Rule: ("network",),
    Isolation: ("network",),
}
"""The fields, by body type, that many records have in common. Equal values share one object in memory."""


def body_to_plain_list(body: Extensible) -> list[Any]:
    """Return a body as plain values, with a newer host's further fields at the end."""
    fields: list[Any] = to_plain(body)
    fields += fields.pop()  # flatten ``rest``, the last field, which holds a newer version's extra fields
    return fields


def collect_extra_fields(raw: Any, shape: type) -> Any:
    """Collect an unpacked body's extra fields, which a newer version added, into its ``rest`` field."""
    known = _FIELDS[shape]
    return (*raw[:known], raw[known:]) if type(raw) is tuple and len(raw) > known else raw


def item_to_plain_list(item: Item) -> list[Any]:
    """Return a record as a list of plain values that msgpack can encode."""
    body: Any = None
    if isinstance(item.body, Opaque):
        body = unpack(item.body.packed)
    elif item.body is not None:
        body = body_to_plain_list(item.body)
    return [item.kind, item.id, *item.version, item.dead, item.origin, item.seq, body]


def encode_item(item: Item) -> bytes:
    """Encode one record.

    Raises BadRequest (code too-large) above ITEM_MAX_BYTES, because a record that no stream can carry must
    not enter the journal either.
    """
    encoded = pack(item_to_plain_list(item))
    if len(encoded) > ITEM_MAX_BYTES:
        raise BadRequest(
            f"the record would take {len(encoded)} bytes, "
            f"more than the {ITEM_MAX_BYTES} that can be replicated",
            "use fewer or shorter labels, options, aliases or published ports",
            code="too-large",
            unchanged=True,
        )
    return encoded


def decode_item(data: bytes, *, local: bool = False) -> Item:
    """Decode one record. Raises WireError if it is invalid, or is host-local while ``local`` is False."""
    return item_from_msgpack(unpack(data), local=local)


def decode_stored_item(data: bytes) -> Item:
    """Decode one record from this host's disk. Raises WireError if it is invalid.

    Earlier versions list all members in an UNCHECKED record, even more than ARRAY_MAX. Such a list is
    shortened, so that every version can read the next snapshot. This host's own entry is last, and stays.
    """
    item = item_from_msgpack(unpack(data, array_max=ITEM_MAX_BYTES // ID_BYTES), local=True)
    if isinstance(item.body, Unchecked):
        body = msgspec.structs.replace(item.body, hosts=item.body.hosts[-ARRAY_MAX:])
        return msgspec.structs.replace(item, body=body)
    return item


def item_from_msgpack(raw: Any, *, local: bool) -> Item:
    """Validate a record's decoded msgpack value, and convert it to an Item. Raises WireError."""
    if type(raw) is not tuple or len(raw) <= _RECORD_FIELDS:
        raise WireError("bad-item")
    record: _RecordHeader = convert_to_type(raw[:_RECORD_FIELDS], _RecordHeader, "bad-item")
    if record.kind >= FIRST_LOCAL_KIND and not local:
        raise WireError("local-kind")
    return Item(
        record.kind,
        record.id,
        Version(record.incarnation, record.counter, _intern(record.writer)),
        _decode_body(record.kind, record.dead, raw[_RECORD_FIELDS]),
        record.dead,
        _intern(record.origin),
        record.seq,
    )


def _decode_body(kind: int, dead: bool, raw: Any) -> Body:
    if kind not in LIVE_BODY:
        return Opaque(pack(raw))
    shape = (DEAD_BODY if dead else LIVE_BODY).get(kind)
    if shape is None:
        if kind == Kind.ATTACHMENT and raw is None:
            return None
        raise WireError("bad-item", "a tombstone, which this kind does not allow")
    body: Extensible = convert_to_type(collect_extra_fields(raw, shape), shape, "bad-item")
    rule = _RULES.get(shape)
    if rule is not None and not rule(body):
        raise WireError("bad-item", "an address has neither 4 nor 16 bytes")
    for field in _REPEATED.get(shape, ()):
        if value := getattr(body, field):
            msgspec.structs.force_setattr(body, field, _intern(value))
    return body


@functools.lru_cache(SAME_KEPT)
def _intern(value: T) -> T:
    """Intern a value, because 100,000 endpoints refer to the same few hosts and networks."""
    return value
