"""Compares a container's mounts with the time at which it started, where no digest says what it has read."""

import contextlib
import io
import subprocess
import tarfile
from collections.abc import Iterable, Mapping
from datetime import datetime
from pathlib import Path

from meshctl.compose.files.inputmounts import InputMount
from meshctl.listing import Record


def is_outdated(container: Record, mounts: Iterable[InputMount], texts: Mapping[str, str]) -> bool:
    """Return whether a container may lack one of its inputs."""
    targets = {each["Destination"] for each in container.get("Mounts", ())}
    for mount in mounts:
        links = filter(Path.is_symlink, (mount.path, *mount.path.parents))
        is_new = targets.isdisjoint(target for _, target in mount.store.mounted)
        if is_new or has_changed(container, [*links, *mount.contents]):
            return True
    return any(_read_in_container(container, path) != text.encode() for path, text in texts.items())


def has_changed(container: Record, paths: Iterable[Path]) -> bool:
    """Return whether a path was written or replaced after a container started. No program can set a ctime."""
    started = _start_time(container)
    return any(each.lstat().st_ctime > started for each in paths)


def is_replaced(container: Record, path: Path) -> bool:
    """Return whether a folder was created after the container started. Python cannot read that time."""
    done = subprocess.run(["stat", "-Lc", "%.6W", path], capture_output=True, text=True, check=False)
    with contextlib.suppress(ValueError):
        return float(done.stdout.replace(",", ".")) > _start_time(container)
    return False


def _start_time(container: Record) -> float:
    times = (container["Created"], container["State"]["StartedAt"])
    return max(map(datetime.fromisoformat, times)).timestamp()


def _read_in_container(container: Record, path: str) -> bytes | None:
    done = subprocess.run(
        ["docker", "cp", f"{container['Id']}:{path}", "-"], capture_output=True, check=False
    )
    if done.returncode:
        return None
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        member = archive.next()
        stream = archive.extractfile(member) if member and member.isfile() else None
        return stream.read() if stream else None
