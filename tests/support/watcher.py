"""A stand-in for the NetworkPolicy watcher, whose entries a test sets directly."""

import contextlib
import socket
import threading

import msgspec

from meshd.runtimes.kubernetes import protocol
from meshd.runtimes.kubernetes.protocol import ApiServerStatus, FromDaemon, Hello, Track, TrackReply, Update
from meshd.runtimes.kubernetes.rules import NodePolicyState


class FakeWatcher:
    """Listens in a daemon's run directory, in a thread. It sends all entries, whichever pods are tracked."""

    def __init__(self, run_dir):
        self.path = run_dir / protocol.SOCKET
        self.rules = NodePolicyState()
        self.problem = ""
        self.heard = []
        self._lock = threading.RLock()
        self._listener = self._connection = self._thread = None

    def start(self):
        self.path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(self.path))
        self.path.chmod(0o666)  # a lab's daemon is not root
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve, args=[self._listener], daemon=True)
        self._thread.start()

    def stop(self):
        with self._lock:
            for each in filter(None, (self._listener, self._connection)):
                with contextlib.suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            self._listener = None
        if self._thread:
            self._thread.join()
        self.path.unlink(missing_ok=True)

    def update(self, **entries):
        with self._lock:
            self.rules.apply(update := Update(**entries))
            self.send(protocol.encode(update))

    def fail(self, problem, age_s=0.0):
        """Report that the API server is away, or with an empty problem that it is back."""
        self.problem = problem
        self.send(protocol.encode(ApiServerStatus(age_s, problem)))

    def send(self, data):
        with self._lock, contextlib.suppress(OSError):
            if self._connection:
                self._connection.sendall(data)

    def _serve(self, listener):
        with listener, contextlib.suppress(OSError):
            while self._listener:
                with listener.accept()[0] as connection, contextlib.suppress(OSError):
                    self._converse(connection)
                self._connection = None

    def _converse(self, connection):
        buffer = b""
        connection.settimeout(protocol.CONTACT_S)
        while self._listener:
            try:
                if not (chunk := connection.recv(65536)):
                    return
            except TimeoutError:
                if not self.problem:
                    self.fail("")
                continue
            *lines, buffer = (buffer + chunk).split(b"\n")
            for line in lines:
                self.heard.append(message := msgspec.json.decode(line, type=FromDaemon))
                with self._lock:
                    if isinstance(message, Hello):
                        self._connection = connection
                        self.send(protocol.encode(self.rules.snapshot()))
                        self.fail(self.problem)
                    elif isinstance(message, Track):
                        self.send(protocol.encode(TrackReply(message.request, self.problem)))
