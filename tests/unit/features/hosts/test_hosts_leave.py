"""Leaving and being forgotten, over clusters in memory (tests/support/world.py)."""

from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.addresses.successors import choose_successors
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.swim.suspicion import Suspicion
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.features.addresses.answers import grant_or_refuse
from meshd.features.endpoints.request import AttachRequest
from meshd.features.hosts.block_transfers import Handed
from meshd.features.hosts.forget import ForgetRequest, find_member, forget
from meshd.features.hosts.leave import (
    Farewell,
    leave,
    removal_message,
    stop_after_removal,
)
from meshd.features.hosts.succession import (
    appoint_successors,
    return_inherited_blocks,
    take_over_inherited_blocks,
)
from meshd.features.networks.networks import create_network
from meshd.features.networks.update import NetworkUpdate
from meshd.messages import BlockAsk
from meshd.model import Attachment, Endpoint, Forgotten, Item, Kind, MemberFacts, Rank, Version
from tests.support.cluster import BOOT
from tests.support.operations import hand_over, update_network
from tests.support.single import ME, PEER, cluster
from tests.support.world import World, attach
from tests.unit.interleave import after, before

__all__ = ["cluster"]


def ask(**fields):
    said = {"network": "blue", "netns": {"cookie": 7, "boot_id": BOOT}} | fields
    return msgspec.convert(said, AttachRequest)


async def blue(world):
    item = await create_network(world.hosts[0], NetworkRequest("blue", subnets=["10.1.0.0/24"]))
    return item.id


def fail(world, number, rank=Rank.FAILED):
    """Let everybody see a host failed."""
    gone = world.hosts[number]
    world.down.add(gone.me)
    for host in world.hosts:
        host.sees(gone, rank)
    return gone


def free_at(host, network):
    return sum(block.size for block in host.grants.owned(network, host.me))


async def test_all_that_a_leaving_host_owned_is_handed_on_and_confirmed():
    world = World(3)
    network = await blue(world)
    one, two, three = world.hosts
    before = free_at(two, network) + free_at(one, network)
    said = await hand_over(two)
    assert [(each.network, each.to) for each in said.handed_on] == [("blue", "host1")]
    assert said.unconfirmed == []
    assert free_at(two, network) == 0
    assert free_at(one, network) == before
    assert one.grants.quarantined(network) == []
    assert (await hand_over(two)).handed_on == []
    assert free_at(three, network) > 0


async def test_the_creator_leaves_to_a_successor_and_who_does_not_answer_is_named():
    world = World(3)
    network = await blue(world)
    one, two, three = world.hosts
    world.gossip = False
    said = await hand_over(one)
    assert {each.to for each in said.handed_on} <= {"host2", "host3"}
    assert said.unconfirmed, "nobody has heard of it"
    world.heal()
    assert free_at(two, network) + free_at(three, network) >= 254


async def test_a_leave_that_was_cut_short_is_no_less_careful_the_second_time():
    world = World(3)
    network = await blue(world)
    one, two, _ = world.hosts
    before, world.gossip = free_at(one, network) + free_at(two, network), False
    first = await hand_over(two)  # is on its disk, and nobody has heard of it
    assert first.unconfirmed == ["host1", "host3"]
    assert (await hand_over(two)).unconfirmed == first.unconfirmed
    world.heal()
    assert await hand_over(two) == type(first)([], [])
    assert free_at(one, network) == before


async def test_a_host_that_is_alone_or_whose_disk_is_full_keeps_what_it_has():
    alone = World(1)
    await blue(alone)
    assert await hand_over(alone.hosts[0]) == type(await hand_over(alone.hosts[0]))([], [])
    world = World(2)
    network = await blue(world)
    world.hosts[1].disk.full = True
    owned = free_at(world.hosts[1], network)
    with pytest.raises(Unavailable):
        await hand_over(world.hosts[1])
    assert free_at(world.hosts[1], network) == owned > 0


