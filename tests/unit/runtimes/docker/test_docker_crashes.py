"""Which exits of containers are crashes, and how the hosts report them."""

import json
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.features.hosts.health import crashed_containers
from meshd.features.services import manage
from meshd.features.services.model.records import SettingsSource
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import LEFT_DOWN, SIDECAR_CUT_OFF, ContainerRef, FormerAddress
from meshd.runtimes.docker.containers.crashalarms import CrashAlarms
from meshd.runtimes.docker.containers.crashes import Circumstances, Sighting, judge
from meshd.runtimes.docker.containers.crashwatch import FILE, OUTAGE_S, CrashWatcher
from meshd.runtimes.docker.helper import engine
from meshd.runtimes.docker.helper.exits import ContainerExit, ExitTracker
from meshd.runtimes.docker.helper.runs import SavedRun, SavedRuns, read_runs
from tests.support.attaching import made
from tests.support.world import World
from tests.unit.runtimes.docker.datadirs import DataDir, id_of
from tests.unit.runtimes.docker.dockerd import NET

pytestmark = pytest.mark.usefixtures("no_threads")

NOW = 1_000_000.0
FACTS = Circumstances(NOW, NOW - 9000, {}, {"backend"}, {"healthy"})
DB = SavedRun("id", "db", NOW - 100, NOW - 5, exit_code=1, service="shop/db")
BEFORE_DOCKERD = {"started_at": NOW - 9900, "ended_at": NOW - 9100}
RAN = Sighting("db", FACTS.dockerd_started_at)
RAN_BEFORE = Sighting("db", NOW - 99_000)  # under the previous dockerd
RELOADED = replace(RAN, signalled=True)
FLAG = {"signalled": True}


def exits(*runs_s, code=1, requested=False, reloaded=False):
    """Return the exits of consecutive runs, the last of which ends now."""
    return [
        ContainerExit("id", "db", NOW - sum(runs_s[number + 1 :]), ran_s, code, False, requested, reloaded)
        for number, ran_s in enumerate(runs_s)
    ]


SHUTDOWN = [replace(exits(95, requested=True)[0], ended_at=NOW - 9100)]


@pytest.mark.parametrize(
    ("state", "events", "sighting", "reason"),
    [
        ({}, [], None, "exit code 1"),
        ({"exit_code": 137, "out_of_memory": True}, [], None, "out of memory, exit code 137"),
        ({"exit_code": 0}, [], RAN, None),
        ({"exit_code": 0, "is_server": True}, [], RAN, "exit code 0"),
        ({"exit_code": 0, "is_server": True, "started_at": 0}, [], None, None),
        ({"exit_code": 0, "id": "backend"}, [], RAN, "exit code 0"),
        ({"exit_code": 0, "id": "healthy"}, [], RAN, None),
        ({"exit_code": 0, "id": "healthy", "started_at": NOW - 5000}, [], RAN, "exit code 0"),
        ({"ended_at": NOW - 100_000}, [], None, None),
        # Docker's flag, and what else sets it.
        (FLAG, [], RAN, None),
        (FLAG, exits(95, requested=True), RAN, None),
        (FLAG | {"restarts": 1}, exits(95), RAN, None),
        (FLAG | {"restarts": 1}, exits(95, reloaded=True), RAN, "exit code 1"),
        (FLAG, [], RELOADED, "exit code 1"),
        (FLAG, exits(95, requested=True, reloaded=True), RELOADED, None),
        (FLAG | {"start_failed": True}, exits(95, requested=True), RAN, "Docker could not start it"),
        (FLAG, [], RAN_BEFORE, LEFT_DOWN),
        # A full disk.
        ({}, exits(95, requested=True), RAN, None),
        (
            {"start_failed": True, "restarts": 1},
            exits(95, code=0),
            RAN,
            "exit code 0, and Docker could not restart it",
        ),
        # dockerd has restarted.
        (BEFORE_DOCKERD | {"exit_code": 0}, SHUTDOWN, RAN_BEFORE, LEFT_DOWN),
        (BEFORE_DOCKERD | {"ended_at": NOW - 98_000}, [], RAN_BEFORE, LEFT_DOWN),
        (BEFORE_DOCKERD | {"exit_code": 0}, [], None, None),
        (BEFORE_DOCKERD | FLAG, SHUTDOWN, RAN_BEFORE, None),
        (BEFORE_DOCKERD | FLAG, SHUTDOWN, replace(RAN_BEFORE, signalled=True), LEFT_DOWN),
        ({"running": True, "cut_off_at": NOW}, [], RAN, SIDECAR_CUT_OFF),
    ],
)
def test_a_container_is_reported_unless_its_end_was_asked_for(state, events, sighting, reason):
    run = replace(DB, **state)
    crash = judge(run, events, None, FACTS._replace(running={run.id: sighting} if sighting else {}))
    assert (crash and crash.reason) == reason
    assert crash is None or crash.has_exited == ("exit code" in reason)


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


