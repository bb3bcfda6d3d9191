"""The socket that the CNI executable calls."""

import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from meshd import config
from meshd.errors import Unavailable
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.records import QUEUE, has_queued_deletes
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.exchange import Request, Response
from meshd.system.http.listen import open_listeners
from meshd.system.http.server import ApiServer, Server
from meshd.system.process.ondemand import on_demand

if TYPE_CHECKING:
    from meshd.runtimes.cni.operations import CniRequestHandler

CONNECTIONS = 512  # connection limit; after a boot, a runtime starts all its containers at once

CNI_SOCKET_NAME = "cni.sock"
CNI_SOCKET_MODE = 0o600


class LazyCniHandler:
    """Loads the CNI operations when the first request arrives or is found in the queue."""

    def __init__(self, ctx: CniContext, run_dir: Path) -> None:
        self._ctx = ctx
        self._run_dir = run_dir
        self._cni: CniRequestHandler | None = None
        self._loading = trio.StrictFIFOLock()  # a DEL must not overtake the ADD that began the load

    async def handle(self, request: Request) -> Response:
        """Answer one request. Raises MeshdError if it is not in the executable's format."""
        if self._cni is None or self._loading.locked():
            async with self._loading:
                self._cni = await self._load()
        return await self._cni.handle(request)

    async def catch_up(self) -> None:
        """Process the requests that were queued while the daemon was down."""
        if has_queued_deletes(self._run_dir):
            await (await self._load()).catch_up()

    @on_demand
    async def _load(self) -> "CniRequestHandler":
        from meshd.runtimes.cni.operations import CniRequestHandler

        self._cni = self._cni or CniRequestHandler(self._ctx, self._run_dir)
        return self._cni


async def open_cni_server(
    ctx: CniContext, run_dir: Path, passed: Sequence[socket.socket] = (), loop: Heartbeat | None = None
) -> tuple[ApiServer, LazyCniHandler]:
    """Listen on the CNI socket from systemd (``passed``), or else at ``run_dir``/cni.sock.

    Only root may connect, because the daemon trusts the namespace that a caller names. Raises the errors of
    ``open_api_server``.
    """
    standing = open_listeners(str(run_dir / CNI_SOCKET_NAME), CNI_SOCKET_MODE, None, passed)
    try:
        (run_dir / QUEUE).mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        standing.close()
        what = f"{run_dir}: cannot be written: {error.strerror}"
        raise Unavailable(what, "make the daemon's user the owner of the directory") from None
    cni = LazyCniHandler(ctx, run_dir)
    access = AccessPolicy(os.geteuid(), None)
    limit = config.CNI_BODY_MAX_BYTES
    server = Server(cni.handle, access.may_change, body_max_bytes=limit, connections=CONNECTIONS, loop=loop)
    return ApiServer(standing, server), cni
