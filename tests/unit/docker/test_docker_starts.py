"""Which containers dockerd is starting, according to its files and its locks, and how they take turns."""

import os
import shutil

import msgspec
import pytest
import trio

from meshd.docker import datadir, starts, turns
from meshd.docker.starts import Question, survey
from tests.unit.docker.datadirs import DataDir, id_of
from tests.unit.docker.dockerd import NET

VERSIONS = pytest.mark.parametrize("version", ["20.10.24+dfsg1", "28.5.2"])


def starting(data):
    return {each.name: each for each in survey(Question(data.installation), set()).starting}


@VERSIONS
def test_a_container_is_starting_from_its_last_trace_until_it_runs(tmp_path, version):
    data = DataDir(tmp_path, version)
    data.create("web")
    data.create("db")
    assert not starting(data)
    data.begin("web")
    assert [(each.id, each.networks) for each in starting(data).values()] == [(id_of("web"), (NET,))]
    data.write(data.folder("web") / "hosts", "10.1.0.9\tother\n10.1.0.2\thost-web web\n")
    assert starting(data)["web"].addresses == ("10.1.0.2",)
    assert b"secret" not in msgspec.json.encode(starting(data))
    data.save("web", running=True)
    assert not starting(data)
    data.stop("web")
    assert not starting(data)


@VERSIONS
def test_a_restart_policy_starts_a_container_that_counts_as_running(tmp_path, version):
    data = DataDir(tmp_path, version)
    data.create("web")
    data.joined("web", "10.1.0.2")
    data.save("web", running=True, restarting=True)
    assert not starting(data)
    data.begin("web")
    assert starting(data)["web"].addresses == ()


def test_docker_28_asks_only_once_the_process_exists(tmp_path):
    data = DataDir(tmp_path, "28.5.2", "vfs")
    data.create("web")
    for file in ("hosts", "hostname"):
        data.write(data.folder("web") / file)
        assert not starting(data)
    data.write(data.folder("web") / "hosts")
    assert [*starting(data)] == ["web"]


def test_a_mount_that_was_left_behind_is_no_start(tmp_path, monkeypatch):
    data = DataDir(tmp_path)
    data.create("web")
    data.begin("web")
    monkeypatch.setattr(datadir, "TRACE_S", 0)
    assert not starting(data)


def test_networks_are_found_by_name_and_those_with_a_fixed_address_are_left_out(tmp_path):
    data = DataDir(tmp_path)
    data.create("old")
    data.create("new", {"blue": {}, "red": {"NetworkID": "r", "IPAMConfig": {"IPv4Address": "10.2.0.9"}}})
    data.begin("new")
    assert starting(data)["new"].networks == (NET,)


@pytest.mark.parametrize("text", [b"", b"[]", b'{"State": 1}', b"\xff\xfe", b"[" * 100_000])
def test_a_damaged_container_does_not_hide_the_others(tmp_path, text):
    data = DataDir(tmp_path)
    for name in ("web", "bad", "gone"):
        data.create(name)
    data.begin("web")
    (data.folder("bad") / "config.v2.json").write_bytes(text)
    shutil.rmtree(data.folder("gone"))
    found = survey(Question(data.installation, (id_of("bad"), id_of("gone"))), set())
    assert ([each.name for each in found.starting], found.removed) == (["web"], (id_of("gone"),))


@pytest.mark.parametrize("flaw", ["writable", "link"])
async def test_the_helper_reads_no_directory_that_others_than_root_control(tmp_path, flaw):
    data = DataDir(tmp_path)
    if flaw == "writable":
        (tmp_path / "containers").chmod(0o777)
    else:
        (tmp_path / "containers").rename(tmp_path / "elsewhere")
        (tmp_path / "containers").symlink_to("elsewhere")
    with pytest.raises(PermissionError):
        await starts.Starts("").answer("survey", msgspec.json.encode(Question(data.installation)), is_up=True)


