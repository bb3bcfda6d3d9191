"""Opens paths as a running container sees them, without starting a program in it.

`docker cp` cannot do that: it mounts the sources again, and so never shows a file that has been replaced.
"""

import contextlib
import os
import re
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from meshctl.compose.model.project import inspect
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.namespaces.netns import check, libc

CLONE_FS = 0x200
CLONE_NEWNS = 0x20000
# Their containers have a kernel of their own, so this host's does not know what they see.
SANDBOXED_RUNTIME = re.compile("runsc|gvisor|kata")
ATTEMPTS = 50  # Docker reports the end of a process a moment late
RETRY_S = 0.2


@contextlib.contextmanager
def open_paths(container: Record, paths: Collection[str]) -> Iterator[dict[str, Path] | None]:
    """Yield a path on this host for each of an inspected container's ``paths`` that exists. Raises Failed.

    Yields None if the container does not run, or is sandboxed, or if this is a dry run without root.
    """
    with contextlib.ExitStack() as stack:
        if (namespace := _open_mount_namespace(container)) is None:
            yield None
            return
        stack.callback(os.close, namespace)
        with ThreadPoolExecutor(1) as thread:  # it stays in the namespace, and so must end here
            descriptors = thread.submit(_open_inside, namespace, paths).result()
        for each in descriptors.values():
            stack.callback(os.close, each)
        yield {path: Path(f"/proc/self/fd/{each}") for path, each in descriptors.items()}


def _open_inside(namespace: int, paths: Collection[str]) -> dict[str, int]:
    """Enter a mount namespace. Import nothing from here on, because it would be the container's code."""
    check(libc.unshare(CLONE_FS))  # gives this thread a root folder of its own
    check(libc.setns(namespace, CLONE_NEWNS))
    descriptors = {}
    for path in paths:
        with contextlib.suppress(OSError):
            descriptors[path] = os.open(path, os.O_PATH)
    return descriptors


def _open_mount_namespace(container: Record) -> int | None:
    if os.geteuid() or SANDBOXED_RUNTIME.search(container["HostConfig"].get("Runtime", "")):
        return None
    name = container["Name"].lstrip("/")
    for _ in range(ATTEMPTS):
        if not container or not container["State"]["Pid"]:
            return None
        # If dockerd has a PID namespace of its own, as in a lab, the process has another number here.
        for pid in (str(container["State"]["Pid"]), *filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if _is_main_process(Path("/proc", pid), container):
                    return os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)
        time.sleep(RETRY_S)
        container = inspect("container", container["Id"])
    raise Failed(
        f"the files of {name} cannot be checked, because its process is not among this host's",
        "run meshctl on the host of the Docker daemon, outside any container",
    )


def _is_main_process(process: Path, container: Record) -> bool:
    if container["Id"].encode() not in (process / "cgroup").read_bytes():
        return False
    found = re.search(rb"^NSpid:(.*)", (process / "status").read_bytes(), re.MULTILINE)
    return found is not None and container["State"]["Pid"] in map(int, found[1].split())
