"""The stage of a trace that explains why a container cannot resolve a name.

A resolver on the container's loopback interface, such as Docker's at 127.0.0.11, forwards the queries that it
cannot answer. inside.py traces the forwarded queries too, which shows the upstream resolver. NAT rules on the
loopback interface are never blamed, because Docker's resolver depends on some.
"""

from collections.abc import Sequence
from ipaddress import ip_address

from msgspec.structs import replace

from meshd import shell
from meshd.core.plan.names import DOCKER_RESOLVER, NAME_PORT, NAME_SERVERS
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.checks.checks import check_legs
from meshd.features.diagnose.checks.legs import (
    DNS_PORT,
    LOOP,
    RECEIVE,
    SEND,
    PathSegmentKind,
    TrafficToAccept,
    Way,
)
from meshd.features.diagnose.checks.path import check_container_path
from meshd.features.diagnose.evidence.evidence_request import TRANSLATED_MAX
from meshd.features.diagnose.facts import End, PathEvidence, Seen
from meshd.features.diagnose.faults import Cause, Certainty, Fault, FaultLocation, most_likely_fault
from meshd.features.diagnose.requests import Lookup
from meshd.features.diagnose.trace import absent, collect, kubeservices
from meshd.features.diagnose.trace.targets import ResolvedTrace
from meshd.features.dns import outage
from meshd.features.dns.server import ALARM
from meshd.features.dns.zone import DOMAIN
from meshd.features.policy.explain.kubeservices import ServiceCall

MESHD = NAME_SERVERS[0]
RESULTS = {
    "unknown": "does not know the name",
    "failed": "answers with an error such as SERVFAIL or REFUSED",
    "refused": "refuses the query",
    "silent": "does not answer",
    "unreachable": "cannot be reached",
}
NOT_FORWARDED = "without --dns, Docker may send it from the host, or have no route on an internal network"


async def diagnose(trace: ResolvedTrace, lookup: Lookup) -> Fault:
    """Diagnose a failed query to the resolver that is the trace's target."""
    source = trace.source
    if lookup.answer == "unknown" and (
        hint := absent.withheld_name_hint(trace.context, [bytes.fromhex(source.id)], lookup.name)
    ):
        detail = f"{source.name} cannot resolve {lookup.name}: no running container has that name"
        return Fault(Cause.NAME, detail, source.host_name, f"start the container again. {hint}")
    local = trace.target.ip
    via = ""
    path = replace(collect.describe_probe_path(trace), port=DNS_PORT, udp=True, reply=None)
    fault = None
    if ip_address(local).is_loopback:
        seen = (inside := path.container(source)).seen
        forwarded = seen.get("forwarded", Seen())
        answers = seen.get("answers", Seen())
        upstream = forwarded.headers["sent"][1] if "sent" in forwarded.headers else ""
        fault = _diagnose_loopback_forwarder(trace, path, lookup, upstream)
        # meshctl keeps querying the forwarder, so the forwarded queries serve as the probes from here on.
        onward = {source.id: replace(inside, seen={"out": forwarded, "in": answers})} if upstream else {}
        path = replace(path, target=End("", upstream or local), inside=onward)
        via = f" ({local} forwards to {upstream})" if upstream and not fault else ""
    elif isinstance(call := await kubeservices.find_service_call(trace), ServiceCall):
        fault = await _diagnose_kubernetes_dns(trace, call, lookup)
    path = replace(path, target=End(f"its resolver {path.target.ip}", path.target.ip))
    fault = fault or await _diagnose_external_resolver(trace, path, lookup)
    joint = "; the cause is unknown:" if fault.certainty is Certainty.SYMPTOM else ":"
    return replace(fault, detail=f"{source.name} cannot resolve {lookup.name}{joint} {fault.detail}{via}")


async def _diagnose_kubernetes_dns(trace: ResolvedTrace, call: ServiceCall, lookup: Lookup) -> Fault:
    """Find out why a resolver that is a Kubernetes Service does not answer."""
    result = f"its resolver, {call.title}, {RESULTS[lookup.answer]}"
    host = trace.source.host_name
    if lookup.answer == "unknown":
        return Fault(Cause.NAME, result, host, "check the name and its DNS record")
    remedy = f"read the logs of its backends: {call.backends(trace.cluster)}"
    unknown = Fault(Cause.NAME, result, host, remedy, certainty=Certainty.SYMPTOM)
    return most_likely_fault(await kubeservices.diagnose(trace, call)) or unknown


