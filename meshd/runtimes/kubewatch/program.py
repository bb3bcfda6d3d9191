"""The watcher's entry point."""

import socket
from pathlib import Path
from typing import NoReturn

import trio

from meshd.config import LogSettings
from meshd.errors import ConfigError
from meshd.runtimes.kubewatch.api import Api, create_https_transport
from meshd.runtimes.kubewatch.session import WatcherSession
from meshd.system.process import log

HINT = "run meshctl kubernetes setup again"


def main(folder: Path) -> NoReturn:
    """Serve the daemon on the listening socket that is stdin. Raises ConfigError.

    ``folder`` holds the files that `meshctl kubernetes setup` writes.
    """
    log.configure(LogSettings())
    try:
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(socket.socket(fileno=0)))
    except (OSError, ValueError):
        raise ConfigError(
            "stdin is not a listening socket", "systemctl start meshd-kubernetes.socket"
        ) from None
    trio.run(_serve_daemon_connections, listener, _load_api_client(folder))


def _load_api_client(folder: Path) -> Api:
    path = folder / "server"
    try:
        server = path.read_text("latin-1").strip()
        if not server.startswith("https://"):  # the token must never travel in clear text
            raise ConfigError(f"{path} does not contain an https:// URL", HINT)
        path = folder / "ca.crt"
        return Api(server, folder / "token", create_https_transport(path))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", HINT) from None


async def _serve_daemon_connections(listener: trio.SocketListener, api: Api) -> NoReturn:
    while True:
        async with await listener.accept() as stream:
            await WatcherSession(api, stream).run()
