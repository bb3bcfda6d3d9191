"""Describes the containers that have left this host's networks, for diagnose/stopped.py.

The records of former addresses say which containers ran. Docker's files say which of them still exist and how
they ended, even if meshd was down at the time. Other runtimes do not report removals, so their containers are
found only by name.
"""

from msgspec.structs import replace

from meshd.core.state import compose
from meshd.errors import Unavailable
from meshd.features.addresses.former import FormerAddresses
from meshd.features.diagnose.stopped import (
    ContainerLastRun,
    StoppedContainer,
    StoppedContainersQuery,
    names_of,
)
from meshd.model import FormerAddress, text_ip
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.context import DockerContext
from meshd.runtimes.docker.helper.datadir import LOST_EXIT_CODE, SavedContainerConfig, unix_time
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


async def list_last_runs(
    cluster: Cluster,
    formers: FormerAddresses,
    docker: DockerContext | None,
    question: StoppedContainersQuery,
) -> list[ContainerLastRun]:
    """Answer the query LAST_RUNS. Raises Unavailable if stopped and removed containers look alike."""
    since = cluster.clock.wall_ms() / 1000 - question.within_s if question.within_s else 0
    left = [
        each
        for each in formers.values()
        if each.released_ms / 1000 >= since and _has_left_network(cluster, each)
    ]
    containers = (each.container for each in left if each.container.runtime == OWNER)
    ids = sorted({each.id for each in containers if each.restartable})
    saved = await docker.requesters.saved(ids) if docker else {}
    if saved is None and not question.names:
        raise Unavailable("the unit meshd-docker-names cannot read Docker's files")
    runs = filter(None, (_last_run(cluster, each, (saved or {}).get(each.container.id)) for each in left))
    if question.names:
        return [run for run in runs if names_of(run.container).intersection(question.names)]
    return [run for run in runs if run.exists and (run.container.stopped_at or since) >= since]


def _has_left_network(tables: Tables, former: FormerAddress) -> bool:
    """Return whether the network still exists, and the container has not returned to it."""
    endpoints = filter(
        None, map(tables.endpoints.get, tables.attachments.endpoints_of_container(former.container))
    )
    return former.network in tables.networks and all(each.network != former.network for each in endpoints)


def _would_rejoin_network(tables: Tables, former: FormerAddress, saved: SavedContainerConfig) -> bool:
    """Return whether a stopped container would join the network again at its next start."""
    networks = (saved.NetworkSettings.Networks or {}).values()
    bound = (binding.existing_network(tables, each.NetworkID) for each in networks)
    return any(each and each.id == former.network for each in bound)


def _last_run(
    tables: Tables, former: FormerAddress, saved: SavedContainerConfig | None
) -> ContainerLastRun | None:
    """Combine a record with Docker's state of a stopped container. Skips `compose run` and laptops."""
    origin = compose.identity_from_labels(former.labels)
    # A container that fails at once has ended before meshd learns its labels.
    if not origin.project and saved and (labels := saved.Config.Labels) and labels.one_off:
        origin = compose.ComposeIdentity(labels.project, labels.service, labels.one_off == "True")
    if origin.one_off or former.container.runtime not in (OWNER, "cni"):
        return None
    if saved and not _would_rejoin_network(tables, former, saved):
        saved = None
    container = StoppedContainer(
        name=former.name or former.container.name,
        aliases=[*filter(None, former.aliases or [origin.service])],
        project=origin.project,
        service=origin.service,
        host=tables.host_name(tables.me),
        network=tables.networks.display_name(former.network) or "",
        ips=[*map(text_ip, former.ips)],
        stopped_at=None if former.rebooted else former.released_ms / 1000 or None,
    )
    if saved and not (former.rebooted and saved.State.ExitCode == LOST_EXIT_CODE):
        state = saved.State
        is_job = not (former.serving or former.rebooted or saved.HasBeenManuallyStopped or state.Restarting)
        container = replace(container, exit_code=state.ExitCode, finished=is_job and state.ExitCode == 0)
        if ended := unix_time(state.FinishedAt):
            container = replace(container, stopped_at=ended)
    return ContainerLastRun(
        container, former.network, former.labels, saved.Name.removeprefix("/") if saved else ""
    )
