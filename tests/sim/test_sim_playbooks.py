"""A playbook runs the same command on many hosts at the same moment."""

import pytest
import trio
from machines import agree, found_cluster
from structlog.testing import capture_logs

from tests.support.years import NOTICED_S, RefusedError

SERVICE = {"network": "blue", "name": "web", "ports": ["80:8000"], "selector": ["app=web"]}


async def with_networks(lan, count):
    """Return hosts of which the first three have created a network each, and the first a service."""
    lan.delay_s = 0.005
    hosts = await found_cluster(lan, count)
    for host, name in zip(hosts, ("blue", "red", "green"), strict=False):
        await host.ask("POST", "networks", {"name": name})
    await hosts[0].ask("POST", "services", SERVICE)
    await agree(hosts)
    return hosts


async def run_on(hosts, *request, within_s=0):
    """Send a request to all hosts, and return their answers or errors."""
    answers = {}

    async def run(host):
        await trio.sleep(host.lan.random.uniform(0, within_s))
        try:
            answers[host] = await host.ask(*request)
        except RefusedError as error:
            answers[host] = error

    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(run, host)
    return [answers[host] for host in hosts]


async def owners(host):
    names = [each["name"] for each in await host.ask("GET", "networks") if each["driver"] == "overlay"]
    return {
        block["owner"] for name in names for block in (await host.ask("GET", f"networks/{name}"))["blocks"]
    }


@pytest.mark.parametrize("within_s", [0, 0.1, 2])
def test_hosts_that_leave_together_leave_all_addresses_with_the_host_that_stays(simulate, within_s):
    async def scenario(lan):
        *leaving, staying = await with_networks(lan, 5)
        for answer in await run_on(leaving, "POST", "leave", within_s=within_s):
            assert (answer["unconfirmed"], answer.get("warnings")) == ([], None)
        await agree([staying])
        await staying.ask("DELETE", "services/web")
        assert await owners(staying) == {staying.name}

    simulate(scenario)


def test_heir_that_is_told_to_leave_during_a_handover_passes_the_blocks_on(simulate):
    async def scenario(lan):
        heir, first, staying = await with_networks(lan, 3)
        first.cluster.disk.write_s = 3
        lan.nursery.start_soon(first.ask, "POST", "leave")
        while heir.cluster.me not in first.cluster.features.hosts.heirs.agreed:  # noqa: ASYNC110
            await trio.sleep(0.01)
        await heir.ask("POST", "leave")
        await agree([staying])
        assert await owners(staying) == {staying.name}

    simulate(scenario)


def test_leaving_host_passes_over_an_heir_that_has_just_died(simulate):
    async def scenario(lan):
        heir, leaving, staying = await with_networks(lan, 3)
        heir.switch_off()
        assert {each["to"] for each in (await leaving.ask("POST", "leave"))["handed_on"]} == {staying.name}

    simulate(scenario)


def test_hosts_that_find_no_heir_say_how_to_free_their_addresses(simulate):
    async def scenario(lan):
        *leaving, staying = await with_networks(lan, 3)
        staying.switch_off()
        await agree(leaving)
        for host, answer in zip(leaving, await run_on(leaving, "POST", "leave"), strict=True):
            assert answer["warnings"][0].endswith(f"meshctl forget {host.name} --fenced")

    simulate(scenario)


def test_leaving_hosts_endpoint_is_released_although_the_datagrams_are_lost(simulate):
    async def scenario(lan):
        staying, leaving = await with_networks(lan, 2)
        await leaving.attach("db")
        await agree([staying, leaving])
        leaving.daemon.udp.sendto = lambda *_: None
        await leaving.ask("POST", "leave")
        leaving.switch_off()
        assert await staying.ask("GET", "endpoints") == []

    simulate(scenario)


COMMANDS = [
    ("POST", "networks", {"name": "yellow"}),
    ("PATCH", "networks/blue", {"add_subnets": ["10.200.0.0/24"]}),
    ("POST", "services", SERVICE | {"name": "api"}),
    ("DELETE", "services/web"),
    ("POST", "dns", {"name": "printer", "address": "192.0.2.200"}),
    ("POST", "policy/rules", {"network": "blue", "from": "app=client", "to": "app=web"}),
    ("POST", "policy/isolations", {"network": "blue", "select": "app=web"}),
    ("DELETE", "networks/red"),
    ("POST", "keys/rotate"),
    ("POST", "drain"),
    ("POST", "undrain"),
    ("POST", "forget", {"host": "host5", "fenced": True}),
]


def test_cluster_is_healthy_after_each_command_has_run_on_all_hosts(simulate):
    async def scenario(lan):
        *hosts, last = await with_networks(lan, 5)
        await last.ask("POST", "leave")
        await agree(hosts)
        for command in COMMANDS:
            with capture_logs() as logged:
                answers = await run_on(hosts, *command)
                await trio.sleep(NOTICED_S)
            assert not any(isinstance(each, RefusedError) for each in answers), (command, answers)
            assert "member-failed" not in {line["event"] for line in logged}, command
            await agree(hosts)
            statuses = [await host.ask("GET", "status") for host in hosts]
            assert not any(each["health"] for each in statuses), (command, statuses)
            assert len({each["keys"]["primary"] for each in statuses}) == 1

    simulate(scenario)
