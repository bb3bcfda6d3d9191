"""A TCP server and a client inside a lab's namespaces, for the demo."""

import contextlib
import socket
import threading
from collections import Counter
from typing import Self

from meshctl.namespaces.netns import open_namespace

ANSWER_S = 10.0


def _socket_in_namespace(namespace: str) -> socket.socket:
    with open_namespace(f"/run/netns/{namespace}") as found:
        return found.run(socket.socket)


class Server:
    """A TCP server that sends ``name`` and the client's address to each client."""

    def __init__(self, namespace: str, name: str, port: int) -> None:
        self._name = name
        self._listener = _socket_in_namespace(namespace)
        self._listener.bind(("", port))
        self._listener.listen()
        threading.Thread(target=self._serve, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):  # already closed
            self._listener.shutdown(socket.SHUT_RDWR)  # makes accept() fail, which ends the thread
        self._listener.close()

    def _serve(self) -> None:
        while True:
            try:
                connection, (caller, _) = self._listener.accept()
            except OSError:
                return
            with connection, contextlib.suppress(OSError):  # health checks disconnect without reading
                connection.sendall(f"{self._name} {caller}".encode())


def call(namespace: str, address: str, port: int, times: int, timeout_s: float = ANSWER_S) -> Counter[str]:
    """Connect several times, and count the answers and errors."""
    seen: Counter[str] = Counter()
    for _ in range(times):
        with _socket_in_namespace(namespace) as sock:
            sock.settimeout(timeout_s)
            try:
                sock.connect((address, port))
                seen[sock.recv(100).decode()] += 1
            except OSError as error:
                seen[f"error: {error}"] += 1
    return seen