def test_manual_restarts_are_no_crash_loop():
    run = SavedRun("id", "db", NOW, NOW, running=True)
    assert not judge(run, exits(30, 30, 30, requested=True), None, FACTS)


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
    assert found == [None, None, None, ContainerExit("id", "db", 13, 3, 2, True, requested, not requested)]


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
async def test_one_off_commands_and_containers_on_other_networks_are_left_out(
    tmp_path, config, ran_s, code, is_listed
):
    data = DataDir(tmp_path)
    state = {
        "FinishedAt": f"2027-01-01T00:00:{ran_s:02}Z",
        "ExitCode": code,
    }
    saved = {
        "Created": "2027-01-01T00:00:00Z",
        "State": state,
        "Config": config,
        "NetworkSettings": {"Networks": {"blue": {"NetworkID": "ours"}}},
    }
    data.write(data.folder("db") / "config.v2.json", json.dumps(saved))
    assert bool(await listed(data, "ours")) is is_listed
    assert not await listed(data, "other")
    assert await listed(data, "other", id_of("db"))  # a known crash, even if its network was pruned


async def listed(data, network, *crashed):
    return (await read_runs("", data.installation, frozenset([network]), crashed)).runs


async def test_docker_is_asked_about_a_running_container_that_has_no_namespace(tmp_path, monkeypatch):
    data = DataDir(tmp_path)
    data.create("db")
    data.save("db", running=True)
    unverified = await read_runs("", data.installation, frozenset([NET]), ())
    assert (unverified.runs, unverified.unsettled) == ([], True)

    async def inspect(path, what, form):
        return msgspec.convert({"State": {"ExitCode": 137}}, form)

    monkeypatch.setattr(engine, "get", inspect)
    assert [(run.name, run.running, run.exit_code) for run in await listed(data, NET)] == [("db", False, 137)]


@asynccontextmanager
async def watched(folder, hosts=None, formers=()):
    """Yield a host, the other host's watcher, and a function that sets the state of the container there."""
    one, two = hosts or World(2).hosts
    two.settings = replace(two.settings, host=replace(two.settings.host, state_dir=str(folder)))
    runs = []

    async def read(_):
        return SavedRuns(runs, 0)

    async def save(*others, **state):
        two.world.time += 1
        runs[:] = [replace(DB, ended_at=two.clock.wall_ms() / 1000, **state), *others] if state else []
        watcher.containers_changed()
        await trio.sleep(10)

    watcher = CrashWatcher(two, dict(enumerate(formers)), two.features.services.service_table, read)
    (hooks,) = CrashAlarms(one).hooks()
    one.add_hooks(hooks)
    async with trio.open_nursery() as nursery:
        for task in (watcher.run, one.features.services.monitor.run, *hooks.tasks):
            nursery.start_soon(task)
        yield one, watcher, save
        nursery.cancel_scope.cancel()


