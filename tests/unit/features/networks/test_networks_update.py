"""Labels and subnets of networks that are there, over hosts in memory; fake are kernel, journal and gossip
(tests/support/world.py)."""

import random
from collections import Counter
from contextlib import suppress

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.networks.request import NetworkRequest
from meshd.core.swim.suspicion import Suspicion
from meshd.errors import BadRequest, Conflict, MeshdError, Unavailable
from meshd.features.addresses.answers import grant_or_refuse
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks, removal
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import keep_if_in_use, remove_network
from meshd.features.networks.update import NetworkUpdate
from meshd.messages import SubnetAsk
from meshd.model import Forgotten, HostFacts, Item, Kind, Rank, Removed, Version, text_ip
from tests.support.cluster import BOOT
from tests.support.operations import update_network
from tests.support.world import World, attach, unsigned
from tests.unit.features.addresses.owners import NET, V4, V6, blue


def ask(network="blue", cookie=7, **more):
    return AttachRequest(network, Netns(cookie, BOOT), **more)


def more(*subnets, **fields):
    return NetworkUpdate(add_subnets=subnets, **fields)


def subnets(host, name="blue"):
    return [
        subnet.cidr
        for subnet in networks.settings_from_record(networks.find_by_name_or_id(host, name)).subnets
    ]


async def made(world, *cidrs, host=0, **fields):
    return await create_network(world.hosts[host], NetworkRequest("blue", subnets=cidrs, **fields))


async def test_any_host_adds_a_subnet_and_every_host_sees_it_with_its_blocks():
    world = World(3)
    one, two, three = world.hosts
    network = await made(world, "10.1.0.0/24", "fd00:1::/64")
    item = await update_network(two, "blue", more("10.2.0.0/24", gateways=("10.2.0.9",)))
    assert [s.gateway for s in networks.settings_from_record(item).subnets] == [
        "10.1.0.1",
        "fd00:1::1",
        "10.2.0.9",
    ]
    for host in world.hosts:
        assert subnets(host) == ["10.1.0.0/24", "fd00:1::/64", "10.2.0.0/24"]
        shown = [
            view
            for view in networks.list_address_blocks(host, networks.find_by_name_or_id(host, "blue"))
            if view.block.startswith("10.2.")
        ]
        assert {view.owner for view in shown} == {one.me, two.me, three.me}
        assert sum(view.free for view in shown) == 253
    assert len(one.disk.batches[-1]) == 3, (
        "its root grant and two shares, in one record of who made the network"
    )
    assert unsigned(one.store.get(network.kind, network.id)) == network, (
        "the network's own record is as it was"
    )


async def test_the_first_subnet_with_a_free_address_is_taken_and_an_address_picks_its_subnet():
    world = World(2)
    one, two = world.hosts
    await made(world, "10.1.0.0/30")
    await update_network(one, "blue", more("10.2.0.0/24"))
    first = await attach(two, ask())
    assert [text_ip(ip) for ip in first.endpoint.ips] == ["10.1.0.2"]
    second = await attach(two, ask(cookie=8))
    assert text_ip(second.endpoint.ips[0]).startswith("10.2.0.")
    picked = await attach(one, ask(cookie=9, ips=("10.2.0.77",)))
    assert [text_ip(ip) for ip in picked.endpoint.ips] == ["10.2.0.77"]


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_what_a_newer_host_said_of_a_network_stays_when_this_one_changes_it(driver):
    world = World(2)
    one = world.hosts[0]
    item = await made(world, "10.1.0.0/24", driver=driver)
    new = msgspec.structs.replace
    newer = new(item.body, rest=("a field of the next version",))
    await one.writer.commit([new(item, version=item.version._replace(counter=1), body=newer)])
    await update_network(one, "blue", more("10.2.0.0/24", labels={"team": "x"}))
    assert one.store.get(item.kind, item.id).body.rest == newer.rest


