"""How addresses move between hosts in memory, and how a Cluster with a real disk confirms stored grants."""

from itertools import pairwise

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshd.core.node import FeatureMessageReceived
from meshd.core.node.sync_status import ROLLED_BACK
from meshd.core.state.addresses.grants import grant_id, grant_to_record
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
    successors = world.hosts[0].grants.latest_subnet_grant(network.id)[1].successors
    return network, [world.named(successor) for successor in successors]


async def test_moving_address_is_requested_only_from_its_present_owner():
    world = World(4)
    network, _ = await made(world)
    owner = next(host for host in world.hosts if host.grants.owner_of(network.id, 200) == host.me)
    others = [host for host in world.hosts if host is not owner]
    for cookie, (here, to) in enumerate(pairwise([owner, *others * 4]), 1):
        to.asked.clear()
        found = await attach(to, ask(cookie=cookie, ips=("10.1.0.200",)))
        assert to.asked == [(here.me, 200)]
        await detach(to.features.endpoints.ctx, found.id)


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
        cluster.node.take_fetched(grant_to_record(grant), OTHER, cluster.clock.now())
        cluster.gossip.pump()


async def answered(cluster):
    """Wait for the disk, which is a real one, and for what waited for it."""
    await trio.testing.wait_all_tasks_blocked()
    await cluster.disk.flush()
    await trio.testing.wait_all_tasks_blocked()


async def test_host_confirms_only_uncontested_grants_that_are_on_its_disk(cluster, said, autojump_clock):
    written = []
    commit = cluster.disk.commit

    async def watched(entries, *more):
        await commit(entries, *more)
        written.append(len(said))

    cluster.disk.commit = watched
    key = grant_id(MINE)
    told(cluster, GENESIS, MINE)
    cluster.on_event(FeatureMessageReceived(PEER, Hold((key, b"?" * 16))))
    await answered(cluster)
    assert said == [(PEER, [Held((key,))])]
    assert written[0] == 0, "on disk before it was said"
    told(cluster, TWICE)
    cluster.on_event(FeatureMessageReceived(PEER, Hold((key,))))
    await answered(cluster)
    assert len(said) == 1


async def test_with_an_address_goes_who_had_it_last(cluster, said, monkeypatch):
    """Else who attaches it next, and missed that, could write an endpoint older than its own tombstone."""
    ended = [
        Item(Kind.ENDPOINT, bytes([n]) * 16, Version(9, 1, ME), Released(NET, n), dead=True, origin=ME, seq=n)
        for n in (10, 11)
    ]
    await cluster.writer.commit(ended)
    answer = BlockAnswer(7, (grant_to_record(Grant(NET, 10, 1, PEER, ME, grant_id(MINE))),))

    async def give(*_):
        return answer

    monkeypatch.setattr(answers, "grant_or_refuse", give)
    await answers.answer(cluster.features.addresses.ctx, PEER, BlockAsk(7, NET, 1, exact=True, start=10))
    assert said == [(PEER, [News((ended[0],)), answer])]


async def test_hosts_are_asked_whether_they_hold_grants_again_only_when_one_has_said_so_or_after_a_while(
    cluster, said, nursery, autojump_clock
):
    silent = []

    async def ask(within_s):
        silent.append(
            await cluster.features.networks.grant_requests.held_by(
                {PEER: [grant_to_record(MINE), grant_to_record(GENESIS)]}, within_s
            )
        )

    question = (
        PEER,
        [
            News((grant_to_record(MINE),)),
            News((grant_to_record(GENESIS),)),
            Hold((grant_id(MINE), grant_id(GENESIS))),
        ],
    )
    nursery.start_soon(ask, 0.4)
    await trio.sleep(0.1)
    cluster.on_event(FeatureMessageReceived(PEER, Held((b"?" * 16,))))  # the answer to another question
    await trio.sleep(0.1)
    assert said == [question]
    cluster.on_event(FeatureMessageReceived(PEER, Held((grant_id(MINE),))))
    await trio.sleep(0.1)
    assert said == [question, (PEER, [News((grant_to_record(GENESIS),)), Hold((grant_id(GENESIS),))])]
    await trio.sleep(0.2)
    assert silent == [[PEER]]
    nursery.start_soon(ask, 0.4)
    nursery.start_soon(ask, 0.4)
    await trio.sleep(0.1)
    cluster.on_event(FeatureMessageReceived(PEER, Held((grant_id(MINE), grant_id(GENESIS)))))
    await trio.sleep(0.1)
    assert silent == [[PEER], [], []]


async def test_a_grant_that_comes_while_the_disk_writes_is_not_vouched_for(cluster, said, autojump_clock):
    commit = cluster.disk.commit

    async def slow(entries, *more):
        await commit(entries, *more)
        cluster.disk.commit = commit
        told(cluster, GENESIS, MINE)

    cluster.disk.commit = slow
    cluster.on_event(FeatureMessageReceived(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == []
    cluster.on_event(FeatureMessageReceived(PEER, Hold((grant_id(MINE),))))
    await answered(cluster)
    assert said == [(PEER, [Held((grant_id(MINE),))])]


async def test_disk_error_prevents_a_confirmation_and_is_not_logged(cluster, said, autojump_clock):
    async def refuse(entries, *more):
        raise Unavailable("the state could not be written to disk")

    told(cluster, GENESIS, MINE)
    cluster.disk.commit = refuse
    with capture_logs() as logged:
        cluster.on_event(FeatureMessageReceived(PEER, Hold((grant_id(MINE),))))
        await trio.testing.wait_all_tasks_blocked()
    assert said == []
    assert logged == []


async def test_host_with_lost_state_neither_grants_nor_assigns_addresses():
    world = World(2)
    network, _ = await made(world)
    asker, giver = world.hosts
    (block,) = giver.grants.owned(network.id, giver.me)
    giver.alarms.suspend_allocation("state lost")
    request = BlockAsk(1, network.id, 4, exact=False, start=block.start)
    answer = await grant_or_refuse(giver.features.addresses.ctx, asker.me, request)
    assert answer.refusal.endswith("has stopped allocating addresses: state lost")
    assert giver.grants.owned(network.id, giver.me) == [block]
    with pytest.raises(Unavailable, match="no address can be allocated: state lost"):
        await attach(giver, ask())


async def test_host_with_doubtful_state_confirms_no_grant(cluster, said, autojump_clock):
    told(cluster, GENESIS, MINE)
    cluster.on_event(ROLLED_BACK("lost"))
    cluster.on_event(FeatureMessageReceived(PEER, Hold((grant_id(MINE),))))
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
