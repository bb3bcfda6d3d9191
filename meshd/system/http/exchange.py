"""The request and response types shared by the HTTP server and its handlers, and the audit log entry."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NamedTuple

import msgspec
import trio

from meshd.system.http.credentials import PeerCredentials

JSON = "application/json"
NDJSON = "application/x-ndjson"


class Request(NamedTuple):
    """A complete HTTP request.

    ``path`` starts with "/" and is still percent-encoded. No query parameter occurs twice.
    """

    peer: PeerCredentials
    method: str
    path: str
    query: dict[str, str]
    body: bytes


class Response(msgspec.Struct, frozen=True):
    """A handler's response."""

    status: int = 200
    body: bytes = b""
    content_type: str = JSON
    headers: tuple[tuple[str, str], ...] = ()
    # If set, the server sends these chunks instead of ``body``, until they end or the server stops. The
    # server then closes the generator.
    stream: AsyncGenerator[bytes, None] | None = None


Handler = Callable[[Request], Awaitable[Response]]


def write_audit_entry(
    log: Any,
    peer: PeerCredentials,
    verb: str,
    what: str,
    started: float,
    result: str | int,
    error: str = "",
    **names: str,
) -> None:
    """Log a change or a rejected request, with its caller, verb, object and result.

    ``started`` is a time on trio's clock. Bodies are never logged, because they may contain secrets.
    """
    ms = round((trio.current_time() - started) * 1000)
    outcome = {"result": result, "error": error, "ms": ms}
    log.info("audit", uid=peer.uid, pid=peer.pid, verb=verb, **names, object=what, **outcome)
