"""Writes the journal on a dedicated thread, batching commits and handling a full or failing disk."""

import contextlib
import errno
from collections.abc import Callable, Iterable

import structlog
import trio

from meshd.errors import Unavailable
from meshd.model import Item, Key
from meshd.system.agent.worker import Worker
from meshd.system.storage.journal import Journal
from meshd.system.storage.journalfiles import Entry

log = structlog.get_logger()

# Records received from peers are written after this delay, so that gossip can forward them first and several
# can share one write.
NOTES_GATHER_S = 0.1
JOURNAL_MAX_BYTES = 8 * 1024 * 1024  # above this, a snapshot is written and the journal is restarted


class DiskWriter:
    """Batches commits from many tasks, so that they share one fdatasync.

    On a full disk, only commits that delete records succeed. They use disk space that was set aside for them
    (Journal.reserve_space). Other commits fail until that space can be set aside again.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._worker = Worker("meshd-disk")
        self.trouble = ""  # the current write error, or "" if the disk works
        self._deferred: dict[Key, Entry] = {}
        self._waiters: list[_PendingCommit] = []
        self._wake = trio.Event()
        self._awaited = trio.Event()
        self._ended = False
        self._compact_above = JOURNAL_MAX_BYTES

    @property
    def bytes(self) -> int:
        """The journal's size, without the snapshot."""
        return self._journal.size

    async def commit(self, entries: Iterable[Entry], then: Callable[[], None] = lambda: None) -> None:
        """Write ``entries`` to the journal, and call the function ``then`` once they are on disk.

        ``then`` must not fail. Callbacks run in journal order and before the next write, so that memory holds
        exactly the state that a restart would read.

        Raises Unavailable, with nothing written, if the write fails or the daemon is stopping.
        """
        waiter = _PendingCommit(list(entries), then)
        self._waiters.append(waiter)
        self._wake.set()
        self._awaited.set()
        if not self._ended:
            await waiter.done.wait()
        if waiter.error is not None:
            raise Unavailable(
                f"the state could not be written to disk: {waiter.error.strerror}",
                f"free space on, or repair, the file system of {self._journal.directory}",
                unchanged=True,
            ) from waiter.error
        if not waiter.written:
            raise Unavailable("this daemon is stopping", "try again once it is running", unchanged=True)

    def write_later(self, entry: Entry) -> None:
        """Queue a journal entry without waiting for the write. Use it for records that peers can resend.

        Only the latest entry for each record is kept, so the queue grows no larger than the store even if the
        disk fails for hours.
        """
        key = entry.key if isinstance(entry, Item) else entry
        self._deferred.pop(key, None)
        self._deferred[key] = entry
        self._wake.set()

    def compact_soon(self) -> None:
        """Replace the journal with a snapshot soon, to erase records that an expulsion has withdrawn."""
        self._compact_above = -1
        self._wake.set()

    def reserve_space(self) -> None:
        """Set aside disk space, so that records can be deleted on a full disk. Blocks; call at start-up.

        If the space cannot be set aside, the error is stored in ``trouble``.
        """
        try:
            self._journal.reserve_space()
        except OSError as error:
            self.trouble = error.strerror or str(error)

    def recheck(self) -> None:
        """If the last write failed, test the disk again, even if there is nothing to write."""
        if self.trouble:
            self._wake.set()

    async def run(self, everything: Callable[[], Iterable[Item]]) -> None:
        """Write queued journal entries until cancelled.

        ``everything`` returns all records, for the snapshot that replaces a long journal. On exit, this
        method wakes all tasks that wait in ``commit``, because they cannot be cancelled (writer.py).
        """
        try:
            while True:
                await self._wake.wait()
                with trio.move_on_after(NOTES_GATHER_S):
                    await self._awaited.wait()
                self._wake, self._awaited = trio.Event(), trio.Event()
                with trio.CancelScope(shield=True):
                    await self._write_pending_batch()
                if self._journal.size > self._compact_above:
                    await self._compact_journal(list(everything()))
        finally:
            self._ended = True
            for waiter in self._waiters:
                waiter.done.set()

    async def _compact_journal(self, items: list[Item]) -> None:
        # Reset the size limit before the write, during which ``compact_soon`` may lower it again.
        self._compact_above = JOURNAL_MAX_BYTES
        try:
            await self._worker.run(self._journal.compact, items)
        except OSError as refused:  # the journal keeps growing, and nothing is lost
            self._compact_above = self._journal.size + JOURNAL_MAX_BYTES // 8
            log.warning("the journal could not be compacted", error=refused.strerror)

    async def _write_pending_batch(self) -> None:
        waiters = [*self._waiters]
        noted = self._deferred
        self._deferred = {}
        batch = [entry for waiter in waiters for entry in waiter.entries]
        error: OSError | None = None
        try:
            if self.trouble:
                await self._worker.run(self._journal.reserve_space)
            if noted or batch:
                await self._worker.run(self._journal.append, [*noted.values(), *batch])
            self.trouble = ""
        except OSError as refused:
            error = refused
            self.trouble = refused.strerror or str(refused)
            self._deferred = noted | self._deferred
        written = waiters if error is None else await self._write_deletions_to_reserve(waiters, error)
        for waiter in waiters:
            waiter.written = waiter in written
            waiter.error = None if waiter.written else error
            if waiter.written:
                waiter.then()
            waiter.done.set()
        # Remove the waiters last, so that ``run`` still wakes them if an exception occurs above.
        del self._waiters[: len(waiters)]

    async def _write_deletions_to_reserve(
        self, waiters: list["_PendingCommit"], error: OSError
    ) -> list["_PendingCommit"]:
        """On a full disk, write commits that only delete records to the reserved space, and return them."""
        releases = [waiter for waiter in waiters if waiter.only_deletes]
        if not releases or error.errno not in _FULL:
            return []
        entries = [entry for waiter in releases for entry in waiter.entries]
        try:
            await self._worker.run(self._journal.release_reserve)
            await self._worker.run(self._journal.append, entries)
        except OSError:
            return []
        return releases

    async def flush(self) -> None:
        """Wait until all queued entries are written or have failed. Called at shutdown."""
        with contextlib.suppress(Unavailable):
            await self.commit(())


_FULL = (errno.ENOSPC, errno.EDQUOT)


class _PendingCommit:
    def __init__(self, entries: list[Entry], then: Callable[[], None]) -> None:
        # True if the commit only deletes records, so that it may use the reserved space on a full disk.
        self.only_deletes = bool(entries) and all(isinstance(each, Key) or each.dead for each in entries)
        self.entries = entries
        self.then = then
        self.done = trio.Event()
        self.written = False
        self.error: OSError | None = None
