"""Which containers count as stopped, and which hosts are asked for them."""

from types import SimpleNamespace

import pytest

from meshd.api.status import UnhealthyShape, unhealthy_containers, unhealthy_series
from meshd.features.diagnose import stopped
from meshd.features.diagnose.stopped import StoppedContainer, StoppedContainers, list_stopped_containers
from meshd.features.endpoints.detach import release_from_earlier_boots
from meshd.features.hosts.health import REMOTE_CRASHES_MAX
from tests.support.stopping import Container, docker_hosts

NOTHING = StoppedContainers([], [])


@pytest.fixture
async def hosts(tmp_path):
    return await docker_hosts(tmp_path)


async def test_every_host_lists_a_container_until_it_runs_again_or_is_removed(hosts):
    db = await Container(hosts[1], "wiki/db").start()
    await db.stop(FinishedAt="2023-11-14T22:13:20.500000001Z")
    entry = StoppedContainer("wiki-db-1", ["db"], "wiki", "db", "host2", "wiki", [db.ip], 1700000000.5, 137)
    for host in hosts:
        assert await list_stopped_containers(host) == StoppedContainers([], [entry])
    await db.start()
    assert await list_stopped_containers(hosts[0]) == NOTHING
    await db.stop()
    db.remove()
    assert await list_stopped_containers(hosts[0]) == NOTHING


@pytest.mark.parametrize("options", [{"one_off": True}, {"runtime": "cni"}])
async def test_one_offs_and_containers_that_may_have_been_removed_are_not_listed(hosts, options):
    await (await Container(hosts[1], "wiki/db", **options).start()).stop()
    assert await list_stopped_containers(hosts[0]) == NOTHING


async def test_a_disconnected_container_is_not_listed_even_after_it_stops(hosts):
    db = await Container(hosts[1], "wiki/db").start()
    db.network = "bridge"
    for running in (True, False):
        await db.stop(Running=running)
        assert await list_stopped_containers(hosts[0]) == NOTHING


@pytest.mark.parametrize(
    "health, state, finished",
    [
        ("", {"code": 0}, True),
        ("", {"code": 1}, False),
        ("", {"code": 0, "manually": True}, False),
        ("", {"code": 0, "Running": True, "Restarting": True}, False),
        ("stopping", {"code": 0}, False),
        ("healthy", {"code": 0}, False),
    ],
)
async def test_only_a_job_that_succeeds_by_itself_is_finished(hosts, health, state, finished):
    await (await Container(hosts[1], "wiki/db").start(health=health)).stop(**state)
    assert [each.finished for each in (await list_stopped_containers(hosts[0])).containers] == [finished]


async def test_a_container_that_fails_before_it_is_described_still_has_its_names(hosts):
    db = await Container(hosts[1], "wiki/db").start(name="x", aliases=(), labels=(), labels_pending=True)
    await db.stop(1)
    (found,) = (await list_stopped_containers(hosts[0])).containers
    assert (found.name, found.aliases, found.project) == ("wiki-db-1", ["db"], "wiki")


async def test_after_a_power_cut_the_time_and_exit_code_are_unknown(hosts):
    host = hosts[1]
    (await Container(host, "wiki/db").start()).save(ExitCode=255, FinishedAt="2023-11-15T00:00:00Z")
    host.boot_id = "next"
    await release_from_earlier_boots(host, host.features.addresses.former_addresses)
    (found,) = (await list_stopped_containers(hosts[0])).containers
    assert (found.stopped_at, found.exit_code, found.finished) == (None, None, False)


async def test_hosts_that_cannot_answer_get_a_warning_each(hosts):
    one, two, three = hosts
    await (await Container(one, "wiki/db").start()).stop()
    one.features.docker.ctx.requesters._installation = None
    del two.peers.handlers[stopped.LAST_RUNS.name]
    one.world.down.add(three.me)
    unreadable, old, down = (await list_stopped_containers(one)).warnings
    assert "host1: the unit meshd-docker-names cannot read" in unreadable
    assert "host2: its meshd version" in old
    assert "host3 does not answer" in down


async def test_only_a_pause_or_a_failed_health_check_makes_a_container_unhealthy(hosts):
    for network in ("wiki", "blog"):
        await Container(hosts[1], "wiki/db", network).start(health="unhealthy")
    await Container(hosts[1], "wiki/new").start(health="starting", failing=("web",))
    await Container(hosts[1], "wiki/old").start(health="unhealthy", draining=True)
    web = await Container(hosts[2], "wiki/web").start(failing=("web",))
    db = UnhealthyShape("wiki-db-1", "host2", "unhealthy")
    assert unhealthy_containers(hosts[0]) == [db, UnhealthyShape("wiki-web-1", "host3", "failing")]
    await web.stop()
    await Container(hosts[2], "wiki/job").start(health="paused")
    assert unhealthy_containers(hosts[0]) == [db, UnhealthyShape("wiki-job-1", "host3", "paused")]


async def test_the_unhealthy_containers_of_a_failed_host_are_not_reported(hosts):
    one, two, _ = hosts
    await Container(two, "wiki/db").start(health="paused")
    assert unhealthy_series(one) == {("host2", "wiki-db-1", "paused"): 1}
    one.world.down.add(two.me)
    assert (unhealthy_containers(one), unhealthy_series(one)) == ([], {})


async def test_only_the_series_of_other_hosts_unhealthy_containers_are_limited(hosts):
    for number in range(REMOTE_CRASHES_MAX + 1):
        await Container(hosts[1], f"wiki/web{number}").start(health="unhealthy")
    assert [len(unhealthy_series(host)) for host in hosts[:2]] == [REMOTE_CRASHES_MAX, REMOTE_CRASHES_MAX + 1]


async def recent(host):
    call = SimpleNamespace(switch=lambda name: name == "recent")
    diagnose = host.features.diagnose
    found = await stopped.ROUTES[0].handler(host, diagnose.removals, diagnose.started_at, call)
    return found.warnings + [each.host for each in found.containers]


async def test_a_stop_from_before_the_daemons_start_is_recent(hosts):
    await (await Container(hosts[1], "wiki/db").start()).stop()
    hosts[0].features.diagnose.removals.clear()
    assert await recent(hosts[0]) == ["host2"]


async def test_for_recent_stops_only_hosts_that_lost_an_endpoint_are_asked(hosts):
    one, two, three = hosts
    one.world.time += stopped.RECENT_S + 1
    for host in (one, two):
        await (await Container(host, "wiki/db").start()).stop()
    del three.peers.handlers[stopped.LAST_RUNS.name]  # asking it would cause a warning
    assert await recent(one) == ["host1", "host2"]
    one.world.time += stopped.RECENT_S + 1
    del two.peers.handlers[stopped.LAST_RUNS.name]
    assert await recent(one) == []
