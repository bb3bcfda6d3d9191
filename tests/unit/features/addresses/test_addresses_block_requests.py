"""The messages by which hosts ask for space and for confirmations, and their answers. Hosts are in memory, time is virtual."""

import pytest
import trio

from meshd.core.node.sync_status import ROLLED_BACK
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.singles import tombstone_index
from meshd.errors import Conflict, Unavailable
from meshd.features.addresses import answers
from meshd.features.addresses.answers import grant_or_refuse
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.grant_requests import GrantRequests
from meshd.messages import BlockAnswer, BlockAsk, Held, Hold, News, SubnetAsk
from meshd.model import Grant, Item, Kind, Released, Version
from meshd.system.agent.retries import RETRY_S
from tests.support.world import attach
from tests.unit.features.addresses.owners import NET, V4, V6, at_once, blue, give


@pytest.fixture
def hosts():
    """The creator, a host without space and two successors. What they send is kept in ``said``."""
    found = blue(4, successors=2, fakes={"GrantRequests": GrantRequests})
    for host in found:
        host.world.gossip = False
        host.said, host.clock.now = [], trio.current_time
        host.peers.send = lambda to, messages, host=host: host.said.append(
            (host.host_name(to), list(messages))
        )
    return found


def answering(host, *grants, refusal=""):
    """Have each ask of a host answered: by a stranger, under another number, rightly, and once more."""
    keep = host.peers.send

    def send(to, messages):
        keep(to, messages)
        number = messages[-1].request
        host.asks.answered(b"?" * 16, BlockAnswer(number, (), "a stranger"))
        host.asks.answered(to, BlockAnswer(number + 1, (), "another ask"))
        host.asks.answered(to, BlockAnswer(number, grants, refusal))
        host.asks.answered(to, BlockAnswer(number, (), "once more"))

    host.peers.send = send


@pytest.mark.parametrize(("wanted", "exact", "start"), [(None, False, 64), (9, True, 9), (0, True, 0)])
async def test_a_block_is_asked_for_and_only_the_owners_first_answer_counts(
    hosts, wanted, exact, start, autojump_clock
):
    one, two, *_ = hosts
    grants = [give(two, 8, 2), give(two, 10, 2)]
    answering(two, two.store.get(Kind.NETWORK, NET), *grants)
    assert await two.asks.block(one.me, NET, 4, wanted, near=64) == grants
    number = two.said[0][1][-1].request
    assert two.said == [("host1", [BlockAsk(number, NET, 4, exact, start)])]
    assert two.disk.batches == [grants]


async def test_subnets_are_asked_for_with_their_gateways_each_time_under_a_new_number(hosts, autojump_clock):
    one, two, *_ = hosts
    answering(two)
    for _ in range(10):
        await two.asks.subnet(one.me, NET, ["10.2.0.0/24"], ["10.2.0.9"])
    numbers = [ask.request for _, (ask,) in two.said]
    assert two.said == [("host1", [SubnetAsk(n, NET, ("10.2.0.0/24",), ("10.2.0.9",))]) for n in numbers]
    assert len({*numbers}) == 10
    assert max(numbers) < 2**63


async def test_silence_and_refusal_name_the_host_and_write_nothing(hosts, autojump_clock):
    one, two, *_ = hosts
    with pytest.raises(Unavailable, match="host1, which adds this network's subnets, does not answer"):
        await two.asks.subnet(one.me, NET, ["10.2.0.0/24"], [])
    assert RETRY_S <= trio.current_time() <= RETRY_S + 2
    answering(two, refusal="no disk")
    with pytest.raises(Conflict, match="host1, which adds this network's subnets, refuses: no disk"):
        await two.asks.subnet(one.me, NET, ["10.2.0.0/24"], [])
    with pytest.raises(Unavailable, match="host1 refuses to transfer addresses: no disk"):
        await two.asks.block(one.me, NET, 4)
    assert two.disk.batches == []


async def test_a_refusal_is_cut_to_what_a_message_holds(hosts):
    one, two, *_ = hosts
    one.alarms.suspend_allocation("x" * 300)
    answer = await grant_or_refuse(
        one.features.addresses.ctx, two.me, BlockAsk(7, NET, 4, exact=False, start=0)
    )
    assert answer == BlockAnswer(7, (), "host1 has stopped allocating addresses: ".ljust(200, "x"))


