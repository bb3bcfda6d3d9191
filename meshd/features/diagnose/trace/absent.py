"""Recognises that an end of a trace is a stopped container, so that no namesake is traced in its place."""

import time
from collections.abc import Sequence
from typing import NamedTuple

from meshd import shell
from meshd.core.state import compose
from meshd.errors import Conflict, NotFound
from meshd.features.diagnose.context import TraceContext
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.diagnose.stopped import (
    ContainerLastRun,
    StoppedContainersQuery,
    names_of,
    query_last_runs,
)
from meshd.features.dns.formernames import KEEP_DAYS
from meshd.features.hosts.health import START_DOCKER, docker_outages
from meshd.model import EndpointId, NetworkId, text_first
from meshd.system.agent.cluster import Cluster

RELEASE_NAME = (
    "If the project no longer has that service, run `docker compose down` on the caller's host and start "
    "the project again"
)


class _SourceContainer(NamedTuple):
    """A running or stopped container that has the source's name."""

    project: str
    network: NetworkId
    is_local: bool


async def last_runs_by_name(cluster: Cluster, name: str) -> list[ContainerLastRun]:
    """Return the last runs of the containers that had a name or address, those that still exist first."""
    runs, _ = await query_last_runs(cluster, StoppedContainersQuery((name[:255],)))
    return sorted(runs, key=lambda run: not run.exists)


def describe_last_run(cluster: Cluster, run: ContainerLastRun) -> tuple[str, str]:
    """Say where and until when a container ran, and what to do."""
    container = run.container
    what = f"{container.name} last ran on {container.host}"
    if container.stopped_at is not None:
        then = time.localtime(container.stopped_at)
        now = time.localtime(cluster.clock.wall_ms() / 1000)
        what += time.strftime(", until %H:%M %Z" if then[:3] == now[:3] else ", until %F %H:%M %Z", then)
    if container.exit_code is not None:
        what += f" (exit code {container.exit_code})"
    if container.host in docker_outages(cluster):
        return (
            what,
            f"Docker is not running on {container.host}: fix the cause there, and run `{START_DOCKER}`",
        )
    if not run.docker_name:
        return what, f"it was stopped, removed or disconnected; on {container.host}, start or attach it again"
    logs, start = (shell.quote_command("docker", verb, run.docker_name) for verb in ("logs", "start"))
    return what, f"on {container.host}, see why it ended with `{logs}`, then run `{start}`"


def not_running_error(cluster: Cluster, name: str, run: ContainerLastRun) -> NotFound:
    """Return the error for a name whose container no longer runs."""
    what, remedy = describe_last_run(cluster, run)
    return NotFound(f"{_no_endpoint_message(name, run.container.project)}: {what}", remedy)


def _no_endpoint_message(name: str, project: str) -> str:
    return f"no endpoint {name[:80]!r}" + (f" in the Compose project {project}" if project else "")


def _compose_project_of(cluster: Cluster, id_: EndpointId) -> str:
    return compose.identity_from_labels(cluster.endpoints[id_].labels).project


def _is_reserved_project_name(context: TraceContext, sources: Sequence[EndpointId], name: str) -> bool:
    client = context.resolver.directory.client_for_endpoints(sources, ())
    return client is not None and compose.is_reserved_project_name(
        name.lower(), client.networks, client.reserved
    )


def withheld_name_hint(context: TraceContext, sources: Sequence[EndpointId], name: str) -> str:
    """Explain why a former name has no address for the endpoints ``sources``. Return "" for other names."""
    directory = context.resolver.directory
    client = directory.client_for_endpoints(sources, ())
    if client is None:
        return ""
    name = min((name.lower().removesuffix(each) for each in ("", *client.search)), key=len)
    if not directory.is_withheld(client, name):
        return ""
    add = shell.meshctl("dns", "add", name, "ADDRESS")
    return (
        f"meshd gives the name {name} no address for {KEEP_DAYS} days after its last use in the cluster; "
        f"if you mean a machine outside the cluster, run `{add}`"
    )


