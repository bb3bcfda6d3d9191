"""An HTTP/1.1 client for the daemon's Unix socket. It knows nothing about specific routes.

Using http.client takes about 15 ms of the 90 ms that a command may take. Our own HTTP parser would save that
time, but would be less well tested.
"""

import errno
import http.client
import json
import os
import socket
import stat
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, TypedDict
from urllib.parse import quote, urlencode

from meshctl.errors import (
    Failed,
    InvalidRequest,
    NotFound,
    NotReady,
    SubnetOverlap,
    Unconfirmed,
    Unreachable,
    os_error_text,
)
from meshctl.progress import progress

ALL_HOSTS_S = 600.0  # timeout of a request that waits for every host, a few dozen at a time
ANSWER_S = 30.0  # response timeout; much longer than the daemon's own timeouts for peers and disk
EVENT_MAX_BYTES = 1024 * 1024  # limit for one line of a stream; the daemon never exceeds it
# Larger responses are parsed with msgspec. It is twice as fast as json, which makes up for its import time.
LONG_BYTES = 4 * 1024 * 1024
TIMEVAL = struct.Struct("@ll")
UCRED = struct.Struct("@iII")  # pid, uid, gid: linux/socket.h
# The exception for each HTTP status; any other error status raises Failed.
ERRORS: dict[int, type[Failed]] = {400: InvalidRequest, 404: NotFound, 503: NotReady, 504: Unconfirmed}

# The daemon's configuration file. If it is missing, connection errors suggest `meshctl init` or `join`
# instead of `systemctl start meshd`, which would report success without starting the daemon.
CONFIG = "/etc/meshd/meshd.toml"
OTHER_SOCKET = "to use another socket, set --socket or MESHD_SOCKET"
NO_CONFIG = (
    "this host is not in a cluster yet: create one with meshctl init, or join one with meshctl join TOKEN; "
    f"{OTHER_SOCKET}"
)
CONNECT_HINTS: dict[int, str] = {
    errno.ENOENT: f"start it: systemctl start meshd; {OTHER_SOCKET}",
    errno.ECONNREFUSED: "the daemon has stopped: systemctl start meshd; in a lab: meshctl lab start HOST",
    errno.EACCES: "run as root or as a member of the group meshd",
}
LOOK = "look for an error in: journalctl -u meshd -n 20"
NAMES_IT = "set --socket or MESHD_SOCKET to the daemon's api.sock"