async def test_a_forgotten_hosts_blocks_go_to_the_nearest_ancestor_whoever_asks():
    world = World(3)
    network = await blue(world)
    one, two, three = world.hosts
    lost = free_at(two, network)
    fail(world, 1)
    before = free_at(one, network)
    member, blocks = await forget(three, ForgetRequest("host2", fenced=True))
    assert member.id == two.me
    assert [(each.network, each.to) for each in blocks] == [("blue", "host1")]
    await take_over_inherited_blocks(three)
    assert free_at(one, network) == before, "not the caller's to take"
    await take_over_inherited_blocks(one)
    await take_over_inherited_blocks(one)
    assert free_at(one, network) == before + lost
    assert three.grants.owned(network, two.me) == []
    assert three.grants.quarantined(network) == []
    assert (await forget(one, ForgetRequest(two.me.hex())))[
        0
    ].id == two.me  # a second time, by id, is no error


async def test_a_forgotten_host_that_returned_and_failed_again_can_be_forgotten_again():
    """Until then it counts as a failed member, for which every takeover waits."""
    world = World(2)
    network = await blue(world)
    one, two = world.hosts
    total = free_at(one, network) + free_at(two, network)
    fail(world, 1)
    await forget(one, ForgetRequest("host2", fenced=True))
    left = one.members[two.me].item(Rank.LEFT)
    later = Version(left.version.incarnation + 1, Rank.FAILED, left.version.writer)
    one.take(Item(Kind.MEMBER, two.me, later, left.body))
    await forget(one, ForgetRequest("host2"))
    assert one.members[two.me].state == "failed", "only --fenced says that the host is off"
    await forget(one, ForgetRequest("host2", fenced=True))
    assert one.members[two.me].state == "left"
    await take_over_inherited_blocks(one)
    assert free_at(one, network) == total


async def test_blocks_that_were_taken_over_go_back_once_the_forget_is_withdrawn():
    world = World(2)
    network = await blue(world)
    one, two = world.hosts
    before = free_at(one, network), free_at(two, network)
    record = Item(Kind.FORGOTTEN, two.me, Version(0, 1, b"t" * 16), Forgotten("host2", "thief"))
    one.take(record)
    await take_over_inherited_blocks(one)
    await return_inherited_blocks(one)
    assert free_at(one, network) == sum(before)
    assert len(one.grants.provisional) == 1
    one.node._membership_guard._withdraw_record(record, one.clock.now())
    one.gossip.pump()
    for _ in range(2):
        await return_inherited_blocks(one)
    assert (free_at(one, network), free_at(two, network)) == before
    assert ([*one.store.all(Kind.TAKEOVER)], one.grants.provisional) == ([], set())


async def test_heir_that_has_left_is_skipped():
    world = World(3)
    network = await blue(world)
    _, two, three = world.hosts
    await hand_over(two)  # to host1, which gave it: so host2 is the next in line for that part
    fail(world, 1, Rank.LEFT)
    fail(world, 0)
    _, blocks = await forget(three, ForgetRequest("host1", fenced=True))
    assert {(each.to, each.away) for each in blocks} == {("host3", "")}
    await take_over_inherited_blocks(three)
    assert free_at(three, network) == 256


async def test_its_endpoints_are_void_and_what_it_still_says_of_them_is_too():
    world = World(2)
    await blue(world)
    one, two = world.hosts
    made = (await attach(two, ask(name="web"))).id
    assert made in {item.id for item in one.store.live(Kind.ENDPOINT)}
    late = two.store.get(Kind.ENDPOINT, made)
    fail(world, 1)
    await forget(one, ForgetRequest("host2", fenced=True))
    assert [*one.store.live(Kind.ENDPOINT)] == []
    assert one.store.merge(msgspec.structs.replace(late, version=late.version._replace(counter=99))) == []


async def test_a_forgotten_host_counts_as_one_that_left_on_all_hosts():
    """Whoever is failed is waited for: it is probed, and stands among the members."""
    world = World(3)
    gone = fail(world, 1)
    await forget(world.hosts[0], ForgetRequest("host2", fenced=True))
    for host in (world.hosts[0], world.hosts[2]):
        assert host.store.get(Kind.MEMBER, gone.me).version.counter == Rank.LEFT