async def test_a_locked_container_is_one_that_a_responsive_engine_does_not_describe(
    monkeypatch, autojump_clock
):
    delays = {"/_ping": 0, "/containers/idle/json": 0, "/containers/slow/json": 0.12}

    async def fetch(_socket, what):
        await trio.sleep(delays.get(what, 9))

    monkeypatch.setattr(starts.engine, "fetch", fetch)
    assert await starts.locked("", ["idle", "busy", "slow"], 1) == ["busy"]
    assert await starts.locked("", ["idle"], 1) == []
    del delays["/_ping"]
    with pytest.raises(trio.TooSlowError):
        await starts.locked("", ["busy"], 1)


async def until(holds):
    with trio.fail_after(20):
        while not holds():  # noqa: ASYNC110
            await trio.sleep(0.002)


class Gate:
    """Stopped containers under real leases. ``passed`` lists those whose open() has returned."""

    def __init__(self, data, nursery, *names):
        self.data, self.nursery, self.passed, self.turns = data, nursery, [], turns.Turns()
        self.running = trio.CancelScope()
        for name in names:
            data.create(name)
            if data.installation.is_at_least(28):
                data.write(data.folder(name) / "hostname")
        self.turns.hold(map(data.files, names))
        nursery.start_soon(self._run)

    async def _run(self):
        with self.running:
            await self.turns.run()

    def open(self, name):
        path, writes = self.data.files(name).last_opened()

        def work():
            os.close(os.open(path, os.O_WRONLY | os.O_TRUNC if writes else os.O_RDONLY))
            self.passed.append(name)

        self.nursery.start_soon(trio.to_thread.run_sync, work)


@VERSIONS
@pytest.mark.parametrize("end", ["requested", "runs", "helper exits", "too long"])
async def test_a_container_waits_until_the_turn_of_another_ends(tmp_path, nursery, monkeypatch, version, end):
    monkeypatch.setattr(turns, "TRACE_S", 60)
    monkeypatch.setattr(turns, "TURN_S", 60)
    gate = Gate(DataDir(tmp_path, version), nursery, "web", "db")
    gate.open("web")
    await until(lambda: gate.passed)
    gate.open("db")
    await until(lambda: id_of("db") in gate.turns._queue)
    await trio.sleep(0.03)
    assert (gate.passed, gate.turns.held()) == (["web"], {id_of("db")})
    if end == "requested":
        gate.turns.finish(id_of("web"))
    elif end == "runs":
        gate.data.save("web", running=True)
    elif end == "too long":
        monkeypatch.setattr(turns, "TURN_S", 0)
    else:
        gate.running.cancel()
    await until(lambda: gate.passed == ["web", "db"])


async def test_an_inspection_holds_up_no_container(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(turns, "TURN_S", 60)
    gate = Gate(DataDir(tmp_path), nursery, "web", "db")
    for count, name in enumerate(["web", "db", "web"], 1):
        gate.open(name)
        await until(lambda count=count: len(gate.passed) == count)
    assert gate.passed == ["web", "db", "web"]


@pytest.mark.parametrize("rush", ["boot", "queued starts"])
async def test_a_start_that_is_slow_to_leave_a_trace_keeps_its_turn_in_a_rush(
    tmp_path, nursery, monkeypatch, rush
):
    for name in ("TRACE_S", "RUSH_TRACE_S", "TURN_S"):
        monkeypatch.setattr(turns, name, 60)
    gate = Gate(DataDir(tmp_path), nursery, "first", "web", "db")
    gate.open("first")
    await until(lambda: gate.passed)
    if rush == "boot":
        gate.turns.hold([], booting=True)
        gate.turns.finish(id_of("first"))
    gate.open("web")
    await until(lambda: "web" in gate.passed or id_of("web") in gate.turns._queue)
    gate.turns.finish(id_of("first"))
    await until(lambda: "web" in gate.passed)
    monkeypatch.setattr(turns, "TRACE_S", 0)
    gate.open("db")
    await trio.sleep(0.05)
    assert gate.passed == ["first", "web"]
    gate.running.cancel()
