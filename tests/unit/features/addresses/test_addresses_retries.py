"""Requests for addresses outlast lost datagrams and a restart of the owner. Hosts are in memory, time is virtual."""

import math
from functools import partial
from ipaddress import ip_network

import pytest
import trio

from meshd.config import BLOCK_ASK_TIMEOUT_S
from meshd.errors import AddressInUse, Unavailable
from meshd.features.addresses import answers
from meshd.features.addresses.per_family import allocate_in_range
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.grant_requests import RESEND_S, GrantRequests
from meshd.messages import BlockAnswer, BlockAsk, News
from meshd.system.agent.retries import RETRY_S
from tests.support.world import attach
from tests.unit.features.addresses.owners import NET, V4, V6, at_once, blue, give, owned, packed, recipient


class Link:
    """Carries requests and answers between three hosts. The first host owns all addresses."""

    def __init__(self, nursery):
        self.hosts = blue(3, V4, V6, fakes={"GrantRequests": GrantRequests})
        self.world = self.hosts[0].world
        self.nursery = nursery
        self.sent = 0
        self.lost = set()  # the numbers of the datagrams to drop, from 1
        self.owner_back_at = 0  # the first host receives nothing until then
        for host in self.hosts:
            host.peers.send = partial(self.send, host)

    def send(self, sender, to, messages):
        self.sent += 1
        receiver = self.world.named(to)
        if self.sent in self.lost or (receiver is self.hosts[0] and trio.current_time() < self.owner_back_at):
            return
        for message in messages:
            if isinstance(message, News):
                receiver.take(*message.items)
            elif isinstance(message, BlockAnswer):
                receiver.asks.answered(sender.me, message)
            else:
                self.nursery.start_soon(answers.answer, receiver.features.addresses.ctx, sender.me, message)


@pytest.fixture
def link(nursery):
    return Link(nursery)


async def run(host, *ips, cookie=7):
    return await attach(host, AttachRequest("blue", Netns(cookie), ips=ips))


async def in_range(host, prefix):
    await host.asks.with_retries(lambda: allocate_in_range(recipient(host), ip_network(prefix)))


OPERATIONS = {
    "any address": run,
    "fixed address": lambda host: run(host, "10.1.0.9"),
    "unpaired addresses": lambda host: run(host, "10.1.0.9", "fd00:1::a:1"),
    "range": lambda host: in_range(host, "10.1.0.64/28"),
    "unpaired range": lambda host: in_range(host, "fd00:1::a:0/112"),
    "subnet": lambda host: host.asks.subnet(host.world.hosts[0].me, NET, ["10.2.0.0/24", "fd00:2::/64"], []),
}
each_operation = pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)


@each_operation
@pytest.mark.parametrize("lost", [1, 2], ids=["request", "answer"])
async def test_a_lost_datagram_costs_one_resend(link, operation, lost, autojump_clock):
    link.world.gossip = False
    link.lost = {lost}
    await operation(link.hosts[1])
    assert trio.current_time() == RESEND_S


@each_operation
async def test_an_operation_waits_for_the_restart_of_the_only_owner(link, operation, autojump_clock):
    link.owner_back_at = 7
    await operation(link.hosts[1])
    assert 7 <= trio.current_time() <= 7 + RESEND_S


@each_operation
async def test_an_operation_succeeds_if_its_retry_overtakes_the_slow_first_request(
    link, operation, autojump_clock
):
    writer = link.hosts[0].writer
    commit = writer.commit

    async def commit_late(records):
        await trio.sleep_until(2.5 * BLOCK_ASK_TIMEOUT_S)
        await commit(records)

    writer.commit = commit_late
    await operation(link.hosts[1])
    assert trio.current_time() >= 2.5 * BLOCK_ASK_TIMEOUT_S


@each_operation
async def test_an_operation_names_an_owner_that_stays_silent(link, operation, autojump_clock):
    link.owner_back_at = math.inf
    with pytest.raises(Unavailable, match="host1"):
        await operation(link.hosts[1])
    assert trio.current_time() <= RETRY_S + BLOCK_ASK_TIMEOUT_S


async def test_an_attach_turns_to_another_owner_after_one_timeout(link, autojump_clock):
    _, two, three = link.hosts
    give(three, 128, 8)
    link.owner_back_at = math.inf
    await run(two)
    assert trio.current_time() == BLOCK_ASK_TIMEOUT_S


async def test_concurrent_attaches_share_the_wait_for_a_silent_owner(link, autojump_clock):
    link.owner_back_at = math.inf

    async def fail(cookie):
        with pytest.raises(Unavailable, match="host1"):
            await run(link.hosts[1], cookie=cookie)

    await at_once(*map(fail, range(1, 21)))
    assert trio.current_time() <= RETRY_S + BLOCK_ASK_TIMEOUT_S


async def test_a_resent_request_is_granted_once_during_and_after_the_disk_write(link):
    one, two, _ = link.hosts
    ask = BlockAsk(7, NET, 1, exact=False, start=0)
    answer = partial(answers.answer, one.features.addresses.ctx, two.me, ask)
    await at_once(answer(), answer())
    await answer()
    assert len(owned(two)) == 1
    assert link.sent == 2


async def test_only_the_latest_answers_are_remembered(link, monkeypatch):
    monkeypatch.setattr(answers, "ANSWERS_KEPT", 2)
    one, two, _ = link.hosts
    ctx = one.features.addresses.ctx
    for number in range(5):
        await answers.answer(ctx, two.me, BlockAsk(number, NET, 4, exact=False, start=0))
    assert [ask.request for _, ask in ctx.recent_answers] == [3, 4]


async def test_a_fixed_address_moves_although_its_release_was_lost(link, autojump_clock):
    one, two, _ = link.hosts
    first = await run(one, "10.1.0.9")
    with pytest.raises(AddressInUse):
        await run(two, "10.1.0.9")
    link.world.gossip = False
    await detach(one.features.endpoints.ctx, first.id)
    link.world.gossip = True
    assert (await run(two, "10.1.0.9")).endpoint.ips[:1] == packed("10.1.0.9")


async def test_a_fixed_address_is_obtained_although_its_last_transfer_was_lost(link, autojump_clock):
    one, two, three = link.hosts
    link.world.gossip = False
    await three.asks.block(one.me, NET, 1, 9)
    link.world.gossip = True
    assert (await run(two, "10.1.0.9")).endpoint.ips[:1] == packed("10.1.0.9")
