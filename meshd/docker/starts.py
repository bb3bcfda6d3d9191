"""Tells the daemon which containers dockerd is starting. Runs in the helper unit, because it needs root.

Before version 29, dockerd asks for an address without naming the container, and sends no event beforehand.
The answer comes from dockerd's files (datadir.py) or, if those do not show it, from its API.
"""

import contextlib
from collections.abc import Sequence, Set
from urllib.parse import quote

import msgspec
import trio

from meshd.docker import engine
from meshd.docker.datadir import CONTAINER_ID, ContainerFiles, Installation
from meshd.docker.turns import Turns

VERBS = ("installation", "survey", "locked", "hold", "finish")
QUIET_S = 0.05  # how long dockerd must have answered nothing in a round of ``locked``
QUIET_ROUNDS = 2
PING_S, BOOTING_PING_S = 2.0, 0.25


class Starting(msgspec.Struct, frozen=True):
    """A container that is about to request addresses, or has just done so."""

    id: str
    name: str
    networks: tuple[str, ...]  # Docker's ids of the networks on which it has no fixed address
    addresses: tuple[str, ...] = ()  # the addresses that it has got so far
    saved_ns: int = 0  # when dockerd last saved its state, which tells one start from the next
    traced_ns: int = 0  # the time of its latest trace
    is_held: bool = False  # it has not had its turn (turns.py)


class Question(msgspec.Struct, frozen=True):
    """The subject of the verbs "survey" and "hold"."""

    installation: Installation
    containers: tuple[str, ...] = ()  # the ids of containers whose former address is free
    names: tuple[str, ...] = ()  # the names of such containers, including removed ones


class Survey(msgspec.Struct, frozen=True):
    """The containers that are starting, or may be."""

    starting: tuple[Starting, ...] = ()
    removed: tuple[str, ...] = ()  # those in the Question that no longer exist
    # The ids and names of containers that may be asking without a trace, most recently saved last.
    unseen: tuple[tuple[str, str], ...] = ()


class Starts:
    """Answers the daemon's requests (dnshelper.py lists them). ``path`` is the path of Docker's socket."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.turns = Turns()

    async def answer(self, verb: str, subject: str, *, is_up: bool) -> list[str]:
        """Return the words of the reply. Raises engine.UNANSWERED, trio.TooSlowError.

        ``is_up`` is false if dockerd may still be booting, when it leaves all requests unanswered.
        """
        if verb == "locked":
            return await locked(self._path, subject.split(), PING_S if is_up else BOOTING_PING_S)
        if verb == "installation":
            return [msgspec.json.encode(await engine.get(self._path, "/info", Installation)).decode()]
        if verb == "finish":
            self.turns.finish(subject)
            return []
        question = msgspec.json.decode(subject, type=Question)
        question = msgspec.structs.replace(question, installation=question.installation.verified())
        if verb == "hold":
            ids = filter(CONTAINER_ID.fullmatch, question.containers)
            self.turns.hold((ContainerFiles(question.installation, id_) for id_ in ids), booting=not is_up)
            return []
        found = await trio.to_thread.run_sync(survey, question, self.turns.held())
        return [msgspec.json.encode(found).decode()]


def survey(question: Question, held: Set[str]) -> Survey:
    """Read dockerd's data directory. Blocks. Raises OSError."""
    containers = {each.id: each for each in question.installation.containers()}
    by_age = sorted(containers.values(), key=ContainerFiles.saved_ns)
    # A container that has never started knows its networks only by name.
    network_ids = {
        name: id_ for each in by_age for name, id_ in each.saved().automatic_networks().items() if id_
    }
    starting = []
    for each in containers.values():
        if traced_ns := each.traced_ns():
            saved = each.saved()
            name, automatic = saved.Name.removeprefix("/"), saved.automatic_networks()
            networks = tuple(id_ or network_ids.get(key, key) for key, id_ in automatic.items())
            starting.append(
                Starting(
                    each.id, name, networks, each.addresses(), each.saved_ns(), traced_ns, each.id in held
                )
            )
    # Connecting a running container to a network leaves no trace, whatever the storage driver.
    known, traces = {*question.containers, *question.names}, question.installation.leaves_traces
    unseen = [
        (each.id, name)
        for each in by_age
        if (each.is_running() or not traces)
        if not known.isdisjoint((each.id, name := each.saved().Name.removeprefix("/")))
    ]
    removed = tuple(id_ for id_ in question.containers if id_ not in containers)
    return Survey(tuple(starting), removed, tuple(unseen))


async def locked(path: str, containers: Sequence[str], patience_s: float) -> list[str]:
    """Return those of ``containers`` that dockerd has locked, as it does while it starts or connects them.

    A locked container is one that dockerd does not describe, although it keeps answering other requests.
    Raises engine.UNANSWERED, or trio.TooSlowError if a ping takes longer than ``patience_s``.
    """
    waiting = dict.fromkeys(containers)

    async def ping() -> None:
        with trio.fail_after(patience_s):
            await engine.fetch(path, "/_ping")

    async def inspect(container: str) -> None:
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
            await engine.fetch(path, f"/containers/{quote(container, safe='')}/json")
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
