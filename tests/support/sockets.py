"""Clients and servers inside a lab's namespaces, run from the test's own process."""

import ctypes
import selectors
import socket
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

CLONE_NEWNET = 0x40000000
ANSWER_S = 10.0
SILENCE_S = 0.3  # how long a test waits for an answer that must not come
KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}

libc = ctypes.CDLL(None, use_errno=True)


@contextmanager
def entered(ns):
    """Move this thread into a network namespace."""
    with Path("/proc/thread-self/ns/net").open("rb") as home, Path("/run/netns", ns).open("rb") as there:
        assert libc.setns(there.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert libc.setns(home.fileno(), CLONE_NEWNET) == 0


def socket_in(ns, ip, protocol="tcp"):
    """Create a socket in a namespace, in the family of ``ip``."""
    with entered(ns):
        made = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, KINDS[protocol])
    if protocol == "tcp":  # with this option, the kernel may choose the same port for two UDP sockets
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made


def connect(ns, ip, port, protocol="tcp", *, source=None, seconds=ANSWER_S):
    """Open a connection from a namespace, optionally from the (address, port) ``source``."""
    made = socket_in(ns, ip, protocol)
    try:
        made.settimeout(seconds)
        if source:
            made.bind(source)
        made.connect((ip, port))
    except OSError:
        made.close()
        raise
    return made


def exchange(connection, size=1):
    """Send a request of ``size`` bytes to a Server. Return its name and the address that it saw."""
    connection.sendall(b"?" * (size - 1) + b"\n")
    answer = b""
    while not answer.endswith(b"\n"):
        if not (more := connection.recv(65536)):
            raise ConnectionResetError
        answer += more
    name, caller = answer.decode().split()
    return name, caller


def ask(ns, ip, port, protocol="tcp", *, size=1, **options):
    """Make one request on a new connection. Return as ``exchange`` does, or the name of the error."""
    try:
        with connect(ns, ip, port, protocol, **options) as connection:
            return exchange(connection, size)
    except OSError as error:
        return type(error).__name__


def answers(ns, ip, port):
    """Return whether a Server answers within a second. Use this to poll."""
    return isinstance(ask(ns, ip, port, seconds=1), tuple)


def resolves(ns, server, name="web", kind=1):
    """Return whether a name server has a record for a short name, by default of type A. Use this to poll."""
    question = bytes([len(name)]) + name.encode() + bytes([0, 0, kind, 0, 1])
    with socket_in(ns, server, "udp") as sock:
        sock.settimeout(1)
        try:
            sock.sendto(b"id\x01\x00\x00\x01" + bytes(6) + question, (server, 53))
            return any(sock.recv(512)[6:8])  # the number of answers
        except OSError:
            return False


class Server:
    """Answers TCP and UDP in both families with its name and the caller's address, padded like the request."""

    def __init__(self, ns, name, port=8000):
        self._name = name
        self._selector = selectors.DefaultSelector()
        self._stop, stopped = socket.socketpair()
        self._selector.register(stopped, selectors.EVENT_READ)
        for protocol, handler in (("tcp", self._accept), ("udp", self._datagram)):
            listener = socket_in(ns, "::", protocol)
            listener.bind(("::", port))
            if protocol == "tcp":
                listener.listen(1024)
            self._selector.register(listener, selectors.EVENT_READ, handler)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self):
        self._stop.close()
        self._thread.join()

    def _serve(self):
        ready = []
        while all(key.data for key, _ in ready):  # only the stop socket has no handler
            for key, _ in ready:
                with suppress(OSError):
                    key.data(key.fileobj)
            ready = self._selector.select()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def _answer(self, peer, size):
        return f"{self._name} {peer[0].removeprefix('::ffff:')}".encode().ljust(size - 1) + b"\n"

    def _datagram(self, listener):
        request, peer = listener.recvfrom(65536)
        listener.sendto(self._answer(peer, len(request)), peer)

    def _accept(self, listener):
        connection, peer = listener.accept()
        request = bytearray()

        def read(_):
            more = b""
            with suppress(ConnectionError):
                more = connection.recv(65536)
            request.extend(more)
            if not more:
                self._selector.unregister(connection)
                connection.close()
            elif more.endswith(b"\n"):
                connection.sendall(self._answer(peer, len(request)))
                request.clear()

        self._selector.register(connection, selectors.EVENT_READ, read)


def listen(ns, port):
    """Open a TCP port in both families, for a test that plays the server itself."""
    made = socket_in(ns, "::")
    made.settimeout(ANSWER_S)
    made.bind(("::", port))
    made.listen()
    return made


def both_ends(stack, listener, *way, **options):
    """Open a connection that leads to ``listener``. Return the client's and the server's socket."""
    client = stack.enter_context(connect(*way, **options))
    server = stack.enter_context(listener.accept()[0])
    server.settimeout(ANSWER_S)
    return client, server
