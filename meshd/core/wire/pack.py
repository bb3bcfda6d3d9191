"""msgpack with size and depth limits. No other module imports msgpack.

Lengths and counts are checked before anything is allocated, and depth before any code recurses.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import msgspec

from meshd.config import ARRAY_MAX, STREAM_BLOB_MAX_BYTES
from meshd.core.wire.errors import WireError

MESSAGE_DEPTH = 8  # nesting limit for decoded msgpack; the deepest message (a News with subnets) has 7 levels
STRUCT_MAX_BYTES = 64  # also limits the nesting in the fields that ``struct_unpacker`` skips
MAP_MAX = 64  # the most entries in a msgpack map; the only maps are options and labels


def pack(value: Any) -> bytes:
    """Encode plain values: None, bool, int of 64 bits, str, bytes, lists and dicts of them."""
    packed: bytes = msgpack.packb(value)
    return packed


def pack_struct(value: msgspec.Struct) -> bytes:
    """Encode a struct of integers, bytes and such structs, as ``pack(to_plain(value))`` does more slowly."""
    return msgspec.msgpack.encode(value)


def struct_unpacker(shape: Any) -> Callable[[bytes], Any]:
    """Return a faster ``convert(unpack(data), shape)`` for small structs of integers and bytes.

    It returns None for any bytes but those that ``pack_struct`` writes, and so accepts nothing more.
    """
    decode = msgspec.msgpack.Decoder(shape).decode

    def unpack_struct(data: bytes) -> Any:
        try:
            value = decode(data) if len(data) <= STRUCT_MAX_BYTES else None
        except msgspec.DecodeError:
            return None
        return value if msgspec.msgpack.encode(value) == data else None

    return unpack_struct


def to_plain(value: Any) -> Any:
    """Convert msgspec structs to plain values that ``pack`` can encode. Bytes are left unchanged."""
    return msgspec.to_builtins(value, builtin_types=(bytes,))


def pack_array(parts: Sequence[bytes]) -> bytes:
    """Build an array from encoded elements. Raises ValueError above ARRAY_MAX, which receivers reject."""
    if len(parts) > ARRAY_MAX:
        raise ValueError(f"{len(parts)} elements; at most {ARRAY_MAX} fit in an array")
    # msgpack's header is "fixarray" below 16 elements, and otherwise "array 16".
    header = bytes((0x90 | len(parts),)) if len(parts) < 16 else b"\xdc" + len(parts).to_bytes(2, "big")
    return header + b"".join(parts)


def unpack(data: bytes, array_max: int = ARRAY_MAX) -> Any:
    """Decode one value and nothing after it; arrays come as tuples. Raises WireError."""
    if len(data) > STREAM_BLOB_MAX_BYTES:
        raise WireError("not-msgpack", "too long")
    try:
        value = msgpack.unpackb(
            data,
            use_list=False,
            ext_hook=_reject_extension,
            max_array_len=array_max,
            max_map_len=MAP_MAX,
            max_ext_len=0,
        )
    except (ValueError, TypeError, OverflowError, RecursionError):
        raise WireError("not-msgpack") from None
    _check_depth(value)
    return value


def convert_to_type(raw: Any, shape: Any, reason: str) -> Any:
    """Convert a decoded value to an annotated type. Raises WireError(reason)."""
    try:
        return msgspec.convert(raw, shape, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, RecursionError) as error:
        raise WireError(reason, str(error)) from None


def _reject_extension(code: int, data: bytes) -> Any:
    raise ValueError("extension types are not used")


def _check_depth(value: Any) -> None:
    """Reject values nested deeper than MESSAGE_DEPTH.

    Checking after decoding is safe: msgpack stops at 1,024 levels and does not recurse. Even with ARRAY_MAX
    elements at each level, it allocates at most 8 MB, which is freed on rejection.
    """
    level: list[Any] = [value]
    for _ in range(MESSAGE_DEPTH + 1):
        inner: list[Any] = []
        for each in level:
            if type(each) is tuple:
                inner += each
            elif type(each) is dict:
                inner += each.values()
        if not inner:
            return
        level = inner
    raise WireError("too-deep")
