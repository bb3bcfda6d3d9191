"""Reads, writes and backs up single inputs."""

import contextlib
import grp
import hashlib
import os
import pwd
import secrets
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from meshctl.compose.files import inputmounts, override
from meshctl.compose.model.data import refusal
from meshctl.setup.files import replace_atomically

T = TypeVar("T")

FOLDER_DIGEST = f"{stat.S_IFDIR:o}:{hashlib.sha256().hexdigest()}"


class Entry(msgspec.Struct):
    """A file, folder or symbolic link."""

    mode: int  # as in st_mode, with the type
    content: bytes  # for a link, its target
    uid: int
    gid: int
    user: str = ""  # the name of the uid, if it has one
    group: str = ""
    is_mounted: bool = False  # whether a container sees it
    is_rewritable: bool = False  # whether a container may write to it

    @property
    def is_folder(self) -> bool:
        """Whether this is a folder."""
        return stat.S_ISDIR(self.mode)

    @property
    def digest(self) -> str:
        """A hash of the type and the content."""
        return f"{stat.S_IFMT(self.mode):o}:{hashlib.sha256(self.content).hexdigest()}"

    @property
    def needs_same_ids(self) -> bool:
        """Whether a container's access depends on the numeric owner."""
        private_bits = (self.mode >> 6) & ~self.mode & (stat.S_IROTH | stat.S_IXOTH)
        return self.is_rewritable or (self.is_mounted and bool(private_bits))

    def no_more_open_than(self, other: "Entry") -> "Entry | None":
        """Return ``other`` with only the read permissions that both have, or None if this has no more."""
        mode = self.mode & (other.mode | ~0o055)
        return msgspec.structs.replace(other, mode=mode) if mode != self.mode else None

    def local_owner(self, present: "Entry | None") -> tuple[int, int]:
        """Return the uid and gid for this host's copy. Here, the same numbers may be another person's."""
        if self.needs_same_ids:
            return self.uid, self.gid
        uid = gid = 0
        with contextlib.suppress(KeyError):
            uid = pwd.getpwnam(self.user).pw_uid if self.user else self.uid
        with contextlib.suppress(KeyError):
            gid = grp.getgrnam(self.group).gr_gid if self.group else self.gid
        if present and present.is_folder == self.is_folder:
            is_for_group = (self.mode >> 3) & ~self.mode & (stat.S_IROTH | stat.S_IXOTH)
            return present.uid, gid if is_for_group else present.gid
        return uid, gid


def read(path: Path, folder: Path) -> Entry | None:
    """Read a path if it exists. Symbolic links are followed only outside the project's ``folder``."""
    try:
        status = path.stat(follow_symlinks=folder not in path.parents)
    except (FileNotFoundError, NotADirectoryError):
        return None
    entry = Entry(status.st_mode, b"", status.st_uid, status.st_gid, user_name(status.st_uid))
    if stat.S_ISREG(entry.mode):
        entry.content = path.read_bytes()
        entry.mode &= ~(stat.S_ISUID | stat.S_ISGID)  # the copy may have another owner
    elif stat.S_ISLNK(entry.mode):
        # If the project's folder is itself a link, `..` would lead elsewhere on the other hosts.
        # A deeper link keeps its text, because a container may see it.
        elsewhere = os.path.realpath(os.path.normpath(path.parent / path.readlink()))
        is_ambiguous = path.parent == folder and os.path.exists(path) and elsewhere != os.path.realpath(path)
        entry.content = bytes(inputmounts.resolve(path, folder)) if is_ambiguous else os.readlink(bytes(path))
    with contextlib.suppress(KeyError):
        entry.group = grp.getgrgid(entry.gid).gr_name
    return entry


def read_digest(path: Path, folder: Path) -> str | None:
    """Return the digest of a path if it exists."""
    entry = read(path, folder)
    return entry.digest if entry else None


def write(path: Path, entry: Entry, present: Entry | None) -> None:
    """Make a path equal to an entry. A file or link is replaced atomically. Raises OSError."""
    owner = entry.local_owner(present)
    if entry.is_folder or (present and present.digest == entry.digest):
        if not present or present.digest != entry.digest:
            path.unlink(missing_ok=True)
            path.mkdir(0o700)
        os.chown(path, *owner)
        path.chmod(stat.S_IMODE(entry.mode))
        return
    if present and present.is_folder:
        path.rmdir()  # Docker creates an empty folder in place of a missing file
    draft = path.with_name(f".meshd-{secrets.token_hex(4)}")
    try:
        if stat.S_ISLNK(entry.mode):
            draft.symlink_to(os.fsdecode(entry.content))
            os.lchown(draft, *owner)
        else:
            replace_atomically(draft, entry.content, stat.S_IMODE(entry.mode), owner)
        draft.rename(path)
    finally:
        draft.unlink(missing_ok=True)


def user_name(uid: int) -> str:
    """Return the name of a uid on this host, or "" if it has none."""
    with contextlib.suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return ""


def back_up(project: str, group: str, path: Path, entry: Entry) -> Path:
    """Save a file where only root can read it, and return the copy's path."""
    copy = private_folder(project) / group / path.relative_to("/")
    copy.parent.mkdir(parents=True, exist_ok=True)
    write(copy, entry, None)
    return copy


def read_state(project: str, name: str, decode: Callable[[bytes], T]) -> T | None:
    """Decode a file in the ``private_folder``, unless it is missing. Raises Failed."""
    path = override.inputs_folder(project) / name
    try:
        return decode(path.read_bytes())
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, TypeError, UnicodeError) as error:
        raise refusal(
            f"{path} is damaged: {error}",
            "restore it from a backup, or delete it; this host then no longer knows what it has recorded",
        ) from None


def private_folder(project: str) -> Path:
    """Create and return the folder for a project's state that only root can read."""
    override.create_state_folder()
    folder = override.inputs_folder(project)
    folder.mkdir(0o700, exist_ok=True)
    return folder
