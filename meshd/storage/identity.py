"""Who this host is: 128 random bits in state_dir/identity, bound to the machine on which they were made.

The id is not derived from machine-id or DMI, which are often equal on copies of an image (weave #2427, kubeadm #31). A hash
of machine-id stands beside it, so that a copied disk is noticed and gets an identity of its own. Its state is set aside,
since what the original owns must not be given away twice. Copies with the same machine-id are noticed by hosts/twins.py."""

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
from meshd.storage import files
from meshd.storage.bootcopy import BootCopy, nearly_equal

_FORMAT = 1
_STATE = ("journal", "journal.prev", "snapshot", "snapshot.prev")
_SECRET_BYTES = 32  # wire/keys.py, cluster_secret
KEY_BYTES = 32
WITHOUT_STATE = (
    "Containers that run here keep their network. What only this host knew loses its name. A network that only this host "
    "knew is lost if it has no container here, unless it is a bridge network"
)
RESTORE = f"restore it from a backup; without it, move the whole state_dir aside: the host joins as a new one. {WITHOUT_STATE}"


class Identity(msgspec.Struct, frozen=True):
    """This host's id, the secret that keys the digest of the cluster's state, the same on all hosts, and the private half
    of the host's own ``key`` (wire/hostkeys.py). ``cloned``: the state was another machine's and was set aside. ``new``:
    made just now, so nothing was given away under it yet."""

    host: HostId
    secret: bytes
    key: bytes
    cloned: bool = False
    new: bool = False


def lock(state_dir: Path) -> int:
    """Make state_dir if need be and lock it. Return the descriptor that holds the lock. Raises StateError where it
    cannot be written or another daemon has it."""
    with files.refusals(state_dir):
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(state_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise StateError(
            f"{state_dir}: another meshd runs on this state_dir; this one changed nothing",
            "stop it first, or give this one a state_dir and run_dir of its own",
        ) from None
    return fd


def load(
    state_dir: Path, secret: bytes, entropy: Callable[[int], bytes], machine_id: str, *, copied: bool = False
) -> Identity:
    """Read the identity, or make one. ``secret`` is kept at the first start and never changes afterwards. ``copied``:
    what is there is another host's, whatever it is bound to. Raises StateError for a damaged file, and for a journal
    without identity: under another id this host would be two hosts to its peers, the old one at its own address."""
    path = state_dir / "identity"
    machine = hashlib.sha256(b"meshd/1 machine" + machine_id.encode()).hexdigest()[:32]
    cloned = False
    text = files.read(path)
    if text is not None:
        found, bound = _parse(path, text)
        if bound == machine and not copied:
            if not found.key:  # written by a version whose hosts had none
                found = msgspec.structs.replace(found, key=entropy(KEY_BYTES))
                _write(path, found, machine)
            return found
        cloned, secret = True, found.secret  # a clone's cluster is the original's
        _set_aside(state_dir)
    elif left := [name for name in _STATE if (state_dir / name).exists()]:
        raise StateError(f"{path}: missing, but {left[0]} is there; nothing was changed", RESTORE)
    made = Identity(entropy(ID_BYTES), secret, entropy(KEY_BYTES), cloned=cloned, new=True)
    _write(path, made, machine)
    return made


def is_empty(state_dir: Path) -> bool:
    """Return whether state_dir has neither an identity nor any state. Raises StateError."""
    with files.refusals(state_dir):
        return not any((state_dir / name).exists() for name in ("identity", *_STATE))


def kept_in(copy: BootCopy) -> Identity | None:
    """Return the identity of the boot's copy; None where it has none that this version reads."""
    with contextlib.suppress(StateError):
        return _parse(copy.folder, copy.read("identity"))[0]
    return None


def restore(state_dir: Path, copy: BootCopy) -> str:
    """Put back an identity that is damaged or gone, from the boot's copy. Return what was wrong, "" where nothing was.
    Raises StateError."""
    path, kept = state_dir / "identity", copy.read("identity")
    text = files.read(path)
    if not kept or text == kept or (text is not None and not _is_damaged(path, text, copy)):
        return ""
    files.put_back(path, kept)
    return f"its identity is {'gone' if text is None else 'damaged'}"


def _is_damaged(path: Path, text: bytes, copy: BootCopy) -> bool:
    """Judge an identity that is not the copy's. One with a wrong digit reads well, and only the journal beside it tells that
    it is not another host's. Raises StateError for a later format."""
    try:
        _, machine = _parse(path, text)
    except StateError as error:
        later = error.hint != RESTORE
        if later and not (nearly_equal(text, copy.read("identity")) and copy.nearly_equals(path.parent)):
            raise
        return True
    return bool(machine) and copy.is_of(path.parent)  # without a machine it was disowned


def disown(state_dir: Path) -> None:
    """Bind the identity to no machine, so that the next start takes it for another host's. Raises StateError."""
    path = state_dir / "identity"
    text = files.read(path)
    if text is not None:
        _write(path, _parse(path, text)[0], "")


def _write(path: Path, who: Identity, machine: str) -> None:
    document = {"format": _FORMAT, "host": who.host.hex(), "secret": who.secret.hex(), "machine": machine}
    document["key"] = who.key.hex()  # last: earlier versions ignore what they do not know
    files.write(path, json.dumps(document, indent=1) + "\n")


def _parse(path: Path, text: bytes) -> tuple[Identity, str]:
    """Return an identity and the hash of its machine. Raises StateError."""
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
        what = f"{path}: written in format {version!r}, this version reads {_FORMAT}; nothing was changed"
        raise StateError(what, "run the version of meshd that wrote it, or a later one")
    raise StateError(f"{path}: does not read as an identity; nothing was changed", RESTORE)


def _set_aside(state_dir: Path) -> None:
    """Move another machine's state into a folder of its own. The identity goes last, so that after a crash half way it
    is still found to be another machine's."""
    number = 1
    while (aside := state_dir / f"cloned-{number}").exists():
        number += 1
    with files.refusals(aside):
        aside.mkdir(mode=0o700)
        for name in (*_STATE, "identity"):
            if (state_dir / name).exists():
                (state_dir / name).replace(aside / name)
