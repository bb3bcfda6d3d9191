"""Addresses of each family chosen by themselves, over several hosts in memory (tests/support/world.py)."""

import random
from contextlib import suppress
from ipaddress import ip_network

import msgspec
import pytest
import trio

from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, MeshdError, Unavailable
from meshd.features.addresses import obtain, space
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.addresses.per_family import allocate_in_range
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.forget import ForgetRequest, forget
from meshd.features.hosts.succession import take_over_inherited_blocks
from meshd.features.networks import networks
from meshd.model import Endpoint, Item, Kind, Rank, Version, text_ip
from tests.support.cluster import BOOT
from tests.support.operations import hand_over
from tests.support.transport import InstantAsks
from tests.support.world import World, attach, free_counts

DUAL = ("10.1.0.0/24", "fd00:1::/64")
cookies = iter(range(1, 1 << 40))


async def blue(host, subnets=DUAL, driver="overlay", **more):
    return await networks.create_network(host, NetworkRequest("blue", driver, subnets, **more))


async def run(host, *ips):
    """Attach a new namespace with these addresses."""
    return await attach(host, AttachRequest("blue", Netns(next(cookies), BOOT), ips=ips))


def ips(attached):
    return [text_ip(ip) for ip in attached.endpoint.ips]


def go(world, gone, rank):
    """Let everybody see that a host has gone."""
    world.down.add(gone.me)
    for host in world.hosts:
        host.sees(gone, rank)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
@pytest.mark.parametrize(
    "wanted",
    [
        ("10.1.0.10", "fd00:1::10"),
        ("fd00:1::10", "10.1.0.10"),
        ("10.1.0.10", "fd00:1::dead:beef"),
        ("10.1.0.10", "fd00:1::42:acff:fe11:2"),
        ("10.1.0.10", "fd00:1::ffff:ffff:ffff:ffff"),
        ("10.1.0.10", "fd00:1::ff"),
    ],
)
async def test_an_endpoint_has_the_addresses_that_were_asked_for(wanted, driver):
    (host,) = World().hosts
    await blue(host, driver=driver)
    found = await run(host, *wanted)
    assert ips(found) == sorted(wanted, key=len)
    again = await attach(host, AttachRequest("blue", Netns(found.attachment.netns_cookie, BOOT), ips=wanted))
    assert not again.created
    await detach(host.features.endpoints.ctx, found.id)
    assert free_counts(host) == {}
    back = await run(host, *wanted)
    assert (back.id, back.endpoint.mac) == (found.id, found.endpoint.mac)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_the_other_family_is_chosen_where_one_is_asked_for(driver):
    (host,) = World().hosts
    await blue(host, driver=driver)
    assert ips(await run(host, "10.1.0.9")) == ["10.1.0.9", "fd00:1::9"]
    assert ips(await run(host, "fd00:1::dead:beef")) == ["10.1.0.2", "fd00:1::dead:beef"]
    assert ips(await run(host)) == ["10.1.0.3", "fd00:1::3"]
    assert ips(await run(host, "fd00:1::2")) == ["10.1.0.4", "fd00:1::2"], "which was left of 10.1.0.2"
    assert ips(await run(host, "10.1.0.20", "fd00:1::20")) == ["10.1.0.20", "fd00:1::20"]
    assert ips(await run(host, "10.1.0.32")) == ["10.1.0.32", "fd00:1::5"], "fd00:1::20 is in use"
    for taken in ("10.1.0.9", "10.1.0.32", "fd00:1::20", "fd00:1::dead:beef", "fd00:1::5"):
        with pytest.raises(Conflict, match="in use by endpoint"):
            await run(host, taken)


async def test_what_was_once_asked_for_by_itself_is_given_out_again_when_nothing_else_is_left():
    (host,) = World().hosts
    await blue(host, ("10.1.0.0/28", "fd00:1::/64"))
    for number in range(2, 8):
        await detach(
            host.features.endpoints.ctx, (await run(host, f"10.1.0.{number}", f"fd00:1::{number + 6:x}")).id
        )
    host.world.time += 1000
    found = [ips(await run(host)) for _ in range(13)]
    assert len({ip for each in found for ip in each}) == 26
    with pytest.raises(Unavailable, match="full"):
        await run(host)


