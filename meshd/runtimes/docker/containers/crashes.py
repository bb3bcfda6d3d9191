"""Decides which of this host's containers have crashed, and gossips the list. crashalarms.py reports it."""

import math
from collections.abc import Awaitable, Callable, Container, Sequence
from typing import NamedTuple

import structlog
import trio
from msgspec.structs import replace

from meshd.core.state import compose
from meshd.errors import MeshdError
from meshd.features.addresses.former import FormerAddresses
from meshd.model import CRASHES_MAX, Crash, Crashes, Item, Kind, Version
from meshd.runtimes.docker.helper.datadir import LOST_EXIT_CODE
from meshd.runtimes.docker.helper.exits import ContainerExit, SavedRun, SavedRuns
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.docker")

SETTLE_S = 2.0  # events come in bursts, and at a shutdown, containers may end just before dockerd does
KILLED_EXIT_CODE = 137
POLL_S = 5.0
FIRST_START_S = 600.0  # how long Compose may wait for dependencies before it starts a new container
RETRY_MAX_S = 300.0
LOOP_CRASHES = 3  # this many within LOOP_WINDOW_S are a crash loop
LOOP_WINDOW_S = 3600.0
AT_ONCE_S = 3.0  # in a loop, a run this short is a crash even if its exit code is 0
STABLE_RUNS = 3  # a loop has ended once the container has run this many times as long as usual
STABLE_MIN_S = 20
STABLE_MAX_S = 1800
RECENT_S = 24 * 3600  # an upgrade must not raise alarms about containers that were abandoned long ago
EXITS_KEPT = 6  # per container
CONTAINERS_KEPT = 1024


class Circumstances(NamedTuple):
    """The facts beyond a container's own state that decide whether it has crashed."""

    now: float  # Unix time
    dockerd_started_at: float
    servers: Container[str]  # the ids of containers that are known not to be finished jobs
    is_project_running: Callable[[str], bool]


def judge(
    run: SavedRun, exits: Sequence[ContainerExit], known: Crash | None, facts: Circumstances
) -> Crash | None:
    """Return a container's crash, if it has one. ``known`` is the previous result."""
    if run.running or run.restarting:
        return _crash_loop(run, exits, known if known and known.is_loop else None, facts.now)
    ended_ms = int(run.ended_at * 1000)
    if known and known.ended_ms == ended_ms:
        return replace(known, name=run.name)
    last = exits[-1] if exits and exits[-1].ended_at >= run.ended_at else None
    # The files also count a reload signal as a stop. The events miss a stop between two restarts.
    was_stopped = run.signalled and (last is None or last.requested or run.restarts)
    has_finished = run.exit_code == 0 and run.id not in facts.servers
    if was_stopped or has_finished or facts.now - run.ended_at > RECENT_S:
        return None
    was_lost = run.exit_code == LOST_EXIT_CODE and run.started_at < facts.dockerd_started_at
    if run.start_failed:
        reason = "Docker could not start it"
    elif run.ended_at >= facts.dockerd_started_at and not was_lost:
        reason = _exit_reason(run)
    elif was_lost or (run.service and facts.is_project_running(run.service.partition("/")[0])):
        reason = "not started again after Docker or the host restarted"
    else:
        return None
    return Crash(run.id, run.name, reason, ended_ms, service=run.service)


