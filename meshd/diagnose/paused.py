"""Corrects a trace's verdict if a container on the path is paused, or fails Docker's health check.

The kernel answers pings and completes TCP handshakes for a paused container, so the probes alone find no
fault, or only a full accept queue. Docker reports a pause, and all hosts see it in the endpoint's record. For
other runtimes, the evidence is the cgroup freezer, which meshctl reads when it inspects a container.
"""

import re
from contextlib import suppress

import msgspec

from meshd.diagnose import published, services, trace
from meshd.diagnose.causes import Place
from meshd.diagnose.facts import End, Step, Survey, Verdict
from meshd.diagnose.trace import Ends, TraceRequest
from meshd.docker.advice import HEALTH_LOG_QUERY, UNPAUSE_QUERY, unpause
from meshd.errors import MeshdError
from meshd.hosts import queries
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import WARN, Finding
from meshd.services.table import ServiceTable
from meshd.state.readiness import Health

# The failed steps that a pause explains. Any other failed step is a second fault, with evidence of its own.
SYMPTOMS = ("container", "answer", "reply", "backends", "application", "published")
CONTAINER_ID = re.compile(r"(?P<podman>libpod-)?(?P<id>[0-9a-f]{12})[0-9a-f]{52}")  # in a cgroup's path


async def review(cluster: Cluster, request: TraceRequest, verdict: Verdict) -> Verdict:
    """Return ``verdict`` with a step for each paused end of the path. Raises NotFound, Conflict."""
    ends = await services.ends(cluster, request.source, request.target)
    verdict = await _with_health_log(cluster, ends, verdict)
    steps = verdict.steps
    if ends.source.id != ends.target.id and (source := await _reported(cluster, ends.source)):
        steps = [*steps, _as_warning(source)]
    frozen = _frozen(cluster, ends.target, request.inside.get(ends.target.id, Survey()).frozen)
    target = await _reported(cluster, _server(cluster, ends.source, ends.target, request.port)) or frozen
    if target is None:
        return msgspec.structs.replace(verdict, steps=steps)
    failed = next((step for step in steps if step.state == "wrong"), None)
    steps = [step for step in steps if step.step != "application" or step.state != "warn"]
    # A running container that shares the paused container's network namespace may serve the port.
    served = verdict.ok and request.port and request.reply is not None and not request.reply.ignored
    if (served and not request.udp) or (failed is not None and failed.step not in SYMPTOMS):
        return msgspec.structs.replace(verdict, steps=[*steps, _as_warning(target)])
    steps = [step for step in steps if step.state != "wrong" and step.step != "reply"]
    return Verdict(False, target.detail, target.remedy, [*steps, target])


async def findings(cluster: Cluster) -> list[Finding]:
    """List this host's paused containers for `meshctl doctor`, once each even if on several networks."""
    steps = [
        await _reported(cluster, trace.end_of(cluster, id_))
        for id_ in [*cluster.endpoints.of(cluster.me)]
        if id_ in cluster.endpoints and cluster.endpoints[id_].health == Health.PAUSED
    ]
    by_command = {step.command: step for step in steps if step is not None}
    return [Finding("paused", WARN, step.detail, step.command) for step in by_command.values()]


async def _with_health_log(cluster: Cluster, ends: Ends, verdict: Verdict) -> Verdict:
    """Point to Docker's health log if a service has no ready backend, and one fails Docker's health check."""
    if verdict.verdict != f"no backend of service {ends.target.name} is ready":  # no cause is named yet
        return verdict
    table = cluster.part(ServiceTable)
    backends = [
        each
        for id_, service in table.on(cluster.endpoints[bytes.fromhex(ends.source.id)].network).items()
        if service.name == ends.target.name
        for each in table.backends(id_)
    ]
    failing = [each for each in backends if each.endpoint.health == Health.UNHEALTHY]
    if not failing or any(each.endpoint.draining for each in backends):
        return verdict
    backend, command = min(failing, key=lambda each: each.endpoint.name), ""
    with suppress(MeshdError):
        command = await queries.ask(cluster, backend.endpoint.host, HEALTH_LOG_QUERY, backend.id)
    name, host = backend.endpoint.name, cluster.host_name(backend.endpoint.host)
    remedy = f"on {host}, repair {name} or its HEALTHCHECK; Docker's health log shows why the check fails"
    remedy += f": {command}" if command else ""
    step = msgspec.structs.replace(verdict.steps[-1], remedy=remedy)
    return Verdict(False, verdict.verdict, remedy, [*verdict.steps[:-1], step])


def _as_warning(step: Step) -> Step:
    return msgspec.structs.replace(step, step="application", state="warn")


def _server(cluster: Cluster, source: End, target: End, port: int) -> End:
    """Return the endpoint behind ``target``: for a service without active backends, a paused backend."""
    if target.id:
        return target
    table = cluster.part(ServiceTable)
    behind = published.endpoints_at(cluster, source, target.ip, port)
    for id_, service in table.on(cluster.endpoints[bytes.fromhex(source.id)].network).items():
        if service.name == target.name and not any(each.active for each in table.backends(id_)):
            behind = [each.id for each in table.backends(id_)]
    paused = (id_ for id_ in behind if cluster.endpoints[id_].health == Health.PAUSED)
    return next((trace.end_of(cluster, id_) for id_ in paused), target)


async def _reported(cluster: Cluster, end: End) -> Step | None:
    """Return a failed step if Docker has reported that the container at ``end`` is paused."""
    endpoint = cluster.endpoints.get(bytes.fromhex(end.id))
    if endpoint is None or endpoint.health != Health.PAUSED or end.host_state != "alive":
        return None
    command = ""
    with suppress(MeshdError):
        command = await queries.ask(cluster, endpoint.host, UNPAUSE_QUERY, bytes.fromhex(end.id))
    if not command:  # the record may be out of date, because its host's daemon no longer follows Docker
        return None
    return Place(end.host_name).fault_line(
        "paused", f"{end.name} is paused, so its programs do not run", command
    )


def _frozen(cluster: Cluster, end: End, cgroup: str) -> Step | None:
    """Return a failed step if the server in ``end``'s network namespace is in the frozen ``cgroup``."""
    if not cgroup:
        return None
    place = Place(end.host_name)
    detail = f"the container that serves this port of {end.name} is paused: its cgroup {cgroup} is frozen"
    found, attachment = CONTAINER_ID.search(cgroup), cluster.attachments.get(bytes.fromhex(end.id))
    if found and found["podman"]:
        return place.fault("paused", detail, "podman", "unpause", found["id"])
    if found and attachment is not None and attachment.owner.startswith("docker/"):
        return place.fault_line("paused", detail, unpause(cluster.settings.docker, found["id"]))
    return place.fault("paused", detail, hint="resume it with the program that paused it")
