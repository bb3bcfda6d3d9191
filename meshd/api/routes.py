"""The routes of the HTTP API. Handlers' signatures and docstrings become OpenAPI text (route.py)."""

from contextlib import ExitStack
from typing import Annotated, Any, NamedTuple

import msgspec
import trio

from meshd import __version__
from meshd.api import metrics, openapi, report, shapes, views
from meshd.api.exchange import NDJSON, Request, Response
from meshd.api.route import SWITCH, Content, Made, Query, Route, json_response
from meshd.bridges import bridges
from meshd.bridges import ports as bridgeports
from meshd.diagnose import doctor, trace
from meshd.diagnose.path import Verdict
from meshd.dns import records
from meshd.endpoints import hostaccess, propagation
from meshd.endpoints.attach import attach
from meshd.endpoints.detach import detach, find
from meshd.endpoints.reclaim import make_way
from meshd.endpoints.request import AttachRequest, check
from meshd.errors import BadRequest, ConfigError, NotFound
from meshd.hosts import effective_config, expel, invitations, leave, operators, paths, ringkeys
from meshd.hosts.reload import Reloaded, reload
from meshd.model import HostId, text_id
from meshd.networks import networks, update
from meshd.networks.ensure import ensure_network
from meshd.networks.removal import remove_network
from meshd.runtime.cluster import Cluster
from meshd.runtime.events import Event, Subscription
from meshd.runtime.singleflight import SharedBy
from meshd.state.lookup import hosts_meant
from meshd.state.networks.request import NetworkRequest

QUOTED_MAX_CHARS = 200  # limit on caller-supplied text quoted in an error or the audit log
U64_DIGITS = 20
NOTHING = shapes.EmptyShape()
REMOVED = shapes.RemovedShape(removed=True)
ROTATE_EVERYWHERE = ringkeys.RotateRequest()


class Call(NamedTuple):
    """The context passed to a handler."""

    cluster: Cluster
    request: Request
    part: str  # the path's variable segment, unquoted, or ""
    lists: SharedBy[views.EndpointFilter, bytes]  # lets concurrent callers share one list of endpoints

    def switch(self, name: str, *, default: bool = False) -> bool:
        """Read a query parameter that is 0 or 1."""
        return self.request.query.get(name, str(int(default))) == "1"


# --- this host ----------------------------------------------------------------------------------------------
async def _get_health(call: Call) -> Annotated[Response, Content(shapes.ReadyShape, statuses=(200, 503))]:
    """Check whether the daemon has finished starting."""
    ready = call.cluster.ready
    return json_response(shapes.ReadyShape(ready), 200 if ready else 503)


async def _get_metrics(call: Call) -> Annotated[Response, Content(str, "text/plain")]:
    """Get this host's metrics in Prometheus' text format."""
    await trio.to_thread.run_sync(metrics.load)  # the first import takes tens of milliseconds
    return Response(body=metrics.render(call.cluster), content_type=metrics.CONTENT_TYPE)


async def _get_openapi(call: Call) -> dict[str, Any]:
    """Get the OpenAPI description of this API."""
    return await trio.to_thread.run_sync(openapi.describe, ROUTES)


async def _get_version(call: Call) -> shapes.VersionShape:
    """Get the daemon's version."""
    return shapes.VersionShape(__version__)


async def _get_status(call: Call) -> shapes.StatusShape:
    """Get a summary of this host, the cluster and current problems."""
    return views.status(call.cluster)


async def _list_settings(call: Call) -> list[effective_config.Setting]:
    """List the settings in effect, and those that wait for a reload or restart."""
    return await effective_config.settings(call.cluster)


async def _reload(call: Call, body: shapes.EmptyShape = NOTHING) -> Reloaded:
    """Reload the configuration file."""
    try:
        return await reload(call.cluster)
    except ConfigError as error:
        raise ConfigError(f"{error.what}; nothing was changed", error.hint) from None


async def _drain(call: Call, body: shapes.EmptyShape = NOTHING) -> shapes.DrainShape:
    """Stop accepting new endpoints on this host."""
    return await _set_draining(call.cluster, draining=True)


