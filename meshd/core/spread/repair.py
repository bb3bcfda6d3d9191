"""Anti-entropy: how two hosts whose digests differ find and exchange the difference.

They compare bucket hashes, then the stamps (key and version) in the buckets that differ, and then send the
records. Small differences use datagrams, and large ones a stream. The functions here only compute the
messages to send.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from meshd.core.state.store import Store
from meshd.messages import BUCKET_HASH_BYTES, Buckets, Stamp, Stamps, Want
from meshd.model import Item, Key

HASHES_PER_MESSAGE = 8192 // BUCKET_HASH_BYTES


def bucket_hash_messages(store: Store, count: int) -> list[Buckets]:
    """Anti-entropy step 1: return this host's hashes of ``count`` buckets, in as few messages as possible."""
    hashes = store.digests.hashes(count)
    size = HASHES_PER_MESSAGE * BUCKET_HASH_BYTES
    return [
        Buckets(count=count, first=offset // BUCKET_HASH_BYTES, hashes=hashes[offset : offset + size])
        for offset in range(0, len(hashes), size)
    ]


def differing_buckets(store: Store, theirs: Buckets) -> list[int]:
    """Return the numbers of the buckets whose hash in a peer's message differs from this host's hash."""
    width = BUCKET_HASH_BYTES
    own_hashes = store.digests.hashes(theirs.count)[theirs.first * width :]
    differing = []
    for number in range(min(len(own_hashes), len(theirs.hashes)) // width):
        span = slice(number * width, (number + 1) * width)
        if theirs.hashes[span] != own_hashes[span]:
            differing.append(theirs.first + number)
    return differing


def _stored_records(store: Store, keys: Iterable[Key]) -> Iterator[Item]:
    return filter(None, map(store.lookup, keys))


def record_versions_in_buckets(store: Store, buckets: Iterable[int], count: int) -> list[Stamp]:
    """Return the stamp (key and version) of every record in ``buckets``."""
    items = _stored_records(store, store.digests.keys_in_buckets(buckets, count))
    return [Stamp(item.kind, item.id, item.version) for item in items]


def record_version_messages(store: Store, buckets: Iterable[int], count: int, limit: int) -> Iterator[Stamps]:
    """Anti-entropy step 2: yield messages with the keys and versions of the records in ``buckets``.

    A message lists at most ``limit`` records, unless a single bucket has more.
    """
    page_buckets: list[int] = []
    page_stamps: list[Stamp] = []
    for bucket in buckets:
        stamps = record_versions_in_buckets(store, [bucket], count)
        if page_buckets and (len(page_stamps) + len(stamps) > limit or len(page_buckets) >= limit):
            yield Stamps(count=count, buckets=tuple(page_buckets), stamps=tuple(page_stamps))
            page_buckets = []
            page_stamps = []
        page_buckets.append(bucket)
        page_stamps += stamps
    if page_buckets:
        yield Stamps(count=count, buckets=tuple(page_buckets), stamps=tuple(page_stamps))


def stamp_messages_if_few(
    store: Store, buckets: Sequence[int], count: int, *, most_buckets: int, limit: int
) -> list[Stamps] | None:
    """Return messages with the keys and versions in ``buckets``, or None if there are too many for UDP.

    The limits are checked first, so that a peer with little state cannot make this host list all its records.
    """
    if len(buckets) > most_buckets:
        return None
    for bucket in buckets:
        first_keys = list(islice(store.digests.keys_in_buckets([bucket], count), limit + 1))
        if len(first_keys) > limit:
            return None
    return list(record_version_messages(store, buckets, count, limit))


def records_to_exchange(store: Store, theirs: Stamps) -> tuple[list[Item], list[Key]]:
    """Anti-entropy step 3: return the records that the sender needs, and the keys of those this host needs.

    A host needs a record if it lacks it or has an older version.
    """
    records_to_send: list[Item] = []
    keys_to_request: list[Key] = []
    listed_keys: set[Key] = set()
    for stamp in theirs.stamps:
        key = Key(stamp.kind, stamp.id)
        listed_keys.add(key)
        stored = store.lookup(key)
        if stored is None or stored.version < stamp.version:
            keys_to_request.append(key)
        elif stored.version > stamp.version:
            records_to_send.append(stored)
    buckets = dict.fromkeys(bucket for bucket in theirs.buckets if bucket < theirs.count)
    unlisted_keys = (
        key for key in store.digests.keys_in_buckets(buckets, theirs.count) if key not in listed_keys
    )
    records_to_send += _stored_records(store, unlisted_keys)
    return records_to_send, keys_to_request


def requested_records(store: Store, want: Want) -> list[Item]:
    """Return the records that a peer requested, as far as this host has them."""
    return [*_stored_records(store, map(Key._make, want.keys))]
