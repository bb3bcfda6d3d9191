"""Finds out which of a Compose project's folders have files on this host. It reads no file's content."""

import hashlib
import itertools
import os
from collections.abc import Iterable, Iterator

import msgspec
import trio

PLACEHOLDER_FILES = (".gitkeep", ".gitignore", ".keep", "lost+found")  # a folder with only these has no data
ENTRIES_MAX = 2000
TIMEOUT_S = 3.0
_THREAD = trio.CapacityLimiter(1)  # a hanging network file system must not use up the helper's threads


class FolderDigest(msgspec.Struct, frozen=True):
    """Hashes of the names of a folder's files, with their sizes and with their modification times."""

    sizes: str
    times: str


async def describe_folders(paths: Iterable[str]) -> dict[str, FolderDigest | None]:
    """Describe the paths that have files, or may have. The digest is None for a large or closed folder."""
    found: dict[str, FolderDigest | None] = dict.fromkeys(paths)
    with trio.move_on_after(TIMEOUT_S):
        for path in [*found]:
            described = await trio.to_thread.run_sync(
                _describe, path, abandon_on_cancel=True, limiter=_THREAD
            )
            del found[path]
            found |= described
    return found


def _describe(path: str) -> dict[str, FolderDigest | None]:
    if not os.path.exists(path):
        return {}
    try:
        if os.path.isfile(path) and not os.path.getsize(path):  # as after `touch acme.json`
            return {}
        entries = sorted(itertools.islice(_walk(f"{path}/" if os.path.isdir(path) else path), ENTRIES_MAX))
    except (OSError, RecursionError):  # a database closes its folder to other users
        return {path: None}
    if not entries:
        return {}
    sizes = _hash([(name.removeprefix(path), size) for name, size, _ in entries])
    times = _hash([time for _, _, time in entries])
    return {path: FolderDigest(sizes, times) if len(entries) < ENTRIES_MAX else None}


def _walk(path: str) -> Iterator[tuple[str, int, int]]:
    """Yield the path, size and modification time of each file, and each folder's path."""
    if os.path.islink(path) or not os.path.isdir(path):
        found = os.lstat(path)
        yield path, found.st_size, int(found.st_mtime)
        return
    with os.scandir(path) as entries:
        for each in entries:
            if each.name not in PLACEHOLDER_FILES:
                if each.is_dir(follow_symlinks=False):
                    yield each.path, 0, 0
                yield from _walk(each.path)


def _hash(values: object) -> str:
    return hashlib.blake2b(ascii(values).encode(), digest_size=8).hexdigest()
