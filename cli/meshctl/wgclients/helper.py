"""The root process that holds the clients' namespaces, which the daemon has no privilege to create.

It stores nothing. The daemon sends it the list of clients every few seconds
(meshd/features/clients/helper.py). The clients stay connected while the daemon is down, and are disconnected
if this process ends.
"""

import fcntl
import json
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from meshctl.client import Client
from meshctl.errors import CommandError, Failed, os_error_text
from meshctl.report import warn
from meshctl.wgclients.launch import is_running, socket_path
from meshctl.wgclients.router import ClientNamespace, ClientSettings

IDLE_S = 10.0  # an on-demand helper exits after this long without clients or requests
FIRST_REQUEST_S = 40.0  # a new one waits this long, because the daemon asks only periodically
REQUEST_S = 10.0
REQUEST_MAX_BYTES = 1 << 20
SYSTEMD_SOCKET = 3  # the descriptor that systemd passes: sd_listen_fds(3)
CLIENT_ID = re.compile(r"[0-9a-f]{32}")


class ClientNamespaceHelper:
    """Serves the clients of one daemon."""

    def __init__(self, daemon: Client) -> None:
        self._daemon = daemon
        self.routers: dict[str, ClientNamespace] = {}
        self._awaits_daemon_until = time.monotonic() + FIRST_REQUEST_S

    @property
    def is_needless(self) -> bool:
        """Whether there are no clients, although the daemon has had the time to name some."""
        return not self.routers and time.monotonic() >= self._awaits_daemon_until

    def answer(self, connection: socket.socket) -> None:
        """Carry out one request. An invalid request changes nothing."""
        connection.settimeout(REQUEST_S)
        try:
            with connection.makefile("rb") as stream:
                line = stream.readline(REQUEST_MAX_BYTES)
            if not line:  # the caller only checked that the helper runs
                return
            request = json.loads(line)
            wanted = _parse_client_settings(request["clients"])
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            warn(f"ignoring an invalid request ({type(error).__name__})")  # its text may contain a key
            return
        reports = self.serve(wanted)
        if request.get("handshakes"):
            for id_, router in self.routers.items():
                with suppress(Exception):  # these values are only for diagnosis
                    reports[id_]["handshake"], reports[id_]["received_bytes"] = router.device.activity()
        with suppress(OSError):  # the daemon has stopped waiting
            connection.sendall(json.dumps(reports).encode())

    def serve(self, wanted: Mapping[str, ClientSettings]) -> dict[str, dict[str, Any]]:
        """Serve exactly these clients, and report on each."""
        self._awaits_daemon_until = 0.0
        self.prune(wanted)
        return {id_: self._connect_client(id_, settings) for id_, settings in wanted.items()}

    def prune(self, wanted: Container[str]) -> None:
        """Delete the namespaces that are not wanted, and those that have lost a device."""
        for id_ in [
            id_ for id_, each in self.routers.items() if id_ not in wanted or not each.has_both_devices()
        ]:
            self.routers.pop(id_).close()

    def _connect_client(self, id_: str, settings: ClientSettings) -> dict[str, Any]:
        routers = self.routers
        try:
            if id_ not in routers:
                routers[id_] = ClientNamespace(id_)
            routers[id_].connect(self._daemon, settings)
            return {}
        except Exception as error:  # one client's failure must not disconnect the others
            if id_ in routers:
                routers.pop(id_).close()
            if not isinstance(error, CommandError):
                return {
                    "problem": os_error_text(error) if isinstance(error, OSError) else type(error).__name__
                }
            return {"problem": error.what, "hint": error.hint}


def _parse_client_settings(clients: Mapping[str, Any]) -> dict[str, ClientSettings]:
    if not all(map(CLIENT_ID.fullmatch, clients)):
        raise ValueError("invalid client id")
    return {id_: ClientSettings.parse(given) for id_, given in clients.items()}


def run(api_socket: str, *, on_demand: bool) -> None:
    """Serve clients until SIGTERM, or until the helper's socket is deleted. Raises Failed.

    If ``on_demand`` is set or systemd has passed the socket, also return once there are no clients.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"])
    activated = os.environ.get("LISTEN_PID") == str(os.getpid())
    helper = ClientNamespaceHelper(Client(api_socket))
    path = socket_path(api_socket)
    if not activated and (is_running(api_socket) or not _lock_socket_path(path)):
        if on_demand:
            return
        raise Failed(f"another helper already serves {path}")
    with socket.socket(fileno=SYSTEMD_SOCKET) if activated else _listening_socket(path) as listener:
        listener.set_inheritable(False)
        listener.settimeout(IDLE_S)
        try:
            while True:
                try:
                    connection, _ = listener.accept()
                except TimeoutError:
                    helper.prune(helper.routers)  # the daemon may have cut a client off and then stopped
                    if not path.exists() or ((on_demand or activated) and helper.is_needless):
                        return
                    continue
                with connection:
                    helper.answer(connection)
        finally:
            helper.serve({})


def _lock_socket_path(path: Path) -> bool:
    """Claim the socket ``path`` until this process ends. Return False if another helper has it."""
    lock = os.open(path.with_suffix(".lock"), os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def _listening_socket(path: Path) -> Iterator[socket.socket]:
    """Listen on a socket that only root and the daemon's user, who owns its directory, can use."""
    os.umask(0o077)
    path.unlink(missing_ok=True)
    try:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            os.chown(path, path.parent.stat().st_uid, -1, follow_symlinks=False)
            listener.listen()
            yield listener
    finally:
        path.unlink(missing_ok=True)