async def test_what_is_reserved_for_one_family_is_free_in_the_other():
    (host,) = World().hosts
    await blue(host, gateways=("10.1.0.1", "fd00:1::10"), exclude=("10.1.0.7",))
    assert ips(await run(host, "10.1.0.16")) == ["10.1.0.16", "fd00:1::2"]
    assert ips(await run(host, "fd00:1::7"))[1] == "fd00:1::7"
    assert ips(await run(host, "fd00:1::ff"))[1] == "fd00:1::ff"
    for refused in ("fd00:1::10", "10.1.0.7", "10.1.0.255", "10.1.0.0", "fd00:1::", "10.1.0.1"):
        with pytest.raises(BadRequest, match="cannot be assigned to an endpoint"):
            await run(host, refused)


async def test_a_row_of_services_has_the_same_digits_in_both_families_on_any_host():
    """10.1.0.16 and fd00:1::10 share an index, and so do many others of these."""
    world = World(3)
    await blue(world.hosts[0])
    found = [
        await run(world.hosts[number % 3], f"10.1.0.{number}", f"fd00:1::{number}") for number in range(8, 60)
    ]
    assert [ips(each) for each in found] == [[f"10.1.0.{n}", f"fd00:1::{n}"] for n in range(8, 60)]
    assert not any(host.grants.quarantined(net) for host in world.hosts for net in host.networks)


async def test_an_endpoint_moves_with_both_its_addresses():
    world = World(3)
    await blue(world.hosts[0])
    wanted = ("10.1.0.10", "fd00:1::10")
    was = world.hosts[1]
    first = await run(was, *wanted)
    for host in (*world.hosts, *world.hosts):
        await detach(was.features.endpoints.ctx, first.id)
        moved, was = await run(host, *wanted), host
        assert (moved.id, ips(moved)) == (first.id, list(wanted))


async def test_two_endpoints_are_never_taken_for_the_one_that_had_both_their_addresses():
    """With the id goes the record: of two under one id the other hosts would know the last alone."""
    world = World(2)
    await blue(world.hosts[0])
    made = []

    async def one(host, *wanted):
        with suppress(Conflict):  # the second address may have gone with the first
            made.append(await run(host, *wanted))

    for wanted in (("10.1.0.16",), ("10.1.0.16", "fd00:1::10"), ("10.1.0.16", "fd00:1::30")) * 4:
        former = await run(world.hosts[0], *wanted)
        await detach(world.hosts[0].features.endpoints.ctx, former.id)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one, world.hosts[0], "10.1.0.16", "fd00:1::a:1")
            nursery.start_soon(one, world.hosts[1], "fd00:1::10")
        assert {each.id for each in made} == world.hosts[0].endpoints.keys()
        while made:
            last = made.pop()
            await detach(world.named(last.endpoint.host).features.endpoints.ctx, last.id)


async def test_without_who_made_the_network_the_error_names_it_and_nothing_is_kept():
    world = World(3)
    await blue(world.hosts[0])
    world.down.add(world.hosts[0].me)
    with pytest.raises(Unavailable, match="host1"):
        await run(world.hosts[1], "fd00:1::dead:beef")
    assert free_counts(world.hosts[1]) == {}


async def test_what_a_leaving_creator_had_of_single_addresses_is_its_successors():
    world = World(3, GrantRequests=Asks)
    network = await blue(world.hosts[0])
    said = await hand_over(world.hosts[0])
    assert all("addresses" not in each.block for each in said.handed_on), "only what people know is told"
    go(world, world.hosts[0], Rank.LEFT)
    assert ips(await run(world.hosts[1], "10.1.0.10", "fd00:1::10")) == ["10.1.0.10", "fd00:1::10"]
    assert world.hosts[1].grants.quarantined(pseudo_network_id(network.id)) == []


async def test_the_successor_of_a_forgotten_creator_hands_on_single_addresses():
    world = World(3, GrantRequests=Asks)
    await blue(world.hosts[0])
    go(world, world.hosts[0], Rank.FAILED)
    await forget(world.hosts[1], ForgetRequest("host1", fenced=True))
    for host in world.hosts[1:]:
        await take_over_inherited_blocks(host)
    for number, host in enumerate(world.hosts[1:], 16):
        found = await run(host, f"10.1.0.{number + 20}", f"fd00:1::{number}")
        assert ips(found) == [f"10.1.0.{number + 20}", f"fd00:1::{number}"]