@pytest.mark.parametrize("size", [1, 2])
async def test_answer_for_one_address_follows_its_newest_tombstone(hosts, size):
    one, two, *_ = hosts
    ended = [
        Item(
            Kind.ENDPOINT,
            bytes([n]) * 16,
            Version(n, 1, one.me),
            Released(NET, 8),
            dead=True,
            origin=one.me,
            seq=n,
        )
        for n in (2, 3, 1)
    ]
    await one.writer.commit(ended)
    await answers.answer(one.features.addresses.ctx, two.me, BlockAsk(7, NET, size, exact=True, start=8))
    along = [ended[1]] if size == 1 else []
    assert one.said == [
        ("host2", [*(News((item,)) for item in along), BlockAnswer(7, tuple(one.disk.batches[-1]))])
    ]


async def test_a_naming_that_is_not_on_disk_yet_is_not_sent_along(hosts):
    one, two, *_ = hosts
    _, first = one.grants.owner_and_block_at(NET, 0)
    one.grants.add(grant_to_record(Grant(NET, 0, 1, one.me, one.me, first.grant, (b"x" * 16,))))
    await answers.answer(one.features.addresses.ctx, two.me, BlockAsk(7, NET, 2, exact=True, start=8))
    assert one.said == [("host2", [BlockAnswer(7, tuple(one.disk.batches[-1]))])]


async def test_only_hosts_that_lack_grants_are_asked_again_twice_a_second_about_sixteen(
    hosts, autojump_clock
):
    one, two, three, four = hosts
    grants = [give(two, index, 1) for index in range(2, 19)]
    silent = sorted([three.me, four.me])

    async def speak():
        await trio.sleep(0.1)
        one.said.clear()
        one.asks.held(two.me, Held((grants[0].id, grants[1].id)))

    asking = one.asks.held_by({two.me: grants[:1], silent[1]: grants, silent[0]: grants}, 1.2)
    assert await at_once(asking, speak()) == [None, silent]
    question = [*(News((item,)) for item in grants[:16]), Hold(tuple(item.id for item in grants[:16]))]
    assert one.said == [(one.host_name(host), question) for host in silent[::-1]] * 3


async def test_a_late_word_for_a_wait_that_has_ended_wakes_no_other(hosts, autojump_clock):
    one, two, three, _ = hosts
    grant = give(two, 8, 4)

    async def give_up_and_hear():
        await one.asks.held_by({two.me: [grant]}, 0.1)
        for host in (two, three):
            one.asks.held(host.me, Held((grant.id,)))
            await trio.sleep(0.1)

    assert await at_once(one.asks.held_by({three.me: [grant]}, 9), give_up_and_hear()) == [[], None]
    assert sorted(to for to, _ in one.said) == ["host2", "host3"]


@pytest.mark.parametrize("meanwhile", ["nothing", "doubt begins", "doubt ends", "given twice"])
async def test_grant_is_confirmed_only_if_uncontested_before_and_after_the_disk_write(hosts, meanwhile):
    one, two, three, four = hosts
    grant = give(two, 8, 4)

    async def on_disk():
        three.alarms.clear(ROLLED_BACK)
        if meanwhile == "doubt begins":
            three.alarms.report(ROLLED_BACK("state lost"))
        if meanwhile == "given twice":
            three.take(grant_to_record(Grant(NET, 8, 4, four.me, one.me, grant.body.parent)))

    three.writer.on_disk = on_disk
    if meanwhile == "doubt ends":
        three.alarms.report(ROLLED_BACK("state lost"))
    await answers.confirm_grants(three, two.me, Hold((grant.id,)))
    assert three.said == ([("host2", [Held((grant.id,))])] if meanwhile == "nothing" else [])


async def test_a_single_address_goes_with_the_tombstone_of_who_had_it():
    one, two = blue(2, V4, V6)
    found = await attach(one, AttachRequest("blue", Netns(7), ips=("10.1.0.9", "fd00:1::a:1")))
    await detach(one.features.endpoints.ctx, found.id)
    ended, said = one.store.get(Kind.ENDPOINT, found.id), []
    one.peers.send = lambda to, messages: said.extend(messages)
    network, place = tombstone_index(NET, ended.body.index)
    await answers.answer(one.features.addresses.ctx, two.me, BlockAsk(7, network, 1, exact=True, start=place))
    assert (said[0], len(said[-1].grants)) == (News((ended,)), 2)
