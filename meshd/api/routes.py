"""Which request does what (``ROUTES``), who may use each, and the audit line of every change and refusal."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

import msgspec
import structlog
import trio

from meshd import __version__
from meshd.api import metrics, report, shapes, views
from meshd.api.body import decode
from meshd.api.credentials import Access
from meshd.api.errors import WrongMethod
from meshd.api.exchange import NDJSON, Request, Response, audit
from meshd.bridges import bridges
from meshd.bridges import ports as bridgeports
from meshd.diagnose import doctor, trace
from meshd.dns import records
from meshd.endpoints import hostaccess, reach
from meshd.endpoints.attach import attach
from meshd.endpoints.detach import detach, find
from meshd.endpoints.gone import make_way
from meshd.endpoints.request import AttachRequest, check
from meshd.errors import BadRequest, ConfigError, Forbidden, MeshdError, NotFound
from meshd.hosts import expel, inforce, invitations, leave, operators, paths, ringkeys
from meshd.hosts.reload import reload
from meshd.model import HostId, text_id
from meshd.networks import networks, update
from meshd.networks.ensure import ensure_network
from meshd.networks.removal import remove_network
from meshd.runtime.cluster import Cluster
from meshd.runtime.events import Event, Subscription
from meshd.runtime.shared import SharedBy
from meshd.state.lookup import hosts_meant
from meshd.state.networks.request import NetworkRequest


class Call(NamedTuple):
    """A request on its way to its handler. ``part``: the path's variable segment, unquoted, or "". ``lists``: of endpoints,
    shared with all who ask for the same."""

    cluster: Cluster
    request: Request
    part: str
    lists: SharedBy[views.EndpointFilter, bytes]


Handler = Callable[[Call], Awaitable[Response]]


class Route(NamedTuple):
    """``pattern``: a path in which ``{}`` stands for a segment that varies. ``verb``: what the audit line calls a change, or
    a look at a secret; "" for what everybody who may read sees. ``fields``: the query fields that it knows."""

    method: str
    pattern: str
    handler: Handler
    verb: str = ""
    fields: tuple[str, ...] = ()

    @property
    def needs_root(self) -> bool:
        """Whether it is for root, and logged also where it succeeds."""
        return bool(self.verb)


def _json(value: object, status: int = 200) -> Response:
    return Response(status, msgspec.json.encode(value) + b"\n")


def _shown(view: Callable[[Cluster], object]) -> Handler:
    async def answer(call: Call) -> Response:
        return _json(view(call.cluster))

    return answer


def _expect_nothing(call: Call) -> None:
    """Raise BadRequest where a request has a body that says anything."""
    decode(call.request.body or b"{}", shapes.EmptyShape)


async def _healthz(call: Call) -> Response:
    ready = call.cluster.ready
    return _json(shapes.ReadyShape(ready), 200 if ready else 503)


async def _members(call: Call) -> Response:
    return _json(views.members(call.cluster, gone=_switch(call, "all", "1")))


async def _paths(call: Call) -> Response:
    return _json(await paths.between(call.cluster, call.cluster.alive()))


def _switch(call: Call, field: str, default: str) -> bool:
    """Read a query field that is 0 or 1. Raises BadRequest."""
    value = call.request.query.get(field, default)
    if value not in ("0", "1"):
        raise BadRequest(f"{field}: not 0 or 1")
    return value == "1"


async def _create_network(call: Call) -> Response:
    item, new = await ensure_network(call.cluster, decode(call.request.body, NetworkRequest))
    return _json(views.network(call.cluster, item), 201 if new else 200)


async def _network(call: Call) -> Response:
    return _json(views.named_network(call.cluster, call.part))


async def _update_network(call: Call) -> Response:
    wanted = decode(call.request.body, update.NetworkUpdate)
    return _json(views.network(call.cluster, await update.update_network(call.cluster, call.part, wanted)))


async def _remove_network(call: Call) -> Response:
    await make_way(call.cluster, lambda: remove_network(call.cluster, call.part))
    return _json(shapes.RemovedShape(removed=True))


async def _endpoints(call: Call) -> Response:
    query = call.request.query
    cookie = query.get("netns_cookie")
    if cookie is not None and not (cookie.isascii() and cookie.isdigit() and len(cookie) <= U64_DIGITS):
        raise BadRequest("netns_cookie: not a decimal number")
    name, host = query.get("network"), query.get("host")
    wanted = views.EndpointFilter(
        network=None if name is None else networks.of_endpoints(call.cluster, name),
        hosts=None if host is None else frozenset(_known_hosts(call.cluster, host)),
        netns_cookie=None if cookie is None else int(cookie),
        boot_id=query.get("boot_id"),
    )
    return Response(body=await call.lists.get(wanted))


def _known_hosts(cluster: Cluster, name_or_id: str) -> set[HostId]:
    """Return the hosts that are meant. Raises NotFound: an empty answer would say that the host has no endpoints."""
    hosts = {*cluster.members, *cluster.endpoints.hosts()}
    if meant := hosts_meant(name_or_id, {host: cluster.bare_name(host) for host in hosts}):
        return meant
    raise NotFound(f"no host {name_or_id[:OBJECT_MAX_CHARS]!r}", "meshctl members lists them")


U64_DIGITS = 20


async def _attach(call: Call) -> Response:
    wanted = await check(decode(call.request.body, AttachRequest))
    if wanted.request.netns.pid:  # a caller that waits there; others may leave the device to another process
        wanted = wanted._replace(caller=call.request.peer.pid)
    found = await make_way(call.cluster, lambda: attach(call.cluster, wanted))
    return _json(views.EndpointView(call.cluster).attached(found), 201 if found.created else 200)


async def _endpoint(call: Call) -> Response:
    endpoint_id = find(call.cluster, call.part)
    return _json(views.EndpointView(call.cluster).show(endpoint_id, call.cluster.endpoints[endpoint_id]))


async def _reached(call: Call) -> Response:
    endpoint = find(call.cluster, call.part)
    names = call.cluster.host_name
    away = [*map(names, reach.away(call.cluster, endpoint))]  # first: it may be detached meanwhile
    return _json(shapes.ReachedShape([*map(names, await call.cluster.reach.wait(endpoint))], away))


async def _detach(call: Call) -> Response:
    try:
        endpoint_id = find(call.cluster, call.part)
    except NotFound:
        return _json(shapes.RemovedShape(removed=False))
    return _json(shapes.RemovedShape(await detach(call.cluster, endpoint_id)))


async def _bridges(call: Call) -> Response:
    return _json([views.bridge(call.cluster, found) for found in await bridges.every(call.cluster)])


async def _create_bridge(call: Call) -> Response:
    found, new = await bridges.create(call.cluster, decode(call.request.body, bridges.BridgeRequest))
    return _json(views.bridge(call.cluster, found), 201 if new else 200)


async def _remove_bridge(call: Call) -> Response:
    await bridges.remove(call.cluster, call.part)
    return _json(shapes.RemovedShape(removed=True))


async def _add_port(call: Call) -> Response:
    added = await bridgeports.add(call.cluster, decode(call.request.body, bridgeports.PortRequest))
    return _json(views.port_added(call.cluster, added), 201 if added.new else 200)


async def _remove_port(call: Call) -> Response:
    bridge = call.request.query.get("bridge")
    if not bridge:
        raise BadRequest("bridge: missing", "DELETE /v1/bridges/ports/INTERFACE?bridge=NAME")
    await bridgeports.remove(call.cluster, bridge, call.part)
    return _json(shapes.RemovedShape(removed=True))


async def _confirm_port(call: Call) -> Response:
    _expect_nothing(call)
    return _json(views.bridge(call.cluster, await bridgeports.confirm(call.cluster)))


async def _diff(call: Call) -> Response:
    return _json(await views.diff(call.cluster))


async def _events(call: Call) -> Response:
    follow = _switch(call, "follow", "0")
    bus = call.cluster.events
    if not follow:
        return Response(body=b"".join(map(_line, bus.kept())), content_type=NDJSON)
    stack = ExitStack()
    watched = stack.enter_context(bus.subscribe(history=True))
    return Response(stream=_Lines(watched), content_type=NDJSON, done=stack.close)


def _line(event: Event) -> bytes:
    return msgspec.json.encode(event) + b"\n"


class _Lines:
    """Events as lines of JSON."""

    def __init__(self, events: Subscription) -> None:
        self._events = events

    def __aiter__(self) -> "_Lines":
        return self

    async def __anext__(self) -> bytes:
        return _line(await anext(self._events))


async def _metrics(call: Call) -> Response:
    await trio.to_thread.run_sync(metrics.load)  # the first time it takes tens of milliseconds
    return Response(body=metrics.render(call.cluster), content_type=metrics.CONTENT_TYPE)


async def _settings(call: Call) -> Response:
    return _json(await inforce.settings(call.cluster))


async def _reload(call: Call) -> Response:
    _expect_nothing(call)
    try:
        return _json(await reload(call.cluster))
    except ConfigError as error:
        raise ConfigError(f"{error.what}; nothing was changed", error.hint) from None


def _draining(draining: bool) -> Handler:
    async def answer(call: Call) -> Response:
        _expect_nothing(call)
        await call.cluster.drain(draining)
        return _json(shapes.DrainShape(draining, hostaccess.left_to_drain(call.cluster)))

    return answer


async def _leave(call: Call) -> Response:
    _expect_nothing(call)
    return _json(await leave.leave(call.cluster))


async def _forget(call: Call) -> Response:
    member, blocks = await leave.forget(call.cluster, decode(call.request.body, leave.ForgetRequest))
    return _json(shapes.ForgottenShape(text_id(member.id), member.facts.name, blocks))


async def _doctor(call: Call) -> Response:
    host, everywhere = call.request.query.get("host"), _switch(call, "all", "0")
    if host is None and not everywhere:
        return _json(await doctor.examine(call.cluster))
    alive = call.cluster.alive()
    wanted = alive if host is None else sorted(_known_hosts(call.cluster, host))
    return _json(await doctor.examine_all(call.cluster, wanted))


async def _report(call: Call) -> Response:
    everywhere = _switch(call, "all", "0")
    return _json(
        await report.collect(call.cluster, call.cluster.alive() if everywhere else [call.cluster.me])
    )


async def _path_ends(call: Call) -> Response:
    query = call.request.query
    for field in ("from", "to"):
        if not query.get(field):
            raise BadRequest(f"{field}: missing", "GET /v1/trace?from=ENDPOINT&to=ENDPOINT")
    return _json(await trace.ends(call.cluster, query["from"], query["to"]))


async def _trace(call: Call) -> Response:
    return _json(await trace.trace(call.cluster, decode(call.request.body, trace.TraceRequest)))


async def _ping(call: Call) -> Response:
    return _json(await trace.ping(call.cluster, decode(call.request.body, trace.PingRequest)))


async def _rotate(call: Call) -> Response:
    wanted = decode(call.request.body or b"{}", ringkeys.RotateRequest)
    return _json(await ringkeys.rotate(call.cluster, wanted))


async def _expel_draft(call: Call) -> Response:
    return _json(expel.draft(call.cluster, call.part))


async def _expel(call: Call) -> Response:
    member, blocks = await expel.expel(call.cluster, decode(call.request.body, expel.ExpelRequest))
    staying = expel.staying(call.cluster, member.id)
    earlier = [each.name for each in staying if not each.upgraded]
    return _json(shapes.ExpelledShape(text_id(member.id), member.facts.name, blocks, staying, earlier))


async def _obey(call: Call) -> Response:
    return _json(await operators.obey(call.cluster, decode(call.request.body, operators.OperatorRequest)))


async def _invite(call: Call) -> Response:
    key = await invitations.invite(call.cluster, decode(call.request.body, invitations.InviteRequest))
    return _json(views.invitation(call.cluster, key), 201)


async def _tokens(call: Call) -> Response:
    return _json(await invitations.listed(call.cluster))


async def _revoke(call: Call) -> Response:
    return _json(await invitations.revoke(call.cluster, call.part))


async def _add_name(call: Call) -> Response:
    name, new = await records.add(call.cluster, decode(call.request.body, records.RecordRequest))
    return _json(views.record(call.cluster, name), 201 if new else 200)


async def _remove_name(call: Call) -> Response:
    await records.remove(call.cluster, call.part, call.request.query.get("address"))
    return _json(shapes.RemovedShape(removed=True))


ROUTES: tuple[Route, ...] = (
    Route("GET", "/healthz", _healthz),
    Route("GET", "/metrics", _metrics),
    Route("GET", "/v1/version", _shown(lambda _: shapes.VersionShape(__version__))),
    Route("GET", "/v1/status", _shown(views.status)),
    Route("GET", "/v1/members", _members, fields=("all",)),
    Route("GET", "/v1/paths", _paths),
    Route("GET", "/v1/networks", _shown(views.all_networks)),
    Route("POST", "/v1/networks", _create_network, "network-create"),
    Route("GET", "/v1/networks/{}", _network),
    Route("PATCH", "/v1/networks/{}", _update_network, "network-update"),
    Route("DELETE", "/v1/networks/{}", _remove_network, "network-remove"),
    Route("GET", "/v1/endpoints", _endpoints, fields=("network", "host", "netns_cookie", "boot_id")),
    Route("POST", "/v1/endpoints", _attach, "attach"),
    Route("GET", "/v1/endpoints/{}", _endpoint),
    Route("GET", "/v1/endpoints/reached/{}", _reached),
    Route("DELETE", "/v1/endpoints/{}", _detach, "detach"),
    Route("GET", "/v1/bridges", _bridges),
    Route("POST", "/v1/bridges", _create_bridge, "bridge-create"),
    Route("DELETE", "/v1/bridges/{}", _remove_bridge, "bridge-remove"),
    Route("POST", "/v1/bridges/ports", _add_port, "bridge-port-add"),
    Route("POST", "/v1/bridges/confirm", _confirm_port, "bridge-confirm"),
    Route("DELETE", "/v1/bridges/ports/{}", _remove_port, "bridge-port-remove", fields=("bridge",)),
    Route("GET", "/v1/dns", _shown(views.records)),
    Route("POST", "/v1/dns", _add_name, "name-add"),
    Route("DELETE", "/v1/dns/{}", _remove_name, "name-remove", fields=("address",)),
    Route("GET", "/v1/diff", _diff),
    Route("GET", "/v1/trace", _path_ends, fields=("from", "to")),
    Route("POST", "/v1/trace", _trace),
    Route("POST", "/v1/ping", _ping),
    Route("GET", "/v1/events", _events, fields=("follow",)),
    Route("GET", "/v1/token", _shown(views.token), "token-read"),
    Route("GET", "/v1/settings", _settings),
    Route("POST", "/v1/reload", _reload, "reload"),
    Route("POST", "/v1/drain", _draining(True), "drain"),
    Route("POST", "/v1/undrain", _draining(False), "undrain"),
    Route("POST", "/v1/forget", _forget, "forget"),
    Route("POST", "/v1/leave", _leave, "leave"),
    Route("GET", "/v1/doctor", _doctor, fields=("host", "all")),
    Route("GET", "/v1/report", _report, fields=("all",)),
    Route("GET", "/v1/keys", _shown(ringkeys.listed)),
    Route("POST", "/v1/keys/rotate", _rotate, "key-rotate"),
    Route("GET", "/v1/operator", _shown(operators.operator)),
    Route("POST", "/v1/operator", _obey, "operator-trust"),
    Route("GET", "/v1/expel/{}", _expel_draft),
    Route("POST", "/v1/expel", _expel, "expel"),
    Route("POST", "/v1/invitations", _invite, "invite"),
    Route("GET", "/v1/tokens", _tokens),
    Route("DELETE", "/v1/tokens/{}", _revoke, "token-revoke"),
)


class Api:
    """Answers requests about one cluster; ``handle`` is what http.Server wants."""

    def __init__(self, cluster: Cluster, access: Access, *, log: Any = None) -> None:
        self.cluster = cluster
        self.access = access
        self.log = log if log is not None else structlog.get_logger("meshd.api")
        self._lists = SharedBy(partial(views.endpoints, cluster))

    async def handle(self, request: Request) -> Response:
        """Answer one request. Raises MeshdError, which the audit log has then."""
        started = trio.current_time()
        route: Route | None = None
        try:
            route, part = find_route(request.method, request.path)
            self._authorise(route, request)
            unknown = sorted(set(request.query) - set(route.fields))
            if unknown:
                known = ", ".join(route.fields)
                raise BadRequest(f"{unknown[0]}: unknown query field", f"known: {known}" if known else "")
            response = await route.handler(Call(self.cluster, request, part, self._lists))
        except MeshdError as error:
            if (route is not None and route.verb) or isinstance(error, Forbidden):
                self._audit(request, route, started, error.code, error.what)
            raise
        except Exception:
            if route is not None and route.verb:
                self._audit(request, route, started, "failed", "")
            raise
        if route.verb:
            self._audit(request, route, started, "ok", "")
        return response

    def _authorise(self, route: Route, request: Request) -> None:
        """Refuse who may not. Raises Forbidden."""
        peer = request.peer
        if not self.access.may_read(peer):
            raise Forbidden(
                f"uid {peer.uid} may not use this socket", "become root, or a member of group meshd"
            )
        if route.needs_root and not self.access.may_change(peer):
            what = "see this: it is a secret" if route.method == "GET" else "change anything"
            raise Forbidden(f"uid {peer.uid} may look, but not {what}", "become root")

    def _audit(self, request: Request, route: Route | None, started: float, result: str, error: str) -> None:
        if route is not None and route.verb:
            verb, what = route.verb, object_of(request, route)
        else:
            verb, what = request.method.lower(), request.path
        audit(self.log, request.peer, verb, what, started, result, error)


class _Named(msgspec.Struct):
    """What an audit line takes from a body."""

    name: Any = None
    network: Any = None
    bridge: Any = None
    interface: Any = None
    netns: Any = None
    host: Any = None


def object_of(request: Request, route: Route) -> str:
    """Say what a change is about: the path's last segment, or from the body network, name and namespace."""
    if route.pattern.endswith("{}"):
        return request.path.rpartition("/")[2][:OBJECT_MAX_CHARS]
    try:
        said = decode(request.body, _Named)
    except MeshdError:
        return ""
    path = said.netns.get("path") if isinstance(said.netns, dict) else None
    said_of = (said.network, said.bridge, said.name, said.interface, path, said.host)
    words = [word for word in said_of if isinstance(word, str)]
    return " ".join(words)[:OBJECT_MAX_CHARS]


