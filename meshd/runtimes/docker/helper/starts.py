"""Finds the container for which dockerd requests an address. Runs in the helper, because it needs root.

Before version 29, dockerd asks for an address without naming the container, and sends no event beforehand.
The answer comes from dockerd's files (datadir.py) or, if those do not show it, from its API.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import TypeVar
from urllib.parse import quote

import msgspec
import trio

from meshd.runtimes.docker.helper import engine, runs
from meshd.runtimes.docker.helper.datadir import CONTAINER_ID, ContainerFiles, DockerdInfo
from meshd.runtimes.docker.helper.start_queue import ContainerStartQueue

T = TypeVar("T")

VERBS = ("installation", "survey", "locked", "hold", "stopped", "exits")
QUIET_S = 0.05  # how long dockerd must have answered nothing in a round of ``find_locked_containers``
QUIET_ROUNDS = 2
LISTED_MAX = 300  # the most containers in one list, so that it fits into a message
STARTS_MAX = 4096
PING_S, BOOTING_PING_S = 2.0, 0.25


class ContainerStartQuery(msgspec.Struct, frozen=True):
    """The subject of the verbs "survey", "hold", "stopped" and "exits"."""

    installation: DockerdInfo
    networks: frozenset[str]  # Docker's ids of the networks whose addresses meshd assigns
    # The ids of the containers whose former address is free, that are stopping, or that have crashed.
    containers: tuple[str, ...] = ()
    requested: frozenset[str] = frozenset()  # those of ``networks`` that the request may be for
    booting: bool = False  # dockerd has just started, so its files may have been moved or restored


class Survey(msgspec.Struct, frozen=True):
    """The containers that a request may be for. Each mapping is from id to name."""

    starting: dict[str, str] = {}
    unseen: dict[str, str] = {}  # those that may be asking without a trace
    removed: tuple[str, ...] = ()  # those in the ContainerStartQuery that no longer exist


class _Network(msgspec.Struct, frozen=True):
    Id: str
    Name: str


class StartingContainerFinder:
    """Answers the daemon's requests (dnshelper.py lists them). ``path`` is the path of Docker's socket."""

    nursery: trio.Nursery  # runs the turns; only the verb "hold" needs it

    def __init__(self, path: str, is_up: Callable[[], bool] = lambda: True) -> None:
        self._path = path
        self._is_up = is_up  # false if dockerd may still be booting, when it leaves all requests unanswered
        self._networks = frozenset[str]()
        self._turns: ContainerStartQueue | None = None
        self._turns_scope = trio.CancelScope()
        self._lock = trio.Lock()
        # The networks on which each start of a container has yet to request an address.
        self._unrequested: dict[tuple[object, ...], set[str]] = {}

    async def answer(self, verb: str, subject: str) -> list[str]:
        """Return the words of the reply. Raises engine.UNANSWERED, trio.TooSlowError."""
        if verb == "locked":
            return await find_locked_containers(
                self._path, subject.split(), PING_S if self._is_up() else BOOTING_PING_S
            )
        if verb == "installation":
            return [msgspec.json.encode(await engine.get(self._path, "/info", DockerdInfo)).decode()]
        asked = msgspec.json.decode(subject, type=ContainerStartQuery)
        if verb == "exits":
            return [msgspec.json.encode(await self._saved_runs(asked)).decode()]
        self._networks, installation = asked.networks, asked.installation.with_verified_paths()
        running, stopped = await trio.to_thread.run_sync(_running_and_stopped, installation)
        if verb == "stopped":
            files = [each for each in (*stopped, *running) if each.id in asked.containers]
            return [msgspec.json.encode(await runs.read_stopped(self._path, files)).decode()]
        if verb == "survey":
            return [msgspec.json.encode(await self._find_candidates(asked, running, stopped)).decode()]
        async with self._lock:
            if asked.booting or self._turns is None or self._turns.installation != installation:
                self._turns_scope.cancel()
                self._turns, turns = (
                    None,
                    ContainerStartQueue(installation, self._is_awaiting_address, self._wait_until_unlocked),
                )
                self._turns_scope = await self.nursery.start(turns.run)
                self._turns = turns
        ours = (each for each in stopped if {"", *asked.networks} & {*each.networks().values()})
        self._turns.hold(ours, filter(CONTAINER_ID.fullmatch, asked.containers))
        return []

    async def _saved_runs(self, asked: ContainerStartQuery) -> runs.SavedRuns:
        # While dockerd starts or shuts down, its containers look crashed. It does not answer at those times.
        installation = asked.installation.with_verified_paths()
        networks = await engine.get(self._path, "/networks", list[_Network])
        ours = asked.networks | {each.Name for each in networks if each.Id in asked.networks}
        found = await runs.read_runs(self._path, installation, ours, asked.containers)
        await engine.get_bytes(self._path, "/_ping")
        return msgspec.structs.replace(found, runs=found.runs[:LISTED_MAX])

    async def _find_candidates(
        self, asked: ContainerStartQuery, running: list[ContainerFiles], stopped: list[ContainerFiles]
    ) -> Survey:
        turns = self._turns
        has_traces = asked.installation.has_visible_starts
        ids = {each.id for each in stopped}
        found = [
            each
            for each in stopped
            if not (turns and turns.is_awaiting_turn(each.id))
            # A booting dockerd starts only containers that have run before, and so have networks' ids.
            if (each.is_starting() if has_traces else self._is_up() or any(each.networks().values()))
            if asked.requested & await self._networks_awaiting_address(each)
        ]
        if turns and self._is_up():  # the daemon can then check the result before the container runs
            found = [each for each in found if each.id not in turns.overdue] or found
        if has_traces and len(found) == 1:
            (await self._networks_awaiting_address(found[0])).difference_update(asked.requested)
            if turns and not await self._is_awaiting_address(found[0]):
                turns.finish(found[0].id)
        names = {each.id: each.name() for each in found[:LISTED_MAX]}
        # Connecting a running container to a network leaves no trace, whatever the storage driver.
        unseen = {each.id: each.name() for each in running if each.id in asked.containers}
        removed = tuple(id_ for id_ in asked.containers if id_ not in ids and id_ not in unseen)
        return Survey(names, unseen, removed) if has_traces else Survey({}, names | unseen, removed)

    async def _networks_awaiting_address(self, files: ContainerFiles) -> set[str]:
        """Return the networks on which a container's current or next start has yet to request an address."""
        given = files.networks()  # dockerd may add these without the file's coarse time changing
        if (start := (files.id, files.state_saved_at_ns(), *given)) not in self._unrequested:
            ids = {*given.values()}
            if "" in ids:  # before its first start, a container has only the names or ids that the user gave
                known = await self._get_from_engine("/networks", list[_Network]) or ()
                ids |= {each.Id for each in known if given.keys() & {each.Name, each.Id, each.Id[:12]}}
            if len(self._unrequested) > STARTS_MAX:
                del self._unrequested[next(iter(self._unrequested))]
            self._unrequested.setdefault(start, ids)
        return self._unrequested[start]

    async def _is_awaiting_address(self, files: ContainerFiles) -> bool:
        return bool(self._networks & await self._networks_awaiting_address(files))

    async def _wait_until_unlocked(self, container: str) -> None:
        # This request waits for the container's lock. Unlike an inspection, it opens no watched file.
        await self._get_from_engine(f"/containers/{container}/stats?stream=false&one-shot=true", object)

    async def _get_from_engine(self, what: str, form: type[T]) -> T | None:
        limit = trio.move_on_after(math.inf if self._is_up() else PING_S)
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError), limit:
            return await engine.get(self._path, what, form)
        return None