async def _undrain(call: Call, body: shapes.EmptyShape = NOTHING) -> shapes.DrainShape:
    """Accept new endpoints on this host again."""
    return await _set_draining(call.cluster, draining=False)


async def _set_draining(cluster: Cluster, *, draining: bool) -> shapes.DrainShape:
    await cluster.drain(draining)
    return shapes.DrainShape(draining, hostaccess.left_to_drain(cluster))


async def _leave(call: Call, body: shapes.EmptyShape = NOTHING) -> leave.Farewell:
    """Take this host out of the cluster.

    Its endpoints are detached, its address blocks go to other hosts, and the daemon stops."""
    return await leave.leave(call.cluster)


async def _list_events(call: Call) -> Annotated[Response, Content(shapes.EventShape, NDJSON)]:
    """List recent events, one JSON object per line."""
    bus = call.cluster.events
    if not call.switch("follow"):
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


# --- members and keys ---------------------------------------------------------------------------------------
async def _list_members(call: Call) -> list[shapes.MemberShape]:
    """List the cluster's hosts as this host sees them."""
    return views.members(call.cluster, gone=call.switch("all", default=True))


def _known_hosts(cluster: Cluster, name_or_id: str) -> set[HostId]:
    """Resolve a host's name or id. Raises NotFound, so that a typo does not look like an empty result."""
    hosts = {*cluster.members, *cluster.endpoints.hosts()}
    if meant := hosts_meant(name_or_id, {host: cluster.bare_name(host) for host in hosts}):
        return meant
    raise NotFound(f"no host {name_or_id[:QUOTED_MAX_CHARS]!r}", "meshctl members lists them")


async def _forget_host(call: Call, body: leave.ForgetRequest) -> shapes.ForgottenShape:
    """Remove a host that is permanently off, and hand its address blocks to other hosts."""
    member, blocks = await leave.forget(call.cluster, body)
    return shapes.ForgottenShape(text_id(member.id), member.facts.name, blocks)


async def _draft_expulsion(call: Call) -> expel.Draft:
    """Get the text that the operator must sign to expel a host."""
    return expel.draft(call.cluster, call.part, call.request.query.get("without", "").split())


async def _expel_host(call: Call, body: expel.ExpelRequest) -> shapes.ExpelledShape:
    """Expel a host that is no longer trusted, and give the others a new key."""
    before = call.cluster.members.keys() - call.cluster.gone()
    member, blocks = await expel.expel(call.cluster, body)
    staying = expel.staying(call.cluster, member.id)
    left_out = sorted(map(call.cluster.host_name, (before & call.cluster.gone()) - {member.id}))
    earlier = [each.name for each in staying if not each.upgraded]
    return shapes.ExpelledShape(text_id(member.id), member.facts.name, blocks, staying, earlier, left_out)


async def _get_operator(call: Call) -> operators.Operator:
    """Get the operator's public key that this host trusts, and the signed expulsions."""
    return operators.operator(call.cluster)


async def _trust_operator(call: Call, body: operators.OperatorRequest) -> operators.Operator:
    """Set the operator's public key that this host trusts."""
    return await operators.obey(call.cluster, body)


async def _list_keys(call: Call) -> list[ringkeys.ListedKey]:
    """List the ids and states of the ring keys that this host holds."""
    return ringkeys.listed(call.cluster)


async def _rotate_key(
    call: Call, body: ringkeys.RotateRequest = ROTATE_EVERYWHERE
) -> list[ringkeys.ListedKey]:
    """Give the cluster a new ring key, which invalidates existing tokens."""
    return await ringkeys.rotate(call.cluster, body)


async def _get_token(call: Call) -> shapes.TokenShape:
    """Get the contents of the shared join token, which is a secret."""
    return views.token(call.cluster)


async def _create_token(
    call: Call, body: invitations.InviteRequest
) -> Annotated[Response, Content(shapes.TokenShape, statuses=(201,))]:
    """Create a join token that works once or for a limited time."""
    return json_response(views.invitation(call.cluster, await invitations.invite(call.cluster, body)), 201)