OBJECT_MAX_CHARS = 200


_BY_LENGTH: dict[int, list[tuple[list[str], Route]]] = {}
"""The routes with their patterns' segments, by how many these are."""
for _route in ROUTES:
    _segments = _route.pattern.split("/")
    _BY_LENGTH.setdefault(len(_segments), []).append((_segments, _route))


def find_route(method: str, path: str) -> tuple[Route, str]:
    """Find the route of a request. HEAD has GET's: the connection leaves the body out (RFC 9110, 9.3.2). Raises NotFound, or
    WrongMethod where the path has other methods."""
    wanted = "GET" if method == "HEAD" else method
    segments = path.split("/")
    allowed: list[str] = []
    for pattern, route in _BY_LENGTH.get(len(segments), ()):
        if all(want == got or (want == "{}" and got) for want, got in zip(pattern, segments, strict=True)):
            if route.method == wanted:
                return route, unquote(segments[-1]) if pattern[-1] == "{}" else ""
            allowed += ["GET", "HEAD"] if route.method == "GET" else [route.method]
    if allowed:
        raise WrongMethod(f"{method} is not possible here", tuple(allowed))
    raise NotFound(
        f"no such path: {path[:OBJECT_MAX_CHARS]}", "the paths are /healthz, /metrics and those under /v1"
    )
