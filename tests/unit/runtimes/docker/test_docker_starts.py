"""Which containers dockerd is starting, according to its files and its locks."""

import os
import shutil

import msgspec
import pytest
import trio

from meshd.runtimes.docker.helper import datadir, starts
from meshd.runtimes.docker.helper.starts import ContainerStartQuery
from tests.unit.runtimes.docker.datadirs import DataDir, id_of
from tests.unit.runtimes.docker.dockerd import NET

VERSIONS = pytest.mark.parametrize("version", ["20.10.24+dfsg1", "28.5.2"])


async def survey(data, *containers, network=NET):
    question = ContainerStartQuery(data.installation, frozenset([NET, "r"]), containers, frozenset([network]))
    (text,) = await starts.StartingContainerFinder("").answer("survey", msgspec.json.encode(question))
    assert "secret" not in text
    return msgspec.json.decode(text, type=starts.Survey)


async def starting(data, network=NET):
    return [*(await survey(data, network=network)).starting.values()]


@VERSIONS
async def test_a_container_is_starting_from_its_last_trace_until_it_runs(tmp_path, version):
    data = DataDir(tmp_path, version)
    data.create("web")
    data.create("db")
    assert not await starting(data)
    data.begin("web")
    assert await starting(data) == ["web"]
    data.save("web", running=True)
    assert not await starting(data)
    data.stop("web")
    assert not await starting(data)


@VERSIONS
async def test_a_restart_policy_starts_a_container_that_counts_as_running(tmp_path, version):
    data = DataDir(tmp_path, version)
    data.create("web")
    data.save("web", running=True, restarting=True)
    assert not await starting(data)
    data.begin("web")
    assert await starting(data) == ["web"]


async def test_docker_28_asks_only_once_the_process_exists(tmp_path):
    data = DataDir(tmp_path, "28.5.2", "vfs")
    data.create("web")
    for file in ("hosts", "hostname"):
        data.write(data.folder("web") / file)
        assert not await starting(data)
    data.write(data.folder("web") / "hosts")
    assert await starting(data) == ["web"]


async def test_files_that_were_restored_from_a_backup_show_no_start(tmp_path):
    data = DataDir(tmp_path, "28.5.2")
    data.create("web")
    data.begin("web")
    data.stop("web")
    for file in (data.folder("web") / name for name in ("config.v2.json", "hostname", "hosts")):
        written_ns = file.stat().st_mtime_ns
        data.write(file, file.read_text())
        os.utime(file, ns=(written_ns, written_ns))
    assert not await starting(data)


async def test_a_mount_that_was_left_behind_is_no_start(tmp_path, monkeypatch):
    data = DataDir(tmp_path)
    data.create("web")
    data.begin("web")
    monkeypatch.setattr(datadir, "TRACE_S", 0)
    assert not await starting(data)


async def test_networks_are_found_by_name_and_those_with_a_fixed_address_are_left_out(tmp_path, monkeypatch):
    async def fetch(_socket, _what):
        return msgspec.json.encode([{"Id": NET, "Name": "blue"}, {"Id": "r", "Name": "red"}])

    monkeypatch.setattr(starts.engine, "get_bytes", fetch)
    data = DataDir(tmp_path)
    data.create("new", {"blue": {}, "red": {"NetworkID": "r", "IPAMConfig": {"IPv4Address": "10.2.0.9"}}})
    data.begin("new")
    assert (await starting(data), await starting(data, "r")) == (["new"], [])


@pytest.mark.parametrize("text", [b"", b"[]", b'{"State": 1}', b"\xff\xfe", b"[" * 100_000])
async def test_a_damaged_container_does_not_hide_the_others(tmp_path, text):
    data = DataDir(tmp_path)
    for name in ("web", "bad", "gone"):
        data.create(name)
    data.begin("web")
    (data.folder("bad") / "config.v2.json").write_bytes(text)
    shutil.rmtree(data.folder("gone"))
    found = await survey(data, id_of("bad"), id_of("gone"))
    assert ([*found.starting.values()], found.removed) == (["web"], (id_of("gone"),))


@pytest.mark.parametrize("flaw", ["writable", "link"])
async def test_the_helper_reads_no_directory_that_others_than_root_control(tmp_path, flaw):
    data = DataDir(tmp_path)
    if flaw == "writable":
        (tmp_path / "containers").chmod(0o777)
    else:
        (tmp_path / "containers").rename(tmp_path / "elsewhere")
        (tmp_path / "containers").symlink_to("elsewhere")
    with pytest.raises(PermissionError):
        await survey(data)


async def test_a_locked_container_is_one_that_a_responsive_engine_does_not_describe(
    monkeypatch, autojump_clock
):
    delays = {"/_ping": 0, "/containers/idle/json": 0, "/containers/slow/json": 0.12}

    async def fetch(_socket, what):
        await trio.sleep(delays.get(what, 9))

    monkeypatch.setattr(starts.engine, "get_bytes", fetch)
    assert await starts.find_locked_containers("", ["idle", "busy", "slow"], 1) == ["busy"]
    assert await starts.find_locked_containers("", ["idle"], 1) == []
    del delays["/_ping"]
    with pytest.raises(trio.TooSlowError):
        await starts.find_locked_containers("", ["busy"], 1)
