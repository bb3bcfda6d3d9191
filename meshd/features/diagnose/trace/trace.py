"""Runs `meshctl trace`, as one pipeline:

    targets.py     resolves the two arguments
    the stages     policy, the source's path, then a service's backends or the host with a published port;
                   for a Kubernetes Service, kubeservices.py takes their place
      collect.py   asks a path's hosts for their evidence (evidence.py)
      path.py      checks the path's ends, and each leg between them (legs.py, checks.py)
    faults.py      ranks the faults, and builds the verdict

Collecting evidence takes seconds, so a stage runs only if no earlier stage has found a fault.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from meshd.core.state import labels
from meshd.errors import BadRequest, NotFound
from meshd.features.diagnose import faults, stopped
from meshd.features.diagnose.checks.path import check_container_path, reply_findings
from meshd.features.diagnose.context import TraceContext
from meshd.features.diagnose.facts import PathEvidence, Verdict
from meshd.features.diagnose.faults import (
    Cause,
    Fault,
    Finding,
    PassedCheck,
    VerdictSummary,
    most_likely_fault,
)
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.diagnose.trace import (
    absent,
    clients,
    collect,
    hostnames,
    kubeservices,
    lanaddress,
    lookup,
    multicast,
    paused,
    policy,
    published,
    services,
    targets,
)
from meshd.features.diagnose.trace.targets import ResolvedTrace
from meshd.features.policy.explain.kubeservices import ServiceCall


async def diagnose(context: TraceContext, request: TraceRequest) -> Verdict:
    """Diagnose the path between two ends. Raises NotFound, Conflict, BadRequest."""
    if request.lookup is not None and targets.parse_packed_address(request.target) is None:
        raise BadRequest("to: with a lookup, this must be the resolver's address")
    trace = await targets.resolve_trace_request(context, request)
    own = hostnames.source_host_endpoint(trace)
    if request.lookup is not None and own is not None:
        return faults.build_verdict([await hostnames.lookup_fault(trace, own, request.lookup)])
    if request.lookup is not None:
        return faults.build_verdict([await lookup.diagnose(trace, request.lookup)])
    if (
        fault := clients.client_restriction_fault(trace)
        or _second_copy_fault(trace)
        or await _stopped_target_fault(trace)
    ):
        return faults.build_verdict([*_source_and_target_findings(trace), fault])
    answered = request.reply is not None and request.reply.answer == "answered"
    ingress = await published.find_ingress_host(trace, ask=not answered)
    call = None
    if not (ingress and ingress.publisher):
        call = await kubeservices.find_service_call(trace)
    if isinstance(call, ServiceCall):
        return faults.build_verdict(
            [*_source_and_target_findings(trace), *await kubeservices.diagnose(trace, call)]
        )
    findings = [
        *_source_and_target_findings(trace),
        *lanaddress.diagnose_address_holder(trace, answered=answered),
    ]
    # If the target may be a Service, the policies' verdicts on its address mean nothing.
    if call:
        findings.append(call)
    else:
        findings += await policy.diagnose(trace)
    if not most_likely_fault(findings):
        findings += await _examine_paths(trace, ingress, answered=answered)
    if own is not None and answered and targets.parse_packed_address(request.target) is None:
        findings.append(await hostnames.name_step(trace, own))
    backend_ids = ingress.publisher.endpoints if ingress and ingress.publisher else []
    if trace.service and not services.active_backends(trace):
        backend_ids = [each.id for each in trace.backends]
    adjusted = await clients.adjust_client_findings(trace, findings)
    return faults.build_verdict(await paused.add_paused_findings(trace, backend_ids, adjusted))


def _second_copy_fault(trace: ResolvedTrace) -> Fault | None:
    """Return a fault if meshd has disconnected an end, because its service's data is on another host."""
    for end in (trace.source, trace.target):
        endpoint = trace.cluster.endpoints.get(bytes.fromhex(end.id))
        if endpoint and (location := trace.cluster.data_locations.elsewhere(endpoint)):
            detail = (
                f"{end.name} is disconnected: it is a second copy, and the data is on {location.host_name}"
            )
            return Fault(Cause.CONTAINER, detail, end.host_name, "meshctl status says how to remove it")
    return None


