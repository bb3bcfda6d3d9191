"""The socket that the CNI executable calls."""

import os
import socket
from collections.abc import Sequence
from pathlib import Path

from meshd import config
from meshd.errors import Unavailable
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.operations import CniRequestHandler
from meshd.runtimes.cni.records import QUEUE
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.listen import open_listeners
from meshd.system.http.server import ApiServer, Server

CONNECTIONS = 512  # connection limit; after a boot, a runtime starts all its containers at once

CNI_SOCKET_NAME = "cni.sock"
CNI_SOCKET_MODE = 0o600


async def open_cni_server(
    ctx: CniContext, run_dir: Path, passed: Sequence[socket.socket] = (), loop: Heartbeat | None = None
) -> tuple[ApiServer, CniRequestHandler]:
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
    cni = CniRequestHandler(ctx, run_dir)
    access = AccessPolicy(os.geteuid(), None)
    limit = config.CNI_BODY_MAX_BYTES
    server = Server(cni.handle, access.may_change, body_max_bytes=limit, connections=CONNECTIONS, loop=loop)
    return ApiServer(standing, server), cni
