"""Networks over hosts in memory; fake are kernel, journal and gossip (tests/support/world.py)."""

import errno
from ipaddress import ip_network

import msgspec
import pytest
import trio

from meshd.config import PoolSettings, Settings
from meshd.core.plan.names import NAME_HEX
from meshd.core.state import edits
from meshd.core.state.networks.pools import cluster_ula_prefix
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.swim.suspicion import Suspicion
from meshd.errors import BadRequest, Conflict, KernelError, NotFound, Unavailable
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.networks.conflicts import ConflictWatch
from meshd.features.networks.networks import create_network, ensure_default_bridge
from meshd.features.networks.removal import finish_removals, keep_if_in_use, on_endpoint_gone, remove_network
from meshd.features.networks.vxlans import explain_vxlan_error
from meshd.model import Endpoint, Item, Kind, Network, Removed, Subnet, Version
from meshd.system.kernel.devices.vxlans import ForeignVxlan
from tests.support.cluster import BOOT
from tests.support.lan import FakeLan
from tests.support.world import World, attach, unsigned


def ask(network="blue", cookie=7):
    return AttachRequest(network, Netns(cookie, BOOT))


async def both_sides(world, before):
    """Run the background tasks that follow the removal of a network or of an endpoint."""
    for host in world.hosts:
        await keep_if_in_use(host, before)
        await on_endpoint_gone(host, before.id)


async def test_an_overlay_comes_with_the_grants_of_its_whole_space_in_one_commit():
    world = World(3)
    one, two, three = world.hosts
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    (batch,) = one.disk.batches
    assert [i.kind for i in batch] == [Kind.NETWORK, Kind.GRANT, Kind.GRANT, Kind.GRANT]
    for host in world.hosts:
        assert host.networks[item.id].name == "blue"
        assert {owner for owner, _ in host.grants.blocks(item.id)} == {one.me, two.me, three.me}
    total = sum(block.size for _, block in one.grants.blocks(item.id))
    assert total == 256


def suspect(host, *accused):
    for other in accused:
        host.members[other.me].suspicion = Suspicion(incarnation=1, since=host.clock.now(), scale=1)


async def test_a_network_made_while_a_host_is_suspected_does_without_that_host():
    """Three hosts, so that the dead one would be a successor whatever the network's id."""
    world = World(3)
    one, two, three = world.hosts
    suspect(one, three)
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    world.down.add(three.me)
    assert {owner for owner, _ in one.grants.blocks(item.id)} == {one.me, two.me}
    assert (await attach(two, ask())).endpoint.host == two.me


async def test_a_host_that_suspects_all_others_names_them_successors_all_the_same():
    world = World(3)
    one, *others = world.hosts
    suspect(one, *others)
    item = await create_network(one, NetworkRequest("blue"))
    assert {owner for owner, _ in one.grants.blocks(item.id)} == {host.me for host in world.hosts}


async def test_a_bridge_network_is_this_hosts_alone():
    world = World(2)
    one, two = world.hosts
    await create_network(one, NetworkRequest("lan", "bridge"))
    assert not two.networks
    assert [i.kind for i in one.disk.batches[0]] == [Kind.LOCAL_NETWORK]
    assert one.reconciler.settles == 1  # its bridge stands when the caller hears of it


async def test_two_creations_at_once_do_not_share_a_name_or_a_prefix():
    (host,) = World().hosts
    outcomes = []

    async def make(name):
        try:
            outcomes.append(
                networks.settings_from_record(await create_network(host, NetworkRequest(name)))
                .subnets[0]
                .cidr
            )
        except Conflict:
            outcomes.append("refused")

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(make, f"net{number // 2}")
    assert outcomes.count("refused") == 10
    assert len(set(outcomes)) == 11


async def test_a_full_disk_makes_no_network():
    (host,) = World().hosts
    host.disk.full = True
    with pytest.raises(Unavailable):
        await create_network(host, NetworkRequest("blue"))
    assert not host.networks


