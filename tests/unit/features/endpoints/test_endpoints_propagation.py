"""Waiting until an endpoint reaches all others: whom, how long, and what a host answers. Fake is what tests/support/world.py says;
messages go by a list."""

import weakref

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.propagation import WAIT_S, PropagationAckTracker, unreachable_hosts
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.messages import News, RowsAsk, RowsTold
from meshd.model import Kind, Rank
from tests.support.cluster import BOOT
from tests.support.world import World, attach


def ask(cookie, **more):
    return AttachRequest("blue", Netns(cookie, BOOT), **more)


@pytest.fixture
async def world():
    """Three hosts, an overlay; the first two have an endpoint on it. What the first sends is in ``said``."""
    world = World(3)
    await create_network(world.hosts[0], NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    world.found = [await attach(host, ask(cookie=n + 1)) for n, host in enumerate(world.hosts[:2])]
    world.said = []
    for host in world.hosts:
        host.peers.send = lambda to, messages: world.said.append((to, messages))
    return world


def item_of(world):
    return world.hosts[0].store.get(Kind.ENDPOINT, world.found[0].id)


async def waited(reach, endpoint):
    before = trio.current_time()
    return await reach.wait(endpoint), trio.current_time() - before


async def test_the_hosts_on_the_network_are_asked_and_the_last_word_ends_the_wait(world, autojump_clock):
    one, two, _ = world.hosts
    reach, item = PropagationAckTracker(one), item_of(world)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def answers():
            await trio.sleep(0.01)
            reach.handle_ack(two.me, RowsTold(item.id, item.seq + 1))  # of another write of it
            reach.handle_ack(b"?" * 16, RowsTold(item.id, item.seq))
            await trio.sleep(0.01)
            reach.handle_ack(two.me, RowsTold(item.id, item.seq))

        silent, took = await waited(reach, item.id)
    assert silent == []
    assert took == pytest.approx(0.02)
    assert world.said == [(two.me, [News((item,)), RowsAsk(item.id, item.seq)])]


async def test_who_is_silent_is_asked_again_and_named_in_the_end(world, autojump_clock):
    one, two, _ = world.hosts
    silent, took = await waited(PropagationAckTracker(one), world.found[0].id)
    assert silent == [two.me]
    assert took == pytest.approx(WAIT_S)
    assert {to for to, _ in world.said} == {two.me}
    assert len(world.said) > 3


async def test_the_wait_goes_on_while_hosts_keep_answering(nursery, autojump_clock):
    one, *others = (world := World(5)).hosts
    await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    found, *_ = [await attach(host, ask(cookie=n + 1)) for n, host in enumerate(world.hosts)]
    reach, item = PropagationAckTracker(one), one.store.get(Kind.ENDPOINT, found.id)
    one.peers.send = lambda to, messages: None

    @nursery.start_soon
    async def answers():
        for host in others[:-1]:
            await trio.sleep(0.8 * WAIT_S)
            reach.handle_ack(host.me, RowsTold(item.id, item.seq))

    assert await reach.wait(found.id) == [others[-1].me]


async def test_the_loop_goes_on_while_many_hosts_are_asked(autojump_clock):
    one, *others = (world := World(8)).hosts
    await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    found, *_ = [await attach(host, ask(cookie=n + 1)) for n, host in enumerate(world.hosts)]
    turns = []
    one.peers.send = lambda to, messages: turns.append(to)

    async def somebody_else():
        while True:
            await trio.lowlevel.checkpoint()
            turns.append(None)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(somebody_else)
        nursery.start_soon(PropagationAckTracker(one).wait, found.id)
        while len({*turns} - {None}) < len(others):
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    asked = [place for place, to in enumerate(turns) if to]
    assert asked[-1] - asked[0] > len(others)


async def test_two_that_wait_for_one_endpoint_are_both_told(world, autojump_clock):
    one, two, _ = world.hosts
    reach, item, took = PropagationAckTracker(one), item_of(world), []

    async def waits():
        took.append(await waited(reach, item.id))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(waits)
        nursery.start_soon(waits)
        await trio.sleep(0.01)
        reach.handle_ack(two.me, RowsTold(item.id, item.seq))
    assert took == [([], pytest.approx(0.01))] * 2


async def test_hosts_on_an_overlay_whose_daemon_is_not_there_are_named(world):
    one, two, three = world.hosts
    endpoint = world.found[0].id
    assert unreachable_hosts(one, endpoint) == []
    for gone in (two, three):
        one.sees(gone, Rank.FAILED)
    assert unreachable_hosts(one, endpoint) == [two.me]
    facts = one.members[two.me].facts
    one.knows(b"n" * 16, Rank.ALIVE, facts)
    assert unreachable_hosts(one, endpoint) == [], "set up anew"


async def test_nobody_is_waited_for_who_is_down_or_not_on_the_network(world, autojump_clock):
    one, two, _ = world.hosts
    world.down.add(two.me)
    assert await waited(PropagationAckTracker(one), world.found[0].id) == ([], pytest.approx(0))
    assert world.said == []


async def test_a_bridge_networks_endpoint_is_waited_for_until_its_port_passes_frames(world, autojump_clock):
    one = world.hosts[0]
    network = await create_network(one, NetworkRequest("local", driver="bridge"))
    found = await attach(one, AttachRequest("local", Netns(9, BOOT)))
    one.kernel.slow = 3
    assert (await PropagationAckTracker(one).wait(found.id)) == []
    assert one.kernel.looked == [(found.attachment.host_if, names.bridge(network.id))] * 4
    assert world.said == []


async def test_a_port_that_passes_nothing_is_waited_for_no_longer_and_looked_at_ever_less(
    world, autojump_clock
):
    one = world.hosts[0]
    world.down.add(world.hosts[1].me)
    one.kernel.slow = 1_000_000
    assert await waited(PropagationAckTracker(one), world.found[0].id) == ([], pytest.approx(WAIT_S))
    assert len(one.kernel.looked) < 10


async def test_another_hosts_endpoint_is_not_waited_for(world, autojump_clock):
    with pytest.raises(Conflict, match=r"is on host host2$"):
        await PropagationAckTracker(world.hosts[0]).wait(world.found[1].id)


async def test_a_host_answers_once_its_kernel_has_what_was_asked_about_and_not_about_what_is_not_there(
    world, autojump_clock
):
    one, two, _ = world.hosts
    reach, item = PropagationAckTracker(two), item_of(world)
    settled = two.reconciler.settles
    await reach.handle_ack_request(one.me, RowsAsk(item.id, item.seq))
    assert two.reconciler.settles == settled + 1
    assert world.said == [(one.me, [RowsTold(item.id, item.seq)])]
    world.said.clear()
    for peer, endpoint, seq in (
        (two.me, item.id, item.seq),
        (one.me, item.id, item.seq + 1),
        (one.me, b"?" * 16, 1),
    ):
        await reach.handle_ack_request(peer, RowsAsk(endpoint, seq))
    await detach(one.features.endpoints.ctx, item.id)
    await reach.handle_ack_request(one.me, RowsAsk(item.id, item.seq))
    assert world.said == []


async def test_a_host_that_has_answered_is_not_asked_again_and_the_other_every_tenth_of_a_second(
    world, autojump_clock
):
    one, two, three = world.hosts
    await attach(three, ask(3))
    reach, item, asked = PropagationAckTracker(one), item_of(world), {two.me: [], three.me: []}

    def send(to, messages):
        asked[to].append(round(trio.current_time(), 3))
        assert len(asked[to]) < 9
        if to == two.me:
            reach.handle_ack(to, RowsTold(item.id, item.seq))

    one.peers.send = send
    assert await waited(reach, item.id) == ([three.me], 0.5)
    assert (asked[two.me], asked[three.me][:5]) == ([0], [0, 0.1, 0.2, 0.3, 0.4])


async def test_nobody_is_away_who_is_no_member_or_where_the_network_is_the_lan(world):
    one, two, _ = world.hosts
    found, was = world.found[0], one.members.pop(two.me)
    assert unreachable_hosts(one, found.id) == []
    one.knows(two.me, Rank.FAILED, was.facts)
    one.networks[found.network.id] = replace(found.network.body, driver="macvlan")
    assert unreachable_hosts(one, found.id) == []


async def test_a_tombstone_is_not_said_to_be_in_the_kernel(world):
    one, two, _ = world.hosts
    await detach(one.features.endpoints.ctx, world.found[0].id)
    await PropagationAckTracker(two).handle_ack_request(
        one.me, RowsAsk(world.found[0].id, item_of(world).seq)
    )
    assert world.said == []


async def test_nothing_is_kept_of_a_wait_that_has_ended(world, autojump_clock):
    class Id(bytearray):
        """An id that can be weakly referenced."""

        def __hash__(self):
            return hash(bytes(self))

    world.down.add(world.hosts[1].me)
    reach, id_ = PropagationAckTracker(world.hosts[0]), Id(world.found[0].id)
    kept = weakref.ref(id_)
    await reach.wait(id_)
    del id_
    assert kept() is None


async def test_silent_hosts_and_those_that_are_away_are_named_in_the_order_of_their_ids(autojump_clock):
    one, *others = World(7).hosts
    await create_network(one, NetworkRequest("blue"))
    found, *_ = [await attach(host, ask(1)) for host in (one, *others)]
    one.peers.send, ids = lambda to, messages: None, sorted(host.me for host in others)
    assert await PropagationAckTracker(one).wait(found.id) == ids
    for id_ in ids:
        one.knows(id_, Rank.FAILED, one.members[id_].facts)
    assert unreachable_hosts(one, found.id) == ids
