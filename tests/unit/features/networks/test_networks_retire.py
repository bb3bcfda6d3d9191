"""Retiring subnets, on hosts in memory (tests/support/world.py)."""

import shlex
from ipaddress import ip_network

import msgspec
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, OldVersion, Unavailable
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import moves, networks, update
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import keep_if_in_use
from meshd.features.networks.update import NetworkUpdate
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.features.services.routes import describe_service
from meshd.model import Item, Kind, Rank, Removed, Rule, Version, text_ip
from tests.support.cluster import BOOT
from tests.support.operations import ensure_network, update_network
from tests.support.world import World, attach

OLD, NEW, THIRD = "10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24"
OLD6, NEW6 = "fd00:1::/64", "fd00:2::/64"


def change(add=(), retire=()):
    return NetworkUpdate(add_subnets=tuple(add), retire_subnets=tuple(retire))


def as_update(command):
    words = shlex.split(command)[4:]
    pairs = [*zip(words[::2], words[1::2], strict=True)]
    return change(
        *([cidr for flag, cidr in pairs if flag == each] for each in ("--add-subnet", "--retire-subnet"))
    )


MOVE = change([NEW], [OLD])


async def blue(host, *subnets, **fields):
    return await create_network(host, NetworkRequest("blue", subnets=subnets or (OLD,), **fields))


async def start(host, cookie, **fields):
    return await attach(host, AttachRequest("blue", Netns(cookie, BOOT), name=f"c{cookie}", **fields))


async def stop(host, attached):
    await detach(host.features.endpoints.ctx, attached.id)


def homes(attached):
    """Return the leading digits of an endpoint's addresses, as in ["10.2", "fd00:2"]."""
    return [text_ip(ip)[: 4 if len(ip) == 4 else 6] for ip in attached.endpoint.ips]


def subnets(host):
    return [each.cidr for each in networks.find_by_name_or_id(host, "blue").body.subnets]


async def test_a_retired_subnet_stays_until_its_last_address_is_released_and_is_then_free():
    one, two = World(2).hosts
    item = await blue(one)
    old = await start(two, 1)
    await update_network(two, "blue", MOVE)
    assert homes(await start(one, 2)) == homes(await start(two, 3)) == ["10.2"]
    assert subnets(one) == subnets(two) == [OLD, NEW]
    assert [(each.name, each.host) for each in moves.remaining(one, item.id)] == [("c1", "host2")]
    with pytest.raises(Conflict, match="overlaps network blue"):
        await create_network(one, NetworkRequest("green", subnets=(OLD,)))
    await stop(two, old)
    assert subnets(one) == subnets(two) == [NEW]
    await create_network(one, NetworkRequest("green", subnets=(OLD,)))
    with pytest.raises(Conflict, match="overlaps network green"):
        await update_network(one, "blue", change([OLD], [NEW]))
    assert (await update_network(one, "blue", MOVE)).body.retired == item.body.subnets


async def test_a_fixed_address_in_a_retired_subnet_is_refused():
    (host,) = World().hosts
    await blue(host)
    await update_network(host, "blue", MOVE)
    with pytest.raises(BadRequest, match="belongs to a retired subnet"):
        await start(host, 1, ips=("10.1.0.9",))
    assert homes(await start(host, 1, ips=("10.2.0.9",))) == ["10.2"]


@pytest.mark.parametrize(
    ("first", "wanted", "expected"),
    [
        ([OLD], change([NEW, NEW6], [OLD]), ["10.2", "fd00:2"]),
        ([OLD, OLD6], MOVE, ["10.2", "fd00:1"]),
        ([OLD, OLD6], change([NEW, NEW6], [OLD, OLD6]), ["10.2", "fd00:2"]),
        ([OLD6], change([NEW6], [OLD6]), ["fd00:2"]),
        ([OLD, NEW], change(retire=[OLD]), ["10.2"]),
    ],
)
@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_new_endpoints_get_the_new_subnets_before_and_after_the_old_ones_are_vacated(
    first, wanted, expected, driver
):
    (host,) = World().hosts
    await blue(host, *first, driver=driver)
    old = await start(host, 1)
    await update_network(host, "blue", wanted)
    assert homes(await start(host, 2)) == expected
    await stop(host, old)
    assert homes(await start(host, 3)) == expected
    assert {*subnets(host)} == {*first, *wanted.add_subnets} - {*wanted.retire_subnets}