async def test_the_default_bridge_is_made_once_and_stays():
    (host,) = World().hosts
    first = await ensure_default_bridge(host)
    assert (await ensure_default_bridge(host)).id == first.id
    assert len(host.disk.batches) == 1
    assert host.reconciler.settles == 0  # it is made before the reconciler runs
    for name in ("bridge", first.id.hex(), "none", "host"):
        with pytest.raises(BadRequest, match="always exists"):
            await remove_network(host, name)


@pytest.mark.parametrize("name", ["bridge", "none", "host"])
async def test_nobody_else_takes_the_names_that_always_exist(name):
    (host,) = World().hosts
    with pytest.raises(BadRequest):
        await create_network(host, NetworkRequest(name))


async def test_removing_a_network_leaves_a_tombstone_everywhere():
    world = World(2)
    one, two = world.hosts
    item = await create_network(one, NetworkRequest("blue"))
    await remove_network(two, "blue")
    for host in world.hosts:
        assert edits.without_metadata(host.store.get(Kind.NETWORK, item.id)).body == Removed("blue")
        with pytest.raises(NotFound):
            networks.find_by_name_or_id(host, "blue")
    assert (await create_network(one, NetworkRequest("blue"))).id != item.id


async def test_a_network_in_use_is_not_removed_and_the_error_counts_by_host():
    world = World(2)
    one, two = world.hosts
    await create_network(one, NetworkRequest("blue"))
    await attach(one, ask(cookie=1))
    await attach(one, ask(cookie=2))
    found = await attach(two, ask(cookie=3))
    with pytest.raises(Conflict, match=r"network blue has 3 endpoints, on host1 \(2\), host2 \(1\)"):
        await remove_network(one, "blue")
    await detach(two.features.endpoints.ctx, found.id)
    with pytest.raises(Conflict, match=r"2 endpoints, on host1 \(2\)$"):
        await remove_network(two, "blue")


async def test_attach_and_removal_on_one_host_exclude_each_other_whoever_is_first():
    for removal_first in (True, False):
        (host,) = World().hosts
        await create_network(host, NetworkRequest("blue"))
        outcomes = {}

        async def run(name, job, argument, host=host, outcomes=outcomes):
            try:
                outcomes[name] = await job(host, argument)
            except (Conflict, NotFound) as error:
                outcomes[name] = error

        async with trio.open_nursery() as nursery:
            jobs = [("remove", remove_network, "blue"), ("attach", attach, ask())]
            for name, job, argument in jobs if removal_first else reversed(jobs):
                nursery.start_soon(run, name, job, argument)
        failed = [name for name, outcome in outcomes.items() if isinstance(outcome, Exception)]
        assert len(failed) == 1, outcomes
        assert bool(host.endpoints) == bool(host.networks)


async def test_a_live_endpoint_attached_at_the_moment_of_removal_wins_and_the_network_goes_with_it():
    world = World(3)
    one, two, three = world.hosts
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    world.cut_off.add(two.me)
    found = await attach(two, ask())  # meanwhile, on the other side:
    await remove_network(one, "blue")
    world.heal()
    await both_sides(world, item)
    world.heal()
    for host in world.hosts:
        assert networks.settings_from_record(networks.find_by_name_or_id(host, "blue")).removing
        assert (
            networks.settings_from_record(networks.find_by_name_or_id(host, "blue")).subnets
            == item.body.subnets
        )
    with pytest.raises(Conflict, match="being removed"):
        await attach(three, ask(cookie=8))
    again = await attach(two, ask())  # what is attached stays so
    assert again.id == found.id
    await detach(two.features.endpoints.ctx, found.id)
    await both_sides(world, item)
    for host in world.hosts:
        assert not host.networks
        assert host.store.get(Kind.NETWORK, item.id).dead
    assert len({host.store.get(Kind.NETWORK, item.id).version for host in world.hosts}) == 1