async def test_another_host_reports_a_crash_until_it_is_dismissed_or_the_container_is_removed(
    autojump_clock, tmp_path
):
    async with watched(tmp_path) as (host, watcher, save):
        await save(exit_code=1)
        assert "db on host2 crashed at" in host.alarms["container-crashed host2 id"]
        assert await watcher.dismiss() == 1
        watcher.containers_changed()
        await trio.sleep(10)
        assert not host.alarms
        await save(exit_code=2)
        assert "(exit code 2)" in host.alarms["container-crashed host2 id"]
        await save()
        assert not host.alarms


async def test_a_crash_is_published_although_the_disk_is_full(autojump_clock, tmp_path):
    hosts = World(2).hosts
    hosts[1].disk.full = True
    async with watched(tmp_path / "missing", hosts) as (_, _, save):
        await save(running=True)
        await save(exit_code=1)
    assert [crash.name for _, crash in crashed_containers(hosts[1])] == ["db"]


async def test_containers_that_ran_before_a_reboot_are_down_while_docker_is(autojump_clock, tmp_path):
    hosts = World(2).hosts
    async with watched(tmp_path, hosts) as (_, _, save):
        await save(replace(DB, id="other", name="web", running=True), running=True)
    async with watched(tmp_path, hosts) as (host, watcher, save):
        for _ in range(2):
            assert not host.alarms
            await watcher.review_outage(is_docker_down=True)
            await trio.sleep(OUTAGE_S)
        assert [each.summary for each in host.alarms.active()] == [
            "Docker is not running on host2, so its containers are down: db, web"
        ]
        await save(running=True)
        assert not host.alarms


@pytest.mark.parametrize("text", ["", "{", "[]", '{"id": {"name": 1}}'])
async def test_an_unreadable_list_of_running_containers_is_replaced(autojump_clock, tmp_path, text):
    (tmp_path / FILE).write_text(text)
    async with watched(tmp_path) as (_, _, save):
        await save(running=True)
    assert json.loads((tmp_path / FILE).read_text())["id"]["name"] == "db"


@pytest.mark.parametrize(
    ("owner", "states", "is_down"),
    [
        ("shop/db", [FLAG], False),
        ("shop/db", None, False),  # it was started and removed before the first review
        ("", [FLAG, {}], False),
        ("shop/db", [FLAG, {"started_at": 0}], True),
        ("shop/db", [FLAG, {"started_at": 0}, {}], False),
        ("", [FLAG, {"running": True}, {}], True),
        ("shop/db", [{"exit_code": 1}], True),
        ("", [{"exit_code": 0}], True),
        ("shop/db", [{"exit_code": 1}, {}], False),
        ("", [{}], True),  # it vanished unasked, like a container of `docker run --rm` that crashes
    ],
)
async def test_an_empty_service_is_down_unless_its_container_was_stopped_or_removed(
    autojump_clock, tmp_path, owner, states, is_down
):
    hosts = World(2).hosts
    services = hosts[0].features.services
    await made(hosts[0])
    await manage.create(services.ctx, ServiceRequest("blue", "db", ("80",)), SettingsSource("db 80", owner))
    (service,) = services.service_table.values()
    former = FormerAddress(service.network, 2, (), ContainerRef("docker", "id"), "eth", 1, aliases=("db",))
    async with watched(tmp_path, hosts, [former]) as (host, watcher, save):
        if states is None:
            watcher.note_exit(exits(1, requested=True)[0])
        for state in ({"running": True}, *states) if states else [{}]:
            await save(**state)
        assert services.monitor.outages() == {("blue", "db"): is_down}
        assert ("no-backends" in host.alarms) is is_down


def test_a_crash_long_after_a_thread_dump_was_not_requested():
    tracker = ExitTracker()
    tracker.note("id", "kill", {"signal": "3"}, 100, 15)
    assert not tracker.note("id", "die", {"exitCode": "1"}, 200, 15).requested
