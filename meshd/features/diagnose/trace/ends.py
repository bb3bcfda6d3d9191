"""Tells meshctl what the ends of a trace are, so that it can send the probes and inspect the containers."""

from collections.abc import Sequence

from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.state import pods
from meshd.core.state.compose import identity_from_labels
from meshd.features.diagnose.context import TraceContext
from meshd.features.diagnose.requests import Ends, Replica, TraceRequest
from meshd.features.diagnose.trace import (
    backends,
    hostnames,
    kubeservices,
    policy,
    published,
    services,
    targets,
)
from meshd.features.diagnose.trace.targets import (
    ResolvedTrace,
    endpoint_as_path_end,
    meshd_assigns_all_addresses,
    parse_packed_address,
    same_container,
)
from meshd.features.dns.zone import DOMAIN
from meshd.features.networks import networks
from meshd.features.policy.explain.kubeservices import ServiceCall
from meshd.features.policy.model.selectors import TCP
from meshd.model import EndpointId, text_ip


async def ends(context: TraceContext, source: str, target: str, port: int | None = None) -> Ends:
    """Resolve the two ends of a trace. With ``port``, also find its servers. Raises NotFound, Conflict."""
    trace = await targets.resolve_trace_request(
        context, TraceRequest(source, target, port or 0), any_replica=True
    )
    description = await _describe_ends(trace)
    if isinstance(call := await kubeservices.find_service_call(trace), ServiceCall):
        return _with_backends(trace, call, description)
    if port is None or trace.target.id:
        return description
    ingress = await published.find_ingress_host(trace, ask=False)
    cluster = context.cluster
    ids = ingress.publisher.endpoints if ingress and ingress.publisher else []
    ids = ids or [each.id for each in sorted(trace.backends, key=lambda each: not each.active)]
    local = [id_ for id_ in ids if id_ in cluster.attachments and id_ in cluster.endpoints]
    active = []
    if port in trace.backend_tcp_port_map:
        active = [each.id for each in services.active_backends(trace)]
    behind = [endpoint_as_path_end(cluster, id_) for id_ in local[: backends.EXAMINED_MAX]]
    return replace(
        description, behind=behind, replicas=_replicas(trace, active, trace.backend_tcp_port_map.get(port, 0))
    )


def _with_backends(trace: ResolvedTrace, call: ServiceCall, description: Ends) -> Ends:
    """Add a Kubernetes Service's first TCP port and, if a port is traced, its backends."""
    ports = (each.called.first for each in call.ways if each.called.protocol == TCP)
    pods_behind = kubeservices.backend_pods(trace, call) if trace.port else {}
    local = [end for end in pods_behind if end.host == trace.cluster.me.hex()][: backends.EXAMINED_MAX]
    replicas = [Replica(end, way.ports.first) for end, way in pods_behind.items() if way.direct]
    return replace(description, port=min(ports, default=0), watch_s=0, behind=local, replicas=replicas)


async def _describe_ends(trace: ResolvedTrace) -> Ends:
    cluster = trace.cluster
    source = trace.source
    target = trace.target
    text = trace.request.target
    if trace.network is None:
        watching = (source.ip, target.ip, trace.port) in trace.context.watched
        return Ends(source, target, here=False, mtu=0, watch_s=published.WATCH_S, watching=watching)
    local = [end.id for end in (source, target) if end.id and end.host == cluster.me.hex()]
    if trace.to_group:  # there is nothing to probe
        return Ends(source, target, here=False, mtu=0)
    if trace.service is not None:
        port = next(iter(trace.backend_tcp_port_map), 0)
        name = "" if parse_packed_address(text) else _dns_name(trace, target.name)
        namesakes = [each for each in trace.context.services.values() if each.name == target.name]
        ips = [ip for service in namesakes for ip in service.ips]
        if not port:
            local = []
        addresses = sorted(map(text_ip, ips)) if name else []
        return Ends(
            source,
            target,
            here=bool(local),
            mtu=0,
            port=port,
            local=local,
            dns_name=name,
            addresses=addresses,
        )
    if same_container(cluster, source.id, target.id):
        # One survey covers both ends. The network's MTU does not apply to the loopback interface.
        return Ends(source, target, here=bool(local), mtu=0, local=local[:1])
    item = networks.get_live_network(cluster, trace.network)
    arrives_on_bridge = (
        local == [target.id]
        and trace.barred is None
        and meshd_assigns_all_addresses(networks.settings_from_record(item))
    )
    bridge = names.bridge(item.id) if arrives_on_bridge else ""
    description = Ends(
        source, target, here=source.id in local, mtu=networks.mtu(cluster, item), local=local, bridge=bridge
    )
    if target.id and not parse_packed_address(text):
        description = _add_dns_name_and_replicas(trace, description)
    # Without an MTU, meshctl skips the test with large pings, which the policy would deny.
    if any(each.remedy for each in await policy.policy_verdicts(trace, 0)):
        return replace(description, mtu=0)
    return description


def _add_dns_name_and_replicas(trace: ResolvedTrace, description: Ends) -> Ends:
    """Add what a target endpoint's name stands for: its DNS name, its addresses and its replicas."""
    cluster = trace.cluster
    target = trace.target
    text = trace.request.target
    source_ipv6 = endpoint_as_path_end(cluster, bytes.fromhex(trace.source.id), 16).ip
    target_ipv6 = endpoint_as_path_end(cluster, bytes.fromhex(target.id), 16).ip
    if ":" in source_ipv6 and ":" in target_ipv6 and target_ipv6 != target.ip:
        description = replace(description, ipv6=target_ipv6)
    endpoint = cluster.endpoints[bytes.fromhex(target.id)]
    # A name such as "db" can also be the start of the endpoint's id.
    if target.id.startswith(text.lower()) and text not in (endpoint.name, *endpoint.aliases):
        return description
    name = _dns_name(trace, text)
    namesakes = {id_: cluster.endpoints[id_] for id_ in trace.namesakes}
    replica_ids = []
    if not trace.barred:
        replica_ids = [id_ for id_, each in namesakes.items() if each.network == endpoint.network]
    addresses = []
    if name:
        addresses = sorted(text_ip(ip) for each in namesakes.values() for ip in each.ips)
    return replace(description, dns_name=name, replicas=_replicas(trace, replica_ids), addresses=addresses)


def _replicas(trace: ResolvedTrace, ids: Sequence[EndpointId], port: int = 0) -> list[Replica]:
    """Describe a target's endpoints, in the traced address family. Returns nothing for a single one."""
    cluster = trace.cluster
    replicas = [
        Replica(
            endpoint_as_path_end(cluster, id_, trace.family),
            port,
            identity_from_labels(cluster.endpoints[id_].labels).project,
        )
        for id_ in ids
        if id_ in cluster.endpoints
    ]
    replicas.sort(key=lambda each: (each.end.host_name, each.end.name, each.end.ip))
    return replicas if len(replicas) > 1 else []


def _dns_name(trace: ResolvedTrace, name: str) -> str:
    """Return the FQDN of ``name`` on the source's network, or "" if the source might not use meshd's DNS."""
    network = trace.cluster.networks.get(trace.network or b"")
    if (
        "/" in name
        or hostnames.source_host_endpoint(trace)
        or network is None
        or not meshd_assigns_all_addresses(network)
        or pods.namespace_of(trace.source.name)
    ):
        return ""
    return f"{name}.{network.name}.{DOMAIN}".lower()