async def test_a_network_that_is_being_removed_stays_until_its_last_endpoint_goes():
    world = World(2)
    one, two = world.hosts
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    world.cut_off.add(two.me)
    found = [await attach(two, ask(cookie=cookie)) for cookie in (7, 8)]
    await remove_network(one, "blue")
    world.heal()
    await both_sides(world, item)
    kept = one.store.get(Kind.NETWORK, item.id)
    await detach(two.features.endpoints.ctx, found[0].id)
    await both_sides(world, item)
    await finish_removals(one)
    assert [host.store.get(Kind.NETWORK, item.id) for host in world.hosts] == [kept] * 2
    assert not kept.dead
    await detach(two.features.endpoints.ctx, found[1].id)
    await both_sides(world, item)
    assert not one.networks
    assert not two.networks


async def test_hosts_that_keep_a_network_at_once_write_one_record():
    world = World(3)
    one, two, three = world.hosts
    item = await create_network(one, NetworkRequest("blue"))
    world.gossip = False
    await attach(two, ask())
    await attach(three, ask())
    await remove_network(one, "blue")
    tombstone = one.store.get(Kind.NETWORK, item.id)
    written = []
    for host in (two, three):
        host.take(tombstone)
        await keep_if_in_use(host, item)
        written.append(host.store.get(Kind.NETWORK, item.id))
    assert unsigned(written[0]) == unsigned(written[1])
    assert written[0].body.removing


async def test_a_tombstone_stays_where_nothing_is_attached():
    world = World(2)
    one, two = world.hosts
    item = await create_network(one, NetworkRequest("blue"))
    await remove_network(one, "blue")
    await both_sides(world, item)
    assert not one.networks
    assert not two.networks


async def test_a_removal_that_a_restart_interrupted_is_finished():
    world = World(2)
    one, two = world.hosts
    item = await create_network(one, NetworkRequest("blue"))
    world.cut_off.add(two.me)
    found = await attach(two, ask())
    await remove_network(one, "blue")
    world.heal()
    await both_sides(world, item)
    await detach(
        two.features.endpoints.ctx, found.id
    )  # no background task acts on it, as if the daemon was killed
    assert two.networks
    await finish_removals(two)
    assert not two.networks
    assert not one.networks


async def test_blocks_of_a_network_say_who_owns_how_many_free_addresses():
    world = World(2)
    one, two = world.hosts
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    await attach(one, ask())
    free = {}
    for block in networks.list_address_blocks(one, item):
        free[block.owner] = free.get(block.owner, 0) + block.free
    assert sum(free.values()) == 256 - 3 - 1  # network, gateway, broadcast; one endpoint
    assert set(free) == {one.me, two.me}
    bridge = await ensure_default_bridge(one)
    assert sum(block.free for block in networks.list_address_blocks(one, bridge)) == 253


async def test_a_new_network_keeps_clear_of_numbers_that_strangers_devices_have_at_our_port():
    (host,) = World().hosts
    host.kernel.vxlans = [
        ForeignVxlan("vx0", 77, 4789, 4, external=False),
        ForeignVxlan("vx1", 78, 8472, 4, external=False),
        ForeignVxlan("vx2", 79, 4789, 6, external=False),
    ]
    with pytest.raises(Conflict, match="vni 77 is used by device vx0 of this host"):
        await create_network(host, NetworkRequest("blue", vni=77))
    with pytest.raises(Conflict, match="vni 79 is used by device vx2 of this host"):
        await create_network(host, NetworkRequest("sealed", vni=79, options={"encrypted": ""}))
    for name, vni in (("red", 78), ("green", 79)):
        assert (
            networks.settings_from_record(await create_network(host, NetworkRequest(name, vni=vni))).vni
            == vni
        )