async def _stopped_target_fault(trace: ResolvedTrace) -> Fault | None:
    """Return a fault for a stopped container's address, or for a service whose backends have all stopped."""
    cluster = trace.cluster
    service = trace.service
    if service is not None and not trace.backends:
        cause = Cause.BACKENDS
        symptom = f"service {service.name} has no backend"
        runs, _ = await stopped.query_last_runs(
            cluster, stopped.StoppedContainersQuery(() if service.selector else (service.name,))
        )
        runs = [run for run in runs if run.exists and labels.matches_selector(run.labels, service.selector)]
    elif trace.barred is not None and not trace.target.id:
        cause = Cause.RULES
        symptom = trace.barred.detail
        runs = await absent.last_runs_by_name(cluster, trace.target.ip)
    else:
        return None
    for run in runs:
        if run.network == trace.network:
            detail, remedy = absent.describe_last_run(cluster, run)
            return Fault(cause, f"{symptom}: {detail}", run.container.host, remedy)
    return None


def _source_and_target_findings(trace: ResolvedTrace) -> Iterator[Finding]:
    source = trace.source
    target = trace.target
    service = trace.service
    if trace.network is None:
        yield PassedCheck("from", f"{source.ip}, which is not an endpoint")
    else:
        network = trace.cluster.networks.display_name(trace.network)
        yield PassedCheck("from", f"{source.name} ({source.ip}) on {network}", source.host_name)
    target_text = target.ip if target.name == target.ip else f"{target.name} ({target.ip})"
    if service:
        target_text = f"service {target_text}, {', '.join(service.ports)}"
    yield PassedCheck("to", target_text, target.host_name)


async def _examine_paths(
    trace: ResolvedTrace, ingress: published.IngressHost | None, *, answered: bool
) -> list[Finding]:
    """Examine the paths that the packets take, in their order."""
    if trace.barred is not None:
        network = trace.cluster.networks.get(trace.network or b"")
        ip = targets.parse_packed_address(trace.target.ip)
        if network and ip and not trace.target.id and (vip := targets.second_address_warning(network, ip)):
            return [trace.barred, vip]
        return [trace.barred]
    if trace.network is not None and trace.to_group:
        return [*multicast.diagnose(trace, trace.network)]
    if trace.service is not None:
        return await services.diagnose(trace, trace.service)
    if trace.network is None:
        if ingress is None:
            hint = "for a client outside the cluster, give a published TCP port with --port"
            raise NotFound(f"no endpoint {trace.source.ip!r}", hint)
        return await published.diagnose(trace, ingress)
    path = replace(collect.describe_probe_path(trace), onward=ingress is not None and not answered)
    path = await _collect_probe_evidence(trace, path)
    findings = check_container_path(path)
    if ingress is not None and path.onward and not most_likely_fault(findings):
        findings += await published.diagnose(trace, ingress)
        if most_likely_fault(findings) and path.reply is not None:
            return findings
    if ingress is not None and answered:
        findings += published.untested_backends_note(ingress)
    findings += [*reply_findings(path, findings)]
    if (
        ingress
        and ingress.publisher
        and ingress.client
        and not most_likely_fault(findings)
        and isinstance(findings[-1], VerdictSummary)
    ):
        findings.append(published.add_single_source_caveat(trace, ingress, findings[-1]))
    return findings


async def _collect_probe_evidence(trace: ResolvedTrace, path: PathEvidence) -> PathEvidence:
    """Collect the evidence about the probes, which may reach the host through a network such as Docker's.

    If they leave the container through an endpoint, or without reaching the host, the path starts at the
    source's own endpoint, because the container's routes are then the likelier fault.
    """
    cluster = trace.cluster
    sender = trace.sender
    works = path.reply is not None and path.reply.well
    if not path.target.id and sender != path.source and not works:
        left_container = "leaves" in path.inside[sender.id].seen["out"].stages
        if not (left_container and await targets.endpoints_named(cluster, sender.ip)):
            # Without the endpoint's id and network, the host ignores meshd's devices, which are not in use.
            foreign_path = replace(path, source=replace(sender, id=""), subnet="", gateway="", routed=True)
            foreign_path = await collect.collect_path_evidence(cluster, foreign_path, None)
            if not left_container or "arrives" in foreign_path.seen(sender, "out_bare").stages:
                return replace(foreign_path, source=sender, network="a network that meshd does not manage")
    return await collect.collect_path_evidence(cluster, path, trace.network)
