"""Anti-entropy over TCP: exchanges all differences between two stores, in pages and without a size limit.

By comparison, the bulk sync of Docker's networkdb stops at 20 MB.

After the stream's handshake, the opener (O) and the responder (R) send these messages:
  O: SyncOpen              R: SyncOpen            (the larger bucket count is used)
  O: Buckets... Done       R: Stamps... Done      (what R holds in the buckets that differ)
  O: News... Want... Done  R: News... Done        (each now holds the union)
If the digests in SyncOpen are equal, the opener sends no Buckets, and so only Done messages follow.
This module does no I/O: agent/streams.py or the simulator delivers the messages.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from meshd.config import STREAM_RECORD_BYTES
from meshd.core.spread import repair
from meshd.core.state.store import Store
from meshd.core.wire.codec import encode_item
from meshd.core.wire.errors import WireError
from meshd.messages import Buckets, Done, Message, News, Stamps, SyncOpen, Want
from meshd.model import HostId, Item, Key, Kind

_STAMPS_PER_PAGE = 256
_KEYS_PER_WANT = 512
_PAGE_BYTES = 2 * STREAM_RECORD_BYTES
_ITEMS_PER_PAGE = 256
_ORDER: dict[int, int] = {Kind.ROLL: 0, Kind.ADMISSION: 1, Kind.FORGOTTEN: 2}

MergeRecords = Callable[[Iterable[Item], HostId], None]
"""Merges the records of one received message into the node."""


class SyncSession:
    """One host's side of an anti-entropy exchange over TCP. ``finished`` is set once it is complete."""

    def __init__(self, store: Store, peer: HostId, merge_records: MergeRecords) -> None:
        self._store = store
        self._peer = peer
        self._merge_records = merge_records
        self._is_opener = False
        self._phase = "open"
        # The numbers of the digest buckets that differ; a dict, so that repeated numbers take no memory.
        self._differing_buckets: dict[int, None] = {}
        # Remember how many digest buckets this host reports to the peer, because the number may grow during
        # the sync.
        self._own_bucket_count = store.digests.count
        self._bucket_count = 1
        self._records_to_send: dict[Key, Item] = {}
        self._keys_to_request: dict[Key, None] = {}
        self.received = 0
        self.finished = False

    def open(self) -> list[Message]:
        """Return the first messages to send. Only the host that opened the connection calls this."""
        self._is_opener = True
        return [self._opening_message()]

    def _opening_message(self) -> SyncOpen:
        return SyncOpen(buckets=self._own_bucket_count, digest=self._store.digest)

    def receive(self, message: Message) -> Iterator[Message]:
        """Process one message and yield the answers. Raises WireError if it is out of order."""
        match self._phase, message:
            case "open", SyncOpen():
                self._bucket_count = max(self._own_bucket_count, message.buckets)
                if self._bucket_count & (self._bucket_count - 1):  # not a power of two
                    raise WireError("bucket-count")
                if self._is_opener:
                    self._phase = "stamps"
                    if message.digest != self._store.digest:
                        yield from repair.bucket_hash_messages(self._store, self._bucket_count)
                    yield Done()
                else:
                    self._phase = "buckets"
                    yield self._opening_message()
            case "buckets", Buckets() if message.count == self._bucket_count:
                self._differing_buckets |= dict.fromkeys(repair.differing_buckets(self._store, message))
            case "buckets", Done():
                self._phase = "items"
                yield from repair.record_version_messages(
                    self._store, self._differing_buckets, self._bucket_count, _STAMPS_PER_PAGE
                )
                yield Done()
            case "stamps", Stamps() if message.count == self._bucket_count:
                records, keys = repair.records_to_exchange(self._store, message)
                self._records_to_send |= {item.key: item for item in records}
                self._keys_to_request |= dict.fromkeys(keys)
            case "stamps", Done():
                self._phase = "items"
                yield from paginate_records(self._records_to_send.values())
                yield from record_request_messages(tuple(self._keys_to_request))
                yield Done()
            case "items", News():
                self.received += len(message.items)
                self._merge_records(message.items, self._peer)
            case "items", Want() if not self._is_opener:
                self._records_to_send |= {
                    item.key: item for item in repair.requested_records(self._store, message)
                }
            case "items", Done():
                self.finished = True
                if not self._is_opener:
                    yield from paginate_records(self._records_to_send.values())
                    yield Done()
            case _:
                raise WireError("out-of-turn")


def paginate_records(items: Iterable[Item]) -> Iterator[News]:
    """Split records into News messages of about _PAGE_BYTES each.

    Rolls, admissions and removals of hosts go first, because they determine which other records are valid.
    """
    page: list[Item] = []
    size = 0
    for item in sorted(items, key=lambda item: _ORDER.get(item.kind, len(_ORDER))):
        length = len(encode_item(item))
        if page and (size + length > _PAGE_BYTES or len(page) >= _ITEMS_PER_PAGE):
            yield News(items=tuple(page))
            page = []
            size = 0
        page.append(item)
        size += length
    if page:
        yield News(items=tuple(page))


def record_request_messages(keys: Sequence[Key], max_keys: int = _KEYS_PER_WANT) -> Iterator[Want]:
    """Ask for the records with these keys, at most ``max_keys`` in each message."""
    for start in range(0, len(keys), max_keys):
        yield Want(keys=tuple(keys[start : start + max_keys]))
