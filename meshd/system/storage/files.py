"""Reads and writes whole files: the operator's configuration files and the files in state_dir.

Errors carry a hint for the operator. Appending to the journal is done in journal.py.
"""

import contextlib
import errno
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from meshd.errors import ConfigError, StateError
from meshd.text import decode

# The size limit for files that the operator edits, enough for 10,000 seed addresses. A longer file is
# probably the wrong file, and would be slow to parse.
OPERATORS_MAX_BYTES = 256 * 1024
REPLACED = ".replaced"  # suffix of a damaged or outdated file that is kept for inspection
FULL = "free up space on its file system, then start meshd again"
NOT_OURS = "make the daemon's user the owner of state_dir and its contents, as the systemd unit does"
NO_FOLDER = "state_dir is a file, not a directory: move the file away, or set [host] state_dir"
HINTS: dict[int, str] = {
    errno.EACCES: NOT_OURS,
    errno.EPERM: NOT_OURS,
    errno.ENOSPC: FULL,
    errno.EDQUOT: FULL,
    errno.EROFS: "state_dir must be on a writable file system",
    errno.EISDIR: "there is a directory where meshd expects a file: move the directory away",
    errno.EEXIST: NO_FOLDER,
    errno.ENOTDIR: NO_FOLDER,
    errno.EIO: "the disk reports an I/O error: check dmesg, and replace or repair the disk",
}


@contextlib.contextmanager
def as_state_errors(path: Path) -> Iterator[None]:
    """Convert an OSError into a StateError with the file name, the system's message and a hint.

    ``path`` is reported if the OSError names no file.
    """
    try:
        yield
    except OSError as error:
        what = f"{error.filename or path}: cannot be used: {error.strerror or error}"
        raise StateError(what, HINTS.get(error.errno or 0, "")) from None


def read(path: Path) -> bytes | None:
    """Return a file's contents, or None if it does not exist. Raises StateError."""
    with as_state_errors(path):
        try:
            return path.read_bytes()
        except FileNotFoundError:
            return None


def read_config_text(path: Path) -> str:
    """Return the text of a file that the operator edits, in any Unicode encoding. Raises ConfigError."""
    try:
        with path.open("rb") as file:
            raw = file.read(OPERATORS_MAX_BYTES + 1)
        if len(raw) <= OPERATORS_MAX_BYTES:
            return decode(raw)
        what = f"larger than {OPERATORS_MAX_BYTES // 1024} KiB"
        hint = "check that this is the right file"
    except FileNotFoundError:
        what = "no such file"
        hint = "run: meshctl init (first host) or meshctl join TOKEN"
    except ValueError as error:
        what = str(error)
        hint = "save the file as UTF-8: an editor may have chosen another encoding"
    except OSError as error:
        what = f"cannot be read: {error.strerror}"
        hint = "" if isinstance(error, IsADirectoryError) else "the daemon's user must be able to read it"
    raise ConfigError(f"{path}: {what}", hint)


def write(path: Path, text: str) -> None:
    """Atomically replace the file at ``path`` with ``text``, using mode 0600. Raises StateError."""
    with as_state_errors(path):
        replace(path, [text.encode()])


def replace(path: Path, pieces: Iterable[bytes]) -> None:
    """Atomically replace the file at ``path`` with ``pieces``, using mode 0600. Raises OSError."""
    temporary = path.with_name(f"{path.name}.tmp")
    os.close(write_and_keep_open(temporary, pieces))
    temporary.replace(path)
    sync_dir(path.parent)


def restore_text(path: Path, kept: bytes) -> None:
    """Overwrite a text file with the contents ``kept``, saving the old file as *.replaced.

    Raises StateError.
    """
    if (text := read(path)) is not None:
        write(path.with_suffix(REPLACED), text.decode(errors="replace"))
    write(path, kept.decode(errors="replace"))


def write_and_keep_open(path: Path, pieces: Iterable[bytes]) -> int:
    """Write and fsync a file, and return its descriptor, positioned at the end. Raises OSError."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        for piece in pieces:
            view = memoryview(piece)
            while view:
                view = view[os.write(fd, view) :]
        os.fsync(fd)
    except BaseException:
        os.close(fd)
        path.unlink(missing_ok=True)  # free the space, in case the disk is full
        raise
    return fd


def sync_dir(path: Path) -> None:
    """Flush a directory's entries to disk. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
