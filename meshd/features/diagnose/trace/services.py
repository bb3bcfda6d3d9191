"""The stage of a trace that lists a service's backends with their states, and examines the paths to them."""

import errno
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from meshd import shell
from meshd.core.state.readiness import Health
from meshd.errors import BadRequest
from meshd.features.diagnose.checks.container_checks import describe_open_ports
from meshd.features.diagnose.checks.loss_checks import slight_loss_warnings
from meshd.features.diagnose.checks.path import check_container_path, no_probe_sent_step
from meshd.features.diagnose.evidence import sites
from meshd.features.diagnose.facts import Step
from meshd.features.diagnose.faults import (
    AcceleratingHosts,
    Cause,
    Certainty,
    Fault,
    Finding,
    PassedCheck,
    VerdictSummary,
    most_likely_fault,
)
from meshd.features.diagnose.trace import backends, collect, paused
from meshd.features.diagnose.trace.targets import ResolvedTrace, endpoint_as_path_end
from meshd.features.services.health import probe, required
from meshd.features.services.model import spec
from meshd.features.services.model.table import Backend
from meshd.model import EndpointId, Service, text_ip

LISTED_MAX = 20  # backends listed by name; the rest are only counted


def active_backends(trace: ResolvedTrace) -> list[Backend]:
    """Return the backends that get new connections in the traced address family."""
    return [each for each in trace.backends if each.address(6 if trace.family == 16 else 4)]


async def diagnose(trace: ResolvedTrace, service: Service) -> list[Finding]:
    """Diagnose the path to a service. Raises BadRequest."""
    if trace.request.udp:
        raise BadRequest("the UDP ports of a service cannot be traced", "trace one of its backends")
    cluster = trace.cluster
    reply = trace.request.reply
    failures = await required.fetch_failure_reasons(cluster, service, trace.backends[:LISTED_MAX])
    found: list[Finding] = [*_backend_steps(trace, failures)]
    if trace.port and trace.port not in trace.backend_tcp_port_map:
        inspect = shell.meshctl("service", "inspect", backends.qualified_service_name(cluster, service))
        what = f"service {service.name} has no TCP port {trace.port}"
        return [*found, Fault(Cause.PORT, what, remedy=inspect)]
    if not active_backends(trace):
        return [*found, await _no_ready_backend_fault(trace, service, failures)]
    fault = None if reply is not None and reply.well else await _find_path_fault(trace, service)
    return [*found, *_probe_result_findings(trace, service, fault)]


async def _find_path_fault(trace: ResolvedTrace, service: Service) -> Fault | None:
    """Follow the probes through the source's host, and then examine the paths to the backends."""
    cluster = trace.cluster
    path = collect.describe_probe_path(trace)
    to = trace.backend_tcp_port_map.get(trace.port, 0)
    if path.container(trace.source).routes:  # a list of sockets alone has no routes
        ips = (text_ip(ip) for each in active_backends(trace) for ip in each.ips)
        path = replace(collect.with_dnat_target(path, ips, to), reply=None)
        fault = most_likely_fault(
            check_container_path(await collect.collect_path_evidence(cluster, path, trace.network))
        )
        if fault is not None and fault.certainty is Certainty.SEEN:
            return fault

    def port_closed(fault: Fault, open_ports: list[int]) -> Fault:
        return backends.add_port_mapping_hint(cluster, fault, service, trace.port, to, open_ports)

    return await backends.first_fault(
        trace, [each.id for each in active_backends(trace)], to, port_closed, from_source=True
    )


def _probe_result_findings(trace: ResolvedTrace, service: Service, fault: Fault | None) -> Iterator[Finding]:
    source = trace.source
    reply = trace.request.reply
    port = trace.port
    there = f"service {service.name}" + f" port {port}" * bool(port)
    what = f"{there} does not answer {source.name}"
    if reply is None:
        arguments: tuple[object, ...] = (trace.request.target, "--port", port)
        if not port:  # no host can probe the service's own address
            udp = next(iter(spec.expand_port_maps(service.ports))).target
            arguments = (active_backends(trace)[0].id.hex()[:12], "--port", udp, "--udp")
        remote = source.host != trace.cluster.me.hex()
        step = no_probe_sent_step(source, *arguments, inconclusive=remote and fault is not None)
        if not (port or fault):
            step = replace(step, detail="not tried: only a backend's UDP port can be tested")
        yield from filter(None, [fault, step])
        yield VerdictSummary(f"nothing wrong was found up to {there}")
    elif reply.well:
        yield from slight_loss_warnings(reply.lost, reply.sent)
        yield PassedCheck("reply", f"a backend answers {source.name}", source.host_name)
        yield VerdictSummary(f"{source.name} reaches {there}")
    elif fault is None:
        what = (
            f"{reply.lost} of {reply.sent} connections from {source.name} to {there} fail"
            if reply.lossy
            else what
        )
        what += "; the cause is unknown: nothing wrong was found with the backends examined"
        remedy = f"on {source.host_name}: meshctl doctor; meshctl diff"
        yield Fault(Cause.REPLY, what, remedy=remedy, certainty=Certainty.SYMPTOM)
        # The source's host translates the service's address, so only a backend's host can accelerate.
        hosts = {each.endpoint.host for each in active_backends(trace)} - {bytes.fromhex(source.host)}
        yield AcceleratingHosts(sorted(map(trace.cluster.host_name, hosts)))
    elif fault.certainty is Certainty.UNASKED:
        what += f"; the cause is unknown, as a backend's host could not be asked: {fault.detail}"
        yield replace(fault, detail=what)
    else:
        yield fault


