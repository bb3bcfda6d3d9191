"""Looks at this host's files and folders."""

import contextlib
import os
from pathlib import PurePath

PLACEHOLDER_FILES = (".gitkeep", ".gitignore", ".keep", "lost+found")  # a folder with only these has no data


def has_files(path: object) -> bool:
    """Return whether a path on this host is a file, or a folder that has files or may have."""
    try:
        with os.scandir(str(path)) as entries:
            return any(each.name not in PLACEHOLDER_FILES for each in entries)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def is_empty_file(path: object) -> bool:
    """Return whether a path is a file without content, as `touch` makes one for a service to fill."""
    return os.path.isfile(str(path)) and not os.path.getsize(str(path))


def exists(path: object) -> bool:
    """Return whether a path exists on this host, or may exist in a folder that this user cannot read."""
    return os.path.exists(str(path)) or has_files(path)


def moved(path: str, old: str, new: str) -> str:
    """Return where a path is once the folder ``old`` has become ``new``."""
    return str(new / PurePath(path).relative_to(old)) if old and PurePath(path).is_relative_to(old) else path


def modified_ms(path: object) -> int:
    """Return a path's modification time, or 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        return max(os.stat(str(path)).st_mtime_ns // 1_000_000, 1)
    return 0
