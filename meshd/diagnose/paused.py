"""Corrects a trace's verdict if a container on the path is paused.

The kernel answers pings and completes TCP handshakes for a paused container, so the probes alone find no
fault, or only a full accept queue. Docker reports a pause, and all hosts see it in the endpoint's record.
"""

from contextlib import suppress

import msgspec
import trio

from meshd import shell
from meshd.config import DockerSettings
from meshd.diagnose import services, trace
from meshd.diagnose.causes import Place
from meshd.diagnose.facts import End, Step, Verdict
from meshd.diagnose.trace import TraceRequest
from meshd.errors import MeshdError
from meshd.hosts import queries
from meshd.runtime.cluster import Cluster
from meshd.services.table import ServiceTable
from meshd.state.readiness import Health

QUERY = "docker-unpause"  # asks an endpoint's host for the command that unpauses the endpoint's container
ANSWERED_WITHIN_S = 2.0
# The failed steps that a pause explains. Any other failed step is a second fault, with evidence of its own.
SYMPTOMS = ("container", "answer", "reply", "backends")


def unpause(settings: DockerSettings, container: str) -> str:
    """Return the command that unpauses a container of the Docker engine that ``settings`` names."""
    engine = () if settings.socket == DockerSettings().socket else ("--host", f"unix://{settings.socket}")
    return shell.command("docker", *engine, "unpause", container)


async def review(cluster: Cluster, request: TraceRequest, verdict: Verdict) -> Verdict:
    """Return ``verdict`` with a step for each paused end of the path. Raises NotFound, Conflict."""
    ends = await services.ends(cluster, request.source, request.target)
    steps = verdict.steps
    if ends.source.id != ends.target.id and (source := await _reported(cluster, ends.source)):
        steps = [*steps, msgspec.structs.replace(source, state="warn")]
    target = await _reported(cluster, _server(cluster, ends.source, ends.target))
    if target is None:
        return msgspec.structs.replace(verdict, steps=steps)
    failed = next((step for step in steps if step.state == "wrong"), None)
    if failed is not None and failed.step not in SYMPTOMS:
        return msgspec.structs.replace(verdict, steps=[*steps, msgspec.structs.replace(target, state="warn")])
    steps = [step for step in steps if step.state != "wrong" and step.step != "reply"]
    return Verdict(False, target.detail, target.remedy, [*steps, target])


def _server(cluster: Cluster, source: End, target: End) -> End:
    """Return the endpoint behind ``target``: for a service without active backends, a paused backend."""
    if target.id:
        return target
    table = cluster.part(ServiceTable)
    behind = []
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
    with suppress(MeshdError), trio.move_on_after(ANSWERED_WITHIN_S):
        command = await queries.ask(cluster, endpoint.host, QUERY, bytes.fromhex(end.id), str)
    if not command:  # the record may be out of date, because its host's daemon no longer follows Docker
        return None
    return Place(end.host_name).fault_line(
        "paused", f"{end.name} is paused, so its programs do not run", command
    )