@pytest.mark.parametrize(
    ("first", "options", "wanted", "message"),
    [
        ([OLD], {}, change(retire=[OLD]), "would have no subnet left"),
        ([OLD], {}, change([NEW], [THIRD]), f"has no subnet {THIRD}"),
        ([OLD], {}, change([NEW], [NEW]), "both added and retired"),
        ([OLD], {}, change([NEW, NEW6]), "would get only one IP family"),
        ([OLD, OLD6], {}, change([NEW, NEW6], [OLD]), f"{OLD6} is paired with {OLD}"),
        ([OLD, OLD6], {}, change([NEW], [OLD, OLD6]), f"{NEW} is paired with {OLD6}"),
        ([OLD], {"vip": "10.1.0.9"}, MOVE, "has the virtual address 10.1.0.9"),
        ([OLD], {"kubernetes": "yes"}, MOVE, "Kubernetes has its own copy"),
        ([OLD], {"kubernetes": "yes"}, change([NEW6]), "Kubernetes has its own copy"),
    ],
)
async def test_an_impossible_move_changes_nothing(first, options, wanted, message):
    (host,) = World().hosts
    item = await blue(host, *first, options=options)
    with pytest.raises((BadRequest, Conflict), match=message):
        await update_network(host, "blue", wanted)
    assert networks.find_by_name_or_id(host, "blue").version == item.version
    assert subnets(host) == first


async def test_the_hint_for_an_ipv6_subnet_is_the_command_that_adds_ipv6():
    (host,) = World().hosts
    await blue(host, OLD, THIRD)
    with pytest.raises(BadRequest) as caught:
        await update_network(host, "blue", change([NEW6]))
    await update_network(host, "blue", as_update(caught.value.hint.partition(": ")[2]))
    assert homes(await start(host, 1))[1] == "fd00:2"


async def test_a_retired_subnet_can_be_taken_back_but_not_overlapped():
    one, two = World(2).hosts
    await blue(one)
    await update_network(one, "blue", MOVE)
    with pytest.raises(BadRequest, match="which network blue has retired"):
        await update_network(one, "blue", change(["10.1.0.0/16"]))
    await update_network(two, "blue", change([OLD], [NEW]))
    assert homes(await start(one, 1)) == ["10.1"]
    assert subnets(one) == [OLD]


async def test_an_ipv4_subnet_is_never_paired_with_a_retired_ipv6_subnet():
    (host,) = World().hosts
    await blue(host, OLD, OLD6)
    await update_network(host, "blue", change([NEW, NEW6], [OLD, OLD6]))
    with pytest.raises(BadRequest, match="would be paired with the retired subnet"):
        await update_network(host, "blue", change([THIRD]))


async def test_nothing_is_retired_while_a_running_container_lacks_a_route_to_the_new_subnet():
    one, two = World(2).hosts
    await blue(one, internal=True)
    unrouted = await start(two, 1)
    with pytest.raises(Conflict, match="lack a route there: c1") as caught:
        await update_network(one, "blue", MOVE)
    assert caught.value.hint.startswith("on host2, run `meshctl network reroute blue`")
    await stop(two, unrouted)
    assert homes(await start(two, 2)) == ["10.1"]
    await update_network(one, "blue", MOVE)
    assert homes(await start(two, 3)) == ["10.2"]


async def test_a_member_with_an_earlier_release_stops_the_move():
    one, two = World(2).hosts
    await blue(one)
    facts = one.members[two.me].facts
    older = tuple(each for each in facts.features if each != "retire")
    one.knows(two.me, Rank.FAILED, msgspec.structs.replace(facts, features=older))
    with pytest.raises(OldVersion, match=r"host2 \(unreachable\)"):
        await update_network(one, "blue", MOVE)
    assert subnets(one) == [OLD]


async def test_a_host_that_hears_of_the_retirement_before_the_new_subnet_gives_no_address():
    world = World(2)
    one, two = world.hosts
    item = await blue(one)
    world.gossip = False
    one.sees(two, Rank.FAILED)
    await update_network(one, "blue", MOVE)
    two.take(one.store.get(Kind.NETWORK, item.id))
    with pytest.raises(Unavailable, match="are retired"):
        await start(two, 1)


async def test_a_repeated_create_with_the_old_or_the_new_subnet_still_matches():
    (host,) = World().hosts
    before = NetworkRequest("blue", subnets=(OLD,), ip_range=("10.1.0.128/25",), exclude=("10.1.0.9",))
    await create_network(host, before)
    await update_network(host, "blue", MOVE)
    for request in (before, NetworkRequest("blue", subnets=(NEW,))):
        assert not (await ensure_network(host, request))[1]


async def test_a_network_whose_removal_is_undone_keeps_its_vacated_subnets():
    (host,) = World().hosts
    item = await blue(host)
    await update_network(host, "blue", MOVE)
    await start(host, 1)
    moved = networks.find_by_name_or_id(host, "blue")
    tombstone = Item(item.kind, item.id, Version(0, 1 << 32, host.me), Removed("blue"), dead=True)
    await host.writer.commit([tombstone])
    await keep_if_in_use(host, moved)
    assert host.store.body(Kind.NETWORK, item.id).subnets == item.body.subnets


async def allow(host, network, *sources):
    rules = [Rule(network.id, source, "db") for source in sources]
    await host.writer.commit(
        [Item(Kind.RULE, bytes([n]) * 16, Version(0, 1, host.me), rule) for n, rule in enumerate(rules)]
    )


