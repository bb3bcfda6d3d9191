"""Gossips this host's crashed containers, as judged by crashes.py. crashalarms.py reports them."""

import math
from collections.abc import Awaitable, Callable, Iterator, Set
from pathlib import Path

import msgspec
import structlog
import trio
from msgspec.structs import replace

from meshd.errors import StateError, Unavailable
from meshd.features.addresses.former import FormerAddresses
from meshd.features.services.compose.declarations import compose_service_of, is_running
from meshd.features.services.model.table import ServiceId, ServiceTable, stop_key
from meshd.model import CRASHES_MAX, WITHOUT_DOCKER, Crash, Crashes, Endpoint, Item, Kind, Service, Version
from meshd.runtimes.docker.containers.crashes import (
    Circumstances,
    Sighting,
    is_deliberate,
    judge,
    was_stopped,
)
from meshd.runtimes.docker.helper.exits import ContainerExit
from meshd.runtimes.docker.helper.runs import SavedRuns
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import files

log = structlog.get_logger("meshd.docker")

FILE = "docker-running.json"  # in state_dir: the containers that ran when Docker last answered
SETTLE_S = 2.0  # events come in bursts, and at a shutdown, containers may end just before dockerd does
POLL_S = 5.0
OUTAGE_S = 30.0  # a restart of Docker, or its start at boot, raises no alarm
FIRST_START_S = 600.0  # how long Compose may wait for dependencies before it starts a new container
RETRY_MAX_S = 300.0
EXITS_KEPT = 6  # per container
CONTAINERS_KEPT = 1024


