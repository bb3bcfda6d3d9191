"""Traces the path to a service: lists its backends with their states, and examines the paths to them."""

from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.diagnose import published, trace
from meshd.diagnose.backends import missing, with_mapping
from meshd.diagnose.facts import End, Step, Survey, Verdict
from meshd.diagnose.path import listens_only, not_tried
from meshd.diagnose.trace import Ends, TraceRequest
from meshd.errors import BadRequest
from meshd.model import EndpointId, Service, text_id, text_ip
from meshd.runtime.cluster import Cluster
from meshd.services import health, spec
from meshd.services.table import Backend, ServiceId, ServiceTable
from meshd.state import compose
from meshd.state.names import names_of

LISTED_MAX = 20  # backends listed by name; the rest are only counted
TRACED_MAX = 3  # if the service does not answer, examine the paths to at most this many backends


class _Found(NamedTuple):
    id: ServiceId
    service: Service
    source: End
    target: End


async def ends(cluster: Cluster, source: str, target: str) -> Ends:
    """Resolve a trace's two ends. If a service and an endpoint share a name, the service wins, as in DNS."""
    found = await _find(cluster, source, target)
    if found is None:
        return await trace.ends(cluster, source, target)
    port = next((each.port for each in spec.port_maps(found.service.ports) if each.protocol == "tcp"), 0)
    here = bool(port) and found.source.host == cluster.me.hex()
    name = trace.dns_name(cluster, found.source, found.service.name) if target != found.target.ip else ""
    namesakes = (each for each in cluster.part(ServiceTable).values() if each.name == found.service.name)
    addresses = sorted(text_ip(ip) for each in namesakes for ip in each.ips) if name else []
    local = [found.source.id] if here else []
    return Ends(found.source, found.target, here, 0, port, local, dns_name=name, addresses=addresses)


async def replicas(cluster: Cluster, source: End, target: str, port: int) -> list[trace.Replica]:
    """Return the backends that get the connections to a TCP port, if ``target`` is a service with several."""
    found = await _find(cluster, source.id, target) if source.id else None
    if found is None:
        return []
    mapped = {
        each.port: each.target for each in spec.port_maps(found.service.ports) if each.protocol == "tcp"
    }
    version = ip_address(found.target.ip).version
    active = [each.id for each in cluster.part(ServiceTable).backends(found.id) if each.address(version)]
    return trace.replicas(cluster, source, active, mapped[port]) if port in mapped else []


async def behind(cluster: Cluster, found: Ends, target: str, port: int) -> list[End]:
    """Return the first endpoints on this host to which a service or a published TCP port forwards."""
    if not found.source.id:  # a client outside the cluster
        publisher, _ = published.publisher_at(
            cluster, bytes.fromhex(found.target.host), found.target.ip, port
        )
        ids = publisher.endpoints if publisher is not None else []
    elif (service := await _find(cluster, found.source.id, target)) is not None:
        backends = cluster.part(ServiceTable).backends(service.id)
        ids = [each.id for each in sorted(backends, key=lambda each: (not each.active, each.endpoint.name))]
    else:
        ids = published.endpoints_at(cluster, found.source, found.target.ip, port)
    local = [id_ for id_ in ids if id_ in cluster.attachments and id_ in cluster.endpoints]
    return [trace.end_of(cluster, id_) for id_ in local[:TRACED_MAX]]


