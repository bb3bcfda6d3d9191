"""Which exits of containers are crashes, and how the hosts report them."""

import json
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from meshd.features.services import manage
from meshd.features.services.model.records import SettingsSource
from meshd.features.services.model.spec import ServiceRequest
from meshd.runtimes.docker.containers.crashalarms import CrashAlarms
from meshd.runtimes.docker.containers.crashes import Circumstances, CrashWatcher, judge
from meshd.runtimes.docker.helper.exits import (
    ContainerExit,
    ExitTracker,
    SavedRun,
    SavedRuns,
    read_saved_runs,
)
from tests.support.attaching import made
from tests.support.world import World
from tests.unit.runtimes.docker.datadirs import DataDir

NOW = 1_000_000.0
FACTS = Circumstances(NOW, NOW - 9000, {"server"}, {"shop"}.__contains__)
DB = SavedRun("id", "db", NOW - 100, NOW - 5, exit_code=1, service="shop/db")
BEFORE_DOCKERD = {"started_at": NOW - 9900, "ended_at": NOW - 9100}
LEFT_DOWN = "not started again after Docker or the host restarted"


def exits(*runs_s, code=1, requested=False):
    """Return the exits of consecutive runs, the last of which ends now."""
    return [
        ContainerExit("id", "db", NOW - sum(runs_s[number + 1 :]), ran_s, code, False, requested)
        for number, ran_s in enumerate(runs_s)
    ]


@pytest.mark.parametrize(
    ("state", "seen", "reason"),
    [
        ({}, [], "exit code 1"),
        ({"exit_code": 137, "out_of_memory": True}, [], "out of memory, exit code 137"),
        ({"exit_code": 255}, [], "exit code 255"),
        ({"exit_code": 0}, [], None),
        ({"exit_code": 0, "id": "server"}, [], "exit code 0"),
        ({"signalled": True}, [], None),
        ({"signalled": True}, exits(95, requested=True), None),
        ({"signalled": True}, exits(95), "exit code 1"),
        ({"signalled": True, "restarts": 1}, exits(95), None),
        ({"ended_at": NOW - 100_000}, [], None),
        (BEFORE_DOCKERD, [], LEFT_DOWN),
        (BEFORE_DOCKERD | {"service": "trial/db"}, [], None),
        (BEFORE_DOCKERD | {"start_failed": True}, [], "Docker could not start it"),
        ({"started_at": NOW - 9900, "exit_code": 255, "service": ""}, [], LEFT_DOWN),
    ],
)
def test_a_stopped_container_has_crashed_unless_its_end_was_intended(state, seen, reason):
    crash = judge(replace(DB, **state), seen, None, FACTS)
    assert (crash and crash.reason) == reason


@pytest.mark.parametrize(
    ("seen", "up_s", "is_loop"),
    [
        (exits(1, 1), 0, False),
        (exits(9000, 1, 1), 19, True),
        (exits(9000, 1, 1), 20, False),
        (exits(300, 300, 300), 600, True),
        (exits(300, 300, 300), 900, False),
        (exits(4000, 4000, 4000), 0, False),
        (exits(60, 60, 60, code=0), 0, False),
        (exits(1, 1, 1, code=0), 0, True),
    ],
)
def test_three_crashes_are_a_loop_until_the_container_runs_longer_than_usual(seen, up_s, is_loop):
    run = SavedRun("id", "db", NOW, NOW, running=True, restarts=len(seen))
    assert bool(judge(run, seen, None, FACTS._replace(now=NOW + up_s))) is is_loop


def test_a_dismissed_loop_stays_dismissed_through_a_restart_of_meshd_and_further_crashes():
    run = SavedRun("id", "db", NOW, NOW, running=True, restarts=9)
    known = replace(judge(run, exits(30, 30, 30), None, FACTS), dismissed=True)
    for seen in ([], exits(30), exits(30, 30, 30)):
        assert judge(run, seen, known, FACTS) == known
    assert not judge(DB, [], known, FACTS).dismissed  # Docker has given up


