"""Opens the API's socket with the right permissions."""

import grp
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import trio

from meshd.api.dispatch import ApiDispatcher
from meshd.config import APPLY_FILE_MAX_BYTES
from meshd.features.base import Feature
from meshd.system.agent.peers import PeerTransports
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.listen import open_listeners
from meshd.system.http.server import ApiServer, Server

# The request size limit. It fits an attach that publishes PUBLISHED_PORTS_MAX ports, each on an IPv6 address.
BODY_MAX_BYTES = 1 << 20
APPLY_MAX_BYTES = APPLY_FILE_MAX_BYTES * 4 // 3 + BODY_MAX_BYTES  # the file is sent in base64

SOCKET_NAME = "api.sock"
SOCKET_MODE = 0o660
GROUP = "meshd"


async def open_api_server(
    features: Sequence[Feature],
    run_dir: Path,
    passed: Sequence[socket.socket] = (),
    loop: Heartbeat | None = None,
    peers: PeerTransports | None = None,
) -> ApiServer:
    """Listen on the sockets that systemd ``passed`` for the API, or else at ``run_dir``/api.sock.

    Root and the daemon's user have full access, and the group meshd, if it exists, may read. ``run_dir`` is
    created if it is missing, as when systemd did not start the daemon.

    Raises Conflict if another daemon is serving there, and Unavailable if the socket cannot be created.
    """
    readers = await trio.to_thread.run_sync(_reader_gid)
    access = AccessPolicy(os.geteuid(), readers)
    mine = {os.getegid(), *os.getgroups()}
    group = readers if readers in mine or os.geteuid() == 0 else None
    standing = open_listeners(str(run_dir / SOCKET_NAME), SOCKET_MODE, group, passed)
    server = Server(
        ApiDispatcher(features, access, peers).handle,
        access.may_use_api,
        body_max_bytes=BODY_MAX_BYTES,
        larger_body=lambda peer, path: APPLY_MAX_BYTES * (path == "/v1/apply" and access.may_change(peer)),
        loop=loop,
    )
    return ApiServer(standing, server)


def _reader_gid() -> int | None:
    try:
        return grp.getgrnam(GROUP).gr_gid
    except KeyError:
        return None