async def test_what_is_refused_names_the_reason_and_changes_nothing():
    world = World(3)
    await blue(world)
    one, *_ = world.hosts
    with pytest.raises(NotFound, match="nobody"):
        await forget(one, ForgetRequest("nobody", fenced=True))
    with pytest.raises(Conflict, match="itself"):
        await forget(one, ForgetRequest("host1", fenced=True))
    with pytest.raises(Conflict, match="host2 is alive"):
        await forget(one, ForgetRequest("host2", fenced=True))
    one.members[world.hosts[1].me].suspicion = Suspicion(1, 0.0, 1)
    with pytest.raises(Conflict, match="host2 is suspect"):
        await forget(one, ForgetRequest("host2", fenced=True))
    fail(world, 1)
    with pytest.raises(BadRequest) as caught:
        await forget(one, ForgetRequest("host2"))
    assert "--fenced" in caught.value.hint
    twin = MemberFacts("host3", bytes((192, 0, 2, 9)), 7947, b"t" * 16)
    one.knows(b"t" * 16, Rank.FAILED, twin)
    with pytest.raises(Conflict, match=rf"host3 matches 2 hosts: .*{'74' * 16} \(failed\)") as caught:
        await forget(one, ForgetRequest("host3", fenced=True))
    assert caught.value.hint.endswith(f": meshctl forget {'74' * 16} --fenced")
    with pytest.raises(NotFound):
        await forget(one, ForgetRequest(world.hosts[1].me.hex()[:3], fenced=True))
    assert one.forgotten == {}


@pytest.mark.parametrize("before", ["forgotten", "left"])
async def test_a_host_that_was_set_up_anew_is_forgotten_by_the_name_that_the_one_before_had(before):
    world = World(2)
    one, two = world.hosts
    if before == "forgotten":
        fail(world, 1)
        await forget(one, ForgetRequest("host2", fenced=True))
    else:
        one.knows(two.me, Rank.LEFT, two.members[two.me].facts)
    anew = MemberFacts("host2", two.members[two.me].facts.address, 7947, b"n" * 16)
    one.knows(b"n" * 16, Rank.FAILED, anew)
    member, _ = await forget(one, ForgetRequest("host2", fenced=True))
    assert member.id == b"n" * 16


async def test_the_beginning_of_an_id_as_members_shows_it_names_a_host():
    world = World(2)
    await blue(world)
    one, two = world.hosts
    fail(world, 1)
    await forget(one, ForgetRequest(two.me.hex()[:8], fenced=True))
    assert [*one.forgotten] == [two.me]


async def test_a_successor_that_was_cut_off_takes_over_once_it_has_heard_what_was_given_away_meanwhile():
    world = World(4)
    network = await blue(world)
    one, successors = world.hosts[0], world.hosts[0].grants.latest_subnet_grant(network)[1].successors
    successor = world.named(successors[0])
    taker = next(host for host in world.hosts[1:] if host.me not in successors)
    world.cut_off.add(successor.me)
    (given,) = (
        await grant_or_refuse(
            one.features.addresses.ctx, taker.me, BlockAsk(1, network, 4, exact=True, start=4)
        )
    ).grants
    fail(world, 0)
    record = Item(Kind.FORGOTTEN, one.me, Version(0, 1, taker.me), Forgotten("host1", "host3"))
    successor.take(record)
    successor.sees(taker, Rank.ALIVE)  # the partition ends, but they have not compared their records yet
    successor.node.anti_entropy.agreed_at = 0.0
    await take_over_inherited_blocks(successor)
    world.heal()
    successor.node.anti_entropy.agreed_at = successor.clock.now() + 1
    await take_over_inherited_blocks(successor)
    for host in (successor, taker):
        assert host.grants.quarantined(network) == []
        assert host.grants.owner_of(network, 4) == taker.me
        assert host.grants.owner_of(network, 9) == successor.me
    assert successor.grants.held(given.id)


async def test_a_host_that_must_not_allocate_takes_nothing_over():
    world = World(2)
    network = await blue(world)
    one, two = world.hosts
    record = Item(Kind.FORGOTTEN, two.me, Version(0, 1, one.me), Forgotten("host2", "host1"))
    one.take(record)
    owned = free_at(one, network)
    one.alarms.suspend_allocation("state lost")
    await take_over_inherited_blocks(one)
    assert free_at(one, network) == owned


async def made_alone(hosts):
    """Make a network on host1 before the others come."""
    world = World(hosts)
    world.down = {host.me for host in world.hosts[1:]}
    network = await blue(world)
    world.down.clear()
    world.heal()
    return world, network


