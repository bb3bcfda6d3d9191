"""Finds out whether the cgroup freezer holds a server, as it does in a paused container."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

PROC, CGROUPS = Path("/proc"), Path("/sys/fs/cgroup")


def frozen_cgroup(inodes: Iterable[int]) -> str:
    """Return the frozen cgroup of the processes that have these sockets, or "" if any of them can run."""
    wanted = {f"socket:[{inode}]" for inode in inodes}
    groups = [
        _process_frozen_cgroup(each)
        for each in PROC.glob("[0-9]*")
        if wanted.intersection(_list_process_files(each))
    ]
    return groups[0] if groups and all(groups) else ""


def _list_process_files(process: Path) -> list[str]:
    """Return a process's open files, or [] if it is in another network namespace."""
    found = []
    with suppress(OSError):
        if (process / "ns/net").samefile(PROC / "thread-self/ns/net"):
            for descriptor in (process / "fd").iterdir():
                with suppress(FileNotFoundError):
                    found.append(os.readlink(descriptor))
    return found


def _process_frozen_cgroup(process: Path) -> str:
    """Return the path of a process's cgroup if that is frozen, in cgroup v1 or v2. Otherwise return ""."""
    with suppress(OSError):
        for line in (process / "cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            for used, state, frozen in (
                ("freezer", f"freezer{group}/freezer.state", "FROZEN"),
                ("", f".{group}/cgroup.events", "frozen 1"),
            ):
                with suppress(FileNotFoundError):
                    if controllers == used and frozen in (CGROUPS / state).read_text():
                        return group
    return ""
