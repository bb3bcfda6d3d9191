"""Serves one client connection: reads requests within size and time limits, and sends the responses.

h11 does the parsing (RFC 9112). This module also rejects requests that have both Content-Length and
Transfer-Encoding, a target that is not a plain path, or an oversized body. That ensures that the request that
was authorised is the one that is executed (Docker CVE-2024-41110, CVE-2026-34040).
"""

import select
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager, aclosing, nullcontext
from typing import Any, Protocol
from urllib.parse import parse_qsl

import h11
import trio

from meshd import config
from meshd.errors import BadRequest, Forbidden, MeshdError
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.errors import TimedOut, TooLarge
from meshd.system.http.exchange import Handler, Request, Response, write_audit_entry

REQUEST_S = 10.0
WRITE_S = 5.0
HEADER_MAX_BYTES = 16 * 1024
# The size of one write to a client. Each write must finish within WRITE_S, so a client that reads less than
# 13 kB/s is disconnected.
WRITE_BYTES = 64 * 1024
LINGER_S = 1.0
QUERY_FIELDS = 16


class ServerInterface(Protocol):
    """What a connection needs from its server (server.py)."""

    handle: Handler
    admits: Callable[[PeerCredentials], bool]
    refuse: Callable[[MeshdError], Response]
    log: Any
    body_max_bytes: int
    larger_body: Callable[[PeerCredentials, str], int]
    stopping: bool

    def sending(self, response: Response) -> AbstractContextManager[Response]:
        """Count a response against the server's memory limit while it is being sent."""

    def silent(self, peer: PeerCredentials) -> AbstractContextManager[trio.CancelScope]:
        """Return a cancel scope that limits how long an idle connection waits for its next request."""

    def waiting(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that is cancelled after ``seconds``, or when the server stops."""


class Connection:
    """One client connection. Requests are handled one at a time until either side closes it."""

    def __init__(
        self, server: ServerInterface, stream: trio.SocketStream, sock: socket.socket, peer: PeerCredentials
    ) -> None:
        self.server = server
        self.stream = stream
        self.sock = sock
        self.peer = peer
        self.http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADER_MAX_BYTES)
        self.bodiless = False  # true for a HEAD request, whose response has no body (RFC 9110, 9.3.2)

    async def run(self) -> None:
        """Serve requests until the client or the server closes the connection."""
        while True:
            try:
                request = await self._read_request()
            except MeshdError as error:
                await self._send_error_and_close(error)
                return
            except h11.RemoteProtocolError as error:
                too_large = error.error_status_hint == 431
                what = "request header too large" if too_large else f"not a valid HTTP request: {error}"
                await self._send_error_and_close(TooLarge(what) if too_large else BadRequest(what))
                return
            if request is None:
                return
            await self._serve_request(request)
            if self.http.our_state is not h11.DONE or self.http.their_state is not h11.DONE:
                return
            self.http.start_next_cycle()

    async def _serve_request(self, request: Request) -> None:
        """Handle a request and respond.

        If responses waiting for slow clients already use too much memory, a long response to a GET is
        replaced by a "busy" error. Responses to other methods are never replaced, because a client that has
        changed something must learn the result.
        """
        response = await self._run_handler(request)
        with self.server.sending(response) if request.method == "GET" else nullcontext(response) as answer:
            await self._send_response(answer)

    async def _run_handler(self, request: Request) -> Response:
        """Run the handler, and turn any exception into an error response."""
        try:
            return await self.server.handle(request)
        except MeshdError as error:
            return self.server.refuse(error)
        except Exception as error:
            self.server.log.error("request failed", method=request.method, path=request.path, exc_info=error)
            return self.server.refuse(
                MeshdError("internal error: this is a bug in meshd", "see meshd's log, and report the bug")
            )

    # --- reading ----------------------------------------------------------------------------------------
    async def _read_request(self) -> Request | None:
        """Read one complete request, or return None if the client has closed or was idle too long.

        Raises MeshdError or h11.RemoteProtocolError if the request must be rejected.
        """
        head = await self._read_request_headers()
        if head is None:
            return None
        if not self.server.admits(self.peer):
            raise Forbidden(
                f"uid {self.peer.uid} may not use this socket",
                "run it as root or as a member of the group meshd",
            )
        names = [name for name, _ in head.headers]
        if b"content-length" in names and b"transfer-encoding" in names:
            raise BadRequest("both Content-Length and Transfer-Encoding given")
        path, query = _parse_request_target(head.target)
        body = await self._read_body(
            head, self.server.larger_body(self.peer, path) or self.server.body_max_bytes
        )
        return Request(self.peer, head.method.decode("ascii"), path, query, body)

    async def _read_request_headers(self) -> h11.Request | None:
        """Wait for a request to begin, then read its request line and headers within API_HEADER_S."""
        self.bodiless = False
        if not self.http.trailing_data[0]:
            with self.server.silent(self.peer) as scope:
                if not await self._read_from_socket():
                    return None
            if scope.cancelled_caught:
                return None
        try:
            event = await self._next_http_event(trio.current_time() + config.API_HEADER_S)
        except trio.TooSlowError:
            raise TimedOut(f"no complete request header within {config.API_HEADER_S:g} s") from None
        if not isinstance(event, h11.Request):
            return None
        self.bodiless = event.method == b"HEAD"
        return event

    async def _read_body(self, head: h11.Request, limit: int) -> bytes:
        """Read a body of at most ``limit`` bytes within REQUEST_S."""
        too_large = TooLarge(f"request body larger than {limit} bytes")
        for name, value in head.headers:
            if name == b"content-length" and int(value) > limit:
                raise too_large
        if self.http.they_are_waiting_for_100_continue:
            await self._send_h11_events(h11.InformationalResponse(status_code=100, headers=[]))
        body = bytearray()
        until = trio.current_time() + REQUEST_S
        try:
            while isinstance(event := await self._next_http_event(until), h11.Data):
                body += event.data
                if len(body) > limit:
                    raise too_large
        except trio.TooSlowError:
            raise TimedOut(f"no complete request body within {REQUEST_S:g} s") from None
        return bytes(body)

    async def _next_http_event(self, until: float) -> object:
        """Return the next h11 event. Raises trio.TooSlowError at the deadline ``until`` (trio's clock)."""
        while (event := self.http.next_event()) is h11.NEED_DATA:
            with trio.fail_at(until):
                await self._read_from_socket()
        return event

    async def _read_from_socket(self) -> bool:
        """Read from the socket once. Return False at EOF."""
        data = await self.stream.receive_some(config.API_READ_BYTES)
        self.http.receive_data(data)
        return bool(data)

    # --- answering --------------------------------------------------------------------------------------
    async def _send_response(self, response: Response) -> None:
        """Send a response. If the response is a stream, the connection is closed afterwards."""
        headers = [("Content-Type", response.content_type), *response.headers]
        if response.stream is not None:
            headers.append(("Connection", "close"))
            async with aclosing(response.stream) as chunks:
                await self._send_h11_events(h11.Response(status_code=response.status, headers=headers))
                await (
                    self._send_h11_events(h11.EndOfMessage())
                    if self.bodiless
                    else self._stream_response_body(chunks)
                )
            return
        headers.append(("Content-Length", str(len(response.body))))
        if self.server.stopping:
            headers.append(("Connection", "close"))
        body = b"" if self.bodiless else response.body
        await self._send_h11_events(
            h11.Response(status_code=response.status, headers=headers),
            h11.Data(data=body),
            h11.EndOfMessage(),
        )

    async def _stream_response_body(self, chunks: AsyncGenerator[bytes, None]) -> None:
        """Send chunks until they end, the client disconnects or the server stops."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_on_hangup, nursery.cancel_scope)
            while True:
                with self.server.waiting(float("inf")) as scope:
                    chunk = await anext(chunks, None)
                if scope.cancelled_caught or chunk is None:
                    break
                await self._send_h11_events(h11.Data(data=chunk))
            await self._send_h11_events(h11.EndOfMessage())
            nursery.cancel_scope.cancel()

    async def _cancel_on_hangup(self, scope: trio.CancelScope) -> None:
        """Cancel ``scope`` when the client hangs up.

        A client that has only shut down its sending side is still reading, and the kernel reports no POLLHUP
        for it (net/unix/af_unix.c, unix_poll).
        """
        dropped = 0
        while dropped <= config.API_BODY_MAX_BYTES:
            try:
                data = await self.stream.receive_some(config.API_READ_BYTES)
            except trio.BrokenResourceError:
                break
            dropped += len(data)
            if not data:
                if _has_client_closed(self.sock):
                    break
                await trio.sleep(LINGER_S)
        scope.cancel()

    async def _send_error_and_close(self, error: MeshdError) -> None:
        """Send an error response and end the connection.

        Remaining input is read and discarded for a moment. If the socket were closed with unread data, the
        client's write would fail before it saw the response.
        """
        write_audit_entry(
            self.server.log, self.peer, "request", "", trio.current_time(), error.code, error.what
        )
        if self.http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            response = self.server.refuse(error)
            await self._send_response(
                Response(response.status, response.body, headers=(*response.headers, ("Connection", "close")))
            )
        await self.stream.send_eof()
        with trio.move_on_after(LINGER_S):
            left = 16 * self.server.body_max_bytes
            while left > 0 and (data := await self.stream.receive_some(config.API_READ_BYTES)):
                left -= len(data)

    async def _send_h11_events(self, *events: h11.Event) -> None:
        """Write h11 events, allowing WRITE_S for each chunk. Raises trio.TooSlowError.

        The head and body of a short response are sent in one write. A long body is sent separately, because
        joining would copy it for every client that shares it.
        """
        parts = [part for event in events for part in self.http.send_with_data_passthrough(event) or ()]
        for data in [b"".join(parts)] if sum(map(len, parts)) <= WRITE_BYTES else parts:
            for start in range(0, len(data), WRITE_BYTES):
                with trio.fail_after(WRITE_S):
                    await self.stream.send_all(data[start : start + WRITE_BYTES])


def _parse_request_target(target: bytes) -> tuple[str, dict[str, str]]:
    """Split a request target into path and query. Raises BadRequest unless it is a plain absolute path."""
    path, _, query = target.decode("ascii").partition("?")
    if not path.startswith("/") or path.startswith("//"):
        raise BadRequest("the request target is not a path like /v1/status")
    try:
        pairs = parse_qsl(
            query, keep_blank_values=True, strict_parsing=bool(query), max_num_fields=QUERY_FIELDS
        )
    except ValueError:
        raise BadRequest("the query is not of the form name=value&...") from None
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise BadRequest("the query names a field twice")
    return path, fields


def _has_client_closed(sock: socket.socket) -> bool:
    """Return whether the client has closed the connection fully, and not only shut down its sending side."""
    poll = select.poll()
    poll.register(sock, 0)
    return any(mask & (select.POLLHUP | select.POLLERR) for _, mask in poll.poll(0))
