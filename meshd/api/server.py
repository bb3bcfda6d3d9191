"""Opens the API's socket with the right permissions, and shuts its server down cleanly."""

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

BODY_MAX_BYTES = 1 << 20  # fits an attach with PUBLISHED_PORTS_MAX separate ports, each with an IPv6 address

SOCKET_NAME = "api.sock"
SOCKET_MODE = 0o660
GROUP = "meshd"


class ApiServer:
    """The API server and its listening sockets. Run ``serve`` in a task, and call ``stop`` to end it."""

    def __init__(self, standing: Standing, server: Server) -> None:
        self._standing = standing
        self._server = server
        self._ended = trio.Event()

    async def serve(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until ``stop``. The task counts as started once connections are accepted."""
        try:
            await self._server.serve(self._standing.sockets, task_status)
        finally:
            self._standing.close()
            self._ended.set()

    async def stop(self) -> None:
        """Stop accepting requests, end streams, and wait up to API_STOP_S for requests in progress.

        A socket that the daemon created is removed. One passed by systemd stays in place.
        """
        self._server.stop()
        await self._ended.wait()


async def open_api(
    cluster: Cluster, run_dir: Path, passed: Sequence[socket.socket] = (), loop: Loop | None = None
) -> ApiServer:
    """Listen on the sockets that systemd ``passed`` for the API, or else at ``run_dir``/api.sock.

    Root and the daemon's user have full access, and the group meshd, if it exists, may read. ``run_dir`` is
    created if it is missing, as happens without a unit.

    Raises Conflict if another daemon is serving there, and Unavailable if the socket cannot be created.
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