async def _list_tokens(call: Call) -> invitations.Tokens:
    """List the join tokens, without their secrets."""
    return await invitations.listed(call.cluster)


async def _revoke_token(call: Call) -> invitations.ListedToken:
    """Revoke a join token."""
    return await invitations.revoke(call.cluster, call.part)


# --- networks and endpoints ---------------------------------------------------------------------------------
async def _list_networks(call: Call) -> list[shapes.NetworkShape]:
    """List the networks."""
    return views.all_networks(call.cluster)


async def _create_network(call: Call, body: NetworkRequest) -> Made[shapes.NetworkDetail]:
    """Create a network.

    If it already exists with these settings, the status is 200. If it exists with others, it is 409."""
    item, new = await ensure_network(call.cluster, body)
    return Made(views.network(call.cluster, item), new)


async def _get_network(call: Call) -> shapes.NetworkDetail:
    """Get a network by name or id."""
    return views.named_network(call.cluster, call.part)


async def _update_network(call: Call, body: update.NetworkUpdate) -> shapes.NetworkDetail:
    """Add subnets to a network, or change its labels."""
    return views.network(call.cluster, await update.update_network(call.cluster, call.part, body))


async def _remove_network(call: Call) -> shapes.RemovedShape:
    """Remove a network that has no endpoints."""
    await make_way(call.cluster, lambda: remove_network(call.cluster, call.part))
    return REMOVED


async def _list_endpoints(call: Call) -> Annotated[Response, Content(list[shapes.EndpointShape])]:
    """List the endpoints of all hosts."""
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


async def _attach(call: Call, body: AttachRequest) -> Made[shapes.AttachedShape]:
    """Create an endpoint for a network namespace on this host.

    The daemon creates the interface but never enters the namespace. The caller must configure the interface
    there as `plumb` describes. `meshctl attach` does both."""
    wanted = await check(body)
    # This caller waits in the namespace; others may hand the device to another process.
    if wanted.request.netns.pid:
        wanted = wanted._replace(caller=call.request.peer.pid)
    found = await make_way(call.cluster, lambda: attach(call.cluster, wanted))
    return Made(views.EndpointView(call.cluster).attached(found), found.created)


async def _get_endpoint(call: Call) -> shapes.EndpointShape:
    """Get an endpoint."""
    endpoint_id = find(call.cluster, call.part)
    return views.EndpointView(call.cluster).show(endpoint_id, call.cluster.endpoints[endpoint_id])


async def _wait_for_endpoint(call: Call) -> shapes.ReachedShape:
    """Wait until the other hosts have programmed a new endpoint, and name those that have not."""
    endpoint = find(call.cluster, call.part)
    names = call.cluster.host_name
    away = [*map(names, propagation.away(call.cluster, endpoint))]  # first: it may be detached meanwhile
    return shapes.ReachedShape([*map(names, await call.cluster.reach.wait(endpoint))], away)


async def _detach(call: Call) -> shapes.RemovedShape:
    """Remove an endpoint of this host.

    If it does not exist, the request succeeds with `removed` false."""
    try:
        endpoint_id = find(call.cluster, call.part)
    except NotFound:
        return shapes.RemovedShape(removed=False)
    return shapes.RemovedShape(await detach(call.cluster, endpoint_id))


async def _list_dns_records(call: Call) -> list[shapes.RecordShape]:
    """List the static DNS records."""
    return views.records(call.cluster)


async def _add_dns_record(call: Call, body: records.RecordRequest) -> Made[shapes.RecordShape]:
    """Add an address to a static DNS record."""
    name, new = await records.add(call.cluster, body)
    return Made(views.record(call.cluster, name), new)


async def _remove_dns_record(call: Call) -> shapes.RemovedShape:
    """Remove a static DNS record, or one of its addresses."""
    await records.remove(call.cluster, call.part, call.request.query.get("address"))
    return REMOVED


