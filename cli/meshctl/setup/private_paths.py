"""Gives a command that runs as another user access to parts of a private directory, such as a home."""

import stat
from collections.abc import Iterable
from pathlib import Path

SHOW = """
while [ "$1" != -- ]; do
  cd "$1"
  closed=$1
  mount -t tmpfs -o mode=755,size=1m closed "$1"
  while shift; [ "$1" != / ]; do
    mkdir -p "$1"
    mount --no-canonicalize --rbind ".${1#"$closed"}" "$1"
  done
  shift
done
shift
cd /
"""
"""A shell script fragment that hides each private directory, except for the subtrees that are needed.

The fragment must run under `sh -e` in its own mount namespace. It consumes the script's arguments up to
``--``, which the function ``script_arguments`` builds. It changes into each private directory before it
mounts an empty tmpfs over it, because relative paths then still reach the original contents.
"""


def is_world_readable(path: Path) -> bool:
    """Return whether an unprivileged user can traverse every parent of ``path`` and read it."""
    return _has_world_access(path) and _outermost_private_parent(path) is None


def script_arguments(trees: Iterable[Path]) -> list[str]:
    """Build the arguments for the script ``SHOW`` that make ``trees`` accessible.

    For example, /root/venv gives ["/root", "/root/venv", "/"]: the private parent, its trees, an end marker.
    """
    needed: dict[Path, list[Path]] = {}
    for tree in dict.fromkeys(each.resolve() for each in trees):
        if (closed := _outermost_private_parent(tree)) is not None:
            needed.setdefault(closed, []).append(tree)
    return [str(word) for closed, inside in needed.items() for word in (closed, *inside, "/")]


def _has_world_access(path: Path) -> bool:
    return bool(path.stat().st_mode & (stat.S_IROTH | stat.S_IXOTH))


def _outermost_private_parent(path: Path) -> Path | None:
    """Return the outermost parent of ``path`` that other users cannot traverse, or None."""
    return next((p for p in reversed(path.resolve().parents) if not p.stat().st_mode & stat.S_IXOTH), None)
