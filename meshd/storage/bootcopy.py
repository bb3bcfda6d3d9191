"""A second copy of the state, the identity and the live keyring, in run_dir/state/HOST_ID. It lives as long as the boot, and
so as long as the containers that the state is about. So nothing is lost where the disk's copy is damaged, gone or replaced
by an older one under them.

Each record is written to the disk first, so the disk may be one record ahead, and is behind only where it has lost
something. An older version of meshd writes no copy; then the disk knows of a later start, and is right. A copy that
cannot be written is removed, since an old one would be worse than none."""

import contextlib
import operator
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import structlog

from meshd.errors import StateError
from meshd.model import FIRST_LOCAL_KIND, HostId, Item, Key, Kind
from meshd.state.store import Store
from meshd.storage import files
from meshd.storage.journalfiles import Entry, LaterFormatError, read_journal, read_snapshot

log = structlog.get_logger()

FILES = ("snapshot", "journal")
CHUNK_BYTES = 1 << 20


class BootCopy:
    """The copy of one host's state. All methods block, and raise no error of the file system."""

    def __init__(self, run_dir: Path, me: HostId) -> None:
        self.me = me
        self._all = run_dir / "state"
        self.folder = self._all / me.hex()
        self._fd = -1

    @classmethod
    def left_in(cls, run_dir: Path) -> "BootCopy | None":
        """Return the copy that an earlier daemon has left, whichever host it was."""
        with contextlib.suppress(OSError, ValueError):
            (folder,) = (run_dir / "state").iterdir()
            return cls(run_dir, bytes.fromhex(folder.name))
        return None

    def read(self, name: str) -> bytes:
        """Return one file; b"" where there is none. Earlier versions keep neither identity nor keyring."""
        with contextlib.suppress(OSError):
            return (self.folder / name).read_bytes()
        return b""

    def entries(self) -> list[Entry] | None:
        """Return all that the copy holds, oldest first; None where it is not whole."""
        with contextlib.suppress(OSError, ValueError):
            if (self.folder / "journal").exists():
                return _whole(self.folder)
        return None

    def nearly_equals(self, state_dir: Path) -> bool:
        """Return whether journal and snapshot are the copy's, but for one byte each at most. Then no later version has run
        there, whatever a format number says: it would have recorded its start."""
        with contextlib.suppress(StateError):
            return all(nearly_equal(files.read(state_dir / name) or b"", self.read(name)) for name in FILES)
        return False

    def is_of(self, state_dir: Path) -> bool:
        """Return whether ``state_dir`` surely holds the same host's state. An empty copy says nothing."""
        with contextlib.suppress(OSError, ValueError):
            return self._leads_to(state_dir) and bool(_whole(self.folder))
        return False

    def missed_by(self, state_dir: Path) -> str:
        """Return how ``state_dir`` has lost what the copy holds, "" where it has not. Raises LaterFormatError."""
        if self._leads_to(state_dir) or (kept := self.entries()) is None:
            return ""
        if not any((state_dir / name).exists() for name in FILES):
            return "it is gone"
        try:
            held = _whole(state_dir)
        except LaterFormatError:
            if not self.nearly_equals(state_dir):
                raise
            return "it is damaged (a wrong format number)"
        except ValueError as error:
            return f"it is damaged ({error})"
        later = self._last_start(held) > self._last_start(kept)
        return "" if later or _contents(held) == _contents(kept) else "it is older than what was written last"

    def begin(self, state_dir: Path) -> None:
        """Make the copy equal to ``state_dir``, and go on from there."""
        with self._or_none():
            if not self._leads_to(state_dir):
                shutil.rmtree(self._all, ignore_errors=True)  # of an identity that this host had before, too
                self.folder.mkdir(mode=0o700, parents=True)
                self._take("snapshot", state_dir)
            for name in ("identity", "keyring", "journal"):
                self._take(name, state_dir)

    def keep_ring(self, text: str) -> None:
        """Take a new keyring, or keep none. This may run beside the other methods."""
        try:
            files.write(self.folder / "keyring", text)
        except StateError:
            with contextlib.suppress(OSError):
                (self.folder / "keyring").unlink()

    def append(self, record: bytes) -> None:
        """Add a record that is on disk."""
        if self._fd >= 0:
            with self._or_none():
                if os.write(self._fd, record) != len(record):
                    raise OSError("no room for a record")

    def compacted(self, state_dir: Path) -> None:
        """Copy the files anew after a compaction."""
        if self._fd >= 0:
            with self._or_none():
                for name in FILES:
                    self._take(name, state_dir)

    def close(self) -> None:
        """Close the file; the copy stays."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _take(self, name: str, state_dir: Path) -> None:
        """Copy one file as a whole or not at all. The journal is then open for appending."""
        source, target = state_dir / name, self.folder / name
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

    def _leads_to(self, state_dir: Path) -> bool:
        """Return whether ``state_dir`` has the copy's snapshot, and a journal that begins with the copy's. That is so
        at nearly every start, and needs no decoding."""
        same_snapshot = _begins(state_dir / "snapshot", self.folder / "snapshot", whole=True)
        return same_snapshot and _begins(state_dir / "journal", self.folder / "journal")

    def _last_start(self, entries: Iterable[Entry]) -> int:
        """Return the incarnation of the last start among ``entries``, -1 for none."""
        own = [each for each in entries if isinstance(each, Item) and each.key == Key(Kind.MEMBER, self.me)]
        return max((item.version.incarnation for item in own), default=-1)

    @contextlib.contextmanager
    def _or_none(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            what = "no second copy of the state is kept until the next start"
            log.warning(what, folder=str(self.folder), error=str(error))
            self.close()
            shutil.rmtree(self._all, ignore_errors=True)


def nearly_equal(one: bytes, other: bytes) -> bool:
    """Return whether two files differ in one byte at most."""
    return one == other or (len(one) == len(other) and sum(map(operator.ne, one, other)) == 1)


def _begins(file: Path, beginning: Path, *, whole: bool = False) -> bool:
    """Return whether a file begins with another, or where ``whole`` equals it. Two missing files are equal."""
    if not file.exists() or not beginning.exists():
        return whole and file.exists() == beginning.exists()
    if whole and file.stat().st_size != beginning.stat().st_size:
        return False
    with file.open("rb") as one, beginning.open("rb") as other:
        while expected := other.read(CHUNK_BYTES):
            if one.read(len(expected)) != expected:
                return False
    return True


def _whole(folder: Path) -> list[Entry]:
    """Read both files. Raises ValueError where anything is damaged, LaterFormatError."""
    journal = read_journal(folder / "journal")
    if journal.damaged:
        raise ValueError(f"journal: {journal.damaged}")
    return read_snapshot(folder / "snapshot") + journal.entries


def _contents(entries: Iterable[Entry]) -> tuple[bytes, dict[tuple[int, bytes], Item]]:
    """Return the digest of what the cluster knows, and the items that are this host's alone."""
    store = replay(entries, b"")
    return store.digest, {item.key: item for item in store.everything() if item.kind >= FIRST_LOCAL_KIND}


def replay(entries: Iterable[Entry], secret: bytes) -> Store:
    """Return the store that these entries make, oldest first."""
    store = Store(secret)
    for entry in entries:
        if isinstance(entry, Item):
            store.merge(entry)
        elif entry.kind >= FIRST_LOCAL_KIND:
            store.drop(entry)
    return store
