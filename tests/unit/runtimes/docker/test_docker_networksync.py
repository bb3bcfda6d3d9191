"""When the daemon has Docker's networks updated, and what it makes of the command's output."""

import msgspec
import pytest
import trio
import trio.testing

from meshd.config import DockerSettings, Settings
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import ConfigError
from meshd.features.networks import networks
from meshd.model import Rank
from meshd.runtimes.docker import networksync
from meshd.runtimes.docker.helper import synccommand
from tests.support.world import World

DONE = b'{"removed": [], "created": []}\n'


class Site:
    """One host with the setting on. ``runs`` counts the command's runs, and ``output`` is what it prints."""

    def __init__(self, nursery, monkeypatch):
        self.world, self.runs, self.output = World(1), 0, DONE
        self.world.nursery = nursery
        (self.host,) = self.world.hosts
        self.turn(on=True)
        monkeypatch.setattr(networksync.NetworkSync, "_output", self._run)

    async def _run(self):
        self.runs += 1
        return self.output

    def turn(self, *, on):
        self.host.use(msgspec.structs.replace(self.host.settings, docker=DockerSettings(sync_networks=on)))

    async def after(self, seconds):
        """Let time pass, run the periodic job, and return the number of runs so far."""
        self.world.time += seconds
        self.host.features.docker.network_sync.start_if_due()
        await trio.testing.wait_all_tasks_blocked()
        return self.runs


@pytest.fixture
def site(nursery, monkeypatch):
    return Site(nursery, monkeypatch)


async def test_it_runs_at_first_at_once_for_a_new_network_and_otherwise_seldom(site):
    assert [await site.after(seconds) for seconds in (0, 60)] == [1, 1]
    await networks.create_network(site.host, NetworkRequest(name="blue"))
    await trio.testing.wait_all_tasks_blocked()
    assert site.runs > 1
    before = site.runs
    assert await site.after(networksync.RECHECK_S) == before + 1


async def test_it_does_not_run_while_off_or_while_this_host_may_lack_networks(site):
    site.turn(on=False)
    assert await site.after(600) == 0
    site.turn(on=True)
    site.host.knows(b"o" * 16, Rank.ALIVE, site.host.members[site.host.me].facts)
    assert await site.after(600) == 0


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (
            b"error: blue was not created\nhint: x\nerror: red too\n" + DONE,
            "blue was not created (and 1 more)",
        ),
        (b"Traceback\nMemoryError\n", "MemoryError"),
        (b"", "without a result"),
    ],
)
async def test_a_failure_is_an_alarm_and_is_retried_ever_later(site, output, reason):
    site.output = output
    assert [await site.after(seconds) for seconds in (0, 5, 5, 5)] == [1, 2, 2, 3]
    assert reason in site.host.alarms["docker-sync"]
    assert site.host.alarms["docker-sync"].endswith("run: meshctl docker sync")
    site.output = DONE
    await site.after(60)
    assert "docker-sync" not in site.host.alarms


async def test_it_is_silent_while_another_alarm_reports_that_docker_is_down(site):
    docker = site.host.features.docker.load()
    proxies = docker.dns_proxies
    site.output = b"error: cannot connect to the Docker daemon\n"
    proxies.trouble = "Connection refused"
    assert await site.after(0) == 1
    assert "docker-sync" in site.host.alarms  # no container went down, so nothing else reports the outage
    docker.container_names.crashes.expects_containers = lambda: True
    assert await site.after(600) == 1
    assert not site.host.alarms
    proxies.trouble = ""
    site.output = DONE
    assert await site.after(0) == 2
    assert not site.host.alarms


def test_the_root_unit_does_nothing_unless_the_file_allows_it():
    with pytest.raises(ConfigError, match="sync_networks is off"):
        synccommand.main(Settings())


async def test_without_the_units_socket_the_daemon_runs_the_meshctl_beside_it(tmp_path, monkeypatch):
    program = tmp_path / "meshctl"
    program.write_text('#!/bin/sh\necho "error: $*" >&2\n')
    program.chmod(0o755)
    monkeypatch.setattr("sys.argv", [str(tmp_path / "meshd")])
    world = World(1)
    (host,) = world.hosts
    docker = DockerSettings(socket=f"{tmp_path}/docker.sock", sync_networks=True)
    own = msgspec.structs.replace(host.settings.host, run_dir=str(tmp_path))
    host.use(msgspec.structs.replace(host.settings, host=own, docker=docker))
    async with trio.open_nursery() as world.nursery:
        host.features.docker.network_sync.start_if_due()
    asked = f"--socket {tmp_path}/api.sock -o json docker sync --host unix://{tmp_path}/docker.sock"
    assert asked in host.alarms["docker-sync"]
    assert host.alarms["docker-sync"].endswith(f"run: meshctl docker sync --host unix://{docker.socket}")