async def test_the_rules_that_name_old_or_new_addresses_are_reported():
    (host,) = World().hosts
    item = await blue(host, OLD, OLD6)
    await allow(host, item, OLD, "10.2.0.7", "fd00:1::5", OLD6, "10.0.0.0/8", "192.0.2.0/24", "web")
    (warning,) = await update.update_network(host, host.features.networks.grant_requests, "blue", MOVE)
    assert warning.startswith(f"policy rules name {OLD}, 10.2.0.7/32, fd00:1::5/128, so")


async def test_a_network_does_not_move_into_a_prefix_that_a_rule_allows():
    (host,) = World().hosts
    item = await blue(host)
    await allow(host, item, "10.2.0.0/16", "10.128.0.0/9")
    with pytest.raises(Conflict, match="would also allow the endpoints that move"):
        await update_network(host, "blue", MOVE)
    assert subnets(host) == [OLD]
    await update_network(host, "blue", as_update(moves.move_command(host, item.id, ip_network(OLD))))


@pytest.mark.parametrize(
    "first", [[OLD], [OLD, "fd00:1::/112"], [NEW, OLD, NEW6, OLD6], [NEW, OLD, OLD6], [OLD6]]
)
async def test_the_suggested_command_works(first):
    (host,) = World().hosts
    item = await blue(host, *first)
    old = OLD if OLD in first else OLD6
    await update_network(host, "blue", as_update(moves.move_command(host, item.id, ip_network(old))))
    assert old not in subnets(host)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_moved_service_answers_at_its_old_address_until_that_subnet_is_vacated(driver):
    (host,) = World().hosts
    item = await blue(host, driver=driver)
    ctx = host.features.services.ctx
    id_ = (await manage.create(ctx, ServiceRequest("blue", "web", ports=("80",)))).id
    (old_ip,) = ctx.service_table[id_].ips
    assert not (await manage.move(ctx, "web")).changed
    caller = await start(host, 1)
    await update_network(host, "blue", MOVE)
    early = await start(host, 3)
    (warning,) = (await manage.move(ctx, "web")).warnings
    assert "have moved before the service: c3;" in warning
    await stop(host, early)
    new_ip, kept_ip = ctx.service_table[id_].ips
    assert (text_ip(new_ip)[:4], kept_ip) == ("10.2", old_ip)
    assert describe_service(host, ctx.service_table, id_).former_ips == [text_ip(old_ip)]
    policy = host.features.policy.policies.of
    assert policy(item.id).services["web"].ips == (new_ip, old_ip)
    assert not (await manage.move(ctx, "web")).changed
    await stop(host, caller)
    assert ctx.service_table[id_].ips == policy(item.id).services["web"].ips == (new_ip,)
    assert describe_service(host, ctx.service_table, id_).former_ips == []

    await update_network(host, "blue", change([OLD], [NEW]))
    with pytest.raises((Conflict, Unavailable), match="service"):
        await start(host, 2, ips=(text_ip(old_ip),))
    assert ctx.service_table[id_].ips == (new_ip, old_ip)
    await manage.move(ctx, "web")
    assert ctx.service_table[id_].ips == (old_ip,)
    await manage.remove(ctx, "web")
    await start(host, 2, ips=(text_ip(old_ip),))


async def test_a_moved_services_name_gets_an_address_only_once_that_works(nursery):
    world = World()
    (host,) = world.hosts
    item = await blue(host)
    services = host.features.services
    await manage.create(services.ctx, ServiceRequest("blue", "web", ports=("80",)))
    caller = await start(host, 1)
    await update_network(host, "blue", change([NEW, NEW6], [OLD]))

    def answers():
        return [text_ip(ip)[:4] for ip in services.dns_names.addresses(item.id, "web")]

    programmed = trio.Event()

    async def settled():
        await programmed.wait()
        return []

    world.nursery, services.data_plane.settled = nursery, settled
    nursery.start_soon(manage.move, services.ctx, "web")
    await wait_all_tasks_blocked()
    assert answers() == ["10.1"]
    programmed.set()
    await wait_all_tasks_blocked()
    assert answers() == ["10.2"]
    await stop(host, caller)
    assert answers() == ["10.2", "fd00"]


async def test_a_service_does_not_move_again_while_its_earlier_address_is_needed():
    (host,) = World().hosts
    await blue(host)
    ctx = host.features.services.ctx
    await manage.create(ctx, ServiceRequest("blue", "web", ports=("80",)))
    caller = await start(host, 1)
    await update_network(host, "blue", MOVE)
    await manage.move(ctx, "web")
    await update_network(host, "blue", change([THIRD], [NEW]))
    with pytest.raises(Conflict, match="still answers at its earlier address"):
        await manage.move(ctx, "web")
    await stop(host, caller)
    await manage.move(ctx, "web")
    assert subnets(host) == [THIRD]
