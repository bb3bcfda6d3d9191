"""The layout of a roll: the hosts and records that stay after an expulsion.

A roll must fit in one record, so it holds short hashes of keys and records. They are keyed with the roll's
random salt, so that an attacker cannot prepare a collision before the expulsion.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshd.config import ITEM_MAX_BYTES
from meshd.core.wire.pack import pack
from meshd.core.wire.proofs import unsigned_content
from meshd.model import ID_BYTES, KINDS, HostId, Item, Kind, Roll, Version

MARK_BYTES = 12
HOST_BYTES = ID_BYTES + 2 * MARK_BYTES
ROOM_BYTES = ITEM_MAX_BYTES - 512  # space for a Roll's ``after``, ``hosts`` and ``records`` together


class HostPublicKeys(NamedTuple):
    """A host's public host key and signing key, or the hashes of both."""

    key: bytes
    signer: bytes


class RollIndex:
    """A roll, unpacked for look-ups."""

    def __init__(self, roll: Roll) -> None:
        self._salt = roll.salt
        self.replaces = set(_split_into_chunks(roll.after, ID_BYTES))
        self.hosts = {
            entry[:ID_BYTES]: HostPublicKeys(entry[ID_BYTES:-MARK_BYTES], entry[-MARK_BYTES:])
            for entry in _split_into_chunks(roll.hosts, HOST_BYTES)
        }
        self._signers = {keys.signer for keys in self.hosts.values()}
        self._records = set(_split_into_chunks(roll.records, MARK_BYTES))

    def has_key(self, host: HostId, key: bytes) -> bool:
        """Return whether the roll lists this host with this host key."""
        return host in self.hosts and self.hosts[host].key == _salted_hash(self._salt, key)

    def has_signer(self, signer: bytes) -> bool:
        """Return whether this is the signing key of a listed host."""
        return _salted_hash(self._salt, signer) in self._signers

    def has_record(self, item: Item) -> bool:
        """Return whether the roll lists this version of a record."""
        return _salted_hash(self._salt, unsigned_content(item)) in self._records


def build_roll(
    expelled: HostId,
    salt: bytes,
    after: Iterable[bytes],
    hosts: Mapping[HostId, HostPublicKeys],
    records: list[Item],
) -> Roll | None:
    """Build an unsigned roll, or return None if it would not fit in a record.

    If space is short, tombstones are left out. At worst, that brings back a deleted network or name. Kinds
    with ``vital_tombstones`` are left out last, because reviving a deleted policy rule is a security risk.
    """
    replaced = b"".join(sorted(after))
    entries = b"".join(
        host + _salted_hash(salt, key) + _salted_hash(salt, signer)
        for host, (key, signer) in sorted(hosts.items())
    )
    room = (ROOM_BYTES - len(replaced) - len(entries)) // MARK_BYTES
    if room < sum(not item.dead for item in records):
        return None
    fitting = sorted(records, key=lambda item: (item.dead, not KINDS[item.kind].vital_tombstones))[:room]
    return Roll(
        expelled,
        salt,
        replaced,
        entries,
        b"".join(_salted_hash(salt, unsigned_content(item)) for item in fitting),
    )


def roll_id(roll: Roll) -> bytes:
    """Return a roll's id: a hash that does not depend on the signature."""
    fields = [roll.expelled, roll.salt, roll.after, roll.hosts, roll.records]
    return hashlib.blake2b(pack(fields), digest_size=ID_BYTES, person=b"meshd roll").digest()


def roll_item(roll: Roll, writer: HostId) -> Item:
    """Return the record of a roll."""
    return Item(Kind.ROLL, roll_id(roll), Version(0, 0, writer), roll)


def text_to_sign(cluster: bytes, expelled: HostId, roll: bytes) -> bytes:
    """Return the text that the operator signs for the roll with this id."""
    return b"meshd/1 roll" + cluster + expelled + roll


def _salted_hash(salt: bytes, value: bytes) -> bytes:
    return hashlib.blake2b(value, digest_size=MARK_BYTES, key=salt).digest()


def _split_into_chunks(packed: bytes, size: int) -> list[bytes]:
    return [packed[at : at + size] for at in range(0, len(packed), size)]
