"""The API's routes for diagnosis."""

import re

import msgspec

from meshd.bridges import keeper
from meshd.diagnose import clients, doctor, forwarder, lookup, paused, policy, services, trace
from meshd.diagnose.facts import Verdict
from meshd.errors import BadRequest
from meshd.hosts import paths
from meshd.http.route import SWITCH, Call, Query, Route, hosts_named
from meshd.plan.objects import Finding
from meshd.runtime import hooks
from meshd.runtime.cluster import Cluster

ALL_HOSTS = Query("all", "1 asks every live host.", SWITCH)
HOST = Query("host", "Check the host with this name or id.")
TRACE_ENDS = (
    Query("from", "An endpoint's name, id or address, or an outside client's address.", required=True),
    Query("to", "An endpoint's name or id, a service's name, or any address.", required=True),
    Query("port", "The TCP port to trace. With it, `behind` lists the local endpoints that serve that port."),
)


class DiffShape(msgspec.Struct, frozen=True):
    """The differences between the desired state and the kernel. ``foreign`` does not affect ``in_sync``."""

    in_sync: bool
    missing: list[Finding]
    stale: list[Finding]
    foreign: list[Finding]


async def diff(cluster: Cluster) -> DiffShape:
    """Compare the desired state with the kernel, including missing bridge ports. Raises KernelError."""
    found = await cluster.reconciler.diff()
    findings = {**found, "missing": [*found["missing"], *await keeper.findings(cluster)]}
    return DiffShape(not findings["missing"] and not findings["stale"], **findings)


async def _get_diff(call: Call) -> DiffShape:
    """Compare this host's kernel with the cluster's state."""
    return await diff(call.cluster)


async def _run_doctor(call: Call) -> list[hooks.Finding]:
    """Run the health checks of this host, or of others."""
    host = call.request.query.get("host")
    if host is None and not call.switch("all"):
        return await doctor.examine(call.cluster)
    wanted = call.cluster.alive() if host is None else sorted(hosts_named(call.cluster, host))
    return await doctor.examine_all(call.cluster, wanted)


async def _list_paths(call: Call) -> paths.Paths:
    """Get the round-trip times and problems between all live hosts."""
    return await paths.between(call.cluster, call.cluster.alive())


async def _resolve_trace_ends(call: Call) -> trace.Ends:
    """Resolve the two ends of a trace."""
    names = call.request.query["from"], call.request.query["to"]
    ends = await clients.ends(call.cluster, *names) or await policy.ends(call.cluster, *names)
    port = call.request.query.get("port")
    if port is None or ends.target.id:
        return ends
    if not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535:
        raise BadRequest("port: not a number from 0 to 65535")
    behind = await services.behind(call.cluster, ends, names[1], int(port))
    replicas = await services.replicas(call.cluster, ends.source, names[1], int(port))
    return msgspec.structs.replace(ends, behind=behind, replicas=replicas)


async def _trace(call: Call, body: trace.TraceRequest) -> Verdict:
    """Diagnose the path from an endpoint to another endpoint, a service or an address."""
    return await diagnose(call.cluster, body)


async def diagnose(cluster: Cluster, body: trace.TraceRequest) -> Verdict:
    """Run a trace."""
    if body.lookup is not None:
        explain = forwarder.diagnose if forwarder.is_local(body.target) else lookup.diagnose
        return await explain(cluster, body, body.lookup)
    if (outside := await clients.ends(cluster, body.source, body.target)) is not None:
        return await clients.diagnose(cluster, body, outside)
    verdict = await paused.review(cluster, body, await policy.diagnose(cluster, body))
    verdict = await services.warn_if_remote(cluster, body, verdict)
    return await clients.qualify(cluster, body, verdict)


async def _ping(call: Call, body: trace.PingRequest) -> Verdict:
    """Diagnose the path from this host to another."""
    return await trace.ping(call.cluster, body)


ROUTES = (
    Route("GET", "/v1/diff", _get_diff),
    Route("GET", "/v1/doctor", _run_doctor, query=(HOST, ALL_HOSTS)),
    Route("GET", "/v1/paths", _list_paths),
    Route("GET", "/v1/trace", _resolve_trace_ends, query=TRACE_ENDS),
    Route("POST", "/v1/trace", _trace),
    Route("POST", "/v1/ping", _ping),
)
