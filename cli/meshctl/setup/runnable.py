"""Checks that meshd.service, which is unprivileged and sandboxed, can run a Python installation.

`make install` runs this file with the chosen interpreter before it creates the virtual environment. So it
imports only the standard library and its sibling private_paths.py.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from meshctl.setup.private_paths import is_world_readable

HOMES = ("/home", "/root", "/run/user")  # the directories that ProtectHome= hides from meshd.service
TEMPORARY = ("/tmp", "/var/tmp")  # noqa: S108 (hidden by PrivateTmp=)
MAX_SYMLINKS = 40  # the most symlinks that the kernel follows in one path


def interpreter_files() -> list[Path]:
    """Return the running interpreter and a file of its standard library."""
    return [Path(sys.executable), Path(os.__file__)]


def obstacle(*files: Path, sandboxed: bool = True) -> str:
    """Say why meshd.service cannot use one of ``files``; return "" if it can use all of them.

    Set ``sandboxed`` if systemd runs the daemon, in which case temporary directories are hidden too.
    """
    hidden = [Path(folder) for folder in (*HOMES, *(TEMPORARY if sandboxed else ()))]
    for file in filter(Path.exists, files):
        for path in _symlink_chain(file):
            for folder in hidden:
                if path.is_relative_to(folder) or path.parent.resolve().is_relative_to(folder.resolve()):
                    return f"{path} is in {folder}, which the unit cannot see"
            if not is_world_readable(path.parent) or not (path.is_symlink() or is_world_readable(path)):
                return f"{path} is not accessible to other users"
    return ""


def _symlink_chain(path: Path) -> Iterator[Path]:
    """Yield ``path`` and every symlink target on the way to the real file."""
    for _ in range(MAX_SYMLINKS):
        yield path
        if not path.is_symlink():
            return
        path = Path(os.path.normpath(path.parent.resolve() / path.readlink()))


if __name__ == "__main__":
    print(obstacle(*interpreter_files()))
