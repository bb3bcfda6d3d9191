"""Finds out how containers have ended. Runs in the helper unit, and crashes.py judges the results.

Two sources are needed. Docker's files cover the time while meshd was down, but lose the exit code as soon as
a container restarts. Its events have every exit, but are not kept.
"""

import math
import signal
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from meshd.runtimes.docker.helper.datadir import DockerdInfo, SavedContainerConfig, unix_time

STARTUP_S = 10.0  # Docker counts a start as successful once the container has run for this long
SIGNAL_S = 10.0  # a container that outlives another signal than its stop signal was not meant to stop
RELOAD_SIGNALS = {f"{each:d}" for each in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)}


class ContainerExit(msgspec.Struct, frozen=True):
    """The end of a container's run, according to Docker's events."""

    id: str
    name: str
    ended_at: float  # Unix time
    ran_s: float  # very large if the start was not seen
    exit_code: int
    out_of_memory: bool
    requested: bool  # Docker had signalled the container to stop


class SavedRun(msgspec.Struct, frozen=True, array_like=True):
    """The state of a container that may have crashed, according to Docker's files."""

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


class SavedRuns(msgspec.Struct, frozen=True):
    """The reply to the verb "exits"."""

    runs: list[SavedRun]
    dockerd_started_at: float


@dataclass
class _Run:
    started_at: float = 0.0
    out_of_memory: bool = False
    requested_until: float = 0.0  # an exit before this time is the result of a signal


class ExitTracker:
    """Combines the events of each container's run into one ContainerExit."""

    def __init__(self) -> None:
        self._runs: dict[str, _Run] = {}

    def note(
        self, id_: str, action: str, attributes: Mapping[str, str], at: float, stop_signal: int
    ) -> ContainerExit | None:
        """Take note of an event. If it ends the run, return the exit."""
        if action == "start":
            self._runs[id_] = _Run(at)
        elif action == "oom":
            self._runs.setdefault(id_, _Run()).out_of_memory = True
        elif action == "kill" and attributes.get("signal") not in RELOAD_SIGNALS - {f"{stop_signal:d}"}:
            run = self._runs.setdefault(id_, _Run())
            is_stop = attributes.get("signal") in (f"{stop_signal:d}", f"{signal.SIGKILL:d}")
            run.requested_until = max(run.requested_until, math.inf if is_stop else at + SIGNAL_S)
        elif action in ("die", "destroy"):
            run = self._runs.pop(id_, _Run())
            if action == "die" and (code := attributes.get("exitCode", "")).isdecimal():
                name = attributes.get("name", "")
                ran_s = at - run.started_at
                requested = at < run.requested_until
                return ContainerExit(id_, name, at, ran_s, int(code), run.out_of_memory, requested)
        return None


def read_saved_runs(installation: DockerdInfo, networks: frozenset[str]) -> list[SavedRun]:
    """List the containers that may have crashed, latest exit first. Raises OSError.

    ``networks`` has ids and names, because a container has only its networks' names before its first start.
    """
    runs = []
    for files in installation.containers():
        saved = files.saved()
        state = saved.State
        labels = saved.Config.Labels
        joined = {each.NetworkID or name for name, each in (saved.NetworkSettings.Networks or {}).items()}
        if joined & networks and _may_have_crashed(saved):
            run = SavedRun(
                id=files.id,
                name=saved.Name.removeprefix("/")[:255],
                started_at=unix_time(state.StartedAt),
                ended_at=unix_time(state.FinishedAt) or unix_time(saved.Created),
                running=state.Running and not state.Restarting,
                restarting=state.Restarting,
                restarts=saved.RestartCount,
                exit_code=state.ExitCode,
                out_of_memory=state.OOMKilled,
                start_failed=bool(state.Error),
                signalled=saved.HasBeenManuallyStopped,
                service=f"{labels.project}/{labels.service}"[:255] if labels and labels.one_off else "",
            )
            runs.append(run)
    return sorted(runs, key=lambda run: -run.ended_at)


def _may_have_crashed(saved: SavedContainerConfig) -> bool:
    """Rule out containers that are still in their first run, and one-off commands."""
    state = saved.State
    if state.Running:
        return saved.RestartCount > 0
    if (labels := saved.Config.Labels) and labels.one_off:
        return labels.one_off != "True"
    has_started = unix_time(state.FinishedAt) - unix_time(state.StartedAt) >= STARTUP_S
    was_killed = state.ExitCode - 128 in signal.valid_signals()
    return saved.RestartCount > 0 or (not saved.Config.AttachStdout and (has_started or was_killed))