async def test_networks_in_each_others_way_are_an_alarm_until_one_is_gone():
    one, two = World(2).hosts
    mine = await create_network(one, NetworkRequest("loc", "bridge", ("10.1.0.0/25",)))
    await create_network(
        two, NetworkRequest("blue", subnets=("10.1.0.0/24",))
    )  # it does not know one's bridge networks
    for host, said in ((one, True), (two, False)):
        ConflictWatch(host).check()
        assert (
            "conflicting networks that cannot be used on the same host: blue and loc (10.1.0.0/25); "
            in str(dict(host.alarms))
        ) == said
    await remove_network(one, "loc")
    assert mine.id not in one.networks
    ConflictWatch(one).check()
    assert not one.alarms


async def test_two_networks_that_two_halves_of_a_cluster_made_of_one_lan_are_an_alarm_once_they_meet():
    world = World(2)
    one, two = world.hosts
    world.cut_off.add(two.me)
    for host, name in ((one, "red"), (two, "blue")):
        host.kernel.lan = FakeLan(host)
        await create_network(
            host, NetworkRequest(name, "macvlan", ("192.0.2.0/24",), ip_range=("192.0.2.0/24",))
        )
        ConflictWatch(host).check()
        assert not host.alarms
    world.heal()
    for host in world.hosts:
        ConflictWatch(host).check()
        (said,) = host.alarms.values()
        assert said.startswith("networks that allocate the same addresses: ")
        assert "red" in said
        assert "blue" in said
    await remove_network(one, "red")
    ConflictWatch(one).check()
    assert not one.alarms


async def test_two_networks_of_one_vni_are_both_named_where_a_host_is_to_be_on_both():
    one, two = World(2).hosts
    network = networks.settings_from_record(await create_network(one, NetworkRequest("blue", vni=77)))
    red = b"r" * 16  # made in the other half of the cluster
    two.networks[red] = msgspec.structs.replace(network, name="red")
    two.kernel.vxlans = [ForeignVxlan("vx0", 77, 4789, 4, external=False)]
    refused = KernelError("device mv", errno=errno.EEXIST)
    assert "by device vx0 of this host" in (await explain_vxlan_error(two, network, refused)).what
    two.endpoints[b"e" * 16] = Endpoint(red, two.me, "web", 2, (), bytes(6), "eth0")
    error = await explain_vxlan_error(two, network, refused)
    assert "vni 77 is used by both network blue and network red, which is already on this host" in error.what


@pytest.mark.parametrize(
    ("number", "vxlans", "line"),
    [
        (errno.EEXIST, [ForeignVxlan("vx0", 77, 4789, 4, external=False)], "by device vx0 of this host"),
        (errno.EEXIST, [], "by a device that was moved out of this namespace"),
        (errno.EADDRINUSE, [ForeignVxlan("ex0", 0, 4789, 0, external=True)], "by device ex0 of this host"),
        (errno.EADDRINUSE, [], "by another program"),
        (errno.ENOMEM, [], "the kernel's words"),
    ],
)
async def test_what_stands_in_a_vxlan_devices_way_is_named(number, vxlans, line):
    (host,) = World().hosts
    network = networks.settings_from_record(await create_network(host, NetworkRequest("blue", vni=77)))
    host.kernel.vxlans = vxlans
    error = KernelError("device mv", errno=number, words="the kernel's words")
    assert line in (await explain_vxlan_error(host, network, error)).what


def record(hex_id, name, driver="overlay"):
    body = Network(name, driver, (Subnet("10.1.0.0/24", "10.1.0.1"),))
    return Item(Kind.NETWORK, bytes.fromhex(hex_id.ljust(32, "0")), Version(0, 0, bytes(16)), body)


def test_a_network_that_this_version_cannot_read_is_found_only_for_its_endpoints():
    (host,) = World().hosts
    red, green, later = record("abcd01", "red"), record("abcd02", "green"), record("ff", "later", "geneve")
    for item in (red, green, later):
        host.take(item)
    assert (networks.live(host), networks.count(host)) == ([red, green], 4)
    assert networks.with_granted_subnets(host, later) == later
    for text in ("later", later.id.hex()):
        with pytest.raises(Conflict, match="network later cannot be used here: unknown driver 'geneve'"):
            networks.find_by_name_or_id(host, text)
        assert networks.endpoint_network_id(host, text) == later.id
    with pytest.raises(NotFound):
        networks.get_live_network(host, later.id)
    with pytest.raises(NotFound, match="no network 'blue'"):
        networks.find_by_name_or_id(host, "blue")
    with pytest.raises(Conflict, match="abcd is ambiguous: it is a prefix of 2 network ids"):
        networks.endpoint_network_id(host, "abcd")


