"""Containers that start together take turns, with real fanotify and a shell that is called dockerd."""

import contextlib
import shlex

import msgspec
import pytest
import trio

from meshd.runtimes.docker.helper import fanotify, start_queue, starts
from meshd.runtimes.docker.helper.fanotify import FileOpenInterceptor
from tests.privileges import require_namespaces
from tests.unit.runtimes.docker.datadirs import DataDir, id_of
from tests.unit.runtimes.docker.dockerd import NET


async def until(holds):
    with trio.fail_after(30):
        while not holds():  # noqa: ASYNC110
            await trio.sleep(0.002)


class Engine:
    """The stopped containers web and db, and a helper. ``passed`` lists those whose open() has returned."""

    def __init__(self, data, nursery):
        self.data, self.nursery, self.passed, self.starts = (
            data,
            nursery,
            [],
            starts.StartingContainerFinder(""),
        )
        self.starts.nursery, self.is_locked = nursery, True
        (data.root / "dockerd").symlink_to("/bin/sh")
        for name in ("web", "db"):
            self.create(name)

    def create(self, name, networks=None):
        self.data.create(name, networks)
        self.data.write(self.data.folder(name) / "hostname")

    async def fetch(self, _socket, _what):
        await until(lambda: not self.is_locked)
        return b"{}"

    async def ask(self, verb):
        question = starts.ContainerStartQuery(self.data.installation, frozenset([NET]), (), frozenset([NET]))
        return await self.starts.answer(verb, msgspec.json.encode(question))

    async def requester(self):
        (text,) = await self.ask("survey")
        return sorted(msgspec.json.decode(text, type=starts.Survey).starting.values())

    async def open(self, name):
        """Open the container's file as dockerd, and wait until that has succeeded or is suspended."""

        async def work():
            path = shlex.quote(str(self.data.files(name).last_file_before_ipam()))
            await trio.run_process([self.data.root / "dockerd", "-c", f": <{path}"])
            self.passed.append(name)

        before = len(self.passed)
        self.nursery.start_soon(work)
        queue = self.starts._turns
        await until(lambda: len(self.passed) > before or (queue._current and id_of(name) in queue._queued))


@pytest.fixture(params=["20.10.24+dfsg1", "28.5.2"])
def data(request, tmp_path):
    data = DataDir(tmp_path, request.param)
    try:
        with contextlib.ExitStack() as stack:
            FileOpenInterceptor(data.installation, stack)
    except OSError as error:
        require_namespaces()  # a missing privilege is the better explanation
        pytest.skip(f"needs fanotify's permission events: {error}")
    return data


@pytest.fixture
async def engine(data, nursery, monkeypatch):
    engine = Engine(data, nursery)
    monkeypatch.setattr(start_queue, "TURN_S", 60)
    monkeypatch.setattr(starts.engine, "get_bytes", engine.fetch)
    return engine


@pytest.mark.parametrize("second", ["db", "new"])
@pytest.mark.parametrize("end", ["requested", "runs", "helper exits"])
async def test_a_container_waits_until_the_turn_of_another_ends(engine, second, end):
    await engine.ask("hold")
    engine.create("new")
    await until(lambda: engine.starts._turns.is_awaiting_turn(id_of("new")))
    for name in ("web", second):
        await engine.open(name)
        engine.data.begin(name)  # during `docker restart`, a container that waits has traces too
    assert engine.passed == ["web"]
    if end == "requested":
        assert await engine.requester() == ["web"]
    elif end == "runs":
        engine.data.save("web", running=True)
        engine.is_locked = False
    else:
        engine.starts._turns_scope.cancel()
    await until(lambda: engine.passed == ["web", second])
    assert end == "helper exits" or await engine.requester() == [second]


async def test_the_helper_has_a_timer_only_while_it_watches_a_container(engine, monkeypatch):
    timer = []
    monkeypatch.setattr(fanotify, "REVIEW_S", 0.01)
    monkeypatch.setattr(FileOpenInterceptor, "_kill_after", lambda _, seconds: timer.append(seconds))
    await engine.ask("hold")
    for name in ("web", "db"):
        engine.data.save(name, running=True)
    await until(lambda: timer[-1:] == [0])
    timer.clear()
    await trio.sleep(0.05)
    assert not timer
    engine.create("new")
    await until(lambda: len(timer) > 2)
    assert {*timer} == {fanotify.HANG_S}


async def test_a_start_that_began_before_the_watch_goes_first(engine):
    engine.data.begin("web")
    await engine.ask("hold")
    await engine.open("db")
    assert (engine.passed, await engine.requester()) == ([], ["web"])
    await until(lambda: engine.passed)


async def test_a_container_that_never_asks_loses_its_turn(engine, monkeypatch):
    await engine.ask("hold")
    with monkeypatch.context() as patch:
        patch.setattr(start_queue, "TURN_S", 0.01)
        await engine.open("web")
    await engine.open("db")
    await until(lambda: "db" in engine.passed)
    for name in ("web", "db"):
        engine.data.begin(name)
    assert await engine.requester() == ["db"]


async def test_backups_and_containers_on_other_networks_do_not_wait(engine):
    await engine.ask("hold")
    engine.create("other", {"default": {"NetworkID": "another"}})
    for name in ("web", "other"):
        await engine.open(name)
    assert engine.passed == ["web", "other"]
    await trio.run_process(["tar", "-cC", engine.data.root, "."], capture_stdout=True)


@pytest.mark.parametrize("data", ["26.1.5"], indirect=True)
async def test_the_turn_of_an_inspection_ends_when_dockerd_unlocks_the_container(engine):
    await engine.ask("hold")
    for name in ("web", "db"):
        await engine.open(name)
    assert engine.passed == ["web"]
    engine.is_locked = False
    await until(lambda: engine.passed == ["web", "db"])