async def test_a_network_that_was_made_by_a_lone_host_gets_its_successors_when_others_have_come():
    world, network = await made_alone(3)
    one, two, three = world.hosts
    assert one.grants.successors(network) == ()
    await grant_or_refuse(one.features.addresses.ctx, two.me, BlockAsk(1, network, 16, exact=False, start=0))
    await appoint_successors(
        two, two.features.networks.grant_requests
    )  # which does not own the network's first address
    assert one.grants.successors(network) == ()
    await appoint_successors(one, one.features.networks.grant_requests)
    await appoint_successors(one, one.features.networks.grant_requests)
    assert {*one.grants.successors(network)} == {two.me, three.me}
    (grant,) = (
        await grant_or_refuse(
            one.features.addresses.ctx, two.me, BlockAsk(1, network, 32, exact=False, start=0)
        )
    ).grants
    assert two.grants.held(grant.id)
    left = free_at(one, network)
    fail(world, 0)
    _, blocks = await forget(three, ForgetRequest("host1", fenced=True))
    successor = world.named(one.grants.successors(network)[0])
    assert {each.to for each in blocks} == {successor.name}
    assert blocks[0].block.startswith("10.1.0.0 to "), (
        "the grant that named the successors is no line of its own"
    )
    had = free_at(successor, network)
    for host in (two, three):
        await take_over_inherited_blocks(host)
    assert free_at(successor, network) == had + left
    assert successor.grants.quarantined(network) == []
    assert successor.grants.owner_of(network, 0) == successor.me, "which names successors from now on"


async def test_who_does_not_say_that_it_knows_what_was_given_is_no_successor():
    world, network = await made_alone(4)
    one = world.hosts[0]
    await grant_or_refuse(
        one.features.addresses.ctx, world.hosts[1].me, BlockAsk(1, network, 16, exact=False, start=0)
    )
    first = choose_successors(network, [host.me for host in world.hosts[1:]])
    deaf = world.named(first[0])
    world.cut_off.add(deaf.me)
    one.alive = lambda: sorted(host.me for host in world.hosts)  # it has not been noticed yet
    await appoint_successors(one, one.features.networks.grant_requests)
    assert deaf.me not in one.grants.successors(network)
    assert len(one.grants.successors(network)) == 2


async def test_nobody_is_named_while_space_is_given_away_that_the_successors_were_not_asked_about():
    world, network = await made_alone(3)
    one, two, _ = world.hosts
    ask_successors = one.asks.held_by

    async def meanwhile(asked, within_s):
        await grant_or_refuse(
            one.features.addresses.ctx, two.me, BlockAsk(1, network, 16, exact=False, start=0)
        )
        return await ask_successors(asked, within_s)

    one.asks.held_by = meanwhile
    await appoint_successors(one, one.features.networks.grant_requests)
    assert one.grants.successors(network) == ()
    one.asks.held_by = ask_successors
    await appoint_successors(one, one.features.networks.grant_requests)
    assert len(one.grants.successors(network)) == 2


async def test_a_host_that_must_not_allocate_names_nobody():
    world, network = await made_alone(2)
    one = world.hosts[0]
    one.alarms.suspend_allocation("state lost")
    await appoint_successors(one, one.features.networks.grant_requests)
    assert one.grants.successors(network) == ()


async def test_a_host_that_was_forgotten_ends_once_it_has_learnt_all_and_taken_down_what_it_had(
    cluster, monkeypatch, autojump_clock
):
    steps, synced = [], trio.current_time() + 3

    async def settled():
        steps.append(("taken down", trio.current_time() >= synced))

    monkeypatch.setattr(cluster.node, "in_sync", lambda now: now >= synced)
    monkeypatch.setattr(cluster.node, "leave", lambda now: steps.append(("left", True)))
    cluster.reconciler.settled = settled
    await stop_after_removal(cluster, cluster.features.endpoints.adoption, Forgotten("h", "p", 0))
    assert steps == [("taken down", True), ("left", True)]
    assert cluster.left.is_set()
    assert "its addresses now belong to other hosts" in cluster.alarms.allocation_stop_reason


