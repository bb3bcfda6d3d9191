"""Reads the state of the containers that may have crashed. Runs in the helper, and crashes.py is the judge.

The state comes from Docker's files, because its API does not say whether a container was told to stop.
"""

import contextlib
import os
import signal
from collections.abc import Collection, Iterable

import msgspec
import trio

from meshd.runtimes.docker.helper import engine
from meshd.runtimes.docker.helper.datadir import (
    ContainerFiles,
    DockerdInfo,
    SavedContainerConfig,
    SavedHostConfig,
    unix_time,
)

STARTUP_S = 10.0  # Docker counts a start as successful once the container has run for this long
INSPECT_S = 1.0  # dockerd does not answer for a container while it starts or stops it


class SavedRun(msgspec.Struct, frozen=True, array_like=True):
    """The state of a container that may have crashed."""

    id: str
    name: str
    started_at: float  # Unix time; 0 if the container has never run
    ended_at: float  # if it has never run, the time of its creation
    running: bool = False
    restarting: bool = False  # waiting for the restart policy's delay
    restarts: int = 0  # by the restart policy, since the last manual start
    exit_code: int = 0
    out_of_memory: bool = False
    start_failed: bool = False
    signalled: bool = False  # by `docker stop` or `docker kill`, with any signal
    service: str = ""  # PROJECT/SERVICE, if the container is from Compose
    is_server: bool = False  # its restart policy or published ports show that it is meant to keep running
    cut_off_at: float = 0.0  # for a sidecar, when the owner of its network was started again without it


class SavedRuns(msgspec.Struct, frozen=True):
    """The reply to the verb "exits"."""

    runs: list[SavedRun]  # known crashes first, then running containers, and then the latest exits
    dockerd_started_at: float
    unsettled: bool = False  # the state of some container could not be verified


async def read_runs(
    path: str, installation: DockerdInfo, networks: frozenset[str], crashed: Collection[str]
) -> SavedRuns:
    """List the containers on ``networks`` that may have crashed, and those in ``crashed``. Raises OSError.

    ``networks`` has ids and names, because a container has only its networks' names before its first start.
    """
    containers = await trio.to_thread.run_sync(_read_files, installation, networks, crashed)
    verified = {id_: await _verify(path, id_, saved) for id_, (saved, _) in containers.items()}
    states = {id_: verified[id_] or saved for id_, (saved, _) in containers.items()}
    runs = [
        _summarise(id_, states[id_], options, states.get(_network_owner(options)))
        for id_, (_, options) in containers.items()
        if id_ in crashed or _may_have_crashed(states[id_], options)
    ]
    runs.sort(key=lambda run: (run.id not in crashed, not run.running, -run.ended_at))
    return SavedRuns(runs, installation.started_at(), not all(verified.values()))


async def read_stopped(path: str, containers: Iterable[ContainerFiles]) -> dict[str, SavedContainerConfig]:
    """Return the state of those containers that exist but do not run, by id."""
    found = {}
    for files in containers:
        saved = await _verify(path, files.id, files.saved()) or files.saved()
        if saved.Name and (saved.State.Restarting or not saved.State.Running):
            found[files.id] = saved
    return found


def _read_files(
    installation: DockerdInfo, networks: frozenset[str], crashed: Collection[str]
) -> dict[str, tuple[SavedContainerConfig, SavedHostConfig]]:
    found = {each.id: (each.saved(), each.host_config()) for each in installation.containers()}
    members = {
        id_
        for id_, (saved, _) in found.items()
        for name, each in (saved.NetworkSettings.Networks or {}).items()
        if (each.NetworkID or name) in networks
    }
    return {
        id_: (saved, options)
        for id_, (saved, options) in found.items()
        if id_ in crashed or (_network_owner(options) or id_) in members
    }


async def _verify(path: str, id_: str, saved: SavedContainerConfig) -> SavedContainerConfig | None:
    """Correct a container's saved state, or return None if Docker does not answer.

    On a full disk dockerd cannot save an exit, so its file says "running" while the namespace is gone.
    """
    namespace = saved.NetworkSettings.SandboxKey
    if not saved.State.Running or os.path.ismount(namespace):  # noqa: ASYNC240
        return saved
    with trio.move_on_after(INSPECT_S), contextlib.suppress(*engine.UNANSWERED):
        live = await engine.get(path, f"/containers/{id_}/json", SavedContainerConfig)
        return msgspec.structs.replace(saved, State=live.State, RestartCount=live.RestartCount)
    return None


def _network_owner(options: SavedHostConfig) -> str:
    """Return the id of the container whose network a sidecar shares, or "" if the container is no sidecar."""
    mode, _, owner = options.NetworkMode.partition(":")
    return owner if mode == "container" else ""


def _may_have_crashed(saved: SavedContainerConfig, options: SavedHostConfig) -> bool:
    """Rule out one-off commands, and containers to which nothing has happened since their start."""
    state = saved.State
    if options.AutoRemove or (saved.Config.Labels and saved.Config.Labels.hook):
        return False
    if state.Running:
        return saved.RestartCount > 0 or saved.HasBeenManuallyStopped or bool(_network_owner(options))
    if (labels := saved.Config.Labels) and labels.one_off:
        return labels.one_off != "True"
    has_started = unix_time(state.FinishedAt) - unix_time(saved.Created) >= STARTUP_S  # in any of its runs
    was_killed = state.ExitCode - 128 in signal.valid_signals()
    has_policy = options.RestartPolicy.Name not in ("", "no")
    return has_policy or (not saved.Config.AttachStdout and (has_started or was_killed))


def _summarise(
    id_: str, saved: SavedContainerConfig, options: SavedHostConfig, owner: SavedContainerConfig | None
) -> SavedRun:
    state = saved.State
    labels = saved.Config.Labels
    started_at = unix_time(state.StartedAt)
    owner_started_at = unix_time(owner.State.StartedAt) if owner and owner.State.Running else 0
    return SavedRun(
        id=id_,
        name=saved.Name.removeprefix("/")[:255],
        started_at=started_at,
        ended_at=unix_time(state.FinishedAt) or unix_time(saved.Created),
        running=state.Running and not state.Restarting,
        restarting=state.Restarting,
        restarts=saved.RestartCount,
        exit_code=state.ExitCode,
        out_of_memory=state.OOMKilled,
        start_failed=bool(state.Error),
        signalled=saved.HasBeenManuallyStopped,
        service=f"{labels.project}/{labels.service}"[:255] if labels and labels.one_off else "",
        is_server=options.RestartPolicy.Name in ("always", "unless-stopped") or bool(options.PortBindings),
        cut_off_at=owner_started_at if owner_started_at > started_at else 0,
    )
