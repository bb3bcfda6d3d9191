"""Writes the journal for many tasks, on a thread of its own, and copes with a disk that refuses."""

import contextlib
import errno
from collections.abc import Callable, Iterable

import structlog
import trio

from meshd.errors import Unavailable
from meshd.model import Item, Key
from meshd.runtime.worker import Worker
from meshd.storage.journal import Journal
from meshd.storage.journalfiles import Entry

log = structlog.get_logger()

NOTES_GATHER_S = 0.1  # what peers sent is written together, and once it has been passed on
JOURNAL_MAX_BYTES = 8 * 1024 * 1024  # above, a snapshot is written and the journal starts anew


class DiskWriter:
    """Commits from many tasks, written together: one fdatasync serves all that waited for it. A full disk refuses
    commits that take or make anything. Releases are written into the reserve (Journal.keep_reserve), until that can be
    kept again. ``trouble``: why the disk refuses now, "" where it does not."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._worker = Worker("meshd-disk")
        self.trouble = ""
        self._notes: dict[Key, Entry] = {}
        self._waiters: list[_Waiter] = []
        self._wake = trio.Event()
        self._awaited = trio.Event()
        self._ended = False
        self._compact_above = JOURNAL_MAX_BYTES

    @property
    def bytes(self) -> int:
        """The journal's size, without the snapshot."""
        return self._journal.size

    async def commit(self, entries: Iterable[Entry], then: Callable[[], None] = lambda: None) -> None:
        """Return when ``entries`` are on disk and ``then`` was called. Raises Unavailable, with nothing written, when
        the disk refuses or the daemon stops. ``then`` must not fail. It is called in the order of the file, before
        anything else is written, so that memory holds exactly what a restart would read."""
        waiter = _Waiter(list(entries), then)
        self._waiters.append(waiter)
        self._wake.set()
        self._awaited.set()
        if not self._ended:
            await waiter.done.wait()
        if waiter.error is not None:
            raise Unavailable(
                f"the state could not be written to disk: {waiter.error.strerror}; nothing was changed",
                f"free space on, or repair, the file system of {self._journal.directory}",
            ) from waiter.error
        if not waiter.written:
            raise Unavailable("this daemon is stopping; nothing was changed", "try again once it runs")

    def note(self, entry: Entry) -> None:
        """Write ``entry`` with the next commit or soon. It can be learnt again from peers. Only the last entry of a key
        is kept, so that a disk that refuses for hours takes no more memory than the store does."""
        key = entry.key if isinstance(entry, Item) else entry
        self._notes.pop(key, None)
        self._notes[key] = entry
        self._wake.set()

    def compact_soon(self) -> None:
        """Replace the journal by a snapshot: it holds an item that was withdrawn from the store."""
        self._compact_above = -1
        self._wake.set()

    def keep_reserve(self) -> None:
        """Allocate the reserve at the start; without room for it the disk counts as full. Blocks."""
        try:
            self._journal.keep_reserve()
        except OSError as error:
            self.trouble = error.strerror or str(error)

    def look_again(self) -> None:
        """Try a disk that refused again, though nobody has anything to write."""
        if self.trouble:
            self._wake.set()

    async def run(self, everything: Callable[[], Iterable[Item]]) -> None:
        """Write what comes, for ever. ``everything`` returns all items when the journal has grown too long. At the end
        those who still wait are woken, since they are shielded from being cancelled (Cluster.commit)."""
        try:
            while True:
                await self._wake.wait()
                with trio.move_on_after(NOTES_GATHER_S):
                    await self._awaited.wait()
                self._wake, self._awaited = trio.Event(), trio.Event()
                with trio.CancelScope(shield=True):
                    await self._write()
                if self._journal.size > self._compact_above:
                    await self._compact(list(everything()))
        finally:
            self._ended = True
            for waiter in self._waiters:
                waiter.done.set()

    async def _compact(self, items: list[Item]) -> None:
        self._compact_above = JOURNAL_MAX_BYTES  # first, since ``compact_soon`` may be called meanwhile
        try:
            await self._worker.run(self._journal.compact, items)
        except OSError as refused:  # the journal goes on growing, and nothing is lost
            self._compact_above = self._journal.size + JOURNAL_MAX_BYTES // 8
            log.warning("the journal could not be compacted", error=refused.strerror)

    async def _write(self) -> None:
        waiters, self._waiters = self._waiters, []
        try:
            await self._write_for(waiters)
        finally:
            for waiter in waiters:
                waiter.done.set()

    async def _write_for(self, waiters: list["_Waiter"]) -> None:
        noted, self._notes = self._notes, {}
        batch = [entry for waiter in waiters for entry in waiter.entries]
        error: OSError | None = None
        try:
            if self.trouble:
                await self._worker.run(self._journal.keep_reserve)
            if noted or batch:
                await self._worker.run(self._journal.append, [*noted.values(), *batch])
            self.trouble = ""
        except OSError as refused:
            error = refused
            self.trouble = refused.strerror or str(refused)
            self._notes = noted | self._notes
        written = waiters if error is None else await self._write_releases(waiters, error)
        for waiter in waiters:
            waiter.written = waiter in written
            waiter.error = None if waiter.written else error
            if waiter.written:
                waiter.then()

    async def _write_releases(self, waiters: list["_Waiter"], error: OSError) -> list["_Waiter"]:
        """Write only the releases to a full disk, and return their waiters."""
        releases = [waiter for waiter in waiters if waiter.gives_up]
        if not releases or error.errno not in _FULL:
            return []
        entries = [entry for waiter in releases for entry in waiter.entries]
        try:
            await self._worker.run(self._journal.spend_reserve)
            await self._worker.run(self._journal.append, entries)
        except OSError:
            return []
        return releases

    async def flush(self) -> None:
        """Return when all notes are on disk or were refused: the daemon is stopping."""
        with contextlib.suppress(Unavailable):
            await self.commit(())


_FULL = (errno.ENOSPC, errno.EDQUOT)


class _Waiter:
    """One commit. ``gives_up``: it only releases things. ``error``: why the disk refused it."""

    def __init__(self, entries: list[Entry], then: Callable[[], None]) -> None:
        self.gives_up = bool(entries) and all(isinstance(each, Key) or each.dead for each in entries)
        self.entries = entries
        self.then = then
        self.done = trio.Event()
        self.written = False
        self.error: OSError | None = None