async def test_a_host_that_hears_that_it_was_forgotten_does_not_write_its_endpoints_anew(cluster):
    endpoint = Endpoint(b"n" * 16, ME, "web", 5, (bytes((10, 1, 0, 5)),), b"\2" + bytes(5), "eth0")
    version, plugged = Version(1, 0, ME), Attachment("b", 7, "", "eth0", "mh1", "mp1")
    written = Item(
        Kind.ENDPOINT, b"e" * 16, version, endpoint, origin=ME, seq=cluster.writer.next_endpoint_sequence()
    )
    await cluster.writer.commit([written, Item(Kind.ATTACHMENT, written.id, version, plugged)])
    gone = Item(Kind.FORGOTTEN, ME, Version(0, 1, PEER), Forgotten("h", "p", 0))
    cluster.node.records.accept(gone, PEER, cluster.clock.now())
    for later in (0, 1):
        cluster.node.tick(cluster.clock.now() + later)
    cluster.gossip.pump()
    assert (dict(cluster.endpoints), cluster.features.endpoints.voided.records) == ({}, {})


async def leaving():
    """The second of two hosts, with an endpoint, and the steps that it takes besides writing."""
    world, steps = World(2), []
    await blue(world)
    host = world.hosts[1]
    await attach(host, ask())
    host.alarms.suspend_allocation = lambda why: steps.append(("stop", "leaving", len(host.endpoints)))
    host.alarms.resume_allocation = lambda: steps.append(("resume", "leaving"))
    pump = host.gossip.pump
    host.node.leave = lambda now: steps.append("leave")
    host.gossip.pump = lambda: steps.append("pump") if steps[-1:] == ["leave"] else pump()
    host.left = SimpleNamespace(set=lambda: steps.append("end"))
    return host, steps


async def test_a_leaving_host_stops_allocating_releases_hands_on_says_good_bye_and_ends():
    host, steps = await leaving()
    before(
        host.asks,
        "held_by",
        lambda: steps.append(("confirm", len(host.endpoints), host.locks.network_create_lock.locked())),
    )
    assert await leave(host, host.features.endpoints.ctx, host.features.hosts.heirs) == Farewell(
        [Handed("blue", "10.1.0.128 to 10.1.0.255", "host1")], []
    )
    assert steps == [("stop", "leaving", 1), ("confirm", 0, True), "leave", "pump", "end"]


@pytest.mark.parametrize(("patience_s", "ended_s"), [(99, 30), (7, 7)])
async def test_a_leave_that_is_held_up_for_half_a_minute_or_given_up_changes_nothing(
    autojump_clock, patience_s, ended_s
):
    host, steps = await leaving()
    with (
        host.locks.attaching(b"n" * 16, "blue", b"e" * 16),
        trio.move_on_after(patience_s),
        suppress(Unavailable),
    ):
        await leave(host, host.features.endpoints.ctx, host.features.hosts.heirs)
    assert (steps[1:], len(host.endpoints), trio.current_time()) == ([("resume", "leaving")], 1, ended_s)


@pytest.mark.parametrize(("in_sync", "ended_s", "compared"), [(True, 0, [(None, None)]), (False, 30, [])])
async def test_a_forgotten_host_clears_its_kernel_only_in_sync_and_ends_either_way(
    autojump_clock, in_sync, ended_s, compared
):
    host, steps = await leaving()
    host.node.in_sync, host.reconciler.told = lambda now: in_sync, []
    await stop_after_removal(host, host.features.endpoints.adoption, Forgotten("host2", "host1"))
    assert (trio.current_time(), host.reconciler.told, steps) == (ended_s, compared, ["leave", "pump", "end"])


@pytest.mark.parametrize(("signature", "how"), [(b"", "forgotten"), (b"s", "expelled")])
def test_a_host_is_told_how_where_and_when_it_was_given_up(signature, how):
    said = removal_message(Forgotten("host2", "host1", 1_700_000_000_999, len(signature), signature))
    assert said.startswith(f"this host was {how} on host1 at 2023-11-14 22:13:20 UTC:")


