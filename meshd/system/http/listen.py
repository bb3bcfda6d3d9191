"""Provides a server's listening Unix socket, either passed by systemd or created here.

A created socket never has wider permissions than requested, and never replaces one that another process is
still serving.
"""

import errno
import os
import secrets
import socket
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from meshd.errors import Conflict, Unavailable

log = structlog.get_logger("meshd.api")

BACKLOG = 1024  # connections queued in the kernel; Go clients fail instead of waiting if it is full


class Listeners(NamedTuple):
    """The listening sockets of one server."""

    path: str
    sockets: list[socket.socket]
    kept: bool  # whether systemd owns the sockets, which then keep listening after this process exits

    def close(self) -> None:
        """Close the sockets, and remove the path if it was created here."""
        for sock in self.sockets:
            if self.kept:
                sock.close()
            else:
                close_and_unlink(self.path, sock)


def open_listeners(path: str, mode: int, group: int | None, passed: Sequence[socket.socket]) -> Listeners:
    """Return the listening sockets that systemd ``passed``. If there are none, create a socket at ``path``.

    For passed sockets, the unit determines the path, mode and owner.
    """
    if not passed:
        _make_run_dir(Path(path).parent)
        return Listeners(path, [listen(path, mode, group)], kept=False)
    for place in sorted({str(sock.getsockname()) for sock in passed} - {path}):
        log.warning("systemd's socket path differs from the configured path", unit=place, configured=path)
    return Listeners(path, list(passed), kept=True)


def listen(path: str, mode: int, group: int | None = None) -> socket.socket:
    """Create a non-blocking listening socket at ``path``, replacing a stale one.

    The socket is created under a temporary name, and renamed to ``path`` once its mode and group are set, so
    no other user can connect early. Raises Conflict if the path is in use or is not a socket, and Unavailable
    if the directory is not writable.
    """
    _check_path_unused(path)
    temporary = f"{path}.{secrets.token_hex(4)}"
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        old = os.umask(0o177)
        try:
            sock.bind(temporary)
        finally:
            os.umask(old)
        try:
            if group is not None and Path(temporary).stat().st_gid != group:
                # This call is skipped if the group is already right, because the systemd unit forbids chown.
                os.chown(temporary, -1, group)
            Path(temporary).chmod(mode)
            sock.listen(BACKLOG)
            Path(temporary).rename(path)
        except BaseException:
            Path(temporary).unlink(missing_ok=True)
            raise
    except OSError as error:
        sock.close()
        hint = "the directory must exist and belong to the daemon's user"
        raise Unavailable(f"cannot listen at {path}: {error.strerror or error}", hint) from None
    return sock


def _make_run_dir(run_dir: Path) -> None:
    try:
        run_dir.mkdir(mode=0o755, parents=True, exist_ok=True)
    except OSError as error:
        hint = "create the directory and make the daemon's user its owner, or set [host] run_dir"
        raise Unavailable(f"{run_dir}: cannot be used as run_dir: {error.strerror}", hint) from None


def close_and_unlink(path: str, sock: socket.socket) -> None:
    """Close a listening socket and unlink its path, unless another process now listens there."""
    sock.close()
    with suppress(FileNotFoundError):
        if stat.S_ISSOCK(Path(path).lstat().st_mode) and not _has_listener(path):
            Path(path).unlink()


def _check_path_unused(path: str) -> None:
    """Raise Conflict unless ``path`` is absent or a socket without a listener."""
    try:
        mode = Path(path).lstat().st_mode
    except FileNotFoundError:
        return
    except OSError as error:
        raise Unavailable(f"cannot listen at {path}: {error.strerror}") from None
    if not stat.S_ISSOCK(mode):
        raise Conflict(f"{path} exists and is not a socket; it was left unchanged", "move it away")
    if _has_listener(path):
        raise Conflict(
            f"another process is listening at {path}; the socket was left unchanged",
            "is meshd running already?",
        )


def _has_listener(path: str) -> bool:
    """Return whether a process listens at ``path``. A full backlog (EAGAIN) counts as listening."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return probe.connect_ex(path) not in (errno.ECONNREFUSED, errno.ENOENT)