async def test_a_full_network_counts_all_its_subnets():
    (one,) = World().hosts
    await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/30", "10.2.0.0/29")))
    for cookie in range(6):
        await attach(one, ask(cookie=cookie + 1))
    with pytest.raises(Unavailable) as caught:
        await attach(one, ask(cookie=9))
    assert caught.value.what == "network blue is full: all 6 addresses are in use"


@pytest.mark.parametrize(
    ("wanted", "error", "line"),
    [
        (more("10.1.0.128/25"), Conflict, "subnet 10.1.0.128/25 overlaps network blue (10.1.0.0/24)"),
        (more("10.9.0.0/16"), Conflict, "subnet 10.9.0.0/16 overlaps network red (10.9.0.0/24)"),
        (more("10.8.0.0/24"), Conflict, "subnet 10.8.0.0/24 overlaps route 10.8.0.0/16 of host3"),
        (more("10.2.0.5/24"), BadRequest, "add-subnet 10.2.0.5/24 has host bits set"),
        (more("12.0.0.0/7"), BadRequest, "subnet 12.0.0.0/7 is too large: at most a /8"),
        (more("10.2.0.0/31"), BadRequest, "subnet 10.2.0.0/31 has no room for a gateway and an endpoint"),
        (more("127.0.0.0/24"), BadRequest, "subnet 127.0.0.0/24 cannot be used: 127.0.0.0/8 is loopback addresses"),
        (more("10.2.0.0/24", gateways=("10.3.0.1",)), BadRequest, "gateway 10.3.0.1 is outside the subnets (10.2.0.0/24)"),
        (more("10.2.0.0/24", "10.3.0.0/24"), BadRequest, "cannot add 2 subnets at once (10.2.0.0/24, 10.3.0.0/24)"),
        (NetworkUpdate(), BadRequest, "nothing to change"),
        (NetworkUpdate(gateways=("10.1.0.5",)), BadRequest, "a gateway was given without a subnet"),
        (
            more("10.1.0.0/24", gateways=("10.1.0.5",)),
            Conflict,
            "network blue already has subnet 10.1.0.0/24; its gateway is 10.1.0.1, not 10.1.0.5",
        ),
        (NetworkUpdate(labels={"": "x"}), BadRequest, "label ''"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("asked", [0, 1])
async def test_what_cannot_be_done_is_refused_by_whoever_is_asked_with_nothing_changed(
    asked, wanted, error, line
):
    world = World(3)
    third = world.hosts[2]
    for host in world.hosts:
        host.hosts[third.me] = HostFacts("host3", bytes(4), 4789, 1500, routes=("10.8.0.0/16",))
    await made(world, "10.1.0.0/24")
    await create_network(world.hosts[1], NetworkRequest("red", subnets=("10.9.0.0/24",)))
    before = [dict(host.networks) for host in world.hosts]
    with pytest.raises(error) as caught:
        await update_network(world.hosts[asked], "blue", wanted)
    assert caught.value.what.startswith(line)
    assert [dict(host.networks) for host in world.hosts] == before


@pytest.mark.parametrize("name", ["none", "host"])
async def test_what_is_only_a_name_is_not_changed(name):
    (host,) = World().hosts
    with pytest.raises(BadRequest, match=f"network {name} cannot be changed"):
        await update_network(host, name, NetworkUpdate(labels={"a": "b"}))


async def test_without_the_networks_creator_no_subnet_is_added_and_it_is_named():
    world = World(3)
    await made(world, "10.1.0.0/24")
    world.down.add(world.hosts[0].me)
    with pytest.raises(Unavailable) as caught:
        await update_network(world.hosts[1], "blue", more("10.2.0.0/24"))
    assert (
        str(caught.value)
        == "host host1, which adds subnets to network blue, is not alive; nothing was changed"
    )
    assert subnets(world.hosts[1]) == ["10.1.0.0/24"]


def forgotten(host, by):
    return Item(Kind.FORGOTTEN, host, Version(0, 1, by), Forgotten("gone", "host2"))


async def test_the_successor_of_a_forgotten_creator_adds_subnets_in_its_name_whoever_asks():
    world = World(4)
    gone, *others = world.hosts
    network = await made(world, "10.1.0.0/24")
    world.down.add(gone.me)
    for host in others:
        host.take(forgotten(gone.me, others[0].me))
    successor = world.named(gone.grants.successors(network.id)[0])
    other = next(host for host in others if host is not successor)
    await update_network(other, "blue", more("10.2.0.0/24"))
    await update_network(successor, "blue", more("10.3.0.0/24"))
    for host in others:
        assert subnets(host) == ["10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24"]
        assert not host.grants.invalid
        assert not host.grants.quarantined(network.id)
        for opened in host.grants.opened(network.id):
            assert host.grants.owner_of(network.id, opened.start) == successor.me
    for cookie, ip in ((1, "10.2.0.7"), (2, "10.3.0.7")):
        found = await attach(other, ask(cookie=cookie, ips=(ip,)))
        assert [text_ip(address) for address in found.endpoint.ips] == [ip]


async def test_a_successor_adds_nothing_before_it_knows_what_the_creator_did(autojump_clock):
    world = World(2)
    await made(world, "10.1.0.0/24")
    one, two = world.hosts
    world.down.add(one.me)
    two.take(forgotten(one.me, two.me))
    two.knows(b"p" * 16, Rank.ALIVE, two.members[one.me].facts)  # a peer that it has not compared with yet
    with pytest.raises(Unavailable, match="once it has synced with all members"):
        await update_network(two, "blue", more("10.2.0.0/24"))
    assert subnets(two) == ["10.1.0.0/24"]
    await update_network(one, "blue", more("10.3.0.0/24"))
    assert subnets(one) == ["10.1.0.0/24", "10.3.0.0/24"], "the creator knows what it did itself"


async def test_a_network_whose_creator_and_successors_were_forgotten_still_gets_subnets():
    world = World(4)
    network = await made(world, "10.1.0.0/24")
    successors = {*world.hosts[0].grants.successors(network.id)}
    left = next(host for host in world.hosts[1:] if host.me not in successors)
    for host in {world.hosts[0].me, *successors}:
        left.take(forgotten(host, left.me))
    await update_network(left, "blue", more("10.2.0.0/24"))
    found = await attach(left, ask(ips=("10.2.0.7",)))
    assert [text_ip(address) for address in found.endpoint.ips] == ["10.2.0.7"]


async def test_what_only_the_creator_knows_to_overlap_it_refuses_with_its_reason():
    world = World(2)
    one, two = world.hosts
    await made(world, "10.1.0.0/24")
    await create_network(one, NetworkRequest("lan", "bridge", subnets=("10.2.0.0/24",)))
    with pytest.raises(Conflict) as caught:
        await update_network(two, "blue", more("10.2.0.0/24"))
    assert caught.value.what == (
        "host host1, which adds this network's subnets, refuses: subnet 10.2.0.0/24 overlaps network lan (10.2.0.0/24)"
    )


async def test_a_lost_answer_is_asked_for_again_and_the_subnet_is_added_once():
    world = World(2)
    one, two = world.hosts
    network = await made(world, "10.1.0.0/24")
    world.gossip, two.drop_answers = False, True
    with pytest.raises(Unavailable):
        await update_network(two, "blue", more("10.2.0.0/24"))
    assert subnets(two) == ["10.1.0.0/24"]
    two.drop_answers = False
    await update_network(two, "blue", more("10.2.0.0/24"))
    assert subnets(two) == subnets(one) == ["10.1.0.0/24", "10.2.0.0/24"]
    other = await grant_or_refuse(
        one.features.addresses.ctx, two.me, SubnetAsk(3, network.id, ("10.2.0.0/24",), ("10.2.0.77",))
    )
    assert "overlaps network blue" in other.refusal


async def test_a_stranger_a_removed_network_and_no_subnet_are_refused_by_the_creator():
    world = World(2)
    one, two = world.hosts
    network = await made(world, "10.1.0.0/24")
    for asker, of, named, why in (
        (b"?" * 16, network.id, ("10.2.0.0/24",), "only be granted to another member"),
        (two.me, b"?" * 16, ("10.2.0.0/24",), "not known here"),
        (two.me, network.id, (), "no subnet was specified"),
    ):
        assert (
            why in (await grant_or_refuse(one.features.addresses.ctx, asker, SubnetAsk(1, of, named))).refusal
        )


async def test_a_host_that_lost_its_state_adds_no_subnet():
    world = World(2)
    one, two = world.hosts
    await made(world, "10.1.0.0/24")
    one.alarms.suspend_allocation("state lost")
    with pytest.raises(Conflict, match="no subnet can be added: state lost"):
        await update_network(two, "blue", more("10.2.0.0/24"))


async def test_a_bridge_network_grows_on_its_own_host():
    world = World(2)
    one, _ = world.hosts
    await create_network(one, NetworkRequest("lan", "bridge", subnets=("10.1.0.0/30",)))
    await update_network(one, "lan", more("10.2.0.0/24", labels={"a": "b"}))
    assert subnets(one, "lan") == ["10.1.0.0/30", "10.2.0.0/24"]
    assert networks.settings_from_record(networks.find_by_name_or_id(one, "lan")).labels == {"a": "b"}
    given = [(await attach(one, ask("lan", cookie))).endpoint.ips[0] for cookie in (1, 2)]
    assert [text_ip(ip) for ip in given] == ["10.1.0.2", "10.2.0.2"]


async def test_a_host_restored_from_an_old_disk_gives_no_version_twice():
    (before,) = World(1).hosts
    network = await create_network(before, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    (restored,) = World(1).hosts
    restored.take(network)
    restored.world.time += 60
    written = [
        await update_network(host, "blue", NetworkUpdate(labels={"from": label}))
        for host, label in ((before, "before"), (restored, "after"))
    ]
    assert before.me == restored.me
    assert written[0].version < written[1].version


async def test_labels_are_set_replaced_and_removed_by_any_host():
    world = World(2)
    one, two = world.hosts
    await made(world, "10.1.0.0/24", labels={"a": "1", "b": "2", "d": "4", "e": "5"})
    await update_network(two, "blue", NetworkUpdate(labels={"a": "3", "c": ""}, remove_labels=("b", "e")))
    for host in (one, two):
        assert networks.settings_from_record(networks.find_by_name_or_id(host, "blue")).labels == {
            "a": "3",
            "c": "",
            "d": "4",
        }


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_the_same_change_again_is_no_error(driver):
    one, two = World(2).hosts
    await create_network(one, NetworkRequest("blue", driver, subnets=("10.1.0.0/24",), labels={"a": "1"}))
    wanted = more("10.2.0.0/24", gateways=("10.2.0.9",), labels={"b": "2"}, remove_labels=("a",))
    for host in (one, one, two if driver == "overlay" else one):
        await update_network(host, "blue", wanted)
        network = networks.settings_from_record(networks.find_by_name_or_id(host, "blue"))
        assert ([subnet.cidr for subnet in network.subnets], network.labels) == (
            ["10.1.0.0/24", "10.2.0.0/24"],
            {"b": "2"},
        )


async def test_a_removal_wins_over_an_update_that_the_remover_never_saw():
    world = World(2)
    one, two = world.hosts
    network = await made(world, "10.1.0.0/24")
    world.cut_off.add(two.me)
    for number in range(5):
        await update_network(two, "blue", NetworkUpdate(labels={"n": str(number)}))
    await remove_network(one, "blue")
    world.heal()
    assert [network.id in host.networks for host in (one, two)] == [False, False]


async def test_hosts_that_keep_a_removed_network_agree_on_it_though_one_had_not_seen_an_update():
    world = World(3)
    one, two, three = world.hosts
    network = await made(world, "10.1.0.0/24")
    for host in (one, two):
        await attach(host, ask())
    world.cut_off.update({two.me, three.me})
    await update_network(two, "blue", NetworkUpdate(labels={"a": "b"}))
    before = [host.store.get(network.kind, network.id) for host in (one, two)]
    world.heal()
    world.gossip = False
    gone = removal._build_tombstone(before[0])
    for host in world.hosts:
        host.take(gone)
    for host, was in zip((one, two), before, strict=True):
        await keep_if_in_use(host, was)
    world.heal()
    first, *others = (host.store.get(network.kind, network.id) for host in world.hosts)
    assert (first.body.removing, first.body.labels) == (True, {"a": "b"})
    assert others == [first, first]


async def test_a_network_that_is_removed_over_an_attach_is_kept_as_its_record_was(monkeypatch):
    """Every host that keeps it writes the same, and the subnets that were added come by their grants."""
    world = World(2)
    one, two = world.hosts
    network = await made(world, "10.1.0.0/24")
    await update_network(one, "blue", more("10.2.0.0/24"))
    commit = two.writer.commit

    async def and_then_the_removal_comes(items, forget=()):
        await commit(items, forget)
        if items[0].kind == Kind.ENDPOINT:
            two.take(removal._build_tombstone(network))

    monkeypatch.setattr(two.writer, "commit", and_then_the_removal_comes)
    await attach(two, ask())
    kept = two.store.get(network.kind, network.id)
    assert kept.body == msgspec.structs.replace(network.body, removing=True, proof=kept.body.proof)
    assert subnets(two) == ["10.1.0.0/24", "10.2.0.0/24"]


POOLS = ("10.2.0.0/29", "10.2.0.0/28", "10.2.0.8/29", "10.3.0.0/29", "10.3.0.0/24")


@settings(max_examples=settings().max_examples // 3)
@given(st.integers(0, 2**32))
def test_no_address_is_given_twice_whoever_adds_subnets_in_whatever_partition(seed):
    """Hosts add overlapping subnets and attach while cut off from each other, answers get lost: in the end all agree,
    no two subnets overlap, and no two endpoints have one address."""
    rng = random.Random(seed)

    async def play():
        world = World(4)
        network = await made(world, "10.1.0.0/29")
        cookie = 0
        for _ in range(40):
            host = rng.choice(world.hosts)
            host.drop_answers = rng.random() < 0.2
            action = rng.random()
            try:
                if action < 0.3:
                    await update_network(host, "blue", more(rng.choice(POOLS)))
                elif action < 0.8:
                    cookie += 1
                    wish = (f"10.{rng.randint(1, 3)}.0.{rng.randint(1, 14)}",) if rng.random() < 0.3 else ()
                    await attach(host, ask(cookie=cookie, ips=wish))
                elif action < 0.9:
                    world.cut_off ^= {host.me}
                else:
                    world.heal()
            except MeshdError:
                pass
        world.heal()
        assert len({tuple(subnets(host)) for host in world.hosts}) == 1
        assert not world.hosts[0].grants.quarantined(network.id)
        given = Counter(text_ip(ip) for end in world.hosts[0].endpoints.values() for ip in end.ips)
        assert [ip for ip, times in given.items() if times > 1] == []
        gateways = {subnet.gateway for subnet in world.hosts[0].networks[network.id].subnets}
        assert not gateways & set(given)

    trio.run(play)


async def test_a_network_that_is_being_removed_changes_no_more():
    world = World()
    (one,) = world.hosts
    network = await made(world, "10.1.0.0/24")
    await attach(one, ask())
    await one.writer.commit([removal._build_tombstone(one.store.get(Kind.NETWORK, network.id))])
    await keep_if_in_use(one, network)
    with pytest.raises(Conflict, match="network blue is being removed"):
        await update_network(one, "blue", NetworkUpdate(labels={"a": "b"}))


async def test_labels_that_are_set_at_once_on_one_host_are_all_kept():
    (one,) = World().hosts
    network = await made(one.world, "10.1.0.0/24")
    async with trio.open_nursery() as nursery:
        for key in "abc":
            nursery.start_soon(
                update_network,
                one,
                "blue",
                NetworkUpdate(labels={key: "x"}),
            )
    assert one.networks[network.id].labels == {"a": "x", "b": "x", "c": "x"}


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_subnets_that_are_added_at_once_are_counted_one_after_the_other(driver):
    (one,) = World().hosts
    await made(one.world, *(f"10.1.{n}.0/24" for n in range(14)), driver=driver)

    async def add(cidr):
        with suppress(BadRequest):
            await update_network(one, "blue", more(cidr))

    async with trio.open_nursery() as nursery:
        for n in range(3):
            nursery.start_soon(add, f"10.2.{n}.0/24")
    assert len(subnets(one)) == 16


@pytest.mark.parametrize(
    ("driver", "wanted", "settles"),
    [
        ("bridge", more("10.2.0.0/24"), 1),
        ("bridge", more(labels={"a": "b"}), 0),
        ("overlay", more("10.2.0.0/24"), 0),
    ],
)
async def test_only_a_bridges_new_subnet_waits_for_the_kernel(driver, wanted, settles):
    (one,) = World().hosts
    await made(one.world, "10.1.0.0/24", driver=driver)
    one.reconciler.settles = 0
    await update_network(one, "blue", wanted)
    assert one.reconciler.settles == settles


async def test_what_is_there_is_not_written_again_and_a_gateway_left_open_may_be_any():
    (one,) = World().hosts
    network = await made(one.world, "10.1.0.0/24", gateways=("10.1.0.9",), labels={"a": "b"})
    assert unsigned(await update_network(one, "blue", more("10.1.0.0/24", labels={"a": "b"}))) == network
    assert len(one.disk.batches) == 1


async def test_a_bad_label_keeps_the_subnet_from_being_added():
    (one,) = blue(1)
    with pytest.raises(BadRequest):
        await update_network(one, "blue", more("10.2.0.0/24", labels={"": "x"}))
    assert one.disk.batches == []


@pytest.mark.parametrize(
    ("before", "clock_s", "after"),
    [(5, 900, 900), (900, 5, 901), (5, 2**40, 2**32 - 2**20), (2**33 + 5, 900, 2**33 + 900)],
)
async def test_the_version_of_new_labels_is_the_clocks_above_the_last_and_below_a_removal(
    before, clock_s, after
):
    one, two = blue(2)
    two.take(msgspec.structs.replace(networks.get_live_network(two, NET), version=Version(0, before, one.me)))
    two.clock.wall_ms = lambda: clock_s * 1000
    assert (await update_network(two, "blue", more(labels={"a": "b"}))).version == Version(0, after, two.me)


async def test_new_labels_do_not_write_added_subnets_into_the_record():
    (one,) = blue(1)
    for wanted in (more("10.2.0.0/24"), more(labels={"a": "b"})):
        await update_network(one, "blue", wanted)
    assert subnets(one) == ["10.1.0.0/24", "10.2.0.0/24"]


@pytest.mark.parametrize("dead", [True, False])
@pytest.mark.parametrize("wanted", [more("10.2.0.0/24"), more(labels={"a": "b"})])
async def test_a_network_that_is_removed_while_an_update_waits_is_not_changed(wanted, dead):
    (one,) = blue(1)
    body = Removed("blue") if dead else msgspec.structs.replace(one.networks[NET], removing=True)

    async def refused():
        with pytest.raises(Conflict, match="network blue was removed meanwhile"):
            await update_network(one, "blue", wanted)

    async with trio.open_nursery() as nursery, one.locks.network_create_lock:
        nursery.start_soon(refused)
        await wait_all_tasks_blocked()
        one.take(Item(Kind.NETWORK, NET, Version(0, 2**32, one.me), body, dead=dead))
    assert one.disk.batches == []


async def test_no_subnet_is_added_before_the_creator_is_known():
    (one,) = blue(1, granted=False)
    with pytest.raises(Unavailable, match="does not know yet which host created network blue"):
        await update_network(one, "blue", more("10.2.0.0/24"))


@pytest.mark.parametrize("granted", [True, False])
async def test_a_host_that_is_not_the_creator_adds_no_subnet_for_another(granted):
    one, two = blue(2, granted=granted)
    ask = SubnetAsk(1, NET, ("10.2.0.0/24",))
    assert (await grant_or_refuse(two.features.addresses.ctx, one.me, ask)).refusal.startswith(
        "only the host that created a network"
    )
    await remove_network(one, "blue")
    assert (
        await grant_or_refuse(two.features.addresses.ctx, one.me, ask)
    ).refusal == "the network is not known here, or was removed"


async def test_each_repeated_ask_gets_its_own_grant_again_and_a_suspect_no_share():
    one, two, three = blue(3)
    one.members[three.me].suspicion = Suspicion(incarnation=1, since=one.clock.now(), scale=1)
    asks = [SubnetAsk(1, NET, ("10.2.0.0/24",), ("10.2.0.9",)), SubnetAsk(2, NET, ("10.3.0.0/24",))]
    answers = [await grant_or_refuse(one.features.addresses.ctx, two.me, ask) for ask in asks * 2]
    assert [answer.grants[0].body.opens[0].gateway for answer in answers] == ["10.2.0.9", "10.3.0.1"] * 2
    assert [[item.body.owner for item in batch] for batch in one.disk.batches] == [[one.me, two.me]] * 2


async def test_subnets_of_both_families_are_added_together_and_are_the_same_again_only_in_both():
    one, two = blue(2, V4, V6)
    pair, gateways = ("10.2.0.0/24", "fd00:2::/64"), ("10.2.0.9", "fd00:2::9")
    await update_network(two, "blue", more(*pair, gateways=gateways))
    assert [(each.cidr, each.gateway) for each in two.networks[NET].subnets[2:]] == [
        *zip(pair, gateways, strict=True)
    ]
    assert (
        await grant_or_refuse(one.features.addresses.ctx, two.me, SubnetAsk(1, NET, pair, gateways))
    ).grants == (one.disk.batches[0][0],)
    with pytest.raises(Conflict, match="its gateway is fd00:2::9, not fd00:2::8"):
        await update_network(two, "blue", more(*pair, gateways=("10.2.0.9", "fd00:2::8")))
    with pytest.raises(Conflict, match="overlaps network blue"):
        await update_network(two, "blue", more("10.2.0.0/24", "fd00:3::/64"))


async def test_the_subnet_of_a_network_that_this_version_cannot_read_is_given_to_no_other():
    (one,) = blue(1)
    del one.networks[NET]
    with pytest.raises(Conflict, match="overlaps network blue"):
        await create_network(one, NetworkRequest("red", subnets=(V4.cidr,)))
    await create_network(one, NetworkRequest("red"))
    with pytest.raises(Conflict, match="overlaps network blue"):
        await update_network(one, "red", more(V4.cidr))


async def test_a_successor_adds_no_subnet_for_a_creator_that_only_left():
    one, two = blue(2, successors=1)
    one.world.down.add(one.me)
    two.knows(one.me, Rank.LEFT, two.members[one.me].facts)
    with pytest.raises(Unavailable, match="host1, which adds subnets"):
        await update_network(two, "blue", more("10.2.0.0/24"))


async def test_a_label_that_is_removed_and_set_at_once_is_set_and_the_last_one_can_go():
    (one,) = blue(1, labels={"a": "1"})
    for labels in ({"a": "2"}, {}):
        changed = await update_network(one, "blue", NetworkUpdate(labels=labels, remove_labels=("a",)))
        assert changed.body.labels == labels


async def test_the_labels_that_are_there_count_towards_what_a_record_holds():
    (one,) = blue(1, labels={f"k{number}": "" for number in range(64)})
    with pytest.raises(BadRequest):
        await update_network(one, "blue", NetworkUpdate(labels={"new": ""}))
    await update_network(one, "blue", NetworkUpdate(labels={"new": ""}, remove_labels=("k0",)))