@pytest.mark.parametrize("how", ["leaves", "is forgotten"])
async def test_a_creators_single_addresses_go_to_its_successor_too_and_are_not_listed(how):
    one, two = (world := World(2)).hosts
    network = (await create_network(one, NetworkRequest("blue", subnets=["10.1.0.0/24", "fd00:1::/64"]))).id
    own = (await create_network(two, NetworkRequest("red", subnets=["10.2.0.0/24", "fd00:2::/64"]))).id
    if how == "leaves":
        handed = (await hand_over(one)).handed_on
    else:
        fail(world, 0)
        await forget(two, ForgetRequest("host1", fenced=True))
        await take_over_inherited_blocks(two)
        _, handed = await forget(two, ForgetRequest("host1"))
    assert sorted(each.network for each in handed) == ["blue", "red"]
    assert free_at(two, pseudo_network_id(network)) > 0 == free_at(two, pseudo_network_id(own))


async def test_neighbouring_blocks_are_one_line_and_one_address_is_no_range():
    world, network = await made_alone(2)
    one, two = world.hosts
    for start, size in ((8, 4), (12, 2), (20, 1)):
        await grant_or_refuse(
            one.features.addresses.ctx, two.me, BlockAsk(1, network, size, exact=True, start=start)
        )
    assert [each.block for each in (await hand_over(two)).handed_on] == [
        "10.1.0.8 to 10.1.0.13",
        "10.1.0.20",
    ]


async def test_blocks_of_a_network_that_is_not_understood_here_are_shown_by_id_and_size():
    world = World(2)
    network, two = await blue(world), world.hosts[1]
    size = free_at(two, network)
    after(two.writer, "commit", lambda: two.networks.pop(network))
    assert (await hand_over(two)).handed_on == [Handed(network.hex(), f"{size} addresses", "host1")]


async def test_blocks_wait_for_their_successor_which_takes_them_in_one_write():
    one, _, three = (world := World(3)).hosts
    await blue(world)
    fail(world, 1)
    _, due = await forget(three, ForgetRequest("host2", fenced=True))
    one.disk.batches.clear()
    for _ in range(2):
        await take_over_inherited_blocks(one)
    assert (await forget(one, ForgetRequest("host2")))[1] == due
    assert len(one.disk.batches) == 1


async def test_a_failed_successor_is_said_to_be_away():
    world = World(3)
    await blue(world)
    for number in (0, 1):
        fail(world, number)
    _, (block,) = await forget(world.hosts[2], ForgetRequest("host2", fenced=True))
    assert (block.to, block.away) == ("host1", "failed")


def test_a_name_of_a_living_host_and_of_one_that_left_means_neither():
    one, two = World(2).hosts
    one.knows(b"n" * 16, Rank.LEFT, one.members[two.me].facts)
    with pytest.raises(Conflict, match="host2 matches 2 hosts") as caught:
        find_member(one, "host2")
    assert caught.value.hint == "specify the host by id"


async def test_successors_confirm_all_grants_bit_by_bit_and_count_before_the_record_is_written(monkeypatch):
    monkeypatch.setattr("meshd.features.hosts.succession.GRANTS_ASKED", 2)
    world, network = await made_alone(2)
    (one, two), steps = world.hosts, []
    for start in (8, 16):
        await grant_or_refuse(
            one.features.addresses.ctx, two.me, BlockAsk(1, network, 4, exact=True, start=start)
        )
    known = [*one.grants.uncontested_grants(network)]

    async def held_by(asked, within_s):
        steps.append([item.id for item in asked[two.me]])
        return []

    one.asks.held_by = held_by
    before(one.writer, "commit", lambda: steps.append(one.grants.successors(network)))
    await appoint_successors(one, one.features.networks.grant_requests)
    assert steps == [known[:2], known[2:], (two.me,)]
    assert two.grants.successors(network) == (two.me,)


async def test_a_host_that_must_stop_allocating_while_it_asks_names_nobody():
    world, network = await made_alone(2)
    one = world.hosts[0]
    before(one.asks, "held_by", lambda: one.alarms.suspend_allocation("state lost"))
    await appoint_successors(one, one.features.networks.grant_requests)
    assert one.grants.successors(network) == ()


