"""Encodes and decodes the journal and snapshot files.

journal   magic, then records: length (4, big endian), crc32 of the body (4), crc32 of these 8 bytes (4), body
snapshot  magic, format (2), length of the body (8), sha256 of the body (32), body

A body is a sequence of entries. Each entry has a length (4), a type (1) and a payload: either an item to
store or a key to forget. One journal record is one commit, so a crash keeps all of it or none.

An incomplete record at the end of the file, or a tail of zeros, is a write that a crash interrupted. That
commit was never acknowledged, so it is dropped. A damaged record earlier in the file was acknowledged. The
record header has its own checksum so that a damaged length is not mistaken for an interrupted write, which
would drop all later records.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives import hashes

from meshd.core.wire.errors import WireError
from meshd.core.wire.items import decode_stored_item, encode_item
from meshd.model import Item, Key

JOURNAL_MAGIC = b"meshdjn1"
SNAPSHOT_MAGIC = b"meshdsn1"
_RECORD = struct.Struct(">III")
"""A journal record's header: the body's length, the body's CRC, and a CRC of those two fields.

The CRC is zlib's crc32, which is in the standard library and detects torn writes as reliably as crc32c.
"""

_SNAPSHOT = struct.Struct(">8sHQ32s")
_FORMAT = 1
_ENTRY = struct.Struct(">IB")
_KEY = struct.Struct(">B16s")
_ITEM, _FORGOTTEN = 1, 2

Entry = Item | Key
"""One entry of a journal or snapshot: a record to store (Item), or the Key of a record to remove."""


class LaterFormatError(ValueError):
    """A file is intact, but has a format that this version does not know."""


class JournalReadResult(NamedTuple):
    """The result of reading a journal."""

    entries: list[Entry]
    # The journal's size in bytes. If a crash interrupted the write of the last record, that record is not
    # counted.
    valid_bytes: int = 0
    torn_bytes: int = 0  # the bytes at the journal's end that belong to a write interrupted by a crash, or 0
    damaged: str = ""  # a message that says where damaged records were skipped, or "" if there were none
    repaired: bytes = b""  # the journal's contents without the damaged records, or b"" if none is damaged


def pack_entries(entries: Iterable[Entry]) -> bytes:
    """Encode entries as the body of a journal record or snapshot."""
    parts = []
    for entry in entries:
        if isinstance(entry, Item):
            body = encode_item(entry)
            what = _ITEM
        else:
            body = _KEY.pack(entry.kind, entry.id)
            what = _FORGOTTEN
        parts.append(_ENTRY.pack(len(body), what) + body)
    return b"".join(parts)


def unpack_entries(body: bytes) -> Iterator[Entry]:
    """Decode the body of a journal record or snapshot. Raises ValueError if it is malformed."""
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
                yield decode_stored_item(part)
            except WireError as error:
                raise ValueError(f"item: {error.reason}") from None
        elif what == _FORGOTTEN and length == _KEY.size:
            yield Key(*_KEY.unpack(part))
        else:
            raise ValueError(f"entry of unknown type {what}")


def pack_record(body: bytes) -> bytes:
    """Put a header with length and checksums before ``body``, which makes it a journal record."""
    head = _RECORD.pack(len(body), zlib.crc32(body), 0)[:8]
    return head + zlib.crc32(head).to_bytes(4, "big") + body


def _sha256(body: bytes) -> bytes:
    """Hash with OpenSSL, because the daemon's hashlib has only Python's slower code (imports.py)."""
    digest = hashes.Hash(hashes.SHA256())
    digest.update(body)
    return digest.finalize()


def pack_snapshot(items: Iterable[Item]) -> bytes:
    """Encode a whole snapshot."""
    body = pack_entries(items)
    return _SNAPSHOT.pack(SNAPSHOT_MAGIC, _FORMAT, len(body), _sha256(body)) + body


def read_snapshot(path: Path) -> list[Entry]:
    """Read a snapshot; a missing one is empty. Raises ValueError if it is damaged, or LaterFormatError."""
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
    if len(body) != length or _sha256(body) != digest:
        raise ValueError("checksum does not match")
    return _decode_verified_body(body)


def read_journal(path: Path) -> JournalReadResult:
    """Read all intact records of a journal; a missing journal is empty.

    Raises ValueError if the file is not a journal, or LaterFormatError.
    """
    data = path.read_bytes() if path.exists() else b""
    if len(data) < len(JOURNAL_MAGIC) and JOURNAL_MAGIC.startswith(data):
        return JournalReadResult([])
    offset = len(JOURNAL_MAGIC)
    damaged = ""
    records: list[tuple[int, int]] = []
    if not data.startswith(JOURNAL_MAGIC):
        _check_magic(data[:offset], JOURNAL_MAGIC, any_record=_next_intact_offset(data, offset) < len(data))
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
            offset = _next_intact_offset(data, offset + 1)
    entries = [
        entry for start, end in records for entry in _decode_verified_body(data[start + _RECORD.size : end])
    ]
    mended = JOURNAL_MAGIC + b"".join(data[start:end] for start, end in records) if damaged else b""
    return JournalReadResult(entries, offset, len(data) - offset, damaged, mended)


def _record_end(data: bytes, offset: int) -> int | None:
    """Return the offset at which the journal record at ``offset`` ends.

    Return None if a crash truncated the record, and 0 if the record is damaged.
    """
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


def _next_intact_offset(data: bytes, offset: int) -> int:
    """Return the start of the next intact record at or after ``offset``, or else the end of ``data``."""
    for at in range(offset, len(data) - _RECORD.size):
        if data[at]:
            continue  # no record starts here: records are under 16 MB, so their first byte is 0
        length, _, head_crc = _RECORD.unpack_from(data, at)
        if length and zlib.crc32(data[at : at + 8]) == head_crc and _record_end(data, at):
            return at
    return len(data)


def _check_magic(magic: bytes, ours: bytes, *, any_record: bool = False) -> None:
    """Check a file's magic bytes against the expected bytes ``ours``, whose last byte is the format version.

    Raises LaterFormatError if only the version differs. Any other difference raises ValueError, unless
    ``any_record`` is true. That argument says that the file has a valid journal record, so only its first
    bytes are damaged.
    """
    if magic[:-1] == ours[:-1] and magic != ours and magic[-1:].isdigit():
        raise LaterFormatError("written in a format that this version cannot read")
    if magic != ours and not any_record:
        raise ValueError("not a meshd file")


def _decode_verified_body(body: bytes) -> list[Entry]:
    """Decode a body whose checksum is valid. Raises LaterFormatError if it cannot be decoded."""
    try:
        return list(unpack_entries(body))
    except ValueError as error:
        raise LaterFormatError(f"contains data that this version does not recognise ({error})") from None