# --- LAN bridges --------------------------------------------------------------------------------------------
async def _list_bridges(call: Call) -> list[shapes.BridgeShape]:
    """List this host's LAN bridges."""
    return [views.bridge(call.cluster, found) for found in await bridges.every(call.cluster)]


async def _create_bridge(call: Call, body: bridges.BridgeRequest) -> Made[shapes.BridgeShape]:
    """Create a LAN bridge on this host."""
    found, new = await bridges.create(call.cluster, body)
    return Made(views.bridge(call.cluster, found), new)


async def _remove_bridge(call: Call) -> shapes.RemovedShape:
    """Remove a LAN bridge that has no ports."""
    await bridges.remove(call.cluster, call.part)
    return REMOVED


async def _add_bridge_port(call: Call, body: bridgeports.PortRequest) -> Made[shapes.BridgePortAdded]:
    """Move an interface, with its addresses and routes, into a LAN bridge.

    The change is rolled back unless it is confirmed in time."""
    added = await bridgeports.add(call.cluster, body)
    return Made(views.port_added(call.cluster, added), added.new)


async def _confirm_bridge_port(call: Call, body: shapes.EmptyShape = NOTHING) -> shapes.BridgeShape:
    """Confirm the port that was added last."""
    return views.bridge(call.cluster, await bridgeports.confirm(call.cluster))


async def _remove_bridge_port(call: Call) -> shapes.RemovedShape:
    """Take an interface out of a LAN bridge, and give it back its addresses and routes."""
    await bridgeports.remove(call.cluster, call.request.query["bridge"], call.part)
    return REMOVED


# --- diagnosis ----------------------------------------------------------------------------------------------
async def _get_diff(call: Call) -> shapes.DiffShape:
    """Compare this host's kernel with the cluster's state."""
    return await views.diff(call.cluster)


async def _run_doctor(call: Call) -> list[doctor.Finding]:
    """Run the health checks of this host, or of others."""
    host = call.request.query.get("host")
    if host is None and not call.switch("all"):
        return await doctor.examine(call.cluster)
    wanted = call.cluster.alive() if host is None else sorted(_known_hosts(call.cluster, host))
    return await doctor.examine_all(call.cluster, wanted)


async def _get_report(call: Call) -> dict[str, dict[str, str]]:
    """Collect diagnostic files, by host name and file name. They contain no keys."""
    return await report.collect(
        call.cluster, call.cluster.alive() if call.switch("all") else [call.cluster.me]
    )


async def _list_paths(call: Call) -> paths.Paths:
    """Get the round-trip times and problems between all live hosts."""
    return await paths.between(call.cluster, call.cluster.alive())


async def _resolve_trace_ends(call: Call) -> trace.Ends:
    """Resolve the two ends of a trace."""
    return await trace.ends(call.cluster, call.request.query["from"], call.request.query["to"])


async def _trace(call: Call, body: trace.TraceRequest) -> Verdict:
    """Diagnose the path from an endpoint to another endpoint or an address."""
    return await trace.trace(call.cluster, body)


async def _ping(call: Call, body: trace.PingRequest) -> Verdict:
    """Diagnose the path from this host to another."""
    return await trace.ping(call.cluster, body)


ALL_HOSTS = Query("all", "1 asks every live host.", SWITCH)
GONE_TOO = Query("all", "0 omits hosts that left or were forgotten. The default is 1.", SWITCH)
WITHOUT = Query("without", "Further hosts that do not get the new key: names or ids, separated by spaces.")
FOLLOW = Query("follow", "1 keeps the response open and streams new events.", SWITCH)
ENDPOINT_FILTERS = (
    Query("network", "Only endpoints on the network with this name or id."),
    Query("host", "Only endpoints on the host with this name or id."),
    Query("netns_cookie", "Only this host's endpoints in the namespace with this SO_NETNS_COOKIE."),
    Query("boot_id", "The boot that the cookie belongs to. The default is the current one."),
)
ADDRESS = Query("address", "Remove only this address.")
BRIDGE = Query("bridge", "The bridge that the interface is a port of.", required=True)
HOST = Query("host", "Check the host with this name or id.")
TRACE_ENDS = (
    Query("from", "An endpoint's name, id or address.", required=True),
    Query("to", "An endpoint's name or id, or any address.", required=True),
)

