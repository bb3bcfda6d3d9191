"""Confirmers of hand-ons: how a daemon asks, waits and answers. Fake is what tests/support/world.py says; in the second half a
real Cluster with a real disk, whose messages are looked at."""

from itertools import pairwise

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshd.config import HOLD_RETRY_S
from meshd.core.node import Received
from meshd.core.node.sync_status import ROLLED_BACK
from meshd.core.state.addresses.grants import grant_id, grant_item
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.addresses import answers
from meshd.features.addresses.answers import grant_or_refuse
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.health import health
from meshd.features.networks.networks import create_network
from meshd.messages import BlockAnswer, BlockAsk, Held, Hold, News
from meshd.model import NO_PARENT, Grant, Item, Kind, Network, Released, Subnet, Version
from tests.support.cluster import BOOT
from tests.support.single import FACTS, ME, OTHER, PEER, cluster
from tests.support.world import World, attach

__all__ = ["FACTS", "cluster"]


def ask(cookie=7, **more):
    return AttachRequest("blue", Netns(cookie, BOOT), **more)


async def made(world, successors_down=()):
    network = await create_network(world.hosts[0], NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    successors = world.hosts[0].grants.last_root(network.id)[1].successors
    return network, [world.named(successor) for successor in successors]


async def test_an_address_moves_among_all_hosts_by_way_of_its_blocks_owner():
    world = World(4)
    network, _ = await made(world)
    owner = next(host for host in world.hosts if host.grants.owner_of(network.id, 200) == host.me)
    others = [host for host in world.hosts if host is not owner]
    for number, (here, to) in enumerate(pairwise([owner, *others * 4])):
        found = await attach(to, ask(cookie=number + 1, ips=("10.1.0.200",)))
        depth = to.grants.block_of(network.id, 200)[1].depth
        assert depth <= 2, (number, here.name, to.name)
        await detach(to.features.endpoints.ctx, found.id)
    asked = {of for host in world.hosts for of, index in host.asked if index == 200}
    assert owner.me in asked


async def test_an_owner_that_has_not_heard_that_it_got_an_address_back_is_told_by_who_asks():
    world = World(6)
    network, _ = await made(world)
    owner = next(host for host in world.hosts if host.grants.owner_of(network.id, 200) == host.me)
    others = [host for host in world.hosts if host is not owner]
    most = 0
    for cookie, to in enumerate(others * 4, 1):
        to.asked.clear()
        world.gossip = False
        found = await attach(to, ask(cookie=cookie, ips=("10.1.0.200",)))
        most = max(most, len(to.asked))
        await detach(to.features.endpoints.ctx, found.id)
        world.heal()
    assert most > 1, "no address was ever given back"


async def test_space_whose_confirmer_is_away_is_not_used_and_the_confirmer_is_named():
    world = World(4, features=())
    _, successors = await made(world)
    taker = next(host for host in world.hosts[1:] if host not in successors)
    world.down.add(successors[0].me)
    with pytest.raises(Unavailable) as caught:
        await attach(taker, ask(ips=("10.1.0.5",)))
    assert caught.value.what == (
        f"10.1.0.5 of network blue was transferred to this host but cannot be used yet: {successors[0].name}, which may "
        "inherit it, must first store the grant on disk, because a member runs an earlier version of meshd"
    )
    assert caught.value.hint.startswith(f"bring {successors[0].name} back")
    assert not taker.endpoints
    assert (await attach(taker, ask())).endpoint.index != 5, "what it was dealt before is used all the while"
    world.down.clear()
    assert (await attach(taker, ask(cookie=8, ips=("10.1.0.5",)))).endpoint.index == 5


async def test_a_host_whose_only_space_is_not_confirmed_says_so():
    world = World(4, features=())
    _, successors = await made(world)
    taker = next(host for host in world.hosts[1:] if host not in successors)
    taker.grants.confirmed.clear()
    world.down.add(successors[1].me)
    with pytest.raises(Unavailable, match=f"cannot be used yet: {successors[1].name}"):
        await attach(taker, ask())


NET = b"N" * 16
GENESIS = Grant(NET, 0, 16, OTHER, OTHER, NO_PARENT, (PEER,))
MINE = Grant(NET, 8, 4, ME, OTHER, grant_id(GENESIS))
TWICE = Grant(NET, 10, 4, PEER, OTHER, grant_id(GENESIS))


@pytest.fixture
def said(cluster):
    """What the cluster sends."""
    heard = []
    cluster.peers.send = lambda to, messages: heard.append((to, list(messages)))
    cluster.alive = lambda: [ME, OTHER, PEER]
    return heard


def told(cluster, *grants):
    for grant in grants:
        cluster.node.take_fetched(grant_item(grant), OTHER, cluster.clock.now())
        cluster.gossip.pump()


async def answered(cluster):
    """Wait for the disk, which is a real one, and for what waited for it."""
    await trio.testing.wait_all_tasks_blocked()
    await cluster.disk.flush()
    await trio.testing.wait_all_tasks_blocked()


async def test_confirmers_are_asked_again_until_they_speak_and_what_they_said_survives_a_restart(
    cluster, said, nursery, autojump_clock
):
    nursery.start_soon(cluster.features.addresses.confirmations.run, cluster)
    told(cluster, GENESIS, MINE)
    await trio.sleep(1.2)
    key = grant_id(MINE)
    assert said[:2] == [(PEER, [News((grant_item(MINE),)), Hold((key,))])] * 2
    assert not cluster.grants.valid(key)
    assert await cluster.features.addresses.confirmations.settled(cluster, [key]) == {PEER}
    cluster.on_event(Received(PEER, Held((key,))))
    assert await cluster.features.addresses.confirmations.settled(cluster, [key]) == set()
    assert cluster.grants.valid(key)
    before = len(said)
    await trio.sleep(5)
    assert len(said) == before, "nothing is asked any more"
    await answered(cluster)
    assert Kind.CONFIRMED in {entry.kind for entry in cluster.journal.load()}


async def test_a_grant_of_nobody_s_that_this_host_relies_on_is_asked_about_too(
    cluster, said, nursery, autojump_clock
):
    """By such a one the addresses of an index are given out one by one."""
    apart = Grant(NET, 9, 1, pseudo_network_id(NET), OTHER, grant_id(GENESIS))
    nursery.start_soon(cluster.features.addresses.confirmations.run, cluster)
    told(cluster, GENESIS, apart)
    await trio.sleep(2 * HOLD_RETRY_S)
    assert said == [], "nobody relies on it yet"
    assert await cluster.features.addresses.confirmations.settled(cluster, [grant_id(apart)]) == {PEER}
    assert {to for to, (_, ask) in said if ask == Hold((grant_id(apart),))} == {PEER}


async def test_who_waits_for_two_grants_goes_on_once_both_are_confirmed(
    cluster, said, nursery, autojump_clock, monkeypatch
):
    grants = MINE, Grant(NET, 4, 4, ME, OTHER, grant_id(GENESIS))
    keys = [*map(grant_id, grants)]

    async def written(*_):  # at once: virtual time passes while a real disk writes
        await trio.lowlevel.checkpoint()

    async def speak():
        for key in keys:
            await trio.sleep(0.4)
            cluster.on_event(Received(PEER, Held((key,))))

    nursery.start_soon(cluster.features.addresses.confirmations.run, cluster)
    told(cluster, GENESIS, *grants)
    monkeypatch.setattr(cluster.writer, "commit", written)
    nursery.start_soon(speak)
    assert await cluster.features.addresses.confirmations.settled(cluster, keys) == set()
    assert all(map(cluster.grants.valid, keys))


async def test_a_confirmer_s_word_that_comes_while_the_disk_writes_is_not_waited_for_again(
    cluster, said, nursery, autojump_clock, monkeypatch
):
    first, second = MINE, Grant(NET, 4, 4, ME, OTHER, grant_id(GENESIS))
    writing, written = trio.Event(), trio.Event()

    async def slowly(*_):
        writing.set()
        await written.wait()

    nursery.start_soon(cluster.features.addresses.confirmations.run, cluster)
    told(cluster, GENESIS, first, second)
    monkeypatch.setattr(cluster.writer, "commit", slowly)
    cluster.on_event(Received(PEER, Held((grant_id(first),))))
    await writing.wait()
    cluster.on_event(Received(PEER, Held((grant_id(second),))))
    await trio.testing.wait_all_tasks_blocked()
    written.set()
    await trio.sleep(HOLD_RETRY_S / 2)
    assert cluster.grants.valid(grant_id(second))


async def test_a_confirmer_answers_once_the_grant_is_on_its_disk_and_only_what_it_can_vouch_for(
    cluster, said, autojump_clock
):
    written = []
    commit = cluster.disk.commit

    async def watched(entries, *more):
        await commit(entries, *more)
        written.append(len(said))

    cluster.disk.commit = watched
    key = grant_id(MINE)
    told(cluster, GENESIS, MINE)
    cluster.on_event(Received(PEER, Hold((key, b"?" * 16))))
    await answered(cluster)
    assert said == [(PEER, [Held((key,))])]
    assert written[0] == 0, "on disk before it was said"
    told(cluster, TWICE)
    cluster.on_event(Received(PEER, Hold((key,))))
    await answered(cluster)
    assert len(said) == 1


async def test_with_an_address_goes_who_had_it_last(cluster, said, monkeypatch):
    """Else who attaches it next, and missed that, could write an endpoint older than its own tombstone."""
    ended = [
        Item(Kind.ENDPOINT, bytes([n]) * 16, Version(9, 1, ME), Released(NET, n), dead=True, origin=ME, seq=n)
        for n in (10, 11)
    ]
    await cluster.writer.commit(ended)
    answer = BlockAnswer(7, (grant_item(Grant(NET, 10, 1, PEER, ME, grant_id(MINE))),))

    async def give(*_):
        return answer

    monkeypatch.setattr(answers, "grant_or_refuse", give)
    await answers.answer(cluster.features.addresses.ctx, PEER, BlockAsk(7, NET, 1, exact=True, start=10))
    assert said == [(PEER, [News((ended[0],)), answer])]


async def test_with_a_confirmer_s_word_goes_who_was_named_a_successor_since(cluster, said, autojump_clock):
    """Else space could be used that a successor, whom its holder has not heard of, does not know to be given away."""
    named = Grant(NET, 0, 1, OTHER, OTHER, grant_id(GENESIS), (b"h" * 16,))
    told(cluster, GENESIS, MINE, named)
    cluster.on_event(Received(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == [(PEER, [News((grant_item(named),)), Held((grant_id(MINE),))])]


async def test_hosts_are_asked_whether_they_hold_grants_again_only_when_one_has_said_so_or_after_a_while(
    cluster, said, nursery, autojump_clock
):
    silent = []

    async def ask(within_s):
        silent.append(
            await cluster.features.networks.grant_requests.held_by(
                {PEER: [grant_item(MINE), grant_item(GENESIS)]}, within_s
            )
        )

    question = (
        PEER,
        [News((grant_item(MINE),)), News((grant_item(GENESIS),)), Hold((grant_id(MINE), grant_id(GENESIS)))],
    )
    nursery.start_soon(ask, 0.4)
    await trio.sleep(0.1)
    cluster.on_event(Received(PEER, Held((b"?" * 16,))))  # the answer to another question
    await trio.sleep(0.1)
    assert said == [question]
    cluster.on_event(Received(PEER, Held((grant_id(MINE),))))
    await trio.sleep(0.1)
    assert said == [question, (PEER, [News((grant_item(GENESIS),)), Hold((grant_id(GENESIS),))])]
    await trio.sleep(0.2)
    assert silent == [[PEER]]
    nursery.start_soon(ask, 0.4)
    nursery.start_soon(ask, 0.4)
    await trio.sleep(0.1)
    cluster.on_event(Received(PEER, Held((grant_id(MINE), grant_id(GENESIS)))))
    await trio.sleep(0.1)
    assert silent == [[PEER], [], []]


async def test_a_grant_that_comes_while_the_disk_writes_is_not_vouched_for(cluster, said, autojump_clock):
    commit = cluster.disk.commit

    async def slow(entries, *more):
        await commit(entries, *more)
        cluster.disk.commit = commit
        told(cluster, GENESIS, MINE)

    cluster.disk.commit = slow
    cluster.on_event(Received(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == []
    cluster.on_event(Received(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == [(PEER, [Held((grant_id(MINE),))])]


async def test_a_confirmer_whose_disk_refuses_says_nothing_neither_to_who_asks_nor_in_its_log(
    cluster, said, autojump_clock
):
    async def refuse(entries, *more):
        raise Unavailable("the state could not be written to disk")

    told(cluster, GENESIS, MINE)
    cluster.disk.commit = refuse
    with capture_logs() as logged:
        cluster.on_event(Received(PEER, Hold((grant_id(MINE),))))
        await trio.testing.wait_all_tasks_blocked()
    assert said == []
    assert logged == []


async def test_a_host_that_learns_while_it_waits_that_its_state_was_lost_gives_no_address():
    """Neither to an endpoint of its own nor to another host: what it thinks free may be somebody's."""
    world = World(4)
    network, successors = await made(world)
    giver = next(host for host in world.hosts[1:] if host not in successors)
    giver.grants.confirmed.clear()
    (block,) = giver.grants.owned(network.id, giver.me)
    confirmed = giver.asks.confirmed

    async def learnt(grants):
        giver.alarms.suspend_allocation("state lost")
        return await confirmed(grants)

    giver.asks.confirmed = learnt
    before = giver.grants.owned(network.id, giver.me)
    answer = await grant_or_refuse(
        giver.features.addresses.ctx,
        successors[0].me,
        BlockAsk(1, network.id, 4, exact=False, start=block.start),
    )
    assert answer.refusal.endswith("has stopped allocating addresses: state lost")
    assert giver.grants.owned(network.id, giver.me) == before
    giver.alarms.resume_allocation()
    giver.grants.confirmed.clear()
    with pytest.raises(Unavailable, match="no address can be allocated: state lost"):
        await attach(giver, ask())


async def test_a_host_that_doubts_its_own_state_is_no_confirmer(cluster, said, autojump_clock):
    told(cluster, GENESIS, MINE)
    cluster.on_event(ROLLED_BACK("lost"))
    cluster.on_event(Received(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == []


async def test_space_given_twice_is_an_alarm_that_names_both_holders(cluster):
    network = Network("blue", "overlay", (Subnet("10.1.0.0/28", "10.1.0.1"),))
    cluster.node.take_fetched(
        Item(Kind.NETWORK, NET, Version(0, 0, OTHER), network), OTHER, cluster.clock.now()
    )
    for _ in range(2):
        told(cluster, GENESIS, MINE, TWICE)
    (line,) = [line for line in health(cluster, cluster.features.hosts.mtu_watch) if "10.1.0.10" in line]
    assert line.startswith("10.1.0.10 to 10.1.0.11 of network blue: host 6f6f6f6f gave it to both ")
    assert {"h", "70707070"} <= set(line.replace(",", "").split())
    found = [event for event in cluster.events.recent() if event["kind"] == "conflict"]
    assert [(event["alarm"], set(event["hosts"])) for event in found] == [("quarantine", {"h", "70707070"})]
