"""Stands in for what acceleration needs from systemd: a socket unit, and the descriptor store."""

import ctypes
import os
import socket
import subprocess
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from io import FileIO
from pathlib import Path

from meshctl import children
from meshctl.lab.daemon import Manager
from meshctl.lab.files import LAB_UID, inside

ACCEPTING = """
import socket, subprocess, sys
listener = socket.socket(fileno=0)
while True:
    with listener.accept()[0] as connection:
        subprocess.run(sys.argv[1:], stdin=connection)
"""
"""A Python script that runs a command for each connection to its standard input, as Accept=yes does."""

STORED_NAME = "stored-young1"
_YOUNG_MAP = {"key_size:\t28", "value_size:\t12"}  # in /proc/PID/fdinfo
_PIDFD_GETFD = 438  # the system call's number on all architectures


def start_listener(keeper: int, path: Path, log: Path, package: Path | None) -> subprocess.Popen[bytes]:
    """Listen at ``path`` like meshd-acceleration.socket, in the namespaces of the process ``keeper``.

    ``package`` is a ``meshd`` directory to run instead of the installed one.
    """
    first = [package.parent] if package else []
    helper = children.module_command_line("meshd", "--acceleration-loader", search_first=first)
    with listen(path) as listener, log.open("ab") as output:
        return subprocess.Popen(
            [*inside(keeper), sys.executable, "-IS", "-c", ACCEPTING, *helper],
            stdin=listener.fileno(),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )


def listen(path: Path) -> socket.socket:
    """Return a listening socket to which only the daemon may connect."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(str(path))
    path.chmod(0o600)
    os.chown(path, LAB_UID, LAB_UID)
    listener.listen()
    return listener


class DescriptorStore:
    """Passes a killed daemon's map of young connections to the next daemon."""

    def __init__(self) -> None:
        self._map: FileIO | None = None

    def copy_from(self, pid: int) -> None:
        """Keep a running daemon's map, if it has one."""
        with suppress(OSError), FileIO(os.pidfd_open(pid)) as process:
            for info in Path(f"/proc/{pid}/fdinfo").iterdir():
                with suppress(OSError, ValueError):  # the descriptor has been closed meanwhile
                    if {*info.read_text().splitlines()} >= _YOUNG_MAP:
                        copy = ctypes.CDLL(None).syscall(_PIDFD_GETFD, process.fileno(), int(info.name), 0)
                        self._map = FileIO(copy)
                        weakref.finalize(self, self._map.close)

    @contextmanager
    def passing(self, manager: Manager, package: Path | None) -> Iterator[Manager]:
        """Yield ``manager`` with the store added, and then empty the store."""
        # The unit of an earlier release has no store.
        if package is None or (package / "features/acceleration/young.py").exists():
            stored = {STORED_NAME: self._map} if self._map else {}
            environment = {"FDSTORE": "1", **manager.environment}
            manager = replace(manager, environment=environment, sockets={**manager.sockets, **stored})
        try:
            yield manager
        finally:
            self.clear()

    def clear(self) -> None:
        """Close the stored descriptor."""
        if self._map is not None:
            self._map.close()
            self._map = None
