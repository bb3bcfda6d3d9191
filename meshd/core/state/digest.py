"""The digest of all replicated state, maintained incrementally.

Each record contributes a keyed hash of its key and version. The digest is the sum of these hashes modulo
2**128, and each bucket has such a sum too. A sum is independent of order, and an update costs one subtraction
and one addition.

The hash key is a cluster secret, so outsiders cannot construct collisions. It is never rotated, because a
rotation would make the digests of all hosts differ.
"""

import hashlib
import struct
from collections.abc import Iterable, Iterator

from meshd.messages import BUCKET_HASH_BYTES, DIGEST_BYTES, MAX_BUCKETS
from meshd.model import Key, Version

# Buckets hold 8 to 16 records on average, so that one bucket's keys and versions fit in a datagram.
BUCKET_ITEMS = 8
# While the number of buckets is being doubled, each ``put`` splits this many buckets, at 20 us each.
SPLITS_A_PUT = 2

_MODULUS = 1 << (8 * DIGEST_BYTES)
_BUCKET_MASK = (1 << (8 * BUCKET_HASH_BYTES)) - 1
_STAMP = struct.Struct(">BQQ")


class _Bucket:
    """The record keys in one bucket, and the sum of the records' hashes."""

    __slots__ = ("keys", "sum")

    def __init__(self) -> None:
        self.sum = 0
        self.keys: dict[Key, None] = {}  # a dict, because a set's order varies between processes


def bucket_of(key: Key, count: int) -> int:
    """Return the bucket (0..count-1) of ``key``. ``count`` must be a power of two.

    Ids are uniformly distributed, so their first bits serve as the hash. Halving ``count`` merges adjacent
    buckets.
    """
    return int.from_bytes(key.id[:4], "big") >> (33 - count.bit_length())


class DigestTable:
    """The sum of all records' hashes, and a sum per bucket.

    The table grows by splitting a few buckets with each ``put``, because splitting all at once would block
    the event loop for 0.1 s at 100,000 records. It keeps its old size until all buckets are split.
    """

    def __init__(self, secret: bytes) -> None:
        """Create an empty table. ``secret`` has up to 64 bytes and must be the same on all hosts."""
        self._hasher = hashlib.blake2b(key=secret, digest_size=DIGEST_BYTES)
        self._hashes: dict[Key, int] = {}
        self._root = 0
        self.count = 1  # the number of buckets: a power of two that grows with the number of records
        self._buckets = [_Bucket()]
        # The buckets being built while their number is doubled: two for each bucket split so far.
        self._next_buckets: list[_Bucket] = []

    def __len__(self) -> int:
        return len(self._hashes)

    @property
    def root(self) -> bytes:
        """The 16-byte digest of all records."""
        return self._root.to_bytes(DIGEST_BYTES, "big")

    def put(self, key: Key, version: Version) -> None:
        """Add ``key`` at ``version`` to the digest, replacing its previous version."""
        hasher = self._hasher.copy()
        hasher.update(_STAMP.pack(key.kind, version.incarnation, version.counter))
        hasher.update(key.id)
        hasher.update(version.writer)
        value = int.from_bytes(hasher.digest(), "big")
        delta = value - self._hashes.get(key, 0)
        self._hashes[key] = value
        self._root = (self._root + delta) % _MODULUS
        for bucket in self._buckets_for(key):
            bucket.sum = (bucket.sum + delta) % _MODULUS
            bucket.keys[key] = None
        if self._next_buckets or len(self._hashes) > 2 * BUCKET_ITEMS * self.count:
            self._grow()

    def remove(self, key: Key) -> None:
        """Remove ``key`` from the digest, if it is present."""
        value = self._hashes.pop(key, None)
        if value is None:
            return
        self._root = (self._root - value) % _MODULUS
        for bucket in self._buckets_for(key):
            bucket.sum = (bucket.sum - value) % _MODULUS
            bucket.keys.pop(key, None)

    def _buckets_for(self, key: Key) -> Iterator[_Bucket]:
        """Yield the bucket of a record's ``key``, and also its future bucket if the current one is split.

        Buckets are split in two, a few at a time, while their number is being doubled.
        """
        yield self._buckets[bucket_of(key, self.count)]
        if self._next_buckets and (index := bucket_of(key, 2 * self.count)) < len(self._next_buckets):
            yield self._next_buckets[index]

    def _grow(self) -> None:
        """Split the next SPLITS_A_PUT buckets, and switch to the larger table after the last one."""
        if self.count >= MAX_BUCKETS:
            return
        first = len(self._next_buckets) // 2
        for bucket in self._buckets[first : first + SPLITS_A_PUT]:
            self._next_buckets += self._split(bucket)
        if len(self._next_buckets) == 2 * self.count:
            self.count *= 2
            self._buckets = self._next_buckets
            self._next_buckets = []

    def _split(self, bucket: _Bucket) -> tuple[_Bucket, _Bucket]:
        halves = _Bucket(), _Bucket()
        for key in bucket.keys:
            half = halves[bucket_of(key, 2 * self.count) & 1]
            half.sum = (half.sum + self._hashes[key]) % _MODULUS
            half.keys[key] = None
        return halves

    def hashes(self, count: int) -> bytes:
        """Return ``count`` bucket hashes of 8 bytes each, concatenated. ``count`` is any power of two."""
        if count <= self.count:
            step = self.count // count
            own = [bucket.sum for bucket in self._buckets]
            sums = own if step == 1 else [sum(own[i : i + step]) for i in range(0, self.count, step)]
        else:
            sums = [0] * count
            for key, value in self._hashes.items():
                sums[bucket_of(key, count)] += value
        return b"".join((value & _BUCKET_MASK).to_bytes(BUCKET_HASH_BYTES, "big") for value in sums)

    def keys_in_buckets(self, buckets: Iterable[int], count: int) -> Iterator[Key]:
        """Yield the keys of the records in ``buckets``.

        The bucket numbers assume a total of ``count`` buckets.
        """
        for bucket in buckets:
            if count <= self.count:
                step = self.count // count
                for own in range(bucket * step, (bucket + 1) * step):
                    yield from self._buckets[own].keys
            else:
                own = bucket // (count // self.count)
                yield from (key for key in self._buckets[own].keys if bucket_of(key, count) == bucket)
