"""Finds a request's route, checks that the caller may use it, and writes the audit log."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any
from urllib.parse import unquote

import msgspec
import structlog
import trio

from meshd.errors import Forbidden, MeshdError, NotFound
from meshd.features.base import Feature
from meshd.system.agent.peers import PeerTransports
from meshd.system.http.body import decode
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.errors import WrongMethod
from meshd.system.http.exchange import Request, Response, write_audit_entry
from meshd.system.http.route import QUOTED_MAX_CHARS, RequestContext, Route


class ApiDispatcher:
    """Serves the routes of ``features``. ``handle`` is the handler for http.Server.

    With ``peers``, a request that names an unknown object is retried after a sync with other hosts.
    """

    def __init__(
        self,
        features: Sequence[Feature],
        access: AccessPolicy,
        peers: PeerTransports | None = None,
        *,
        log: Any = None,
    ) -> None:
        self._peers = peers
        self._feature_of = {route: feature for feature in features for route in feature.routes}
        self.access = access
        self.log = log if log is not None else structlog.get_logger("meshd.api")

    async def handle(self, request: Request) -> Response:
        """Handle one request. Raises MeshdError. Changes and denied requests go to the audit log."""
        started = trio.current_time()
        route, path_value = find_route(self._feature_of, request.method, request.path)

        def write_audit_log(result: str, error: str = "") -> None:
            if route.verb:
                write_audit_entry(
                    self.log,
                    request.peer,
                    route.verb,
                    audited_object_name(request, route),
                    started,
                    result,
                    error,
                )
            elif result == Forbidden.code:
                write_audit_entry(
                    self.log, request.peer, request.method.lower(), request.path, started, result, error
                )

        try:
            self._authorise(route, request)
            answer = partial(route.answer, self._feature_of[route], RequestContext(request, path_value))
            response = await (self._peers.retry_if_behind(answer) if self._peers else answer())
        except MeshdError as error:
            write_audit_log(error.code, error.what)
            raise
        except Exception:
            write_audit_log("failed")
            raise
        write_audit_log("ok")
        return response

    def _authorise(self, route: Route, request: Request) -> None:
        """Raise Forbidden if the caller may not use the route."""
        peer = request.peer
        if not self.access.may_use_api(peer):
            raise Forbidden(
                f"uid {peer.uid} may not use this socket", "run it as root or as a member of the group meshd"
            )
        if route.needs_root and not self.access.may_change(peer):
            action = "read this secret" if route.method == "GET" else "make changes"
            raise Forbidden(f"uid {peer.uid} has read-only access and may not {action}", "run it as root")


class _AuditFields(msgspec.Struct):
    """The fields of a request body that appear in the audit log."""

    name: Any = None
    network: Any = None
    bridge: Any = None
    interface: Any = None
    netns: Any = None
    host: Any = None


def audited_object_name(request: Request, route: Route) -> str:
    """Name the object of a request for the audit log: the path's variable, or else names from the body."""
    if route.path_variable_name:
        return request.path.rpartition("/")[2][:QUOTED_MAX_CHARS]
    try:
        fields = decode(request.body, _AuditFields)
    except MeshdError:
        return ""
    path = fields.netns.get("path") if isinstance(fields.netns, dict) else None
    values = (fields.network, fields.bridge, fields.name, fields.interface, path, fields.host)
    words = [word for word in values if isinstance(word, str)]
    return " ".join(words)[:QUOTED_MAX_CHARS]


def _segment_matches(pattern: str, segment: str) -> bool:
    """Return whether a path segment fits a route's. A variable, such as {id}, fits any but an empty one."""
    if pattern.startswith("{"):
        return bool(segment)
    return pattern == segment


def find_route(routes: Iterable[Route], method: str, path: str) -> tuple[Route, str]:
    """Return a request's route and the value of its path variable.

    HEAD uses GET's route, and the connection omits the body (RFC 9110, 9.3.2). Raises NotFound, or
    WrongMethod if the path exists only with other methods.
    """
    route_method = "GET" if method == "HEAD" else method
    segments = path.split("/")
    allowed: list[str] = []
    for route in routes:
        pattern = route.path.split("/")
        if len(pattern) != len(segments):
            continue
        if all(map(_segment_matches, pattern, segments)):
            if route.method == route_method:
                path_value = unquote(segments[-1]) if route.path_variable_name else ""
                return route, path_value
            allowed += ["GET", "HEAD"] if route.method == "GET" else [route.method]
    if allowed:
        raise WrongMethod(f"method {method} is not allowed for this path", tuple(allowed))
    raise NotFound(
        f"no such path: {path[:QUOTED_MAX_CHARS]}", "the paths are /healthz, /metrics and those under /v1"
    )
