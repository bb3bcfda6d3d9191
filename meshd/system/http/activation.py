"""Takes over the listening sockets that systemd's .socket units pass at start-up (sd_listen_fds(3)).

The sockets are identified by FileDescriptorName=. Because systemd keeps them open, clients that connect
during a restart wait instead of being refused.
"""

import contextlib
import os
import socket
from collections.abc import Iterator, MutableMapping

from meshd.errors import Unavailable

FIRST_FD = 3  # SD_LISTEN_FDS_START
DNS = "dns"
STORED = "stored-"  # begins the name of a descriptor that the previous daemon has left with systemd
_VARIABLES = ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES")


class PassedSockets:
    """The sockets that systemd passed. A server that takes one is responsible for closing it."""

    def __init__(self, sockets: list[tuple[str, socket.socket]]) -> None:
        self._sockets = sockets
        self.stored: dict[str, int] = {}  # the previous daemon's descriptors, which stay open until ``close``

    def take(self, name: str) -> list[socket.socket]:
        """Return the sockets that systemd passed under ``name``, if any. The caller must close them."""
        taken = [sock for named, sock in self._sockets if named == name]
        self._sockets = [(named, sock) for named, sock in self._sockets if named != name]
        return taken

    def close(self) -> list[str]:
        """Close the sockets that no server has taken, and return their names.

        Clients of those sockets will hang, because systemd keeps its own copy open and listening.
        """
        names = sorted({named for named, _ in self._sockets})
        for _, sock in self._sockets:
            sock.close()
        self._sockets = []
        while self.stored:
            os.close(self.stored.popitem()[1])
        return names


@contextlib.contextmanager
def inherit_systemd_sockets(
    environ: MutableMapping[str, str] = os.environ, first_fd: int = FIRST_FD
) -> Iterator[PassedSockets]:
    """Yield the sockets passed to this process, and close the unclaimed ones on exit.

    systemd's LISTEN_* environment variables are removed, so that child processes do not inherit them. Raises
    Unavailable for a socket of the wrong type: sockets named ``dns`` must be UDP or TCP, and all others must
    be listening Unix stream sockets.
    """
    pid, count, names = (environ.pop(name, "") for name in _VARIABLES)
    found = PassedSockets([])
    try:
        if pid == str(os.getpid()) and count.isdecimal():
            named = (names.split(":") if names else []) + ["unknown"] * int(count)
            for fd, name in enumerate(named[: int(count)], first_fd):
                if name.startswith(STORED):
                    os.set_inheritable(fd, False)
                    found.stored[name] = fd
                else:
                    found._sockets.append((name, _socket_from_fd(fd, name)))
        yield found
    finally:
        found.close()


def _socket_from_fd(fd: int, name: str) -> socket.socket:
    """Wrap a descriptor in a socket. Raises Unavailable if it is the wrong kind of socket for ``name``."""
    try:
        os.set_inheritable(fd, False)
        sock = socket.socket(fileno=fd)
        inet = sock.family in (socket.AF_INET, socket.AF_INET6)
        if name == DNS and not inet:
            why = "not a UDP or TCP socket"
        elif name != DNS and (sock.family, sock.type) != (socket.AF_UNIX, socket.SOCK_STREAM):
            why = "not a unix stream socket"
        elif sock.type == socket.SOCK_STREAM and not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            why = "not a listening socket"
        else:
            sock.setblocking(False)
            return sock
        sock.close()
    except OSError as error:
        why = error.strerror or "not a socket"
    what = f"cannot serve the socket {name!r} passed by the service manager: {why}"
    raise Unavailable(what, "its .socket unit needs ListenStream=/PATH and Accept=no")