async def _diagnose_external_resolver(trace: ResolvedTrace, path: PathEvidence, lookup: Lookup) -> Fault:
    """Find out why a resolver outside the container does not answer."""
    cluster = trace.cluster
    server = trace.context.resolver
    source = path.source
    resolver = path.target.ip
    result = f"its resolver {resolver} {RESULTS[lookup.answer]}"
    inner = lookup.name.endswith(DOMAIN)

    def wrong(detail: str, remedy: str, certainty: Certainty = Certainty.SEEN) -> Fault:
        return Fault(Cause.NAME, detail, source.host_name, remedy, certainty=certainty)

    for alarm in cluster.alarms.active() if not path.remote and (inner or resolver in NAME_SERVERS) else ():
        if alarm.kind is ALARM:
            return wrong(alarm.summary, f"on {source.host_name}, {alarm.advice or 'meshctl doctor'}")
    relayed = not path.remote and not inner
    if relayed and lookup.direct == "unknown" and not server.relays_for(source.ip):
        return wrong(
            f"{source.name} is only on internal networks, where only cluster names resolve",
            f"check the name; for outside names, attach {source.name} to a network that is not internal",
        )
    upstream = server.upstream_for(resolver) if relayed else ()
    fault = None if lookup.answer == "unknown" else await _trace_dns_queries(trace, path, upstream)
    # A resolver that is silent about one name may only be waiting for that domain's name servers.
    if fault and not (fault.cause is Cause.RESOLVER and await outage.any_server_answers(upstream)):
        return fault
    if lookup.direct == "answered":
        remedy = f"put `nameserver {MESHD}` first in {source.name}'s /etc/resolv.conf (Docker: --dns)"
        if resolver not in server.redirected:
            remedy += "; meshd redirects only queries for the host's own resolvers"
        return wrong(f"{result}, while meshd's name server {MESHD} answers it", remedy)
    if lookup.answer == lookup.direct == "unknown":
        family = "IPv6" if ":" in source.ip else "IPv4"
        return wrong(f"{result}, or has no {family} address for it", "check the name and its DNS record")
    if resolver not in NAME_SERVERS:
        result += f", and meshd's name server {MESHD} {RESULTS[lookup.direct]}"
    if upstream:
        result += f"; meshd relays such names to {', '.join(upstream)}, which "
        if fault or await outage.any_server_answers(upstream):
            result += "answers other queries: the name's domain may be broken, "
            result += "or the container's network may not reach that resolver"
        else:
            result += "fails other queries too"
    test = shell.quote_command("dig", f"@{upstream[0] if upstream else resolver}", lookup.name)
    return wrong(result, f"test that resolver on {source.host_name}: {test}", Certainty.SYMPTOM)


async def _trace_dns_queries(
    trace: ResolvedTrace, path: PathEvidence, upstream: Sequence[str]
) -> Fault | None:
    """Follow the queries to meshd's name server, and from there to the resolvers ``upstream``."""
    resolver = path.target.ip
    inside = path.container(path.source)
    path = replace(path, upstream=(*upstream[:TRANSLATED_MAX],))
    path = collect.with_dnat_target(path, NAME_SERVERS, NAME_PORT)
    fault = most_likely_fault(
        check_container_path(await collect.collect_path_evidence(trace.cluster, path, trace.network))
    )
    if fault is not None and fault.certainty <= Certainty.SILENCE:
        return fault
    # A routing rule, such as a VPN client's, may divert the queries. Another resolver may be the VPN's own.
    route = inside.routes.get("out")
    device = inside.devices.get("interface")
    ours = resolver in (*NAME_SERVERS, *trace.context.resolver.redirected)
    if not (ours and route and device) or inside.seen.get("in", Seen()).stages:
        return None
    why = f"although meshd answers the queries to that resolver on {device.name}"
    diverted = route.rule and route.kind == "unicast" and route.device != device.name
    return causes.wrong_route_fault(FaultLocation.of(path.source), route, why) if diverted else None


def _diagnose_loopback_forwarder(
    trace: ResolvedTrace, path: PathEvidence, lookup: Lookup, upstream: str
) -> Fault | None:
    """Report a fault of the container's resolver on loopback, which forwards to ``upstream``."""
    server = trace.context.resolver
    place = FaultLocation.of(path.source)
    local = path.target.ip
    docker = local == DOCKER_RESOLVER
    inside = path.container(path.source)
    resolver = f"Docker's resolver {local}" if docker else f"its resolver {local}"
    remedy = f"put `nameserver {MESHD}` first in {place}'s /etc/resolv.conf"
    way = Way(path, "out")
    legs = (
        replace(
            way.container_leg(path.source, PathSegmentKind.OTHER, span, flow),
            what=what,
            traffic=TrafficToAccept.dns(),
        )
        for flow, span, what in (
            ("out", LOOP, f"its queries to {resolver}"),
            ("forwarded", SEND, f"the queries that {resolver} forwards to {upstream}"),
            ("answers", RECEIVE, f"the answers from {upstream} to {resolver}"),
        )
    )
    if fault := most_likely_fault(check_legs(legs)):
        return fault
    # meshd's proxy in a container turns a refusal by Docker's resolver into SERVFAIL.
    proxy = server.proxy_of(bytes.fromhex(path.source.id)) if docker else None
    if lookup.answer == "refused" or (lookup.answer == "failed" and proxy and proxy.docker_resolver_refused):
        detail = f"nothing listens at {resolver}"
        if docker:
            detail += f": either dockerd is not running, or a program in {place} has flushed the NAT rules"
            remedy = f"on {place.host}, start Docker if it is stopped; otherwise restart the container"
        return Fault(Cause.NAME, detail, place.host, remedy)
    if lookup.direct != "answered" or (docker and upstream in (*NAME_SERVERS, *server.redirected)):
        return None
    detail = f"{resolver} {RESULTS[lookup.answer]}, while meshd's name server answers it; "
    if upstream:
        detail += f"{local} forwards the query to {upstream}"
        detail += "" if inside.seen.get("answers", Seen()).stages else ", and no answer comes back"
    else:
        detail += f"no forwarded query was seen in {place}" + f" ({NOT_FORWARDED})" * docker
    if docker:
        remedy = f"recreate the container with --dns {MESHD} as its first resolver"
    return Fault(Cause.NAME, detail, place.host, remedy)
