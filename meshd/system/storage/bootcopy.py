"""The boot copy: a second copy of the state, the identity and the keyring, in run_dir/state/HOST_ID.

The copy lasts until the next reboot, and therefore as long as the containers that the state describes.
Nothing is lost if the files on disk are damaged, deleted or replaced by older ones while those containers
run.

Each journal record is written to disk first, and then to the copy. The disk may therefore be one record ahead
of the copy, and is behind only if it has lost data. Older versions of meshd write no copy. If such a version
has run since the copy was made, the journal on disk shows a later daemon start than the copy does, and the
disk wins. A copy that cannot be written is removed, because a stale copy would be worse than none.
"""

import contextlib
import operator
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import structlog

from meshd.core.state.store import Store
from meshd.errors import StateError
from meshd.model import FIRST_LOCAL_KIND, HostId, Item, Key, Kind
from meshd.system.storage import files
from meshd.system.storage.journalfiles import Entry, LaterFormatError, read_journal, read_snapshot

log = structlog.get_logger()

FILES = ("snapshot", "journal")
# This file exists until a daemon has completed its start in this boot. A start that fails leaves a copy too.
FIRST_START = "first-start"
CHUNK_BYTES = 1 << 20


class RunDirStateCopy:
    """The copy of one host's state files in run_dir, which lasts until reboot.

    All methods block, and none raises file system errors.
    """

    def __init__(self, run_dir: Path, me: HostId) -> None:
        self.me = me
        self._root = run_dir / "state"
        self.folder = self._root / me.hex()
        self._fd = -1

    @classmethod
    def find_in(cls, run_dir: Path) -> "RunDirStateCopy | None":
        """Return the copy of the state that an earlier daemon left in ``run_dir``, or None."""
        with contextlib.suppress(OSError, ValueError):
            (folder,) = (run_dir / "state").iterdir()
            return cls(run_dir, bytes.fromhex(folder.name))
        return None

    def read(self, name: str) -> bytes:
        """Return a file's contents, or b"" if it is missing.

        Copies written by earlier versions contain neither the identity nor the keyring.
        """
        with contextlib.suppress(OSError):
            return (self.folder / name).read_bytes()
        return b""

    def entries(self) -> list[Entry] | None:
        """Return the entries of the copied snapshot and journal, oldest first.

        Return None if the copy is missing or damaged.
        """
        with contextlib.suppress(OSError, ValueError):
            if (self.folder / "journal").exists():
                return _read_undamaged_entries(self.folder)
        return None

    def matches_within_one_byte(self, state_dir: Path) -> bool:
        """Return whether the journal and snapshot on disk each differ from their copy by at most a byte.

        If so, an unknown format number in ``state_dir`` is a corrupted byte and not a newer format. A later
        version of meshd would have changed more than one byte, because every start appends to the journal.
        """
        with contextlib.suppress(StateError):
            return all(
                equal_within_one_byte(files.read(state_dir / name) or b"", self.read(name)) for name in FILES
            )
        return False

    def is_copy_of(self, state_dir: Path) -> bool:
        """Return whether ``state_dir`` has all the records that the copy in run_dir has.

        Return False if the copy has no records.
        """
        with contextlib.suppress(OSError, ValueError):
            return self._is_prefix_of(state_dir) and bool(_read_undamaged_entries(self.folder))
        return False

    def describe_loss(self, state_dir: Path) -> str:
        """If ``state_dir`` has lost data that the copy in run_dir still has, describe the loss. Otherwise "".

        Raises LaterFormatError.
        """
        if self._is_prefix_of(state_dir) or (kept := self.entries()) is None:
            return ""
        if not any((state_dir / name).exists() for name in FILES):
            return "it is missing"
        try:
            held = _read_undamaged_entries(state_dir)
        except LaterFormatError:
            if not self.matches_within_one_byte(state_dir):
                raise
            return "it is damaged (a wrong format number)"
        except ValueError as error:
            return f"it is damaged ({error})"
        current = self._last_incarnation(held) > self._last_incarnation(kept) or _digest_and_local_records(
            held
        ) == _digest_and_local_records(kept)
        return "" if current else "it is older than the last state written"

    def is_first_start(self) -> bool:
        """Return whether no daemon has called ``end_first_start`` since the copy was lost, as in a reboot."""
        return not (self.folder / "journal").exists() or (self.folder / FIRST_START).exists()

    def end_first_start(self) -> None:
        """Record that later starts in this boot need not suspect a restored disk."""
        with contextlib.suppress(OSError):
            (self.folder / FIRST_START).unlink()

    def begin(self, state_dir: Path) -> None:
        """Update the copy in run_dir from ``state_dir``, and open the copied journal for appending."""
        with self._disable_on_error():
            is_first_start = self.is_first_start()
            if not self._is_prefix_of(state_dir):
                shutil.rmtree(self._root, ignore_errors=True)  # also removes the copy of an earlier identity
                self.folder.mkdir(mode=0o700, parents=True)
                self._copy_file("snapshot", state_dir)
            if is_first_start:
                (self.folder / FIRST_START).touch(mode=0o600)
            for name in ("identity", "keyring", "journal"):
                self._copy_file(name, state_dir)

    def save_keyring(self, text: str) -> None:
        """Save a new keyring in the copy in run_dir. If that fails, delete the outdated keyring there.

        This method may run concurrently with the other methods.
        """
        try:
            files.write(self.folder / "keyring", text)
        except StateError:
            with contextlib.suppress(OSError):
                (self.folder / "keyring").unlink()

    def append(self, record: bytes) -> None:
        """Append a record to the copied journal. The record must already be in the journal on disk."""
        if self._fd >= 0:
            with self._disable_on_error():
                if os.write(self._fd, record) != len(record):
                    raise OSError("no room for a record")

    def recopy_after_compaction(self, state_dir: Path) -> None:
        """Copy the snapshot and the journal from ``state_dir`` again, after a compaction."""
        if self._fd >= 0:
            with self._disable_on_error():
                for name in FILES:
                    self._copy_file(name, state_dir)

    def close(self) -> None:
        """Close the journal file, leaving the copy in place."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _copy_file(self, name: str, state_dir: Path) -> None:
        """Copy one file atomically. If it is the journal, also open it for appending."""
        source = state_dir / name
        target = self.folder / name
        if not source.exists():
            target.unlink(missing_ok=True)
            return
        draft = target.with_suffix(".tmp")
        draft.touch(mode=0o600)
        shutil.copyfile(source, draft)
        draft.replace(target)
        if name == "journal":
            self.close()
            self._fd = os.open(target, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)

    def _is_prefix_of(self, state_dir: Path) -> bool:
        """Return whether ``state_dir`` equals the copy, apart from records appended to its journal.

        This is true at nearly every start, and can be checked without decoding any record.
        """
        same_snapshot = _starts_with(state_dir / "snapshot", self.folder / "snapshot", whole=True)
        return same_snapshot and _starts_with(state_dir / "journal", self.folder / "journal")

    def _last_incarnation(self, entries: Iterable[Entry]) -> int:
        """Return the highest incarnation of this host in ``entries``, or -1 if there is none.

        Each start of the daemon raises the incarnation, so a higher one means a later start.
        """
        own = [each for each in entries if isinstance(each, Item) and each.key == Key(Kind.MEMBER, self.me)]
        return max((item.version.incarnation for item in own), default=-1)

    @contextlib.contextmanager
    def _disable_on_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            what = "no second copy of the state is kept until the next start"
            log.warning(what, folder=str(self.folder), error=str(error))
            self.close()
            shutil.rmtree(self._root, ignore_errors=True)


def equal_within_one_byte(one: bytes, other: bytes) -> bool:
    """Return whether two files differ in one byte at most."""
    return one == other or (len(one) == len(other) and sum(map(operator.ne, one, other)) == 1)


def _starts_with(file: Path, beginning: Path, *, whole: bool = False) -> bool:
    """Return whether ``file`` starts with the contents of ``beginning``.

    If ``whole`` is true, the files must be equal, and two missing files count as equal.
    """
    if not file.exists() or not beginning.exists():
        return whole and file.exists() == beginning.exists()
    if whole and file.stat().st_size != beginning.stat().st_size:
        return False
    with file.open("rb") as one, beginning.open("rb") as other:
        while expected := other.read(CHUNK_BYTES):
            if one.read(len(expected)) != expected:
                return False
    return True


def _read_undamaged_entries(folder: Path) -> list[Entry]:
    """Read the snapshot and the journal. Raises ValueError if either is damaged, or LaterFormatError."""
    journal = read_journal(folder / "journal")
    if journal.damaged:
        raise ValueError(f"journal: {journal.damaged}")
    return read_snapshot(folder / "snapshot") + journal.entries


def _digest_and_local_records(entries: Iterable[Entry]) -> tuple[bytes, dict[tuple[int, bytes], Item]]:
    """Return the digest of the cluster-wide records in ``entries``, and the host-local records by key."""
    store = build_store_from_entries(entries, b"")
    return store.digest, {item.key: item for item in store.everything() if item.kind >= FIRST_LOCAL_KIND}


def build_store_from_entries(entries: Iterable[Entry], secret: bytes) -> Store:
    """Build a store by applying ``entries``, which must be ordered oldest first."""
    store = Store(secret)
    for entry in entries:
        if isinstance(entry, Item):
            store.merge(entry)
        elif entry.kind >= FIRST_LOCAL_KIND:
            store.drop(entry)
    return store
