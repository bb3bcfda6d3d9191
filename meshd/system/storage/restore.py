"""At start-up, restores a lost identity or keyring in state_dir from the copy in run_dir (bootcopy.py).

This module also decides whether an empty state_dir is filled from the copy. Once the identity is back,
journal.py restores the journal and the snapshot.
"""

from pathlib import Path
from typing import NamedTuple

from meshd.core.wire import keys
from meshd.errors import ConfigError
from meshd.model import HOST_NETNS, Attachment, Kind, Rank
from meshd.system.storage import files, founding, identity
from meshd.system.storage.bootcopy import RunDirStateCopy, build_store_from_entries, equal_within_one_byte
from meshd.system.storage.journalfiles import LaterFormatError


class RestoreResult(NamedTuple):
    """What ``restore`` has found."""

    problem: str = ""  # why files were restored, or "" if none was
    was_empty: bool = False  # state_dir had neither an identity nor any state


def restore_identity_and_keys(
    state_dir: Path, copy: RunDirStateCopy, seed: Path, boot_id: str
) -> RestoreResult:
    """Restore a damaged or missing identity or keyring. ``seed`` is the operator's keyring file.

    Raises StateError, ConfigError.
    """
    if not identity.is_state_dir_empty(state_dir):
        of_identity = identity.restore(state_dir, copy)
        return RestoreResult(_restore_keyring(state_dir, copy, seed) or of_identity)
    if not (_has_attached_since_boot(copy, boot_id) and _same_cluster(copy, seed)):
        return RestoreResult()
    for name in ("keyring", "identity"):  # identity last, so that the next start retries after a crash
        if kept := copy.read(name):
            files.restore_text(state_dir / name, kept)
    return RestoreResult("it was empty", was_empty=True)


def _has_attached_since_boot(copy: RunDirStateCopy, boot_id: str) -> bool:
    """Return whether the state in ``copy`` is of a cluster member that has attached containers since boot."""
    store = build_store_from_entries(copy.entries() or (), b"")
    member = store.get(Kind.MEMBER, copy.me)
    if store.get(Kind.FORGOTTEN, copy.me) or (member and member.version.counter == Rank.LEFT):
        return False
    return any(
        isinstance(item.body, Attachment)
        and item.body.boot_id == boot_id
        and item.body.netns_cookie != HOST_NETNS
        for item in store.live(Kind.ATTACHMENT)
    )


def _same_cluster(copy: RunDirStateCopy, seed: Path) -> bool:
    """Return whether the operator's keyring file ``seed`` is for the same cluster as the state in ``copy``.

    The cluster is the same if the file yields the same cluster secret, or if the file's primary key is in the
    copy's keyring. Raises ConfigError.
    """
    who = identity.from_boot_copy(copy)
    live = _try_parse_keyring(copy.read("keyring"))
    if who is None:
        return False
    key = keys.parse_keyring(files.read_config_text(seed), str(seed)).primary
    return founding.read_cluster_toml(seed).cluster_secret(key) == who.secret or (
        live is not None and key in live.keys
    )


def _restore_keyring(state_dir: Path, copy: RunDirStateCopy, seed: Path) -> str:
    """Restore a damaged, outdated or missing keyring in state_dir from the copy in run_dir.

    Nothing is restored unless both directories hold the same identity.

    A valid keyring with different keys may have been written on purpose, so it is replaced only if the
    journal has lost data too. A missing keyring is not restored if the operator's keyring file ``seed`` is
    for another cluster, because the operator is then moving this host there.
    """
    path = state_dir / "keyring"
    kept = copy.read("keyring")
    text = files.read(path)
    if (
        text == kept
        or _try_parse_keyring(kept) is None
        or files.read(state_dir / "identity") != copy.read("identity")
    ):
        return ""
    try:
        with files.as_state_errors(state_dir):
            behind = copy.describe_loss(state_dir)
    except LaterFormatError:
        return ""
    if text is None:
        wrong = "missing" if not seed.exists() or _same_cluster(copy, seed) else ""
    elif _try_parse_keyring(text) is None or equal_within_one_byte(text, kept):
        wrong = "damaged"
    else:
        wrong = "older than the last one written" if behind else ""
    if not wrong:
        return ""
    files.restore_text(path, kept)
    return f"its keyring is {wrong}"


def _try_parse_keyring(text: bytes) -> keys.Keyring | None:
    try:
        return keys.parse_keyring(text.decode(errors="replace"), "keyring")
    except ConfigError:
        return None