async def test_a_leaving_host_asks_only_others_and_only_about_what_it_hands_on():
    world, network = await made_alone(3)
    (one, two, three), asked = world.hosts, []
    await grant_or_refuse(one.features.addresses.ctx, two.me, BlockAsk(1, network, 4, exact=True, start=8))

    async def held_by(grants, within_s):
        asked.append(({*grants}, {item.id for items in grants.values() for item in items}, within_s))
        return []

    one.asks.held_by = three.asks.held_by = held_by
    three.disk.full = True  # it owns nothing, so it has nothing to write
    for host in (three, one):
        await hand_over(host)
    nothing, (hosts, grants, _) = asked
    assert nothing == (set(), set(), 5)
    assert (one.me in hosts, grants) == (False, {item.id for item in one.disk.batches[-1]})


async def test_single_addresses_of_each_network_and_added_subnets_are_handed_on():
    one, two = (world := World(2)).hosts
    made = [await blue(world), (await create_network(one, NetworkRequest("red", subnets=["10.2.0.0/24"]))).id]
    await update_network(one, "red", NetworkUpdate(("10.3.0.0/24",)))
    handed = (await hand_over(one)).handed_on
    assert sorted(each.block for each in handed) == [f"10.{n}.0.0 to 10.{n}.0.127" for n in (1, 2, 3)]
    assert all(free_at(two, pseudo_network_id(network)) for network in made)


async def test_only_those_in_line_are_asked_and_a_second_leave_asks_the_same_of_all_networks():
    one, *others = World(7).hosts
    made = [(await create_network(one, NetworkRequest(name))).id for name in ("blue", "red")]
    in_line = {one.me, *(host for network in made for host in one.grants.successors(network))}
    leaver, asked = next(host for host in others if host.me not in in_line), []

    async def held_by(grants, within_s):
        asked.append(grants)
        return sorted(grants, key=one.host_name, reverse=True)

    leaver.asks.held_by = held_by
    for _ in range(2):
        assert (await hand_over(leaver)).unconfirmed == sorted(map(one.host_name, in_line))
    assert asked[0] == asked[1]


async def test_a_successor_takes_over_from_all_forgotten_hosts():
    one, *others = (world := World(3)).hosts
    network, ids = await blue(world), sorted(host.me for host in others)
    for number in (1, 2):
        fail(world, number)
    for id_ in reversed(ids):
        await forget(one, ForgetRequest(id_.hex(), fenced=True))
    await take_over_inherited_blocks(one)
    assert free_at(one, network) == 256


async def test_successors_are_named_for_each_network():
    one, two = (world := World(2)).hosts
    world.cut_off.add(two.me)
    made = [(await create_network(one, NetworkRequest(name))).id for name in ("blue", "red")]
    world.heal()
    await appoint_successors(one, one.features.networks.grant_requests)
    assert [*map(one.grants.successors, made)] == [(two.me,)] * 2


def test_hosts_of_one_name_are_listed_by_id():
    (one,), ids = World().hosts, [bytes([number]) * 16 for number in range(5)]
    for id_ in reversed(ids):
        one.knows(id_, Rank.FAILED, MemberFacts("web", bytes(4), 7947, id_))
    with pytest.raises(Conflict, match=".*".join(id_.hex() for id_ in ids)):
        find_member(one, "web")


async def test_a_suspect_host_is_neither_named_a_successor_nor_handed_anything():
    world, network = await made_alone(3)
    one, two, three = world.hosts
    one.members[two.me].suspicion = Suspicion(1, 0.0, 1)
    await appoint_successors(one, one.features.networks.grant_requests)
    assert one.grants.successors(network) == (three.me,)
    one.members[two.me].suspicion, one.members[three.me].suspicion = None, Suspicion(1, 0.0, 1)
    assert {each.to for each in (await hand_over(one)).handed_on} == {"host2"}


async def test_a_leaving_host_releases_all_its_endpoints_its_own_too():
    host, _ = await leaving()
    await create_network(host, NetworkRequest("red", host_access=True))
    await create_network(host, NetworkRequest("own", "bridge"))
    for name in ("red", "own"):
        await attach(host, ask(network=name, ifname=name))
    await leave(host, host.features.endpoints.ctx, host.features.hosts.heirs)
    assert host.endpoints == host.kernel.links == {}


async def test_nothing_is_taken_over_from_a_host_that_only_left():
    world = World(2)
    network = await blue(world)
    fail(world, 1, Rank.LEFT)
    await take_over_inherited_blocks(world.hosts[0])
    assert free_at(world.hosts[0], network) == 128
