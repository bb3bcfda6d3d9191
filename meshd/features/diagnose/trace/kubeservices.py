"""The stage of a trace whose target is a Kubernetes Service: a ClusterIP, NodePort or external address."""

from collections.abc import Iterator
from ipaddress import ip_address

from msgspec.structs import replace

from meshd import shell
from meshd.errors import Unavailable
from meshd.features.diagnose.checks.legs import DNS_PORT
from meshd.features.diagnose.checks.path import check_container_path, no_probe_sent_step
from meshd.features.diagnose.facts import End, Step
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    Finding,
    PassedCheck,
    VerdictSummary,
    most_likely_fault,
)
from meshd.features.diagnose.trace import backends, collect
from meshd.features.diagnose.trace.targets import ResolvedTrace, endpoint_as_path_end
from meshd.features.policy.explain import kubeservices
from meshd.features.policy.explain.kubeservices import ServiceCall, Way
from meshd.features.policy.model.selectors import ALL_PORTS, TCP, UDP, ProtocolPortRange
from meshd.model import text_ip


async def find_service_call(trace: ResolvedTrace) -> ServiceCall | Step | None:
    """Return the call if the target is a Service, or a warning if that cannot be known."""
    cluster = trace.cluster
    request = trace.request
    if trace.target.id or trace.service or trace.barred or not trace.source.ip:
        return None
    port, udp = (DNS_PORT, True) if request.lookup else (request.port, request.udp)
    ports = ProtocolPortRange(UDP if udp else TCP, port, port) if port else ALL_PORTS
    source, target = (ip_address(end.ip).packed for end in (trace.source, trace.target))
    try:
        for network in [trace.network] if trace.network else [*cluster.networks]:
            if call := await kubeservices.find_service_call(cluster, network, [source], target, ports):
                return call
    except Unavailable as error:
        return Step("service", "warn", error.what, remedy=error.hint)
    return None


def backend_pods(trace: ResolvedTrace, call: ServiceCall) -> dict[End, Way]:
    """Return the backends that are endpoints."""
    cluster = trace.cluster
    ways = {each.backend: each for each in call.ways}
    return {
        endpoint_as_path_end(cluster, id_, trace.family): ways[ip]
        for id_ in sorted(cluster.endpoints.on(call.network))
        for ip in map(text_ip, cluster.endpoints[id_].ips)
        if ip in ways
    }


async def diagnose(trace: ResolvedTrace, call: ServiceCall) -> list[Finding]:
    """Judge the call by the policies and, if they allow it but it fails, examine its path."""
    if call.problem:
        return [Fault(Cause.BACKENDS, call.problem, remedy=call.remedy)]
    found: list[Finding] = [
        PassedCheck("service", f"kube-proxy forwards {call.title} to {call.backends(trace.cluster)}")
    ]
    try:
        ruling = await trace.context.judge_call(call, trace.source.name)
    except Unavailable as error:
        found.append(Step("policy", "warn", error.what, remedy=error.hint))
    else:
        if not ruling.allowed:
            return [*found, Fault(Cause.POLICY, f"the policy denies {ruling.reason}", remedy=ruling.remedy)]
        found.append(Step("policy", "ok", ruling.reason, remedy=ruling.remedy))
    reply = trace.request.reply
    fault = None if reply is not None and reply.well else await _find_path_fault(trace, call)
    return [*found, *([fault] if fault else _probe_result_findings(trace, call))]


async def _find_path_fault(trace: ResolvedTrace, call: ServiceCall) -> Fault | None:
    """Follow the probes through the source's host, and then examine the paths to the backends."""
    path = collect.describe_probe_path(trace)
    first = call.ways[0]
    if path.container(trace.source).routes and (trace.port or trace.request.lookup) and not first.relayed:
        path = replace(
            path, reply=None, proxied=True, port=first.called.first, udp=first.called.protocol == UDP
        )
        path = collect.with_dnat_target(path, (each.backend for each in call.ways), first.ports.first)
        fault = most_likely_fault(
            check_container_path(await collect.collect_path_evidence(trace.cluster, path, trace.network))
        )
        if fault is not None and fault.certainty is Certainty.SEEN:
            return fault

    def port_closed(fault: Fault, _: list[int]) -> Fault:
        remedy = f"if the pod uses another port, correct the Service's targetPort; otherwise {fault.remedy}"
        return replace(fault, detail=f"a backend of {call.title} fails: {fault.detail}", remedy=remedy)

    for end, way in [*backend_pods(trace, call).items()][: backends.EXAMINED_MAX]:
        port = way.ports.first if way.ports.protocol == TCP and trace.port else 0
        ids = [bytes.fromhex(end.id)]
        if fault := await backends.first_fault(trace, ids, port, port_closed, from_source=way.direct):
            return fault
    return None


def _probe_result_findings(trace: ResolvedTrace, call: ServiceCall) -> Iterator[Finding]:
    source = trace.source
    request = trace.request
    first = call.ways[0]
    reply = request.reply if trace.port else None
    udp = ["--udp"] * (first.called.protocol == UDP)
    there = call.title + f" {'UDP ' * request.udp}port {trace.port}" * bool(trace.port)
    yield VerdictSummary(f"nothing wrong was found up to {there}")
    if trace.network is None:
        yield Step("reply", "unknown", "not tried: meshd cannot send from an outside client's address")
    elif reply is None:
        step = no_probe_sent_step(source, call.address, "--port", first.called.first or "PORT", *udp)
        yield step if trace.port else replace(step, detail="not tried: a Service answers no pings")
    elif reply.well:
        yield PassedCheck("reply", f"a backend answers {source.name}", source.host_name)
        yield VerdictSummary(f"{source.name} reaches {there}")
    elif request.udp and reply.answer == "silent":
        yield Step(
            "reply", "unknown", "no backend answers, but UDP servers often ignore probes", source.host_name
        )
    else:
        what = f"{there} {'refuses' if reply.answer == 'refused' else 'does not answer'} {source.name}"
        what = f"{reply.lost} of {reply.sent} connections to {there} fail" if reply.lossy else what
        command = shell.meshctl("trace", source.name, first.backend, "--port", first.ports.first, *udp)
        remedy = f"trace each backend, as in: {command}"
        yield Fault(Cause.REPLY, f"{what}; the cause is unknown", remedy=remedy, certainty=Certainty.SYMPTOM)
