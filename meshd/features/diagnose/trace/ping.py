"""Runs `meshctl ping`: chooses the paths that test this host's connection to another, and judges them."""

from msgspec.structs import replace

from meshd import shell
from meshd.core.state.lookup import matching_hosts
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.errors import BadRequest, Conflict
from meshd.features.diagnose import faults
from meshd.features.diagnose.checks.path import check_host_path
from meshd.features.diagnose.context import TraceContext
from meshd.features.diagnose.facts import End, Step, Verdict
from meshd.features.diagnose.requests import PingRequest
from meshd.features.diagnose.trace import collect
from meshd.features.diagnose.trace.targets import (
    endpoint_as_path_end,
    endpoints_named,
    host_as_path_end,
    path_ends_for_endpoints,
    require_single_endpoint,
)
from meshd.features.monitor.prober import DataPathProber
from meshd.model import EndpointId, HostId, NetworkId
from meshd.system.agent.tables import Tables


async def diagnose_path_from_host(context: TraceContext, request: PingRequest) -> Verdict:
    """Diagnose the path from this host to a host or an endpoint. Raises NotFound, Conflict, BadRequest."""
    cluster = context.cluster
    endpoint: EndpointId | None = None
    hosts = matching_hosts(request.to, {host: cluster.bare_name(host) for host in cluster.members})
    if not hosts:
        endpoint = require_single_endpoint(cluster, request.to, await endpoints_named(cluster, request.to))
        hosts = {cluster.endpoints[endpoint].host}
    if len(hosts) > 1:
        raise Conflict(f"{request.to} means {len(hosts)} hosts", "give the id: meshctl members -o wide")
    (host,) = hosts
    if host == cluster.me and endpoint is None:
        raise BadRequest(f"{request.to} is this host itself", "name another host, or an endpoint")
    found: list[faults.Finding] = []
    for source, target, network in _choose_ping_paths(
        cluster, host, endpoint, _broken_transports(context.prober, host)
    ):
        path = replace(collect.describe_path(cluster, source, target, network), passive=True)
        path = await collect.collect_path_evidence(cluster, path, network)
        found += [each for each in check_host_path(path, endpoint=endpoint is not None) if each not in found]
        if faults.most_likely_fault(found):
            break
    else:
        name = cluster.host_name(host)
        for encrypted in sorted(_broken_transports(context.prober, host)):
            transport = "WireGuard" if encrypted else "VXLAN"
            what = f"the path monitor reports that {transport} with {name} is broken"
            remedy = f"if meshctl status still says so in a minute: {shell.meshctl('ping', name)}"
            found.append(Step("monitor", "warn", what, remedy=remedy))
    rtt = member.rtt_s if (member := cluster.members.get(host)) and path.answered(target) else None
    return faults.build_verdict(found, rtt and round(rtt * 1000, 3), path.of(source).carried or None)


def _broken_transports(prober: DataPathProber, host: HostId) -> set[bool]:
    """Return the transports to ``host`` that the monitor finds broken: True is WireGuard, False is VXLAN."""
    return {each.encrypted for each in prober.outages() if host in (each.source, each.target)}


def _choose_ping_paths(
    tables: Tables, host: HostId, endpoint: EndpointId | None, broken: set[bool]
) -> list[tuple[End, End, NetworkId | None]]:
    """Choose the paths that a ping to ``host`` tests. Each is two ends and their network, if any.

    If both hosts have endpoints on an overlay, the ends are two of these, so that the tunnel is tested too.
    There is one path for each transport in use (VXLAN, WireGuard). A transport with an outage comes first.
    """
    on = tables.endpoints
    shared = on.networks_of(tables.me) & on.networks_of(host) if host != tables.me else set()
    if endpoint is not None:
        shared &= {on[endpoint].network}
    paths: dict[bool, tuple[End, End, NetworkId | None]] = {}
    for network in sorted(shared):
        facts = tables.networks.get(network)
        if facts is not None and facts.driver == "overlay" and is_encrypted(facts) not in paths:
            mine, theirs = (min(on.at(network, each)) for each in (tables.me, host))
            paths[is_encrypted(facts)] = *path_ends_for_endpoints(tables, mine, endpoint or theirs), network
    if paths:
        return [paths[each] for each in sorted(paths, key=lambda each: (each not in broken, each))]
    here = host_as_path_end(tables, tables.me)
    if endpoint is None:
        return [(here, host_as_path_end(tables, host), None)]
    return [(here, endpoint_as_path_end(tables, endpoint), on[endpoint].network)]
