"""The API's routes for diagnosis."""

import re

import msgspec

from meshd.core.plan.objects import Finding
from meshd.errors import BadRequest
from meshd.features.bridges import keeper
from meshd.features.diagnose.context import DoctorContext, TraceContext
from meshd.features.diagnose.doctor import doctor
from meshd.features.diagnose.facts import Verdict
from meshd.features.diagnose.requests import Ends, PingRequest, TraceRequest
from meshd.features.diagnose.trace import ends, ping, trace
from meshd.features.hosts import paths
from meshd.system.agent import hooks
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import ALL_HOSTS, QueryParameter, RequestContext, Route, resolve_host_ids

HOST = QueryParameter("host", "Check the host with this name or id.")
TRACE_ENDS = (
    QueryParameter(
        "from", "An endpoint's name, id or address, or an outside client's address.", required=True
    ),
    QueryParameter("to", "An endpoint's name or id, a service's name, or any address.", required=True),
    QueryParameter(
        "port", "The TCP port to trace. With it, `behind` lists the local endpoints that serve that port."
    ),
)


class DiffShape(msgspec.Struct, frozen=True):
    """The differences between the desired state and the kernel. ``foreign`` does not affect ``in_sync``."""

    in_sync: bool
    missing: list[Finding]
    stale: list[Finding]
    foreign: list[Finding]


async def diff(cluster: Cluster) -> DiffShape:
    """Compare the desired state with the kernel, including the features' objects. Raises KernelError."""
    found = await cluster.reconciler.diff()
    missing = [Finding(each.object, each.what, each.why, each.remedy) for each in found["missing"]]
    missing += await keeper.missing_port_findings(cluster)
    findings = {**found, "missing": [*missing, *await cluster.hooks.missing()]}
    return DiffShape(not findings["missing"] and not findings["stale"], **findings)


async def _get_diff(cluster: Cluster, call: RequestContext) -> DiffShape:
    """Compare this host's kernel with the cluster's state."""
    return await diff(cluster)


async def _run_doctor(cluster: Cluster, examiner: DoctorContext, call: RequestContext) -> list[hooks.Finding]:
    """Run the health checks of this host, or of others."""
    host = call.request.query.get("host")
    if host is None and not call.switch("all"):
        return await doctor.run_local_checks(examiner)
    wanted = cluster.alive() if host is None else sorted(resolve_host_ids(cluster, host))
    return await doctor.run_checks_on_hosts(cluster, wanted)


async def _list_paths(cluster: Cluster, call: RequestContext) -> paths.Paths:
    """Get the round-trip times and problems between all live hosts."""
    return await paths.collect_paths(cluster, cluster.alive())


async def _resolve_trace_ends(context: TraceContext, call: RequestContext) -> Ends:
    """Resolve the two ends of a trace."""
    query = call.request.query
    port = call.request.query.get("port")
    if port is not None and (not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535):
        raise BadRequest("port: not a number from 0 to 65535")
    return await ends.ends(context, query["from"], query["to"], None if port is None else int(port))


async def _trace(context: TraceContext, call: RequestContext, body: TraceRequest) -> Verdict:
    """Diagnose the path from an endpoint to another endpoint, a service or an address."""
    return await trace.diagnose(context, body)


async def _ping(context: TraceContext, call: RequestContext, body: PingRequest) -> Verdict:
    """Diagnose the path from this host to another."""
    return await ping.diagnose_path_from_host(context, body)


ROUTES = (
    Route("GET", "/v1/diff", _get_diff),
    Route("GET", "/v1/doctor", _run_doctor, query=(HOST, ALL_HOSTS)),
    Route("GET", "/v1/paths", _list_paths),
    Route("GET", "/v1/trace", _resolve_trace_ends, query=TRACE_ENDS),
    Route("POST", "/v1/trace", _trace),
    Route("POST", "/v1/ping", _ping),
)
