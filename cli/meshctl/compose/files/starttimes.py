"""Compares files with the time at which a container started, because a program may read them only then."""

from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from meshctl.listing import Record


def has_changed(container: Record, paths: Iterable[Path], *, follow: bool = False) -> bool:
    """Return whether a path was written or replaced after a container started. No program can set a ctime."""
    started = datetime.fromisoformat(container["State"]["StartedAt"])
    since = max(started, datetime.fromisoformat(container["Created"])).timestamp()
    return any(each.stat(follow_symlinks=follow).st_ctime > since for each in paths)


def has_stopped(container: Record) -> bool:
    """Return whether a container has ever stopped, even if it runs again."""
    return datetime.fromisoformat(container["State"]["FinishedAt"]).year > 1
