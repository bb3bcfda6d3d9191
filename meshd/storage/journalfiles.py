"""The format of journal and snapshot, and how they are read.

journal   magic, then records: length (4, big endian), crc32 of the body (4), crc32 of these 8 bytes (4), body
snapshot  magic, format (2), length of the body (8), sha256 of the body (32), body
A body is a row of entries: length (4), then one byte saying what: an item that now stands, or a key forgotten.
One record is one commit: after a crash all of it is there or none.

A record that stops at the end of the file, or a tail of zeros, is a write that a crash cut short. It was never answered,
and is dropped. A damaged record before the end was answered. Its header has a checksum of its own, so that a damaged
length is not taken for such a cut, which would drop all that follows."""

import hashlib
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from meshd.model import Item, Key
from meshd.wire.codec import decode_item, encode_item
from meshd.wire.errors import WireError

JOURNAL_MAGIC = b"meshdjn1"
SNAPSHOT_MAGIC = b"meshdsn1"
_RECORD = struct.Struct(">III")
"""Checksums are zlib's crc32, which the standard library has; crc32c would find no more torn writes."""

_SNAPSHOT = struct.Struct(">8sHQ32s")
_FORMAT = 1
_ENTRY = struct.Struct(">IB")
_KEY = struct.Struct(">B16s")
_ITEM, _FORGOTTEN = 1, 2

Entry = Item | Key
"""An item that now stands, or the key of one that is forgotten."""


class LaterFormatError(ValueError):
    """A file is whole, but in a format that this version does not know."""


class JournalRead(NamedTuple):
    """What a journal holds. ``good``: its size without what a crash cut short, which is ``cut``. ``damaged``: where
    answered records were left out, "" where none were; ``mended``: the file without them."""

    entries: list[Entry]
    good: int = 0
    cut: int = 0
    damaged: str = ""
    mended: bytes = b""


def pack_entries(entries: Iterable[Entry]) -> bytes:
    """Encode entries as one body."""
    parts = []
    for entry in entries:
        if isinstance(entry, Item):
            body, what = encode_item(entry), _ITEM
        else:
            body, what = _KEY.pack(entry.kind, entry.id), _FORGOTTEN
        parts.append(_ENTRY.pack(len(body), what) + body)
    return b"".join(parts)


def unpack_entries(body: bytes) -> Iterator[Entry]:
    """Decode one body. Raises ValueError for anything that pack_entries did not write."""
    offset = 0
    while offset < len(body):
        if offset + _ENTRY.size > len(body):
            raise ValueError("entry header cut short")
        length, what = _ENTRY.unpack_from(body, offset)
        offset += _ENTRY.size
        part = body[offset : offset + length]
        offset += length
        if len(part) != length:
            raise ValueError("entry cut short")
        if what == _ITEM:
            try:
                yield decode_item(part, local=True)
            except WireError as error:
                raise ValueError(f"item: {error.reason}") from None
        elif what == _FORGOTTEN and length == _KEY.size:
            yield Key(*_KEY.unpack(part))
        else:
            raise ValueError(f"entry of unknown sort {what}")


def pack_record(body: bytes) -> bytes:
    """Frame one body as a journal record."""
    head = _RECORD.pack(len(body), zlib.crc32(body), 0)[:8]
    return head + zlib.crc32(head).to_bytes(4, "big") + body


def pack_snapshot(items: Iterable[Item]) -> bytes:
    """Encode a whole snapshot."""
    body = pack_entries(items)
    return _SNAPSHOT.pack(SNAPSHOT_MAGIC, _FORMAT, len(body), hashlib.sha256(body).digest()) + body


def read_snapshot(path: Path) -> list[Entry]:
    """Read a snapshot; a missing one is empty. Raises ValueError where it is damaged, LaterFormatError."""
    if not path.exists():
        return []
    data = path.read_bytes()
    if len(data) < _SNAPSHOT.size:
        raise ValueError("shorter than its header")
    magic, version, length, digest = _SNAPSHOT.unpack_from(data)
    body = data[_SNAPSHOT.size :]
    _check_magic(magic, SNAPSHOT_MAGIC)
    if version != _FORMAT:
        raise LaterFormatError(f"written in format {version}, this version reads {_FORMAT}")
    if len(body) != length or hashlib.sha256(body).digest() != digest:
        raise ValueError("checksum does not match")
    return _entries(body)


def read_journal(path: Path) -> JournalRead:
    """Read all whole records of a journal; a missing one is empty. Raises ValueError or LaterFormatError where it is none."""
    data = path.read_bytes() if path.exists() else b""
    if len(data) < len(JOURNAL_MAGIC) and JOURNAL_MAGIC.startswith(data):
        return JournalRead([])
    offset, damaged = len(JOURNAL_MAGIC), ""
    records: list[tuple[int, int]] = []
    if not data.startswith(JOURNAL_MAGIC):
        _check_magic(data[:offset], JOURNAL_MAGIC, any_record=_next_record(data, offset) < len(data))
        damaged = "damaged at its beginning"
    while offset < len(data):
        end = _record_end(data, offset)
        if end:
            records.append((offset, end))
            offset = end
        elif end is None:
            break
        else:
            damaged = damaged or f"damaged at byte {offset} of {len(data)}"
            offset = _next_record(data, offset + 1)
    entries = [entry for start, end in records for entry in _entries(data[start + _RECORD.size : end])]
    mended = JOURNAL_MAGIC + b"".join(data[start:end] for start, end in records) if damaged else b""
    return JournalRead(entries, offset, len(data) - offset, damaged, mended)


def _record_end(data: bytes, offset: int) -> int | None:
    """Return the end of the record at ``offset``; None where a crash cut it short, 0 where it is damaged."""
    start = offset + _RECORD.size
    if start > len(data) or (not any(data[offset:start]) and not any(data[start:])):
        return None
    length, crc, head_crc = map(int, _RECORD.unpack_from(data, offset))
    if zlib.crc32(data[offset : offset + 8]) != head_crc or length == 0:
        return 0
    end = start + length
    if end <= len(data) and zlib.crc32(data[start:end]) == crc:
        return end
    return None if end >= len(data) else 0


def _next_record(data: bytes, offset: int) -> int:
    """Return the start of the next whole record at or after ``offset``, or the end of ``data``."""
    for at in range(offset, len(data) - _RECORD.size):
        if data[at]:
            continue  # no record is as long as 16 MB, so its length begins with 0
        length, _, head_crc = _RECORD.unpack_from(data, at)
        if length and zlib.crc32(data[at : at + 8]) == head_crc and _record_end(data, at):
            return at
    return len(data)


def _check_magic(magic: bytes, ours: bytes, *, any_record: bool = False) -> None:
    """Raise for a file that does not begin as ours. The last byte of the magic counts the formats."""
    if magic[:-1] == ours[:-1] and magic != ours and magic[-1:].isdigit():
        raise LaterFormatError("written in another format than this version reads")
    if magic != ours and not any_record:
        raise ValueError("not a file of meshd's")


def _entries(body: bytes) -> list[Entry]:
    """Decode a body whose checksum is right."""
    try:
        return list(unpack_entries(body))
    except ValueError as error:
        raise LaterFormatError(f"holds what this version does not know ({error})") from None
