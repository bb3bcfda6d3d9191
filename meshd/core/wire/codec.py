"""Encodes and decodes messages as msgpack, checking their form but not their meaning.

A newer host's additions are tolerated: messages with an unknown tag and extra message fields are skipped, and
extra record fields are preserved (items.py). Any other mismatch rejects the whole datagram, so that it is
never partly applied.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any

import msgspec

from meshd.config import ITEM_MAX_BYTES
from meshd.core.wire.errors import WireError
from meshd.core.wire.items import (
    WRITER_MAX_BYTES,
    body_to_plain_list,
    collect_extra_fields,
    has_ip_address_length,
    item_from_msgpack,
    item_to_plain_list,
)
from meshd.core.wire.items import decode_item as decode_item
from meshd.core.wire.items import encode_item as encode_item
from meshd.core.wire.pack import (
    convert_to_type,
    pack,
    pack_array,
    pack_struct,
    struct_unpacker,
    to_plain,
    unpack,
)
from meshd.errors import BadRequest
from meshd.messages import (
    MAX_ITEMS_PER_MESSAGE,
    MESSAGE_TYPES,
    Ack,
    Announce,
    BlockAnswer,
    DirectProbe,
    Message,
    MtuProbe,
    News,
    PathAnswer,
    PathAsk,
    Ping,
    Stamp,
    Stamps,
    Suspect,
)
from meshd.model import U64, Item, MemberFacts

MAX_GRANTS_PER_MESSAGE = 16
_VERSION_END = 1 << 63
# Input up to this size skips the check of record sizes: no record in it can exceed ITEM_MAX_BYTES, even when
# it is re-encoded with default fields added.
_UNCHECKED_MAX_BYTES = ITEM_MAX_BYTES * 3 // 4


class _BlockAnswerHeader(msgspec.Struct, frozen=True, array_like=True):
    """A BlockAnswer (the reply to a request for addresses) without the grants that it carries."""

    request: U64
    refusal: Annotated[str, msgspec.Meta(max_length=200)] = ""


_TAGS: dict[type, int] = {cls: cls.__struct_config__.tag for cls in MESSAGE_TYPES}  # type: ignore[misc]
_PROBES = (Ping, Ack, PathAsk, PathAnswer)
_unpack_probe = struct_unpacker(tuple[Ping | Ack | PathAsk | PathAnswer])
_PROBE_TAGS = frozenset(bytes([_TAGS[each]]) for each in _PROBES)
_TYPES_BY_TAG: dict[int, type] = {tag: message_type for message_type, tag in _TAGS.items()}


# --- encoding -----------------------------------------------------------------------------------------------
def encode_message(message: Message) -> bytes:
    """Encode one message. ``join_messages`` combines encoded messages."""
    if isinstance(message, _PROBES):  # all that an idle host sends
        return pack_struct(message)
    if isinstance(message, News):
        return pack([_TAGS[News], [item_to_plain_list(item) for item in message.items]])
    if isinstance(message, Suspect):
        facts = body_to_plain_list(message.facts)
        return pack([_TAGS[Suspect], message.accused, message.incarnation, message.accuser, facts])
    if isinstance(message, BlockAnswer):
        grants = [item_to_plain_list(item) for item in message.grants]
        return pack([_TAGS[BlockAnswer], message.request, grants, message.refusal])
    return pack(to_plain(message))


def encode_news_message(items: Sequence[bytes]) -> bytes:
    """Encode a News message from encoded records. Raises ValueError above MAX_ITEMS_PER_MESSAGE records."""
    if len(items) > MAX_ITEMS_PER_MESSAGE:
        raise ValueError(f"{len(items)} items; at most {MAX_ITEMS_PER_MESSAGE} fit in a message")
    return pack_array([pack(_TAGS[News]), pack_array(items)])


def join_messages(parts: Sequence[bytes]) -> bytes:
    """Combine at most ARRAY_MAX encoded messages into one plaintext, for a datagram or a stream."""
    return pack_array(parts)


def encode_mtu_probe(nonce: int, size: int, kind: type[MtuProbe | DirectProbe] = MtuProbe) -> bytes:
    """Build a plaintext of exactly ``size`` bytes that holds one padded probe.

    Raises ValueError if the padding would be less than PROBE_PADDING_MIN_BYTES.
    """
    smallest = join_messages([encode_message(kind(nonce, bytes(PROBE_PADDING_MIN_BYTES)))])
    padding = size - len(smallest)
    if padding < 0:
        raise ValueError(f"no padded probe has {size} bytes")
    return join_messages([encode_message(kind(nonce, bytes(PROBE_PADDING_MIN_BYTES + padding)))])


PROBE_PADDING_MIN_BYTES = 256
"""The least padding in an MTU probe. From 256 to 65,535 bytes, msgpack's length header is always 3 bytes, so
the padding for an exact probe size is easy to compute.
"""


def is_mtu_probe(messages: Sequence[Message]) -> bool:
    """Return whether these messages are an MTU probe. Only such a probe may exceed DATAGRAM_MAX_BYTES."""
    return len(messages) == 1 and isinstance(messages[0], (MtuProbe, DirectProbe))


# --- decoding -----------------------------------------------------------------------------------------------
def decode_messages(data: bytes) -> list[Message]:
    """Decode a plaintext from a datagram or a stream. Raises WireError if any part is invalid."""
    if data[2:3] in _PROBE_TAGS:  # the first message's tag follows two array headers
        probe = _unpack_probe(data)
        if probe:
            return [*probe]
    raw = unpack(data)
    if type(raw) is not tuple:
        raise WireError("not-messages")
    messages: list[Message] = []
    for fields in raw:
        if type(fields) is not tuple or not fields or type(fields[0]) is not int:
            raise WireError("not-messages")
        message_type = _TYPES_BY_TAG.get(fields[0])
        if message_type is not None:
            decode = _DECODERS.get(message_type, _decode_and_validate)
            messages.append(decode(fields, message_type))
    if len(data) > _UNCHECKED_MAX_BYTES:
        for message in messages:
            if isinstance(message, News):
                _check_record_sizes(message.items)
    return messages


def _check_record_sizes(items: Iterable[Item]) -> None:
    """Reject records that are too large for this host to store or forward."""
    try:
        for item in items:
            encode_item(item)
    except BadRequest:
        raise WireError("bad-item", "too large to be forwarded") from None


def _decode_and_validate(raw: tuple[Any, ...], message_type: type) -> Message:
    message: Message = convert_to_type(raw, message_type, "bad-message")
    is_valid = _VALIDATORS.get(message_type)
    if is_valid is not None and not is_valid(message):
        raise WireError("bad-message")
    return message


def _decode_news(raw: tuple[Any, ...], message_type: type) -> Message:
    if len(raw) < 2:
        raise WireError("bad-message")
    return News(_decode_items(raw[1], MAX_ITEMS_PER_MESSAGE))


def _decode_suspect(raw: tuple[Any, ...], message_type: type) -> Message:
    if len(raw) < 5:
        raise WireError("bad-message")
    return _decode_and_validate((*raw[:4], collect_extra_fields(raw[4], MemberFacts)), message_type)


def _decode_block_answer(raw: tuple[Any, ...], message_type: type) -> Message:
    if len(raw) < 3:
        raise WireError("bad-message")
    answer: _BlockAnswerHeader = convert_to_type((raw[1], *raw[3:]), _BlockAnswerHeader, "bad-message")
    return BlockAnswer(answer.request, _decode_items(raw[2], MAX_GRANTS_PER_MESSAGE), answer.refusal)


def _decode_items(raw: Any, max_items: int) -> tuple[Item, ...]:
    if type(raw) is not tuple or len(raw) > max_items:
        raise WireError("bad-message", "items")
    return tuple([item_from_msgpack(fields, local=False) for fields in raw])


def _are_versions_in_range(stamps: tuple[Stamp, ...]) -> bool:
    for stamp in stamps:
        incarnation, counter, writer = stamp.version
        if not (0 <= incarnation < _VERSION_END and 0 <= counter < _VERSION_END):
            return False
        if len(writer) > WRITER_MAX_BYTES:
            return False
    return True


_DECODERS: dict[type, Callable[[tuple[Any, ...], type], Message]] = {
    News: _decode_news,
    Suspect: _decode_suspect,
    BlockAnswer: _decode_block_answer,
}
"""Decoders for the messages that contain records or record bodies. All others use _decode_and_validate."""

_VALIDATORS: dict[type, Callable[[Any], bool]] = {
    Suspect: lambda suspect: has_ip_address_length(suspect.facts.address),
    Announce: lambda announce: _are_versions_in_range(announce.stamps),
    Stamps: lambda stamps: _are_versions_in_range(stamps.stamps),
}
"""Extra validation, by message type, that the type annotations cannot express."""
