"""A read-only client for the Kubernetes API: paged lists and watches, over HTTPS with a bearer token."""

import contextlib
import math
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

import httpx
import msgspec
import trio

from meshd import __version__
from meshd.runtimes.kubewatch.decoding import UnreadableObject, decode, decode_envelope
from meshd.runtimes.kubewatch.objects import Metadata, Object, Status

T = TypeVar("T", bound=Object)

OPENED = "OPENED"  # the first event of a watch: the server has accepted the request
SILENT = HTTPStatus.GATEWAY_TIMEOUT  # the status of a request that ran out of time
PAGE_ITEMS = 250  # a page is held in memory whole, and a pod's JSON is often 10 kB or more
PAGE_MAX_BYTES = 16 << 20  # a larger page is requested again with fewer items
JSON = "application/json"
ONLY_METADATA = f"{JSON};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1, {JSON}"
CONNECT_S = 5.0
PAGE_S = 70.0  # the API server itself gives up on a request after 60 s
WATCH_GRACE_S = 10.0  # how long a watch may outlast the timeout that the server was asked for
RETRY_AFTER_MAX_S = 300
# Notices within 20 s that the server has lost power or the network, although a watch is silent anyway.
KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)


class ApiError(Exception):
    """A request failed. The text is for the operator, and never contains the token."""

    def __init__(self, what: str, status: int = 0, retry_after_s: float = 0.0) -> None:
        super().__init__(what)
        self.status = status  # the HTTP status, or 0 if the connection or the decoding failed
        self.retry_after_s = retry_after_s


class Disconnected(ApiError):
    """A connection could not be made, was closed, or fell silent."""


class WatchEvent(NamedTuple):
    """A line of a watch. ``type`` is OPENED, or the API's ADDED, MODIFIED, DELETED or BOOKMARK."""

    type: str
    object: Object