async def diagnose(cluster: Cluster, request: TraceRequest) -> Verdict:
    """Diagnose the path to a service, an endpoint or an address. Raises NotFound, Conflict."""
    found = await _find(cluster, request.source, request.target)
    if found is None:
        return await published.diagnose(cluster, request)
    if request.udp:
        raise BadRequest("the UDP ports of a service cannot be traced", "trace one of its backends")
    service, source = found.service, found.source
    network = cluster.networks.shown(service.network)
    backends = [*cluster.part(ServiceTable).backends(found.id)]
    backends.sort(key=lambda each: (each.active, each.endpoint.name, each.endpoint.host))
    failures = await health.failures(cluster, service, backends[:LISTED_MAX])
    steps = [
        Step("from", "ok", f"{source.name} ({source.ip}) on {network}", source.host_name),
        Step("to", "ok", f"service {service.name} ({found.target.ip}), {', '.join(service.ports)}"),
        *_backend_steps(cluster, backends, failures),
    ]
    tcp = {each.port: each.target for each in spec.port_maps(service.ports) if each.protocol == "tcp"}
    port, version = request.port or next(iter(tcp), 0), ip_address(found.target.ip).version
    active = [each for each in backends if each.address(version)]
    inspect = shell.meshctl("service", "inspect", f"{network}/{service.name}")
    if port and port not in tcp:
        return _wrong(steps, "port", f"service {service.name} has no TCP port {port}", inspect)
    probes = msgspec.structs.replace(request, port=port)
    original = trace.command_for(probes, source) if port else ""
    if not active and any(each.active for each in backends):
        what = f"no backend of service {service.name} passes the health check over IPv{version}"
        return _wrong(steps, "backends", what, f"make the backends listen on IPv{version} too")
    if not active:
        fault = _none_ready(cluster, found, backends, failures, probes, tcp.get(port, 0))
        return Verdict(False, fault.detail, fault.remedy, [*steps, fault])
    there = f"service {service.name}{f' port {port}' if port else ''}"
    if request.reply is not None and request.reply.well:
        steps.append(Step("reply", "ok", f"a backend answers {source.name}", source.host_name))
        return Verdict(True, f"{source.name} reaches {there}", "", steps)
    if request.inside.get(source.id, Survey()).routes:  # a list of sockets alone has no routes
        to = [(text_ip(ip), tcp.get(port, 0)) for each in active for ip in each.ips]
        for fault in await trace.translated_faults(cluster, probes, source, found.target, to):
            return Verdict(False, fault.detail, fault.remedy, [*steps, fault])
    what = f"{there} does not answer {source.name}"
    for backend in active[:TRACED_MAX]:
        id_, family = text_id(backend.id), len(ip_address(source.ip).packed)
        end, sockets = trace.end_of(cluster, backend.id, family), request.inside.get(id_)
        if trace.same_container(cluster, source.id, id_):  # there is no path to follow, only a port to check
            direct = await trace.from_own_host(
                cluster, backend.id, family, tcp.get(port, 0), original, sockets
            )
        else:
            leg = TraceRequest(source.id, id_, tcp.get(port, 0))
            direct = await trace.trace(cluster, leg, original, sockets)
        failed = [step for step in direct.steps if step.state == "wrong"]
        if failed:
            if failed[0].step == "port" and port:
                first = with_mapping(
                    cluster, failed[0], service, port, tcp[port], trace.open_ports(request, end)
                )
                return Verdict(False, first.detail, first.remedy, [*steps, first, *failed[1:]])
            if failed[0].step == "daemon" and request.reply is not None:  # traffic does not need the daemon
                what += f"; the cause is unknown, as {backend.endpoint.name}'s host could not be asked"
                return _wrong(steps, "daemon", f"{what}: {direct.verdict}", direct.remedy)
            return msgspec.structs.replace(direct, steps=steps + failed)
    if request.reply is not None:
        if request.reply.lossy:
            what = (
                f"{request.reply.lost} of {request.reply.sent} connections from {source.name} to {there} fail"
            )
        what += "; the cause is unknown: nothing wrong was found with the backends examined"
        return _wrong(steps, "reply", what, f"on {source.host_name}: meshctl doctor; meshctl diff")
    last = not_tried(source, request.target, "--port", port)
    if not port:  # the service's own address cannot be probed from any host
        udp = next(iter(spec.port_maps(service.ports))).target
        last = not_tried(source, text_id(active[0].id)[:12], "--port", udp, "--udp")
        last = msgspec.structs.replace(last, detail="not tried: only a backend's UDP port can be tested")
    return Verdict(True, f"nothing wrong was found up to {there}", last.remedy, [*steps, last])


async def warn_if_remote(cluster: Cluster, request: TraceRequest, verdict: Verdict) -> Verdict:
    """Add to a failed trace that the source sent no probe, if the source is on another host."""
    if verdict.ok or request.reply is not None:
        return verdict
    source = (await ends(cluster, request.source, request.target)).source
    if source.host == cluster.me.hex():
        return verdict
    options = ("--port", request.port, *["--udp"] * request.udp) if request.port else ()
    what = f"no probe was sent from {source.name} itself, so this trace may have missed the cause"
    step = msgspec.structs.replace(not_tried(source, request.target, *options), state="warn", detail=what)
    steps = [each for each in verdict.steps if (each.step, each.state) != ("reply", "unknown")]
    return msgspec.structs.replace(verdict, steps=[*steps, step])


