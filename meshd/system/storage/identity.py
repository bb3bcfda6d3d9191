"""This host's identity: 128 random bits in state_dir/identity, bound to the machine that generated them.

The id is not derived from machine-id or DMI, because copies of an image often share those. A hash of
machine-id is stored beside the id, so that a cloned disk is detected and gets a new identity. The clone's
state is moved aside, because the addresses that the original owns must not be allocated twice. Clones that
keep the same machine-id are detected by hosts/duplicate_id.py.
"""

import contextlib
import fcntl
import hashlib
import json
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from meshd.errors import StateError
from meshd.model import ID_BYTES, HostId
from meshd.system.storage import files
from meshd.system.storage.bootcopy import RunDirStateCopy, equal_within_one_byte

_FORMAT = 1
_STATE = ("journal", "journal.prev", "snapshot", "snapshot.prev")
_SECRET_BYTES = 32  # length of the cluster secret (cluster_secret in wire/keys.py)
KEY_BYTES = 32
WITHOUT_STATE = (
    "Containers running on this host keep their network. Objects known only to this host lose their names. "
    "A network known only to this host is lost if it has no container here, unless it is a bridge network"
)
RESTORE = (
    "restore it from a backup; if there is none, move the whole state_dir aside, and the host joins as a "
    f"new host. {WITHOUT_STATE}"
)


class _LaterFormatError(StateError):
    """The identity file has a format that this version does not know."""


class Identity(msgspec.Struct, frozen=True):
    """This host's id and secrets."""

    host: HostId
    secret: bytes  # the cluster secret, the same on all hosts, with which the digest of the records is keyed
    key: bytes  # this host's private key (wire/hostkeys.py)
    cloned: bool = False  # the state on disk belonged to another machine, and was moved aside
    new: bool = False  # the identity was just created, so no address has been allocated under it yet


