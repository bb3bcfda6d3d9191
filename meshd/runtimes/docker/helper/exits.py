"""Finds out from Docker's events how containers have ended. Runs in the helper, and crashes.py is the judge.

The events have every exit, but are not kept. runs.py covers the time while meshd was down.
"""

import math
import signal
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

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
    requested: bool  # Docker had signalled the container to stop, perhaps because dockerd was shutting down
    reloaded: bool = False  # Docker had sent it a signal such as SIGHUP


@dataclass
class _Run:
    started_at: float = 0.0
    out_of_memory: bool = False
    reloaded: bool = False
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
        elif action == "kill" and attributes.get("signal") in RELOAD_SIGNALS - {f"{stop_signal:d}"}:
            self._runs.setdefault(id_, _Run()).reloaded = True
        elif action == "kill":
            run = self._runs.setdefault(id_, _Run())
            is_stop = attributes.get("signal") in (f"{stop_signal:d}", f"{signal.SIGKILL:d}")
            run.requested_until = max(run.requested_until, math.inf if is_stop else at + SIGNAL_S)
        elif action in ("die", "destroy"):
            run = self._runs.pop(id_, _Run())
            if action == "die" and (code := attributes.get("exitCode", "")).isdecimal():
                name = attributes.get("name", "")
                ran_s = at - run.started_at
                requested = at < run.requested_until
                return ContainerExit(
                    id_, name, at, ran_s, int(code), run.out_of_memory, requested, run.reloaded
                )
        return None
