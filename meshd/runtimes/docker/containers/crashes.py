"""Decides whether a container went down without anyone asking. No I/O.

Docker's flag HasBeenManuallyStopped (``SavedRun.signalled``) does not answer that. Any `docker kill` sets it,
even with SIGHUP, and so does a dockerd that ends the containers of a predecessor that was killed. Only a
manual start clears it, and on a full disk it is not saved. Nor do the events, because dockerd's own shutdown
looks like `docker stop`. So meshd remembers the containers that it last saw running, and compares.
"""

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from meshd.model import LEFT_DOWN, SIDECAR_CUT_OFF, START_FAILED, Crash
from meshd.runtimes.docker.helper.exits import ContainerExit
from meshd.runtimes.docker.helper.runs import SavedRun

KILLED_EXIT_CODE = 137
LOOP_CRASHES = 3  # this many within LOOP_WINDOW_S are a crash loop
LOOP_WINDOW_S = 3600.0
AT_ONCE_S = 3.0  # in a loop, a run this short is a crash even if its exit code is 0
STABLE_RUNS = 3  # a loop has ended once the container has run this many times as long as usual
STABLE_MIN_S = 20
STABLE_MAX_S = 1800
RECENT_S = 24 * 3600  # an upgrade must not raise alarms about containers that were abandoned long ago
JOB_MAX_S = 600.0  # a job may pass a health check too, so only a longer run shows that it is a server


class Sighting(msgspec.Struct, frozen=True):
    """A container as meshd last saw it running."""

    name: str
    dockerd_started_at: float  # Unix time; identifies the dockerd under which it ran
    service: str = ""  # PROJECT/SERVICE, if the container is from Compose
    signalled: bool = False  # Docker's flag was set already, so it cannot show a later stop


class Circumstances(NamedTuple):
    """The facts beyond a container's own state that decide whether it has crashed. Keys are container ids."""

    now: float  # Unix time
    dockerd_started_at: float
    running: Mapping[str, Sighting]  # as of the previous review
    backends: Container[str]  # the containers whose label declared a service
    healthy: Container[str]  # the containers that passed their health check until they ended


def judge(
    run: SavedRun, exits: Sequence[ContainerExit], known: Crash | None, facts: Circumstances
) -> Crash | None:
    """Return a container's crash, if it has one. ``known`` is the previous result."""
    if run.running and run.cut_off_at:
        crash = Crash(run.id, run.name, SIDECAR_CUT_OFF, int(run.cut_off_at * 1000), service=run.service)
        return known if known and known.ended_ms == crash.ended_ms else crash
    if run.running or run.restarting:
        return _crash_loop(run, exits, known if known and known.is_loop else None, facts.now)
    ended_ms = int(run.ended_at * 1000)
    if known and known.ended_ms == ended_ms:
        return replace(known, name=run.name)
    reason = _why_down(run, exits, facts)
    is_news = run.id in facts.running or facts.now - run.ended_at < RECENT_S
    return Crash(run.id, run.name, reason, ended_ms, service=run.service) if reason and is_news else None


def _why_down(run: SavedRun, exits: Sequence[ContainerExit], facts: Circumstances) -> str:
    """Say why a stopped container is down, or return "" if it is meant to be."""
    last = _last_exit(run, exits)
    seen = facts.running.get(run.id)
    own_exit = last if last and not last.requested else None
    if run.start_failed:
        if own_exit and run.restarts:
            return f"{_exit_reason(own_exit)}, and Docker could not restart it"
        return START_FAILED
    if not run.started_at or was_stopped(run, exits, facts):
        return ""
    if seen and seen.dockerd_started_at < facts.dockerd_started_at and not own_exit:
        return LEFT_DOWN
    was_serving = run.id in facts.healthy and run.ended_at - run.started_at > JOB_MAX_S
    is_server = run.is_server or run.id in facts.backends or was_serving
    return _exit_reason(run) if run.exit_code or is_server else ""


def was_stopped(run: SavedRun, exits: Sequence[ContainerExit], facts: Circumstances) -> bool:
    """Return whether someone asked Docker to stop a container that no longer runs."""
    last = _last_exit(run, exits)
    if last and is_deliberate(last, facts):
        return True
    # The flag covers a stop while meshd was down, between two restarts, or just before dockerd's shutdown.
    seen = facts.running.get(run.id)
    was_reloaded = (seen and seen.signalled) or (last and last.reloaded and not last.requested)
    was_orphaned = seen and not last and seen.dockerd_started_at < facts.dockerd_started_at <= run.ended_at
    return run.signalled and not was_reloaded and not was_orphaned


def is_deliberate(ended: ContainerExit, facts: Circumstances) -> bool:
    """Return whether an exit was requested, and dockerd kept running."""
    return ended.requested and ended.ended_at >= facts.dockerd_started_at


def _last_exit(run: SavedRun, exits: Sequence[ContainerExit]) -> ContainerExit | None:
    """Return the exit that ended a run, if meshd saw it."""
    return exits[-1] if exits and exits[-1].ended_at >= run.ended_at else None


def _crash_loop(
    run: SavedRun, exits: Sequence[ContainerExit], known: Crash | None, now: float
) -> Crash | None:
    # Some workers exit with 0 at intervals, and rely on the restart.
    crashes = [
        each
        for each in exits[max(len(exits) - run.restarts, 0) :]
        if now - each.ended_at < LOOP_WINDOW_S and (each.exit_code or each.ran_s < AT_ONCE_S)
    ]
    if len(crashes) >= LOOP_CRASHES:
        runs_s = sorted(each.ran_s for each in crashes[1:])
        usual_s = runs_s[(len(runs_s) - 1) // 2]
        stable_s = min(max(int(STABLE_RUNS * usual_s), STABLE_MIN_S), STABLE_MAX_S)
        loop = Crash(run.id, run.name, _exit_reason(crashes[-1]), stable_s=stable_s)
    elif known and (crashes or not exits):  # meshd has restarted, and has not seen the earlier exits
        loop = known
    elif run.restarting and run.restarts >= LOOP_CRASHES and run.ended_at - run.started_at < AT_ONCE_S:
        loop = Crash(run.id, run.name, _exit_reason(run), stable_s=STABLE_MIN_S)
    else:
        return None
    if run.running and now - run.started_at >= loop.stable_s:
        return None
    return replace(loop, service=run.service, dismissed=bool(known and known.dismissed))


def _exit_reason(ended: SavedRun | ContainerExit) -> str:
    code = f"exit code {ended.exit_code}"
    if not ended.out_of_memory:
        return code
    was_killed = ended.exit_code == KILLED_EXIT_CODE
    return f"out of memory, {code}" if was_killed else f"{code}, after one of its processes ran out of memory"