def test_a_name_or_a_whole_id_is_found_without_a_walk_and_the_name_goes_first():
    (host,) = World().hosts
    red = record("01", "red")
    odd = record("02", red.id.hex())
    for item in (red, odd):
        host.take(item)
    host.store.live = lambda _: pytest.fail("all networks were looked at")
    assert [networks.find_by_name_or_id(host, text) for text in ("red", odd.id.hex(), red.id.hex())] == [
        red,
        odd,
        odd,
    ]


def test_a_host_that_lost_its_state_takes_no_endpoints():
    (host,) = World().hosts
    host.alarms.suspend_allocation("state lost")
    with pytest.raises(Unavailable, match="no address can be allocated: state lost"):
        networks.check_takes_endpoints(host, record("01", "red").body)


def test_a_host_relies_on_itself_though_it_is_suspected():
    one, two, three = World(3).hosts
    suspect(one, one, three)
    assert networks.eligible_block_owners(one) == sorted([one.me, two.me])


async def test_an_overlay_comes_from_this_hosts_pools_and_clock_and_waits_for_no_device():
    (host,) = World().hosts
    host.settings = Settings(pools=PoolSettings(v4=("172.20.0.0/20",)))
    network = (await create_network(host, NetworkRequest("blue", ipv6=True))).body
    assert (network.subnets[0].cidr, network.creator, network.created_ms) == (
        "172.20.0.0/20",
        host.me,
        host.clock.wall_ms(),
    )
    assert ip_network(network.subnets[1].cidr).subnet_of(cluster_ula_prefix(host.secret))
    assert host.reconciler.settles == 0


async def test_each_subnet_of_a_new_network_is_dealt_out():
    one, two = World(2).hosts
    item = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24", "10.2.0.0/24")))
    assert [view.block for view in networks.list_address_blocks(one, item) if view.owner == two.me] == [
        "10.1.0.128/25",
        "10.2.0.128/25",
    ]


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_new_id_gives_other_device_names_than_any_before_also_a_removed_ones(driver):
    (host,) = World().hosts
    await create_network(host, NetworkRequest("red"))
    old = await create_network(host, NetworkRequest("old", driver))
    await remove_network(host, "old")
    drawn = iter([old.id[: NAME_HEX // 2].ljust(16, b"x"), b"n" * 16])
    host.entropy = lambda _: next(drawn)
    assert (await create_network(host, NetworkRequest("blue"))).id == b"n" * 16


async def test_another_bridge_network_is_not_taken_for_the_default_one():
    (host,) = World().hosts
    await create_network(host, NetworkRequest("lan", "bridge"))
    assert [(await ensure_default_bridge(host)).body.name for _ in range(2)] == ["bridge"] * 2


def test_of_several_networks_that_cannot_be_read_each_is_found_also_one_of_this_host_alone():
    (host,) = World().hosts
    later = [record("01", "red", "geneve"), record("02", "green", "geneve")]
    later.append(msgspec.structs.replace(record("03", "own", "geneve"), kind=Kind.LOCAL_NETWORK))
    for item in later:
        host.take(item)
    assert [networks.endpoint_network_id(host, item.body.name) for item in later] == [
        item.id for item in later
    ]


async def test_the_clusters_networks_and_this_hosts_own_are_live_and_more_than_an_id_names_none():
    (host,) = World().hosts
    both = [await create_network(host, NetworkRequest("blue")), await ensure_default_bridge(host)]
    assert [*map(unsigned, networks.live(host))] == both
    with pytest.raises(NotFound):
        networks.find_by_name_or_id(host, both[0].id.hex() + "x")