def _crash_loop(
    run: SavedRun, exits: Sequence[ContainerExit], known: Crash | None, now: float
) -> Crash | None:
    # Some workers exit with 0 at intervals, and rely on the restart.
    crashes = [
        each
        for each in exits[-run.restarts :]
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


class CrashWatcher:
    """Keeps this host's CRASHES record up to date. ``read`` returns None if Docker's state is unknown."""

    def __init__(
        self, cluster: Cluster, formers: FormerAddresses, read: Callable[[], Awaitable[SavedRuns | None]]
    ) -> None:
        self._cluster = cluster
        self._formers = formers
        self._read = read
        self._exits: dict[str, list[ContainerExit]] = {}  # by container id, least recently ended first
        self._changed = trio.Event()
        self._writing = trio.Lock()

    def containers_changed(self) -> None:
        """Review the containers soon."""
        self._changed.set()

    def note_exit(self, ended: ContainerExit) -> None:
        """Remember an exit. If the container was on a meshd network, also log it and publish an event."""
        cluster = self._cluster
        self._exits[ended.id] = [*self._exits.pop(ended.id, ()), ended][-EXITS_KEPT:]
        if len(self._exits) > CONTAINERS_KEPT:
            del self._exits[next(iter(self._exits))]
        ours = [each.container for each in cluster.attachments.values() if each.container]
        ours += (each.container for each in self._formers.values())
        if any(each.id == ended.id or each.name == ended.name for each in ours):
            fields = {
                "name": ended.name,
                "exit_code": ended.exit_code,
                "out_of_memory": ended.out_of_memory,
                "requested": ended.requested,
            }
            log.info("container exited", **fields)
            cluster.events.publish("container-exited", **fields)

    async def run(self) -> None:
        """Review the containers after Docker's events, and at intervals while one of them has a problem."""
        delay_s = math.inf
        retry_s = POLL_S
        while True:
            with trio.move_on_after(delay_s):
                await self._changed.wait()
                await trio.sleep(SETTLE_S)
            self._changed = trio.Event()
            delay_s = retry_s = min(2 * retry_s, RETRY_MAX_S)
            if saved := await self._read():
                try:
                    delay_s = POLL_S if await self._review(saved) else math.inf
                    retry_s = POLL_S
                except MeshdError as error:
                    log.warning("cannot report crashed containers", error=error.what, seldom=True)

    async def _review(self, saved: SavedRuns) -> bool:
        """Update the record. Return whether the result can change without an event."""
        now = self._cluster.clock.wall_ms() / 1000
        servers = {each.container.id for each in self._formers.values() if each.serving or each.rebooted}
        facts = Circumstances(now, saved.dockerd_started_at, servers, self._is_project_running)
        async with self._writing:
            known = {each.id: each for each in self._published().containers}
            judged = (judge(run, self._exits.get(run.id, ()), known.get(run.id), facts) for run in saved.runs)
            crashes = sorted([*filter(None, judged)][:CRASHES_MAX], key=lambda each: each.name)
            stopped = {run.service for run in saved.runs if run.signalled and not run.running} - {""}
            await self._publish(Crashes(tuple(crashes), tuple(sorted(stopped)[:CRASHES_MAX])))
        # A failed start may cause no event.
        is_start_due = any(
            run.restarting or (not run.started_at and now - run.ended_at < FIRST_START_S)
            for run in saved.runs
        )
        return is_start_due or any(each.is_loop or not each.dismissed for each in crashes)

    def _is_project_running(self, project: str) -> bool:
        endpoints = self._cluster.endpoints.values()
        return any(compose.identity_from_labels(each.labels).project == project for each in endpoints)

    async def dismiss(self) -> int:
        """Stop reporting the current crashes, and return their number. Raises Unavailable (disk)."""
        async with self._writing:
            before = self._published()
            dismissed = tuple(replace(each, dismissed=True) for each in before.containers)
            await self._publish(replace(before, containers=dismissed))
        return sum(not each.dismissed for each in before.containers)

    def _published(self) -> Crashes:
        item = self._cluster.store.get(Kind.CRASHES, self._cluster.me)
        return item.body if item and isinstance(item.body, Crashes) else Crashes(())

    async def _publish(self, body: Crashes) -> None:
        cluster = self._cluster
        if body != self._published():
            before = cluster.store.get(Kind.CRASHES, cluster.me)
            # The counter follows the wall clock, so that it keeps rising even if this host loses its disk.
            counter = max(before.version.counter + 1 if before else 0, cluster.clock.wall_ms())
            await cluster.writer.commit(
                [Item(Kind.CRASHES, cluster.me, Version(0, counter, cluster.me), body)]
            )
