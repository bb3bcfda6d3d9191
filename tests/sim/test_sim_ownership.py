"""In whatever way and order hosts go, no address ever has two owners, and in the end each has one."""

from random import Random

import pytest
import trio
from machines import Machine, agree, found_cluster
from ownership import History
from setorder import shuffle_sets
from world import size

from meshd.daemon import RESTART_ANNOUNCED_S
from meshd.features.hosts.succession import appoint_successors
from tests.support.years import NOTICED_S, RefusedError, address_of

JOBS_S = 40  # by then, each periodic job has run
DECIDING = (
    "meshd.core.state.addresses", "meshd.core.node", "meshd.features.hosts", "meshd.features.addresses",
    "meshd.features.networks", "meshd.system.agent",
)  # fmt: skip


@pytest.mark.seeds(12)
def test_every_address_keeps_exactly_one_owner_while_hosts_come_and_go(seed, simulate, monkeypatch):
    shuffle_sets(monkeypatch, Random(seed), DECIDING)
    simulate(lambda lan: History(lan).run(size(30, soak=60)))


async def with_network(lan, count=3, subnets=("10.9.0.0/24",)):
    """Return hosts with a network that the first has created."""
    hosts = await found_cluster(lan, count)
    await hosts[0].ask("POST", "networks", {"name": "blue", "subnets": subnets})
    await agree(hosts)
    return hosts


async def join(member, number):
    host = Machine(member.lan, number)
    await host.join(member)
    await trio.sleep(NOTICED_S)
    return host


def owner(host, index):
    cluster = host.cluster
    (network,) = (id_ for id_, each in cluster.networks.items() if each.name == "blue")
    return (found := cluster.grants.owner_of(network, index)) and cluster.host_name(found)


async def forget(by, host):
    await by.ask("POST", "forget", {"host": host.name, "fenced": True})


def test_new_host_gets_addresses_from_the_only_running_host(simulate):
    async def scenario(lan):
        *off, donor = await with_network(lan)
        for number in (4, 5):
            for host in off:
                host.switch_off()
            off, donor = [donor], await join(donor, number)
            assert address_of(await donor.attach(f"web{number}"))

    simulate(scenario)


def test_takeover_waits_for_a_host_that_is_off_and_preserves_its_unseen_grant(simulate):
    async def scenario(lan):
        dead, heir = await with_network(lan, 2)
        taker = await join(heir, 3)
        lan.sides = {heir.address: "cut off"}
        await taker.attach("db", "10.9.0.2")
        for host in (dead, taker):
            host.switch_off()
        lan.sides = {}
        await agree([heir])
        await forget(heir, dead)
        with pytest.raises(RefusedError, match="waits for host3"):
            await heir.attach("web", "10.9.0.3")
        await taker.boot()
        await agree([heir, taker])
        await trio.sleep(JOBS_S)
        assert [owner(heir, index) for index in (2, 3)] == ["host3", "host2"]

    simulate(scenario)


@pytest.mark.parametrize("remedy", ["a former host returns", "the former hosts are forgotten"])
def test_rebooted_host_grants_no_addresses_while_it_reaches_only_new_hosts(simulate, remedy):
    async def scenario(lan):
        donor, *others = await with_network(lan)
        for host in (donor, *others):
            host.switch_off()
        await donor.boot()
        new = await join(donor, 4)
        for _ in range(2):
            with pytest.raises(RefusedError, match="its state may be outdated"):
                await new.attach("web", "10.9.0.2")
            await donor.restart()
            await agree([donor, new])
        if remedy == "a former host returns":
            await others[0].boot()
        else:
            for host in others:
                await forget(donor, host)
        await trio.sleep(NOTICED_S)
        assert address_of(await new.attach("web", "10.9.0.2")) == "10.9.0.2"

    simulate(scenario)


def test_restored_host_appoints_no_successor_before_it_knows_of_its_earlier_appointment(simulate):
    async def scenario(lan):
        creator, old = await with_network(lan, 2)
        backup = creator.back_up()
        third = await join(creator, 3)
        await trio.sleep(JOBS_S)
        creator.switch_off()
        lan.sides = dict.fromkeys([old.address, third.address], "cut off")
        await creator.boot(backup)
        new = await join(creator, 4)
        await trio.sleep(JOBS_S)
        lan.sides = {}
        await agree([creator, old, third, new])
        assert owner(creator, 0) == "host1"  # two appointments would put the index in quarantine

    simulate(scenario)


@pytest.mark.parametrize("stolen", [0, 1], ids=["creator", "other"])
def test_subnet_that_an_expulsion_has_withdrawn_can_be_added_again(simulate, stolen):
    async def scenario(lan):
        hosts = await with_network(lan, 4)
        thief = hosts.pop(stolen)
        by = hosts[-1]
        lan.sides = {by.address: "cut off"}
        await by.expel(thief.name)
        await thief.ask("PATCH", "networks/blue", {"add_subnets": ["10.8.0.0/24"]})
        await trio.sleep(1)
        thief.switch_off()
        lan.sides = {}
        await agree(hosts)
        await by.ask("PATCH", "networks/blue", {"add_subnets": ["10.8.0.0/24"]})
        await agree(hosts)
        await trio.sleep(JOBS_S)
        assert block_owners(by) == {host.name for host in hosts}

    simulate(scenario)