def _running_and_stopped(installation: DockerdInfo) -> tuple[list[ContainerFiles], list[ContainerFiles]]:
    runs = {each: each.is_running() for each in installation.containers()}
    return [each for each in runs if runs[each]], [each for each in runs if not runs[each]]


async def find_locked_containers(path: str, containers: Sequence[str], patience_s: float) -> list[str]:
    """Return those of ``containers`` that dockerd has locked, as it does while it starts or connects them.

    A locked container is one that dockerd does not describe, although it keeps answering other requests.
    Raises engine.UNANSWERED, or trio.TooSlowError if a ping takes longer than ``patience_s``.
    """
    waiting = dict.fromkeys(containers)

    async def ping() -> None:
        with trio.fail_after(patience_s):
            await engine.get_bytes(path, "/_ping")

    async def inspect(container: str) -> None:
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
            await engine.get_bytes(path, f"/containers/{quote(container, safe='')}/json")
        del waiting[container]
        if not waiting:
            nursery.cancel_scope.cancel()

    await ping()
    async with trio.open_nursery() as nursery:
        for container in [*waiting]:
            nursery.start_soon(inspect, container)
        quiet = 0
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
            # Wait longer if several are left, because some of those may only be slow.
            while waiting and quiet < QUIET_ROUNDS * min(len(waiting), 2):
                before = len(waiting)
                await trio.sleep(QUIET_S)
                await ping()
                quiet = quiet + 1 if len(waiting) == before else 0
        nursery.cancel_scope.cancel()
    return [*waiting]