@pytest.mark.parametrize(
    ("sent", "stop_signal", "requested"), [(15, 15, True), (10, 15, False), (10, 10, True)]
)
def test_a_reload_signal_is_no_request_to_stop(sent, stop_signal, requested):
    tracker = ExitTracker()
    attributes = {"signal": str(sent), "name": "db", "exitCode": "2"}
    found = [
        tracker.note("id", action, attributes, at, stop_signal)
        for at, action in enumerate(("start", "kill", "oom", "die"), 10)
    ]
    assert found == [None, None, None, ContainerExit("id", "db", 13, 3, 2, True, requested)]


@pytest.mark.parametrize(
    ("config", "ran_s", "code", "is_listed"),
    [
        ({"AttachStdout": True}, 50, 1, False),
        ({}, 1, 1, False),
        ({}, 1, 137, True),
        ({}, 50, 1, True),
        ({"Labels": {"com.docker.compose.oneoff": "False"}, "AttachStdout": True}, 1, 1, True),
        ({"Labels": {"com.docker.compose.oneoff": "True"}}, 50, 1, False),
    ],
)
def test_one_off_commands_and_containers_on_other_networks_are_left_out(
    tmp_path, config, ran_s, code, is_listed
):
    data = DataDir(tmp_path)
    state = {
        "StartedAt": "2027-01-01T00:00:00Z",
        "FinishedAt": f"2027-01-01T00:00:{ran_s:02}Z",
        "ExitCode": code,
    }
    saved = {
        "State": state,
        "Config": config,
        "NetworkSettings": {"Networks": {"blue": {"NetworkID": "ours"}}},
    }
    data.write(data.folder("db") / "config.v2.json", json.dumps(saved))
    assert bool(read_saved_runs(data.installation, frozenset(["ours"]))) is is_listed
    assert not read_saved_runs(data.installation, frozenset(["other"]))


@asynccontextmanager
async def watched():
    """Yield a host, the other host's watcher, and a function that sets the state of the container there."""
    one, two = World(2).hosts
    runs = []

    async def read():
        return SavedRuns(runs, 0)

    async def save(*others, **state):
        runs[:] = [replace(DB, ended_at=two.clock.wall_ms() / 1000, **state), *others] if state else []
        watcher.containers_changed()
        await trio.sleep(10)

    watcher = CrashWatcher(two, {}, read)
    (hooks,) = CrashAlarms(one).hooks()
    one.add_hooks(hooks)
    async with trio.open_nursery() as nursery:
        for task in (watcher.run, one.features.services.monitor.run, *hooks.tasks):
            nursery.start_soon(task)
        yield one, watcher, save
        nursery.cancel_scope.cancel()


async def test_another_host_reports_a_crash_until_it_is_dismissed_or_the_container_is_removed(autojump_clock):
    async with watched() as (host, watcher, save):
        await save(exit_code=1)
        assert "db on host2 crashed at" in host.alarms["container-crashed host2 id"]
        assert await watcher.dismiss() == 1
        await save(exit_code=1)
        assert not host.alarms
        host.world.time += 1
        await save(exit_code=2)
        assert "(exit code 2)" in host.alarms["container-crashed host2 id"]
        await save()
        assert not host.alarms


async def test_an_empty_service_is_not_down_while_its_containers_are_stopped_on_purpose(autojump_clock):
    async with watched() as (host, _, save):
        services = host.features.services
        await made(host)
        await manage.create(
            services.ctx, ServiceRequest("blue", "db", ("80",)), SettingsSource("db 80", "shop/db")
        )
        for state, is_down in (({"exit_code": 1}, True), ({"signalled": True}, False), ({}, True)):
            host.world.time += 1
            await save(**state)
            assert services.monitor.outages() == {("blue", "db"): is_down}
            assert ("no-backends" in host.alarms) is is_down
        await save(replace(DB, id="replica", signalled=True), exit_code=1)
        assert services.monitor.outages() == {("blue", "db"): True}


def test_a_crash_long_after_a_thread_dump_was_not_requested():
    tracker = ExitTracker()
    tracker.note("id", "kill", {"signal": "3"}, 100, 15)
    assert not tracker.note("id", "die", {"exitCode": "1"}, 200, 15).requested
