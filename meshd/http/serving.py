"""Ties an HTTP server to its listening sockets, and shuts both down cleanly."""

import trio

from meshd.http.listen import Listeners
from meshd.http.server import Server


class ApiServer:
    """An HTTP server and its listening sockets. Run ``serve`` in a task, and call ``stop`` to end it."""

    def __init__(self, standing: Listeners, server: Server) -> None:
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
