"""The API's socket: where it stands, who may open it, and that it ends in order. Decides nothing about requests."""

import grp
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import structlog
import trio

from meshd.api.credentials import Access
from meshd.api.dispatch import Api
from meshd.api.http import Server
from meshd.api.listen import Standing, stand
from meshd.runtime.cluster import Cluster
from meshd.runtime.watchdog import Loop

log = structlog.get_logger("meshd.api")

BODY_MAX_BYTES = 1 << 20  # an attach with PUBLISHED_PORTS_MAX ports, each by itself with an IPv6 address

SOCKET_NAME = "api.sock"
SOCKET_MODE = 0o660
GROUP = "meshd"


class ApiServer:
    """A server and its listening sockets; ``serve`` in a task of its own, ``stop`` to end it."""

    def __init__(self, standing: Standing, server: Server) -> None:
        self._standing = standing
        self._server = server
        self._ended = trio.Event()

    async def serve(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until ``stop``; started once connections are taken."""
        try:
            await self._server.serve(self._standing.sockets, task_status)
        finally:
            self._standing.close()
            self._ended.set()

    async def stop(self) -> None:
        """Take no more requests, wait for those under way (API_STOP_S at most), end streams; a socket of our own
        goes, one of systemd's is left to it."""
        self._server.stop()
        await self._ended.wait()


async def open_api(
    cluster: Cluster, run_dir: Path, passed: Sequence[socket.socket] = (), loop: Loop | None = None
) -> ApiServer:
    """Listen on what systemd ``passed`` for the API, else at ``run_dir``/api.sock, for root, this daemon's own user
    and, to read, group meshd where there is one. A run_dir that is missing is made, as where no unit does it. Raises
    Conflict when another daemon serves there, Unavailable when it cannot be made.
    """
    readers = await trio.to_thread.run_sync(_readers)
    access = Access(os.geteuid(), readers)
    mine = {os.getegid(), *os.getgroups()}
    group = readers if readers in mine or os.geteuid() == 0 else None
    standing = stand(str(run_dir / SOCKET_NAME), SOCKET_MODE, group, passed)
    server = Server(Api(cluster, access).handle, access.may_read, body_max_bytes=BODY_MAX_BYTES, loop=loop)
    return ApiServer(standing, server)


def _readers() -> int | None:
    try:
        return grp.getgrnam(GROUP).gr_gid
    except KeyError:
        return None