class _WatchEventLine(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _ListPage(msgspec.Struct):
    metadata: Metadata
    items: list[msgspec.Raw] | None


class PagedListProgress(Generic[T]):
    """The pages of a list that have arrived so far. They all show the same moment."""

    def __init__(self, kind: type[T]) -> None:
        self.kind = kind
        self.objects: list[T | UnreadableObject] = []
        self.next_page = ""  # the server's continue token
        self.limit = PAGE_ITEMS


def create_https_transport(ca: Path) -> httpx.AsyncBaseTransport:
    """Return a transport that trusts only the cluster's certificate authority. Raises OSError."""
    context = ssl.create_default_context(cafile=ca)
    # Since Python 3.13, this flag refuses a CA without keyUsage, as older MicroK8s has. kubelet accepts it.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return httpx.AsyncHTTPTransport(verify=context, socket_options=KEEPALIVE)


class Api:
    """The API server at the URL ``server``. Every method raises ApiError."""

    def __init__(self, server: str, token: Path, transport: httpx.AsyncBaseTransport) -> None:
        self._server = server
        self._token = token
        self._client = httpx.AsyncClient(
            base_url=server,
            transport=transport,
            headers={"User-Agent": f"meshd/{__version__}"},
            timeout=httpx.Timeout(None, connect=CONNECT_S),
            trust_env=False,  # a proxy for the internet must not get the cluster's traffic
        )

    async def list(self, path: str, listing: PagedListProgress[T]) -> str:
        """Fetch the remaining pages of ``listing``, and return the version from which to watch.

        After a failure, another call continues at the same page. If that page has expired, the status is 410.
        """
        accept = ONLY_METADATA if listing.kind is Object else JSON
        while True:
            query = {"limit": str(listing.limit)}
            query |= {"continue": listing.next_page} if listing.next_page else {}
            async with self._stream_get_request(path, query, PAGE_S, accept) as response:
                body = await _read_body(response, PAGE_MAX_BYTES if listing.limit > 1 else math.inf)
                if body is None:
                    listing.limit = max(listing.limit // 4, 1)
                    continue
                page = decode_envelope(body, _ListPage)
                listing.objects += [decode(each, listing.kind) for each in page.items or ()]
                listing.next_page = page.metadata.next_page
            if not listing.next_page:
                return page.metadata.resource_version
            if len(body) < PAGE_MAX_BYTES // 4:
                listing.limit = min(2 * listing.limit, PAGE_ITEMS)

    async def watch(
        self,
        path: str,
        kind: type[Object],
        version: str,
        seconds: int,
        on_event: Callable[[WatchEvent], None],
    ) -> None:
        """Report the changes after ``version``, until the server ends the watch after ``seconds``."""
        query = {
            "watch": "true",
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(seconds),
        }
        async with self._stream_get_request(path, query, seconds + WATCH_GRACE_S) as response:
            on_event(WatchEvent(OPENED, Object(Metadata())))
            await _read_events(response, kind, on_event)

    @contextlib.asynccontextmanager
    async def _stream_get_request(
        self, path: str, query: Mapping[str, str], seconds: float, accept: str = JSON
    ) -> AsyncIterator[httpx.Response]:
        headers = {"Accept": accept, "Authorization": f"Bearer {self._read_token()}"}
        try:
            with trio.fail_after(seconds):
                async with self._client.stream("GET", path, params=query, headers=headers) as response:
                    if response.status_code != HTTPStatus.OK:
                        raise _error_from_response(response, await response.aread())
                    yield response
        except (trio.TooSlowError, httpx.TimeoutException):
            raise Disconnected(f"the API server at {self._server} does not answer", SILENT) from None
        except (httpx.HTTPError, OSError) as error:
            raise Disconnected(
                f"the connection to {self._server} failed: {_root_cause_text(error)}"
            ) from None
        except msgspec.DecodeError as error:
            raise ApiError(f"the API server's response for {path} is invalid: {error}") from None

    def _read_token(self) -> str:
        """Read the token anew for each request, so that it can be replaced at any time."""
        try:
            token = self._token.read_text("latin-1").strip()
        except OSError as error:
            raise ApiError(f"{self._token} cannot be read: {error.strerror}") from None
        # An HTTP library's complaint about an invalid header would quote the token.
        if not (token and token.isascii() and token.isprintable()):
            raise ApiError(f"{self._token} does not contain a token")
        return token


async def _read_body(response: httpx.Response, max_bytes: float) -> bytearray | None:
    """Return a body, or None if it is too long. aread() would keep it until the next garbage collection."""
    body = bytearray()
    with trio.CancelScope() as scope:
        async for chunk in response.aiter_bytes():
            body += chunk
            if len(body) > max_bytes:
                scope.cancel()
    return None if scope.cancel_called else body


async def _read_events(
    response: httpx.Response, kind: type[Object], on_event: Callable[[WatchEvent], None]
) -> None:
    rest = b""
    failure = None
    with trio.CancelScope() as scope:
        # Not aiter_lines(), which also splits at characters that JSON may contain, such as U+0085.
        async for chunk in response.aiter_bytes():
            *lines, rest = (rest + chunk).split(b"\n")
            try:
                for line in () if failure else filter(None, lines):
                    on_event(_decode_watch_event(line, kind))
            except (ApiError, msgspec.DecodeError) as error:
                failure = error
                scope.cancel()  # unlike leaving the loop, this also closes httpx's nested generators
    if failure:
        raise failure


def _decode_watch_event(text: bytes, kind: type[Object]) -> WatchEvent:
    line = decode_envelope(text, _WatchEventLine)
    if line.type == "ERROR":
        status = msgspec.json.decode(line.object, type=Status)
        raise ApiError(f"the API server ended a watch: {status.message}", status.code)
    # Only the metadata of a bookmark is valid.
    return WatchEvent(line.type, decode(line.object, Object if line.type == "BOOKMARK" else kind))


def _error_from_response(response: httpx.Response, body: bytes) -> ApiError:
    try:
        message = msgspec.json.decode(body, type=Status).message
    except msgspec.DecodeError:  # from a load balancer, for example
        message = ""
    wait = response.headers.get("Retry-After", "")
    return ApiError(
        f"the API server answered {response.status_code}: {message or response.reason_phrase}",
        response.status_code,
        min(int(wait), RETRY_AFTER_MAX_S) if wait.isdecimal() else 0,
    )


def _root_cause_text(error: BaseException) -> str:
    """Return the most specific description in a chain of exceptions. httpx's own is often empty."""
    words = str(error) or type(error).__name__
    while inner := error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__:
        error = inner
        words = str(error) or words
    return words