def lock_state_dir(state_dir: Path) -> int:
    """Create state_dir if necessary, lock it, and return the descriptor that holds the lock.

    Raises StateError if state_dir is not writable or another daemon has locked it.
    """
    with files.as_state_errors(state_dir):
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(state_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise StateError(
            f"{state_dir}: another meshd is using this state_dir",
            "stop the other meshd first, or give this one its own state_dir and run_dir",
            unchanged=True,
        ) from None
    return fd


def load_or_create(
    state_dir: Path, secret: bytes, entropy: Callable[[int], bytes], machine_id: str, *, copied: bool = False
) -> Identity:
    """Read this host's identity, or create one.

    ``secret`` is the cluster secret. It is stored at the first start and never changes afterwards. If
    ``copied`` is true, the existing state is treated as a clone of another host's, even if its machine-id
    matches this machine.

    Raises StateError if the identity is damaged, or if there is a journal but no identity. Creating a new id
    in those cases would make peers see two hosts at this address.
    """
    path = state_dir / "identity"
    machine = hashlib.sha256(b"meshd/1 machine" + machine_id.encode()).hexdigest()[:32]
    cloned = False
    text = files.read(path)
    if text is not None:
        found, bound = _parse(path, text)
        if bound == machine and not copied:
            if not found.key:  # an earlier version, which gave hosts no private key, wrote the file
                found = msgspec.structs.replace(found, key=entropy(KEY_BYTES))
                _write(path, found, machine)
            return found
        cloned, secret = True, found.secret  # a clone stays in the original's cluster
        _move_foreign_state_aside(state_dir)
    elif left := [name for name in _STATE if (state_dir / name).exists()]:
        raise StateError(f"{path}: missing, but {left[0]} exists", RESTORE, unchanged=True)
    made = Identity(entropy(ID_BYTES), secret, entropy(KEY_BYTES), cloned=cloned, new=True)
    _write(path, made, machine)
    return made


def is_state_dir_empty(state_dir: Path) -> bool:
    """Return whether state_dir has neither an identity nor any state. Raises StateError."""
    with files.as_state_errors(state_dir):
        return not any((state_dir / name).exists() for name in ("identity", *_STATE))


def state_dir_fingerprint(state_dir: Path) -> int:
    """Return a number that changes when state_dir is unpacked from an archive or copied, or 0 on an error.

    The identity file then gets another inode, or loses the nanoseconds of its modification time. A restored
    disk image keeps both.
    """
    with contextlib.suppress(OSError):
        found = (state_dir / "identity").stat()
        return (found.st_mtime_ns + found.st_ino) % (1 << 63)
    return 0


def from_boot_copy(copy: RunDirStateCopy) -> Identity | None:
    """Return the identity from the copy in run_dir, or None if it is missing or unreadable."""
    with contextlib.suppress(StateError):
        return _parse(copy.folder, copy.read("identity"))[0]
    return None


def restore(state_dir: Path, copy: RunDirStateCopy) -> str:
    """If the identity in ``state_dir`` is damaged or missing, restore it from the copy in run_dir.

    Return a description of the problem, or "" if there was none. Raises StateError.
    """
    path = state_dir / "identity"
    kept = copy.read("identity")
    text = files.read(path)
    if not kept or text == kept or (text is not None and not _is_damaged(path, text, copy)):
        return ""
    files.restore_text(path, kept)
    return f"its identity is {'missing' if text is None else 'damaged'}"


def _is_damaged(path: Path, text: bytes, copy: RunDirStateCopy) -> bool:
    """Return whether an identity file is damaged, given that it differs from its copy in run_dir.

    A file with one wrong digit still parses, and looks like another host's identity. Such a file counts as
    damaged if the journal in the same directory matches the journal's copy, and so is this host's. Raises
    StateError if the file has a later format.
    """
    try:
        _, machine = _parse(path, text)
    except StateError as error:
        later = isinstance(error, _LaterFormatError)
        if later and not (
            equal_within_one_byte(text, copy.read("identity")) and copy.matches_within_one_byte(path.parent)
        ):
            raise
        return True
    # An empty machine-id hash is not damage. ``mark_as_cloned`` empties the hash on purpose, so that the next
    # start creates a new identity.
    return bool(machine) and copy.is_copy_of(path.parent)


def mark_as_cloned(state_dir: Path) -> None:
    """Erase the machine-id hash in the identity file, so that the next start creates a new identity.

    That start treats the existing state as cloned from another machine, and moves it aside. Raises
    StateError.
    """
    path = state_dir / "identity"
    text = files.read(path)
    if text is not None:
        _write(path, _parse(path, text)[0], "")


def _write(path: Path, who: Identity, machine: str) -> None:
    document = {"format": _FORMAT, "host": who.host.hex(), "secret": who.secret.hex(), "machine": machine}
    document["key"] = who.key.hex()  # earlier versions do not know the private key's field, and ignore it
    files.write(path, json.dumps(document, indent=1) + "\n")


def _parse(path: Path, text: bytes) -> tuple[Identity, str]:
    """Parse an identity file into the identity and the hash of its machine-id. Raises StateError."""
    try:
        data = json.loads(text)
        version = data["format"]
        if version == _FORMAT:
            host, secret, key = (bytes.fromhex(data.get(field, "")) for field in ("host", "secret", "key"))
            found = Identity(host, secret, key)
            sizes = len(found.host), len(found.secret), len(found.key) or KEY_BYTES
            if sizes == (ID_BYTES, _SECRET_BYTES, KEY_BYTES):
                return found, str(data["machine"])
    except (ValueError, KeyError, TypeError, RecursionError):
        version = _FORMAT
    if version != _FORMAT:
        what = f"{path}: written in format {version!r}, this version reads {_FORMAT}"
        raise _LaterFormatError(
            what, "run the version of meshd that wrote it, or a later one", unchanged=True
        )
    raise StateError(f"{path}: not a valid identity file", RESTORE, unchanged=True)


def _move_foreign_state_aside(state_dir: Path) -> None:
    """Move another machine's state into a new subdirectory.

    The identity is moved last, so that after a crash halfway the next start still detects the clone.
    """
    number = 1
    while (aside := state_dir / f"cloned-{number}").exists():
        number += 1
    with files.as_state_errors(aside):
        aside.mkdir(mode=0o700)
        for name in (*_STATE, "identity"):
            if (state_dir / name).exists():
                (state_dir / name).replace(aside / name)