class CrashWatcher:
    """Keeps this host's CRASHES record up to date.

    ``read`` takes the ids of the known crashes, and returns None if Docker's state is unknown.
    """

    def __init__(
        self,
        cluster: Cluster,
        formers: FormerAddresses,
        services: ServiceTable,
        read: Callable[[tuple[str, ...]], Awaitable[SavedRuns | None]],
    ) -> None:
        self._cluster = cluster
        self._formers = formers
        self._services = services
        self._read = read
        self._file = Path(cluster.settings.host.state_dir, FILE)
        self._running = self._load()  # by container id; includes those that ended since the last review
        self._on_disk = dict(self._running)
        self._dockerd_started_at: float | None = None  # None until Docker's state has been read
        self._docker_down_since = math.inf
        self._exits: dict[str, list[ContainerExit]] = {}  # by container id, least recently ended first
        self._stopped = set(self._published().stopped)  # the keys of the services that are empty on purpose
        self._changed = trio.Event()
        self._stop_seen = trio.Event()
        self._writing = trio.Lock()
        services.listeners.append(self._service_changed)

    def expects_containers(self) -> bool:
        """Return whether any container ran when Docker last answered."""
        return bool(self._running)

    def is_watching(self) -> bool:
        """Return whether any container is expected to run, or is reported."""
        return self.expects_containers() or self._published() != Crashes(())

    def containers_changed(self) -> None:
        """Review the containers soon."""
        self._changed.set()

    def _service_changed(self, id_: ServiceId) -> None:
        service = self._services.get(id_)
        if service and stop_key(service) in self._stopped:
            self._changed.set()  # it may run again on another host

    def note_exit(self, ended: ContainerExit) -> None:
        """Remember an exit. If the container was on a meshd network, also log it and publish an event."""
        cluster = self._cluster
        self._exits[ended.id] = [*self._exits.pop(ended.id, ()), ended][-EXITS_KEPT:]
        if len(self._exits) > CONTAINERS_KEPT:
            del self._exits[next(iter(self._exits))]
        ours = [each.container for each in cluster.attachments.values() if each.container]
        ours += (each.container for each in self._formers.values())
        if any(each.id == ended.id or each.name == ended.name for each in ours):
            if self._dockerd_started_at is not None:  # it may have started after the last review
                self._running.setdefault(ended.id, Sighting(ended.name[:255], self._dockerd_started_at))
            if ended.requested:
                self._stop_seen.set()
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
                with trio.move_on_after(SETTLE_S):
                    await self._stop_seen.wait()  # confirm a stop at once, because a reboot may follow
            self._changed = trio.Event()
            if self._stop_seen.is_set():
                self._stop_seen = trio.Event()
                self._changed.set()  # review again when things have settled
            delay_s = retry_s = min(2 * retry_s, RETRY_MAX_S)
            # A container that ends during the read must still count as running at the next review.
            attached = self._attached()
            crashed = (each.id for each in self._published().containers if each.reason != WITHOUT_DOCKER)
            if saved := await self._read(tuple(crashed)):
                delay_s = POLL_S if await self._review(saved, attached) else math.inf
                retry_s = POLL_S

    async def _review(self, saved: SavedRuns, attached: dict[str, tuple[str, Endpoint]]) -> bool:
        """Update the record. Return whether the result can change without an event."""
        now = self._cluster.clock.wall_ms() / 1000
        backends = {id_ for id_, _ in self._backends()}
        healthy = {each.container.id for each in self._formers.values() if each.serving}
        async with self._writing:
            if self._dockerd_started_at is None:  # containers may have come and gone before this first review
                for id_, (*_, last) in self._exits.items():
                    self._running.setdefault(id_, Sighting(last.name[:255], last.ended_at))
            facts = Circumstances(now, saved.dockerd_started_at, self._running, backends, healthy)
            known = {each.id: each for each in self._published().containers}
            judged = (judge(run, self._exits.get(run.id, ()), known.get(run.id), facts) for run in saved.runs)
            crashes = [*filter(None, judged)]
            ended = self._ended_on_purpose(saved, facts)
            ended -= {id_ for id_, (_, endpoint) in attached.items() if is_running(endpoint)}  # restarted
            self._stopped = self._stopped_services(ended)
            unstarted = {run.service for run in saved.runs if not run.started_at}  # as after a failed update
            self._running = {k: v for k, v in _sightings(saved, attached).items() if k not in ended}
            self._dockerd_started_at = saved.dockerd_started_at
            await self._publish(crashes, self._stopped - unstarted)
        await self._save()
        # No event may follow a failed start, or the release of an endpoint that Docker left behind.
        is_due = any(
            run.restarting
            or (not run.started_at and now - run.ended_at < FIRST_START_S)
            or (not run.running and run.id in attached)
            for run in saved.runs
        )
        return is_due or saved.unsettled or any(each.is_loop or not each.dismissed for each in crashes)

    async def review_outage(self, *, is_docker_down: bool) -> None:
        """Report the containers that went down with Docker, once it has been down for a while."""
        now = trio.current_time()
        self._docker_down_since = min(self._docker_down_since, now) if is_docker_down else math.inf
        if now - self._docker_down_since < OUTAGE_S:
            return
        since_ms = self._cluster.clock.wall_ms() - int((now - self._docker_down_since) * 1000)
        async with self._writing:
            before = self._published()
            crashes = {each.id: each for each in before.containers}
            for id_ in sorted(self._running.keys() - self._attached().keys()):
                seen = self._running[id_]
                if id_ not in crashes or crashes[id_].reason != WITHOUT_DOCKER:
                    crashes[id_] = Crash(id_, seen.name, WITHOUT_DOCKER, since_ms, service=seen.service)
            await self._publish([*crashes.values()], {*before.stopped})

    async def dismiss(self) -> int:
        """Stop reporting the current crashes, and return their number."""
        async with self._writing:
            before = self._published()
            dismissed = [replace(each, dismissed=True) for each in before.containers]
            await self._publish(dismissed, {*before.stopped})
        return sum(not each.dismissed for each in before.containers)

    def _attached(self) -> dict[str, tuple[str, Endpoint]]:
        """Return the name and an endpoint of each container that is on a network, by container id."""
        cluster = self._cluster
        return {
            container.id: (container.name, cluster.endpoints[id_])
            for id_, attachment in cluster.attachments.items()
            if (container := attachment.container) and container.runtime == OWNER and container.id
            if id_ in cluster.endpoints and id_ not in cluster.locks.left
        }

    def _ended_on_purpose(self, saved: SavedRuns, facts: Circumstances) -> set[str]:
        """Return the containers that were stopped or removed on request since the last review."""
        runs = {run.id: run for run in saved.runs}
        crashes = self._published().containers
        # Docker itself removes the containers of `docker run --rm` when it restarts.
        found = {each.id for each in crashes if each.id not in runs and each.reason != WITHOUT_DOCKER}
        for id_ in facts.running:
            exits = self._exits.get(id_, [])
            if (run := runs.get(id_)) and not run.running:
                is_asked = not run.start_failed and was_stopped(run, exits, facts)
            else:  # it may have been removed, and Docker 20.10 reports an exit before it saves it
                started_at = run.started_at if run else 0
                is_asked = bool(exits) and exits[-1].ended_at > started_at and is_deliberate(exits[-1], facts)
            if is_asked:
                found.add(id_)
        return found

    def _backends(self) -> Iterator[tuple[str, Service]]:
        """Yield this host's past and then its present containers, each with a service that it declared."""
        for former in sorted(self._formers.values(), key=lambda each: each.serial):
            for name in (former.name, *former.aliases):
                if (service := self._services.named(former.network, name.lower())) and service.label:
                    yield former.container.id, service
        for id_, attachment in self._cluster.attachments.items():
            for service in map(self._services.get, self._services.services_with_backend(id_)):
                if attachment.container and service and service.label:
                    yield attachment.container.id, service

    def _stopped_services(self, ended: Set[str]) -> set[str]:
        """Return the services that are empty on purpose, given the containers that were just stopped."""
        keys = set(self._stopped)
        for id_, service in self._backends():  # a service's latest container decides
            if id_ in ended:
                keys.add(stop_key(service))
            elif id_ in self._running:
                keys.discard(stop_key(service))
        return {
            stop_key(service)
            for id_, service in (self._services.items() if keys else ())
            if stop_key(service) in keys
            if not any(is_running(each.endpoint) for each in self._services.backends(id_))
        }

    def _published(self) -> Crashes:
        item = self._cluster.store.get(Kind.CRASHES, self._cluster.me)
        return item.body if item and isinstance(item.body, Crashes) else Crashes(())

    async def _publish(self, crashes: list[Crash], stopped: Set[str]) -> None:
        cluster = self._cluster
        kept = sorted(crashes[:CRASHES_MAX], key=lambda each: each.name)
        body = Crashes(tuple(kept), tuple(sorted(each for each in stopped if len(each) < 256)[:CRASHES_MAX]))
        if body != self._published():
            before = cluster.store.get(Kind.CRASHES, cluster.me)
            # The counter follows the wall clock, so that it keeps rising even if this host loses its disk.
            counter = max(before.version.counter + 1 if before else 0, cluster.clock.wall_ms())
            item = Item(Kind.CRASHES, cluster.me, Version(0, counter, cluster.me), body)
            try:
                await cluster.writer.commit([item])
            except Unavailable:  # a full disk is a likely cause of a crash, so tell the other hosts anyway
                cluster.node.put([item], cluster.clock.now())
                cluster.gossip.pump()

    def _load(self) -> dict[str, Sighting]:
        try:
            return msgspec.json.decode(files.read(self._file) or b"{}", type=dict[str, Sighting])
        except (StateError, ValueError, RecursionError) as error:
            log.warning("ignored an unreadable file", file=str(self._file), error=str(error), seldom=True)
            return {}

    async def _save(self) -> None:
        if (running := dict(self._running)) != self._on_disk:
            try:
                await trio.to_thread.run_sync(files.write, self._file, msgspec.json.encode(running).decode())
                self._on_disk = running
            except StateError as error:
                log.warning("cannot save which containers run", error=error.what, seldom=True)


def _sightings(saved: SavedRuns, attached: dict[str, tuple[str, Endpoint]]) -> dict[str, Sighting]:
    """Return the containers that run now, or that Docker is about to restart."""
    at = saved.dockerd_started_at
    found = {
        id_: Sighting(name, at, compose_service_of(each)[:255]) for id_, (name, each) in attached.items()
    }
    stopping = {id_ for id_, (_, endpoint) in attached.items() if not is_running(endpoint)}
    for run in saved.runs:
        if run.running or run.restarting:
            found[run.id] = Sighting(run.name, at, run.service, run.signalled and run.id not in stopping)
    return found