# --- never twice ----------------------------------------------------------------------------------------------
class Asks(InstantAsks):
    """As InstantAsks, but some hosts answer as an earlier version does."""

    async def block(self, owner, network, size, exact_start=None, *, near=0):
        host = self.of.world.named(owner)
        if getattr(host, "earlier", False):
            if network not in host.networks:
                raise Unavailable(
                    f"host {host.name} refuses to transfer addresses: the network is not known here"
                )
            real, space.split.split_pair_for_peer = space.split.split_pair_for_peer, _nothing
            try:
                return await super().block(owner, network, size, exact_start, near=near)
            finally:
                space.split.split_pair_for_peer = real
        return await super().block(owner, network, size, exact_start, near=near)


async def _nothing(*_):
    return None


class EarlierUsage(IndexUsageTracker):
    """What an earlier version makes of records: it reads ``index`` alone."""

    def observe(self, item, now):
        if getattr(item.body, "apart", ()):
            item = msgspec.structs.replace(item, body=msgspec.structs.replace(item.body, apart=()))
        super().observe(item, now)


class Trial:
    """Hosts of two versions that part, restart, change their version, fail and are forgotten. ``live``: what containers
    really have."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.world = World(4, GrantRequests=Asks)
        self.live = {}
        self.made = 0
        self.written = set()
        self.spread, self.world.spread = self.world.spread, self.told
        for host in self.world.hosts:
            host.earlier = False

    def told(self, source, item):
        """A host that hears of a grant in its name that it has not written takes its state for lost."""
        if item.kind == Kind.GRANT and item.id not in self.written:
            self.written.add(item.id)
            assert item.body.donor in (source.me, *source.forgotten)
        self.spread(source, item)

    @property
    def up(self):
        return [host for host in self.world.hosts if host.me not in self.world.down]

    async def attach(self, host):
        four = f"10.1.0.{self.rng.randrange(2, 28)}"
        six = f"fd00:1::{self.rng.choice(['dead:beef', 'a:1', f'{self.rng.randrange(2, 28):x}'])}"
        wanted = self.rng.choice([(), (four,), (six,), (four, six), (four, six)])
        try:
            if host.earlier:
                found = await self.attach_earlier(host, wanted)
            else:
                done = await run(host, *wanted)
                found = done.id, done.endpoint.ips
        except MeshdError:
            return False
        holders = {ip: id_ for id_, (_, has) in self.live.items() for ip in has}
        twice = [(text_ip(ip), holders[ip] == found[0]) for ip in found[1] if ip in holders]
        assert not twice, (host.name, host.earlier, twice)
        self.live[found[0]] = host, found[1]
        self.made += 1
        return True

    async def attach_earlier(self, host, wanted):
        """What the released version does: one index, or nothing."""
        (item,) = networks.live(host)
        layout = AddressLayout.of(item)
        index = layout.common_index_of_ips(layout.parse_requested_ips(wanted))
        if wanted and index is None:
            raise BadRequest("they do not go together")
        id_ = host.entropy(16)
        await obtain.reserve_index(
            obtain.AddressRecipient(host.features.addresses.ctx, item, layout, id_), index
        )
        body = Endpoint(
            item.id,
            host.me,
            "old",
            index := host.usage.indices_of(id_)[0][1],
            layout.ips(index),
            bytes(6),
            "eth0",
        )
        await host.writer.commit(
            [
                Item(
                    Kind.ENDPOINT,
                    id_,
                    Version(1, 0, host.me),
                    body,
                    origin=host.me,
                    seq=host.writer.next_endpoint_sequence(),
                )
            ]
        )
        return id_, body.ips

    async def detach(self):
        id_ = self.rng.choice(sorted(self.live))
        host, _ = self.live[id_]
        if host.me not in self.world.down:
            await detach(host.features.endpoints.ctx, id_, force=True)
            del self.live[id_]

    def restart(self, host, *, earlier):
        """A daemon starts anew from its disk, perhaps in another version."""
        host.earlier = earlier
        host.grants = GrantBook()
        host.usage = EarlierUsage() if earlier else IndexUsageTracker()
        for item in host.store.everything():
            host.grants.add(item)
            host.usage.observe(item, host.clock.now())

    def side(self, host):
        """Who is up and hears a host."""
        cut_off = self.world.cut_off
        return [other for other in self.up if (other.me in cut_off) == (host.me in cut_off)]

    def heal(self, hosts):
        """Have these hosts hear all that they know together."""
        for host in hosts:
            for item in [each for each in host.store.everything() if each.kind < Kind.LOCAL_NETWORK]:
                for other in hosts if item.kind != Kind.MEMBER else ():
                    other.take(item)
        for host in hosts:
            for id_ in [id_ for id_, each in host.endpoints.items() if each.host in host.forgotten]:
                host.usage.forget(id_, host.clock.now())  # void, as what is below a floor is
                host.endpoints.pop(id_, None)

    async def lose(self, host):
        """A host burns down; an operator on one side of the cluster forgets it."""
        go(self.world, host, Rank.FAILED)
        self.live = {id_: found for id_, found in self.live.items() if found[0] is not host}
        side = self.side(self.rng.choice(self.up))
        await forget(side[0], ForgetRequest(host.name, fenced=True))
        self.heal(side)
        for _ in range(2):
            for other in side:
                if not other.earlier:
                    await take_over_inherited_blocks(other)


@pytest.mark.slow
async def test_no_address_is_ever_had_twice_whatever_the_hosts_run_and_hear(seed):
    trial = Trial(seed)
    await blue(trial.world.hosts[0], ("10.1.0.0/27", "fd00:1::/64"))
    made = 0
    for step in range(400):
        host = trial.rng.choice(trial.up)
        match trial.rng.randrange(20):
            case 0:
                trial.world.cut_off = {each.me for each in trial.up if trial.rng.random() < 0.5}
            case 1 | 2:
                trial.world.cut_off.clear()
                trial.heal(trial.up)
            case 3:
                trial.restart(host, earlier=trial.rng.random() < 0.3)
            case 4 if step > 200 and len(trial.up) > 2:
                await trial.lose(host)
            case 5 | 6 | 7 | 8 | 9 | 10 if trial.live:
                await trial.detach()
            case _:
                made += await trial.attach(host)
        trial.world.time += trial.rng.choice([1, 100])
    assert made > 50


async def test_nor_by_many_who_ask_at_once_on_all_hosts(seed):
    trial = Trial(seed)
    await blue(trial.world.hosts[0], ("10.1.0.0/27", "fd00:1::/64"))
    for _ in range(4):
        async with trio.open_nursery() as nursery:
            for _ in range(12):
                nursery.start_soon(trial.attach, trial.rng.choice(trial.world.hosts))
        while len(trial.live) > 6:
            await trial.detach()
        trial.world.time += 100
    assert trial.made > 15


async def test_nor_on_a_bridge_network(seed):
    trial = Trial(seed)
    host, *_ = trial.world.hosts
    await blue(host, ("10.1.0.0/27", "fd00:1::/64"), driver="bridge")
    made = 0
    for _ in range(300):
        if trial.live and trial.rng.random() < 0.4:
            await trial.detach()
        else:
            made += await trial.attach(host)
        if trial.rng.random() < 0.05:
            trial.restart(host, earlier=False)
        trial.world.time += trial.rng.choice([1, 100])
    assert made > 50


async def test_a_part_of_a_subnet_without_whole_indices_gives_its_addresses_one_by_one():
    (host,) = World().hosts
    network = await blue(host)
    layout, within, got = AddressLayout.of(network), ip_network("fd00:1::1:0/126"), []
    for number in range(4):
        to = AddressRecipient(host.features.addresses.ctx, network, layout, bytes([number]) * 16)
        got += (await allocate_in_range(to, within)).ips
    assert sorted(got) == [ip.packed for ip in within]
    with pytest.raises(Unavailable, match=f"no free address in {within}"):
        await allocate_in_range(
            AddressRecipient(host.features.addresses.ctx, network, layout, b"e" * 16), within
        )
    host.usage.unreserve(bytes(16))
    assert (
        await allocate_in_range(
            AddressRecipient(host.features.addresses.ctx, network, layout, b"e" * 16), within
        )
    ).ips == (got[0],)