async def _no_ready_backend_fault(
    trace: ResolvedTrace, service: Service, failures: dict[EndpointId, str]
) -> Fault:
    """Report that a service has no ready backend. ``failures`` says why their health checks fail."""
    cluster = trace.cluster
    to = trace.backend_tcp_port_map.get(trace.port, 0)
    if not trace.backends:
        return backends.no_backends_fault(cluster, service, f"service {service.name} has no backend")
    if any(each.active for each in trace.backends):
        version = "IPv6" if trace.family == 16 else "IPv4"
        what = f"no backend of service {service.name} passes the health check over {version}"
        return Fault(Cause.BACKENDS, what, remedy=f"make the backends listen on {version} too")
    backend = next((each for each in trace.backends if each.id in failures), trace.backends[0])
    id_ = backend.id.hex()[:12]
    name = backend.endpoint.name
    host = cluster.host_name(backend.endpoint.host)
    what = f"no backend of service {service.name} is ready"
    look = shell.meshctl("trace", trace.source.id[:12], id_, *(("--port", to) if to else ()))
    remedy = f"examine {name}, as root on {host}: {look}"
    in_docker = _docker_unhealthy_backend(trace.backends)
    refused = probe.connect_failure_text(to, errno.ECONNREFUSED)
    if backend.endpoint.draining:
        remedy = shell.meshctl("endpoint", "undrain", id_)
    elif all(failures.get(each.id) == refused for each in trace.backends[:LISTED_MAX]):
        what = f"the health check's connections to that port are refused, so {what}"
        inside = trace.request.inside.get(backend.id.hex()) or await collect.fetch_sockets(
            cluster, backend.id
        )
        ports = inside.listening_ports(endpoint_as_path_end(cluster, backend.id, trace.family).ip)
        if inside.listening is None:
            remedy = f"examine {name}, as root on {host}: {trace.command}"
        elif to in ports:
            ports = []
        else:
            remedy = f"start the service in {name} on port {to} of all addresses, and not on 127.0.0.1"
            if addresses := [address for address, port in inside.listening if port == to]:
                what += f": {name} listens only on {', '.join(addresses)}"
            elif ports:
                what += f": {name} {describe_open_ports(ports)}"
            else:
                what += f": nothing listens on that port of {name}"
        fault = Fault(Cause.BACKENDS, what, remedy=remedy)
        return backends.add_port_mapping_hint(cluster, fault, service, trace.port, to, ports)
    elif failure := failures.get(backend.id):
        what += f": {name} fails the health check {service.check} ({failure})"
        update = shell.meshctl(
            "service", "update", backends.qualified_service_name(cluster, service), "--check", "CHECK"
        )
        remedy = f"if the check is wrong: {update}; otherwise {remedy}"
    elif in_docker is not None:
        remedy = await paused.health_log_advice(cluster, in_docker)
    return Fault(Cause.BACKENDS, what, remedy=remedy)


def _docker_unhealthy_backend(among: Sequence[Backend]) -> Backend | None:
    """Return a backend that fails Docker's health check, unless the operator has drained another."""
    failing = (each for each in among if each.endpoint.health == Health.UNHEALTHY)
    return None if any(each.endpoint.draining for each in among) else next(failing, None)


def _backend_steps(trace: ResolvedTrace, failures: dict[EndpointId, str]) -> Iterator[Step]:
    """Describe the backends. ``failures`` has the results of their failed health checks."""
    for backend in trace.backends[:LISTED_MAX]:
        endpoint = backend.endpoint
        host = trace.cluster.host_name(backend.endpoint.host)
        detail = f"{endpoint.name} ({', '.join(map(text_ip, endpoint.ips[:1]))}) is {backend.state}"
        detail += f": {backend.reason}" if backend.reason else ""
        detail += f" ({failures[backend.id]})" if failures.get(backend.id) else ""
        if backend.active and backend.state != "ready":
            detail += "; it is used because no backend is ready"
        route = sites.describe_peer_path(trace.cluster, endpoint.host)
        if route.relay and trace.source.host == trace.cluster.me.hex():
            detail += f"; {route.route}"
        yield Step("backend", "ok" if backend.active else "out", detail, host)
    if rest := trace.backends[LISTED_MAX:]:
        yield Step("backend", "unknown", f"{len(rest)} more, of which {sum(b.active for b in rest)} are used")