def explain_withheld_name(
    context: TraceContext, sources: Sequence[EndpointId], name: str, error: NotFound
) -> NotFound:
    """Return ``error``, with ``withheld_name_hint`` added to its hint."""
    hint = withheld_name_hint(context, sources, name)
    return NotFound(error.what, f"{error.hint}. {hint}") if hint else error


async def sources_in_intended_project(
    context: TraceContext,
    request: TraceRequest,
    sources: Sequence[EndpointId],
    networks: frozenset[NetworkId],
) -> list[EndpointId]:
    """Return the sources of the project that would be meant if all containers ran. Raises NotFound, Conflict.

    ``networks`` has those on which an endpoint or a service is the target.
    """
    cluster = context.cluster
    on = context.cluster.endpoints
    name = request.source
    live = {
        id_: _SourceContainer(_compose_project_of(cluster, id_), on[id_].network, on[id_].host == cluster.me)
        for id_ in sources
    }
    if not any(live[id_].project and name in on[id_].aliases for id_ in sources):
        return [*sources]
    networks |= {
        on[id_].network for id_ in sources if _is_reserved_project_name(context, [id_], request.target)
    }
    runs, _ = await query_last_runs(cluster, StoppedContainersQuery((name, request.target[:255])))
    networks |= {run.network for run in runs if request.target in names_of(run.container)}
    stopped = {
        _SourceContainer(
            run.container.project, run.network, run.container.host == cluster.host_name(cluster.me)
        ): run
        for run in reversed(runs)
        if run.exists and name in names_of(run.container)
    }
    found = [*live.values(), *stopped]
    found = [each for each in found if each.network in networks] or found
    found = [each for each in found if each.is_local] or found
    if len(projects := sorted({each.project for each in found})) > 1:
        choices = text_first([f"{each}/{name}" if each else "an id" for each in projects])
        raise Conflict(f"{name} means containers of several Compose projects", f"give one of: {choices}")
    if not (chosen := [id_ for id_ in sources if live[id_].project == projects[0]]):
        raise not_running_error(cluster, name, stopped[found[0]])
    return chosen


async def check_target_running(
    context: TraceContext,
    name: str,
    sources: Sequence[EndpointId],
    named: Sequence[EndpointId],
    *,
    is_service: bool,
) -> None:
    """Raise NotFound if the container that the source means by ``name`` does not run.

    ``named`` has the endpoints with that name. With ``is_service``, another project's service has it too.
    """
    cluster = context.cluster
    on = context.cluster.endpoints
    project = _compose_project_of(cluster, sources[0])
    networks = {on[id_].network for id_ in sources}
    is_reachable = is_service or any(on[id_].network in networks for id_ in named)
    if any(_compose_project_of(cluster, id_) == project for id_ in named) if project else is_reachable:
        return
    is_reserved = _is_reserved_project_name(context, sources, name)
    is_foreign = named and all(_compose_project_of(cluster, id_) and name in on[id_].aliases for id_ in named)
    # Another project's alias stands for its container only if DNS would lead the source there too.
    is_own = is_reserved or (project and is_foreign and not is_reachable)
    if is_reachable and not (is_own or is_foreign or is_service):
        return
    runs = await last_runs_by_name(cluster, name)
    for run in runs:
        if project and run.container.project == project and (run.exists or is_own or not is_reachable):
            error = not_running_error(cluster, name, run)
            if is_reserved and is_reachable and not run.exists:  # the user may mean another project's now
                raise NotFound(error.what, f"{error.hint}. {RELEASE_NAME}")
            raise error
    # Outside the project, an alias counts only on the source's networks, and a full name anywhere.
    for run in () if is_reachable or is_reserved else runs:
        if run.network in networks or not (named or name in run.container.aliases):
            raise explain_withheld_name(context, sources, name, not_running_error(cluster, name, run))
    if is_own:
        raise NotFound(
            _no_endpoint_message(name, project),
            f"start its container, or name another project's as PROJECT/SERVICE. {RELEASE_NAME}",
        )