ROUTES: tuple[Route, ...] = (
    Route("GET", "/healthz", _get_health),
    Route("GET", "/metrics", _get_metrics),
    Route("GET", "/v1/openapi.json", _get_openapi),
    Route("GET", "/v1/version", _get_version),
    Route("GET", "/v1/status", _get_status),
    Route("GET", "/v1/events", _list_events, query=(FOLLOW,)),
    Route("GET", "/v1/settings", _list_settings),
    Route("POST", "/v1/reload", _reload, "reload"),
    Route("POST", "/v1/drain", _drain, "drain"),
    Route("POST", "/v1/undrain", _undrain, "undrain"),
    Route("POST", "/v1/leave", _leave, "leave"),
    Route("GET", "/v1/members", _list_members, query=(GONE_TOO,)),
    Route("POST", "/v1/forget", _forget_host, "forget"),
    Route("GET", "/v1/expel/{host}", _draft_expulsion, query=(WITHOUT,)),
    Route("POST", "/v1/expel", _expel_host, "expel"),
    Route("GET", "/v1/operator", _get_operator),
    Route("POST", "/v1/operator", _trust_operator, "operator-trust"),
    Route("GET", "/v1/keys", _list_keys),
    Route("POST", "/v1/keys/rotate", _rotate_key, "key-rotate"),
    Route("GET", "/v1/token", _get_token, "token-read"),
    Route("POST", "/v1/invitations", _create_token, "invite"),
    Route("GET", "/v1/tokens", _list_tokens),
    Route("DELETE", "/v1/tokens/{token}", _revoke_token, "token-revoke"),
    Route("GET", "/v1/networks", _list_networks),
    Route("POST", "/v1/networks", _create_network, "network-create"),
    Route("GET", "/v1/networks/{network}", _get_network),
    Route("PATCH", "/v1/networks/{network}", _update_network, "network-update"),
    Route("DELETE", "/v1/networks/{network}", _remove_network, "network-remove"),
    Route("GET", "/v1/endpoints", _list_endpoints, query=ENDPOINT_FILTERS),
    Route("POST", "/v1/endpoints", _attach, "attach"),
    Route("GET", "/v1/endpoints/{endpoint}", _get_endpoint),
    Route("GET", "/v1/endpoints/reached/{endpoint}", _wait_for_endpoint),
    Route("DELETE", "/v1/endpoints/{endpoint}", _detach, "detach"),
    Route("GET", "/v1/dns", _list_dns_records),
    Route("POST", "/v1/dns", _add_dns_record, "name-add"),
    Route("DELETE", "/v1/dns/{name}", _remove_dns_record, "name-remove", (ADDRESS,)),
    Route("GET", "/v1/bridges", _list_bridges),
    Route("POST", "/v1/bridges", _create_bridge, "bridge-create"),
    Route("DELETE", "/v1/bridges/{bridge}", _remove_bridge, "bridge-remove"),
    Route("POST", "/v1/bridges/ports", _add_bridge_port, "bridge-port-add"),
    Route("POST", "/v1/bridges/confirm", _confirm_bridge_port, "bridge-confirm"),
    Route("DELETE", "/v1/bridges/ports/{interface}", _remove_bridge_port, "bridge-port-remove", (BRIDGE,)),
    Route("GET", "/v1/diff", _get_diff),
    Route("GET", "/v1/doctor", _run_doctor, query=(HOST, ALL_HOSTS)),
    Route("GET", "/v1/report", _get_report, query=(ALL_HOSTS,)),
    Route("GET", "/v1/paths", _list_paths),
    Route("GET", "/v1/trace", _resolve_trace_ends, query=TRACE_ENDS),
    Route("POST", "/v1/trace", _trace),
    Route("POST", "/v1/ping", _ping),
)
