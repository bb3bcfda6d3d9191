"""An append-only journal and a snapshot in state_dir, in the format that journalfiles.py describes.

The file ``reserve`` holds disk space, so that deletions can still be recorded when the disk is full.
``journal.replaced`` is the most recent journal that was found damaged.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from meshd.errors import StateError
from meshd.model import Item
from meshd.system.storage.bootcopy import RunDirStateCopy
from meshd.system.storage.files import REPLACED, sync_dir, write_and_keep_open
from meshd.system.storage.identity import WITHOUT_STATE
from meshd.system.storage.journalfiles import (
    JOURNAL_MAGIC,
    Entry,
    JournalReadResult,
    LaterFormatError,
    pack_entries,
    pack_record,
    pack_snapshot,
    read_journal,
    read_snapshot,
)

# The disk space that is set aside so that deletions can be recorded on a full disk. It holds 8,000 deletions
# of 130 bytes each.
RESERVE_BYTES = 1024 * 1024


class Journal:
    """The journal and snapshot of one state_dir. All methods block, so DiskWriter calls them in a thread."""

    def __init__(self, state_dir: Path, copy: RunDirStateCopy | None = None) -> None:
        self._copy = copy
        self.directory = state_dir
        self._path = state_dir / "journal"
        self._snapshot = state_dir / "snapshot"
        self._reserve = state_dir / "reserve"
        self._fd = -1
        self.size = 0
        self._renamed = False  # a new journal is in use, but its directory entry is not durable yet
        self.notes: list[str] = []
        self.found = False
        """Whether ``load`` found a journal or a snapshot, even an empty one."""
        self.had_copy = False
        """Whether ``load`` found the journal's copy in run_dir, from a daemon that got through its start.

        Without that copy, meshd cannot tell whether the state on disk is outdated.
        """
        self.restored = ""
        """Why ``load`` replaced the files on disk with their copies from run_dir, or "" if it did not."""
        self.was_empty = False
        """Whether they were restored because state_dir was empty."""
        self.lost = ""
        """A message that says where ``load`` found damaged journal records, or "" if it found none."""

    def load(self) -> list[Entry]:
        """Return all entries, oldest first, and open the journal for appending.

        Damaged journal records are skipped, and the attribute ``lost`` says where they were. Raises
        StateError if a file cannot be read at all, in which case nothing on disk is changed.
        """
        self._restore_from_boot_copy()
        self.found = self._path.exists() or self._snapshot.exists()
        entries = self._load_snapshot()
        found = self._load_journal(self._path)
        if found.damaged:
            self._put(self._path, found.repaired)
        self._open(len(found.repaired) or found.valid_bytes)
        if self._copy is not None:
            self._copy.begin(self.directory)
        return entries + found.entries

    def _restore_from_boot_copy(self) -> None:
        """If the journal or snapshot on disk has lost data, replace both with their copies from run_dir."""
        if self._copy is None:
            return
        self.had_copy = not self._copy.is_first_start()
        try:
            self.restored = self._copy.describe_loss(self.directory)
        except LaterFormatError as error:
            raise _state_error(self._path, error) from None
        if self.restored:
            for path in (self._snapshot, self._path):
                kept = self._copy.folder / path.name
                if kept.exists():
                    self._put(path, kept.read_bytes())
                else:
                    path.unlink(missing_ok=True)
                # The .prev file is as outdated as the file that was just replaced. Delete it, so that loading
                # cannot fall back to it.
                path.with_suffix(".prev").unlink(missing_ok=True)

    def _put(self, path: Path, data: bytes) -> None:
        """Replace a file with ``data``, keeping the old file under the suffix REPLACED."""
        os.close(write_and_keep_open(path.with_suffix(".tmp"), [data]))
        _hardlink_with_suffix(path, REPLACED)
        path.with_suffix(".tmp").replace(path)
        sync_dir(self.directory)

    def _load_snapshot(self) -> list[Entry]:
        """Read the snapshot. If it is damaged or missing, read the previous snapshot and journal instead."""
        previous = self._snapshot.with_suffix(".prev")
        since = self._path.with_suffix(".prev")
        try:
            if since.exists() and not self._snapshot.exists():
                raise ValueError("missing, although the journal that it was built from exists")
            return read_snapshot(self._snapshot)
        except ValueError as error:
            if isinstance(error, LaterFormatError) or not since.exists():
                raise _state_error(self._snapshot, error) from None
            self.notes.append(
                f"{self._snapshot}: {error}; used {previous.name} and the later journals instead"
            )
        try:
            entries = read_snapshot(previous)
        except ValueError as error:
            raise _state_error(previous, error) from None
        return entries + self._load_journal(since).entries

    def _load_journal(self, path: Path) -> JournalReadResult:
        try:
            found = read_journal(path)
        except ValueError as error:
            raise _state_error(path, error) from None
        if found.torn_bytes:
            self.notes.append(
                f"{path}: the last {found.torn_bytes} bytes were cut short by a crash and have been dropped"
            )
        if found.damaged:
            self.lost = f"{path}: {found.damaged}; all other records were read"
        return found

    def _open(self, good: int) -> None:
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if good < len(JOURNAL_MAGIC):
            os.ftruncate(self._fd, 0)
            os.write(self._fd, JOURNAL_MAGIC)
            good = len(JOURNAL_MAGIC)
        os.ftruncate(self._fd, good)
        os.lseek(self._fd, good, os.SEEK_SET)
        os.fsync(self._fd)
        sync_dir(self.directory)
        self.size = good

    def append(self, entries: Iterable[Entry]) -> None:
        """Append the entries as one atomic journal record, and flush it to disk with fdatasync.

        If the write fails, any partly written bytes are truncated, and OSError is raised. If the truncation
        fails too, as it may on a full disk, it is retried before the next write.
        """
        record = pack_record(pack_entries(entries))
        self._fsync_dir_after_rename()
        self._truncate_failed_write()
        try:
            written = 0
            while written < len(record):
                written += os.write(self._fd, record[written:])
            os.fdatasync(self._fd)
        except OSError:
            with contextlib.suppress(OSError):
                self._truncate_failed_write()
            raise
        self.size += len(record)
        if self._copy is not None:
            self._copy.append(record)

    def _truncate_failed_write(self) -> None:
        """Truncate any bytes that a failed write left after the last record. Raises OSError."""
        if os.lseek(self._fd, 0, os.SEEK_END) != self.size:
            os.ftruncate(self._fd, self.size)
            os.lseek(self._fd, self.size, os.SEEK_SET)

    def compact(self, items: Iterable[Item]) -> None:
        """Write a snapshot of ``items`` and start a new journal. The old files are kept as ``.prev``.

        A crash between any two steps loses nothing: files are replaced atomically, and the old journal stays
        until the snapshot that replaces it is durable. Raises OSError, in which case the old journal remains
        in use.
        """
        os.close(write_and_keep_open(self._snapshot.with_suffix(".tmp"), [pack_snapshot(items)]))
        fd = write_and_keep_open(self._path.with_suffix(".tmp"), [JOURNAL_MAGIC])
        try:
            _hardlink_with_suffix(self._snapshot, ".prev")
            self._snapshot.with_suffix(".tmp").replace(self._snapshot)
            sync_dir(self.directory)
            _hardlink_with_suffix(self._path, ".prev")
            self._path.with_suffix(".tmp").replace(self._path)
        except BaseException:
            os.close(fd)
            raise
        os.close(self._fd)
        self._fd, self.size, self._renamed = fd, len(JOURNAL_MAGIC), True
        with contextlib.suppress(OSError):  # if this fsync fails, the next ``append`` retries it
            self._fsync_dir_after_rename()
        if self._copy is not None:
            self._copy.recopy_after_compaction(self.directory)

    def _fsync_dir_after_rename(self) -> None:
        """Fsync the directory if the journal was just replaced. Raises OSError.

        Otherwise a crash could bring back the old journal.
        """
        if self._renamed:
            sync_dir(self.directory)
            self._renamed = False

    def reserve_space(self) -> None:
        """Reserve disk space for recording deletions. Raises OSError if the disk is full or unwritable."""
        fd = os.open(self._reserve, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(fd, 0, RESERVE_BYTES)
            os.fsync(fd)
        except OSError:
            self.release_reserve()
            raise
        finally:
            os.close(fd)

    def release_reserve(self) -> None:
        """Free the reserved space, so that the next write can use it."""
        self._reserve.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the journal. All appended records are already durable."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        if self._copy is not None:
            self._copy.close()


def _hardlink_with_suffix(path: Path, suffix: str) -> None:
    """Hard-link a file under another suffix, replacing any existing file of that name."""
    if path.exists():
        second = path.with_suffix(".link")
        second.unlink(missing_ok=True)
        os.link(path, second)
        second.replace(path.with_suffix(suffix))


def _state_error(path: Path, error: ValueError) -> StateError:
    later = "run the version of meshd that wrote it, or a later one"
    damaged = (
        "restore the file from a backup, or move it aside: the host then recovers what its peers know. "
        f"{WITHOUT_STATE}"
    )
    hint = later if isinstance(error, LaterFormatError) else damaged
    return StateError(f"{path}: {error}", hint, unchanged=True)