def test_network_keeps_a_subnet_if_an_expulsion_withdraws_the_one_that_it_has_moved_to(simulate):
    async def scenario(lan):
        *hosts, thief = await with_network(lan, 4)
        _, misled, by = hosts
        lan.sides = {by.address: "cut off"}
        await by.expel(thief.name)
        move = {"add_subnets": ["10.8.0.0/24"], "retire_subnets": ["10.9.0.0/24"]}
        await misled.ask("PATCH", "networks/blue", move)
        thief.switch_off()
        lan.sides = {}
        await agree(hosts)
        assert address_of(await by.attach("web")).startswith("10.9.0.")

    simulate(scenario)


@pytest.mark.long
def test_heir_compares_records_with_many_hosts_within_seconds(simulate):
    async def scenario(lan):
        dead, *hosts = await with_network(lan, 24)
        dead.switch_off()
        await agree(hosts)
        await forget(hosts[0], dead)
        await trio.sleep(2)
        assert address_of(await hosts[0].attach("web", "10.9.0.2")) == "10.9.0.2"

    simulate(scenario)


# --- hosts that count as alive, but cannot pass addresses on --------------------------------------------------
async def lose_power(host):
    host.switch_off()


async def shut_down(host):
    host.cluster.node.restarting(trio.current_time(), RESTART_ANNOUNCED_S)
    host.cluster.gossip.pump()
    await trio.sleep(0.1)
    host.switch_off()


async def cut_off(host):
    host.lan.sides[host.address] = "cut off"


async def stop_allocating(host):
    host.cluster.alarms.suspend_allocation("this host is leaving the cluster")


async def use_briefly(host, *ips):
    """Attach an endpoint with fixed addresses and detach it. Return the addresses that it got."""
    netns = {"cookie": next(host.cookies), "boot_id": host.cluster.boot_id}
    endpoint = await host.ask("POST", "endpoints", {"network": "blue", "netns": netns, "ips": ips})
    await host.ask("DELETE", f"endpoints/{endpoint['id']}")
    return tuple(ip.partition("/")[0] for ip in endpoint["ips"])


@pytest.mark.parametrize("fault", [lose_power, shut_down, cut_off, stop_allocating])
@pytest.mark.parametrize(
    "ips", [("10.9.0.2", "fd00:9::2"), ("10.9.0.2", "fd00:9::beef:1")], ids=["paired", "unpaired"]
)
def test_fixed_address_moves_without_its_earlier_owners(seed, simulate, fault, ips):
    async def scenario(lan):
        hosts = await with_network(lan, 5, ("10.9.0.0/24", "fd00:9::/64"))
        for host in hosts[1:3]:
            await use_briefly(host, *ips)
            await agree(hosts)
        for host in hosts[:2]:
            await fault(host)
        for host in hosts[3:] + hosts[2:]:
            assert await use_briefly(host, *ips) == ips
            await trio.sleep(0.1)

    simulate(scenario)


def test_removed_services_address_waits_for_the_services_creator(simulate):
    async def scenario(lan):
        hosts = _, creator, other = await with_network(lan)
        address = address_of(
            await creator.ask("POST", "services", {"network": "blue", "name": "web", "ports": ["80"]})
        )
        await agree(hosts)
        creator.switch_off()
        await other.ask("DELETE", "services/web")
        with pytest.raises(RefusedError, match="host2"):
            await other.attach("web", address)
        await creator.boot()
        await agree(hosts)
        assert address_of(await other.attach("web", address)) == address

    simulate(scenario)


def block_owners(host):
    cluster = host.cluster
    (network,) = (id_ for id_, each in cluster.networks.items() if each.name == "blue")
    return {owner and cluster.host_name(owner) for owner, _ in cluster.grants.blocks(network)}


@pytest.mark.parametrize("count", [2, 3])
def test_host_that_was_shut_down_gets_no_share_of_a_new_subnet_until_it_is_back(simulate, count):
    async def scenario(lan):
        hosts = *running, stopped = await found_cluster(lan, count)
        creator = hosts[0]
        await shut_down(stopped)
        await creator.ask("POST", "networks", {"name": "blue", "subnets": ["10.9.0.0/24"]})
        await creator.ask("PATCH", "networks/blue", {"add_subnets": ["10.8.0.0/24"]})
        assert block_owners(creator) == {host.name for host in running}
        await stopped.boot()
        await agree(hosts)
        await trio.sleep(JOBS_S)
        assert stopped.name in block_owners(creator)

    simulate(scenario)


def test_host_that_has_just_lost_power_is_not_appointed_as_a_successor(seed, simulate):
    async def scenario(lan):
        (creator,) = await with_network(lan, 1)
        off, running = Machine(lan, 2), Machine(lan, 3)
        for host in (off, running):
            await host.join(creator)
        await agree([creator, off, running])
        off.switch_off()
        await appoint_successors(creator.cluster, creator.cluster.features.networks.grant_requests)
        assert (await creator.ask("GET", "networks/blue"))["heirs"] == [running.name]

    simulate(scenario)


@pytest.mark.parametrize("off", [1, 2, 3])
def test_leaving_host_finds_a_running_heir_although_the_earlier_owners_have_just_lost_power(
    seed, simulate, off
):
    async def scenario(lan):
        hosts = *earlier, leaving, running = await with_network(lan, off + 2)
        for host in hosts[1:-1]:
            await use_briefly(host, "10.9.0.2")
            await agree(hosts)
        for host in earlier:
            host.switch_off()
        farewell = await leaving.ask("POST", "leave")
        assert {each["to"] for each in farewell["handed_on"]} == {running.name}
        assert address_of(await running.attach("web", "10.9.0.2")) == "10.9.0.2"

    simulate(scenario)
