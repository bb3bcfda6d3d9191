"""Serves Docker's plugin socket, which only root and the daemon's user may open."""

import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

import structlog
import trio

from meshd.errors import MeshdError
from meshd.runtimes.docker.cnm.plugin import CnmApi
from meshd.runtimes.docker.cnm.responses import response_for_error
from meshd.runtimes.docker.feature import DockerFeature
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.exchange import Request, Response
from meshd.system.http.listen import Listeners, open_listeners
from meshd.system.http.server import ApiServer, Server

log = structlog.get_logger("meshd.api")

# Large enough for PUBLISHED_PORTS_MAX ports: a request lists each port twice, at up to 200 bytes a time.
BODY_MAX_BYTES = 8 << 20
CONNECTIONS = 512  # connection limit; after a boot, dockerd starts 128 containers per core at once
RETRY_S = 30.0  # interval for checking whether Docker has created its plugin directory

DOCKER_MODE = 0o600


class DockerServer:
    """The server for Docker's plugin socket. Start ``run`` in its own task.

    ``troubled`` is called with the reason if the socket cannot be served, and with "" once it is served.
    """

    def __init__(
        self,
        docker: DockerFeature,
        path: str,
        passed: Sequence[socket.socket],
        troubled: Callable[[str], None],
        loop: Heartbeat | None = None,
    ) -> None:
        self._docker = docker
        self._api: CnmApi | None = None
        self._access = AccessPolicy(os.geteuid(), None)
        self._loop = loop or Heartbeat()
        self._server = Server(
            self._handle_request, self._access.may_change, refuse=response_for_error,
            body_max_bytes=BODY_MAX_BYTES, connections=CONNECTIONS, loop=self._loop,
        )  # fmt: skip
        self._path = path
        self._passed = passed
        self._troubled = troubled
        self._stopping = trio.Event()
        self._serving: ApiServer | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve on the socket that systemd passed, or else create the socket once its directory exists.

        ``task_status.started()`` is called once the server is serving, or has found that it cannot serve yet.
        """
        standing = self._listen()
        if standing is None:
            task_status.started()
            task_status = trio.TASK_STATUS_IGNORED
        while standing is None:
            self._loop.beat()
            with trio.move_on_after(min(RETRY_S, self._loop.every_s)):
                await self._stopping.wait()
                return
            standing = self._listen()
        log.info("serving the Docker plugin socket", path=self._path)
        self._serving = ApiServer(standing, self._server)
        await self._serving.serve(task_status)

    async def _handle_request(self, request: Request) -> Response:
        self._api = self._api or CnmApi(self._docker.load(), self._access)
        return await self._api.handle(request)

    def _listen(self) -> Listeners | None:
        """Start listening, and return the listeners.

        Returns None if Docker's plugin directory is missing, or if listening fails. A failure is also
        reported.
        """
        try:
            if not self._passed and not Path(self._path).parent.is_dir():
                return None
            standing = open_listeners(self._path, DOCKER_MODE, None, self._passed)
        # PermissionError: if dockerd created /run/docker, only root may access that directory.
        except (MeshdError, PermissionError) as error:
            why = error.what if isinstance(error, MeshdError) else f"{self._path}: {error.strerror}"
            self._troubled(f"cannot serve the Docker plugin socket: {why}")
            return None
        self._troubled("")
        return standing

    async def stop(self) -> None:
        """Stop accepting requests, and wait up to API_STOP_S for those in progress."""
        self._stopping.set()
        if self._serving is not None:
            await self._serving.stop()