class _UnixConnection(http.client.HTTPConnection):
    """http.client over AF_UNIX."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=ANSWER_S)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        # Use SO_SNDTIMEO so that connect() waits if the daemon's listen backlog is full. With settimeout(),
        # it would fail immediately.
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, TIMEVAL.pack(int(ANSWER_S), 0))
        self.sock.connect(self.path)


class Client:
    """A client for one daemon. Each call opens a new connection, and waits ``timeout_s`` for the response."""

    def __init__(self, path: str, timeout_s: float | None = None) -> None:
        self.path = path
        self._timeout_s = timeout_s or ANSWER_S

    def for_all_hosts(self) -> "Client":
        """Return a client for requests that take longer in a larger cluster."""
        return Client(self.path, ALL_HOSTS_S)

    def get(self, *segments: str, **query: str | int | None) -> Any:
        """GET /v1/SEGMENTS and return the JSON document. Query parameters that are None are omitted."""
        return self._decode_json_body(self._exchange("GET", target(segments, query))[1])

    def records(
        self, *segments: str, keys: Sequence[str] = (), **query: str | int | None
    ) -> list[dict[str, Any]]:
        """GET a list of objects. If the response is large, only the fields ``keys`` are decoded.

        That halves the time that the call takes.
        """
        found: list[dict[str, Any]] = self._decode_json_body(
            self._exchange("GET", target(segments, query))[1], keys
        )
        return found

    def post(
        self, *segments: str, body: Mapping[str, Any] | None = None, **query: str | None
    ) -> tuple[int, Any]:
        """POST a JSON body; return the status (200 or 201) and the JSON document."""
        status, raw = self._exchange("POST", target(segments, query), body or {})
        return status, self._decode_json_body(raw)

    def put(self, *segments: str) -> Any:
        """PUT /v1/SEGMENTS and return the JSON document."""
        return self._decode_json_body(self._exchange("PUT", target(segments, {}))[1])

    def patch(self, *segments: str, body: Mapping[str, Any], **query: str | None) -> Any:
        """PATCH with a JSON body and return the JSON document."""
        return self._decode_json_body(self._exchange("PATCH", target(segments, query), body)[1])

    def delete(self, *segments: str, **query: str | None) -> Any:
        """DELETE /v1/SEGMENTS and return the JSON document."""
        return self._decode_json_body(self._exchange("DELETE", target(segments, query))[1])

    def text(self, path: str) -> str:
        """GET a path and return the response as text. Raises the same errors as ``get``."""
        return self._exchange("GET", path)[1].decode(errors="replace")

    def lines(self, *segments: str, **query: str | int | None) -> Iterator[Any]:
        """GET a stream of JSON lines and yield each document as it arrives, with no timeout between them."""
        with self._request("GET", target(segments, query), None) as connection:
            response = connection.getresponse()
            if response.status >= 400:
                raise error_from_response(response.status, self._decode_json_body(response.read()))
            if connection.sock is not None:
                connection.sock.settimeout(None)
            while line := response.readline(EVENT_MAX_BYTES):
                if line.strip():
                    yield self._decode_json_body(line)

    def hold(self, *segments: str) -> int:
        """POST, and wait for the response's first line. Return a descriptor that keeps the request open."""
        with self._request("POST", target(segments, {}), None) as connection:
            descriptor = os.dup(connection.sock.fileno())
            with connection.getresponse() as response:
                if response.status >= 400:
                    os.close(descriptor)
                    raise error_from_response(response.status, self._decode_json_body(response.read()))
                response.readline(EVENT_MAX_BYTES)
            return descriptor

    def shares_pids(self) -> bool:
        """Return whether the daemon is in our PID namespace, so that a pid means the same to both.

        If systemd created the socket, systemd's PID namespace is compared instead. Raises Unreachable.
        """
        with closing(self._connect()) as connection:
            credentials = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size)
        try:
            theirs = os.stat(f"/proc/{UCRED.unpack(credentials)[0]}/ns/pid")
            return os.path.samestat(theirs, os.stat("/proc/self/ns/pid"))
        except OSError:
            return False

    def _exchange(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> tuple[int, bytes]:
        """Send a request and return the response's status and body.

        Raises Failed if the daemon refuses the request, and Unreachable if it does not answer.
        """
        with self._request(method, path, body) as connection, progress("waiting for meshd"):
            response = connection.getresponse()
            raw = response.read()
        if response.status >= 400:
            raise error_from_response(response.status, self._decode_json_body(raw))
        return response.status, raw

    @contextmanager
    def _request(self, method: str, path: str, body: Mapping[str, Any] | None) -> Iterator[_UnixConnection]:
        """Send a request, and yield its connection. I/O errors in the block are raised as Unreachable."""
        headers = {"Accept": "application/json"}
        payload = None
        if body is not None:
            payload = json.dumps(body).encode()
            headers["Content-Type"] = "application/json"
        with closing(self._connect()) as connection:
            try:
                # Read the response anyway: the daemon may have sent an error before it closed its end.
                with suppress(BrokenPipeError):
                    connection.request(method, path, payload, headers)
                yield connection
            except (OSError, http.client.HTTPException) as error:
                raise self._interrupted_error(error, method) from None

    def _connect(self) -> _UnixConnection:
        connection = _UnixConnection(self.path)
        try:
            connection.connect()
            connection.sock.settimeout(self._timeout_s)
        except OSError as error:
            connection.close()
            raise self._connect_error(error) from None
        return connection

    def _connect_error(self, error: OSError) -> Unreachable:
        if error.errno == errno.EAGAIN:  # the listen backlog stayed full
            what = f"meshd at {self.path} is busy: it did not accept the connection within {ANSWER_S:.0f} s"
            return Unreachable(what, f"try again; if this persists, {LOOK}")
        what = f"meshd is not reachable at {self.path}"
        if error.errno is None:
            return Unreachable(f"{what}: a socket path can be at most 107 bytes long", NAMES_IT)
        if _file_type(self.path) not in (0, None, stat.S_IFSOCK):
            return Unreachable(f"{what}: it is not a socket", NAMES_IT)
        no_config = error.errno == errno.ENOENT and _file_type(CONFIG) == 0
        hint = NO_CONFIG if no_config else CONNECT_HINTS.get(error.errno, "")
        return Unreachable(f"{what}: {os_error_text(error)}", hint)

    def _interrupted_error(self, error: Exception, method: str) -> Unreachable:
        """Build the error for a connection that failed before the response was complete."""
        unsure = "the request may still have taken effect: check before you try again"
        hint = "" if method == "GET" else unsure
        # A timeout can also mean that the daemon cannot start: systemd holds the listening socket, so
        # connecting succeeds even without a daemon.
        if isinstance(error, TimeoutError):
            what = f"meshd at {self.path} did not answer within {self._timeout_s:.0f} s"
            return Unreachable(what, f"{LOOK}\n{hint}".rstrip())
        if isinstance(error, (OSError, http.client.IncompleteRead)):
            return Unreachable(f"meshd at {self.path} closed the connection before it answered", hint)
        return Unreachable(f"the server at {self.path} does not speak HTTP", NAMES_IT)

    def _decode_json_body(self, raw: bytes, keys: Sequence[str] = ()) -> Any:
        try:
            if len(raw) > LONG_BYTES:
                import msgspec

                record = TypedDict("record", dict.fromkeys(keys, Any), total=False)  # type: ignore[misc]
                return msgspec.json.decode(raw, type=list[record] if keys else Any)
            return json.loads(raw) if raw.strip() else {}
        except ValueError:
            what = f"the server at {self.path} is not meshd: its response is not JSON"
            raise Unreachable(what, NAMES_IT) from None


def _file_type(path: str) -> int | None:
    """Return the file type of ``path`` (S_IFSOCK, ...), 0 if it is missing, or None if stat() fails."""
    try:
        return stat.S_IFMT(os.stat(path).st_mode)
    except OSError as error:
        return 0 if error.errno == errno.ENOENT else None


def target(segments: tuple[str, ...], query: Mapping[str, str | int | None]) -> str:
    """Build the URL's path and query. Segments are percent-encoded, so a "/" in a name stays in the name."""
    path = "/v1/" + "/".join(quote(segment, safe="") for segment in segments)
    asked = urlencode({name: value for name, value in query.items() if value is not None})
    return f"{path}?{asked}" if asked else path


def error_from_response(status: int, document: Any) -> Failed:
    """Convert the daemon's error response to an exception."""
    answer = document if isinstance(document, dict) else {}
    what = str(answer.get("error") or f"meshd answered with status {status}")
    lines = answer.get("lines")
    hint = "\n".join([str(answer.get("hint") or ""), *map(str, lines if isinstance(lines, list) else ())])
    if answer.get("reason") == "subnet-overlap":
        return SubnetOverlap(what, hint, str(answer.get("host", "")))
    offered = answer.get("choices")
    choices = tuple(map(str, offered)) if isinstance(offered, list) else ()
    return ERRORS.get(status, Failed)(what, hint, choices, unchanged=answer.get("unchanged") is True)