def _none_ready(
    cluster: Cluster,
    found: _Found,
    backends: list[Backend],
    failures: dict[EndpointId, str],
    request: TraceRequest,
    to: int,
) -> Step:
    """Report that a service has no ready backend. ``to`` is the backends' port."""
    if not backends:
        return missing(cluster, found.service, f"service {found.service.name} has no backend")
    service, what = found.service, f"no backend of service {found.service.name} is ready"
    name = f"{cluster.networks.shown(service.network)}/{service.name}"
    backend = next((each for each in backends if each.id in failures), backends[0])
    id_, host = text_id(backend.id)[:12], cluster.host_name(backend.endpoint.host)
    if backend.endpoint.draining:
        return Step("backends", "wrong", what, remedy=shell.meshctl("endpoint", "undrain", id_))
    look = shell.meshctl("trace", found.source.id[:12], id_, *(("--port", to) if to else ()))
    remedy = f"examine {backend.endpoint.name}, as root on {host}: {look}"
    if any(failures.get(each.id) != f"port {to}: connection refused" for each in backends[:LISTED_MAX]):
        if failure := failures.get(backend.id):
            what += f": {backend.endpoint.name} fails the health check {service.check} ({failure})"
            update = shell.meshctl("service", "update", name, "--check", "CHECK")
            remedy = f"if the check is wrong: {update}; otherwise {remedy}"
        return Step("backends", "wrong", what, remedy=remedy)
    what = f"the health check's connections to that port are refused, so {what}"
    end = trace.end_of(cluster, backend.id, len(ip_address(found.target.ip).packed))
    ports = trace.open_ports(request, end)
    if end.id not in request.inside:
        remedy = f"examine {end.name}, as root on {host}: {trace.command_for(request, found.source)}"
    elif ports and to not in ports:
        what += f": {end.name} {listens_only(ports)}"
    step = Step("backends", "wrong", what, remedy=remedy)
    return with_mapping(cluster, step, service, request.port, to, [] if to in ports else ports)


async def _find(cluster: Cluster, source: str, target: str) -> _Found | None:
    """Find the service that ``target`` names on one of the source's networks. Raises NotFound, Conflict."""
    table = cluster.part(ServiceTable)
    try:
        ip = ip_address(target).packed
    except ValueError:
        ip = b""
    network, _, name = target.rpartition("/")
    ids = {
        service.network: id_
        for id_, service in table.items()
        if ip in service.ips
        or (service.name == name.lower() and network in ("", cluster.networks.shown(service.network)))
    }
    from_id = await trace.source_on(cluster, source, ids) if ids else None
    if from_id is None or (id_ := ids[cluster.endpoints[from_id].network]) not in table:
        return None
    service, project = table[id_], compose.origin(cluster.endpoints[from_id].labels).project
    if not (ip or network) and table.is_foreign(id_, project):
        own = table.labelled(service.network, f"{compose.PROJECT}={project}")
        if any(service.name in names_of(each) for each in own):
            return None  # as in DNS, the short name means the container of the source's own project
    ip = ip or next((a for a in service.ips for b in cluster.endpoints[from_id].ips if len(a) == len(b)), b"")
    ip = ip or service.ips[0]
    return _Found(id_, service, trace.end_of(cluster, from_id, len(ip)), End(service.name, text_ip(ip)))


def _backend_steps(cluster: Cluster, backends: list[Backend], failures: dict[EndpointId, str]) -> list[Step]:
    """Describe the backends. ``failures`` has the results of their failed health checks."""
    steps = []
    for backend in backends[:LISTED_MAX]:
        endpoint = backend.endpoint
        detail = f"{endpoint.name} ({', '.join(map(text_ip, endpoint.ips[:1]))}) is {backend.state}"
        detail += f": {backend.reason}" if backend.reason else ""
        detail += f" ({failures[backend.id]})" if failures.get(backend.id) else ""
        if backend.active and backend.state != "ready":
            detail += "; it is used because no backend is ready"
        steps.append(
            Step("backend", "ok" if backend.active else "out", detail, cluster.host_name(endpoint.host))
        )
    if rest := backends[LISTED_MAX:]:
        steps.append(
            Step("backend", "unknown", f"{len(rest)} more, of which {sum(b.active for b in rest)} are used")
        )
    return steps


def _wrong(steps: list[Step], step: str, what: str, remedy: str) -> Verdict:
    return Verdict(False, what, remedy, [*steps, Step(step, "wrong", what, remedy=remedy)])
