"""The records by which a network is removed, or kept for its last endpoints. Hosts are in memory."""

import pytest
from msgspec.structs import replace

from meshd.errors import InUse, NotFound
from meshd.features.networks.networks import get_live_network, settings_from_record
from meshd.features.networks.removal import finish_removals, keep_if_in_use, on_endpoint_gone, remove_network
from meshd.features.networks.update import NetworkUpdate
from meshd.model import Endpoint, Kind, Version
from tests.support.operations import update_network
from tests.unit.features.addresses.owners import NET, V4, V6, at_once, blue


def put_endpoint(host, of, id_=b"e" * 16):
    host.endpoints[id_] = Endpoint(NET, of.me, "web", 2, (), bytes(6), "eth0")


@pytest.mark.parametrize(
    ("users", "words"),
    [
        ([1], "1 endpoint, on host2 (1)"),
        ([4, 3, 2, 2, 1, 0], "6 endpoints, on host3 (2), host1 (1), host2 (1), host4 (1), host5 (1)"),
        (range(6), "6 endpoints, on host1 (1), host2 (1), host3 (1), host4 (1), host5 (1) and 1 more"),
    ],
)
async def test_five_hosts_that_use_a_network_are_named_most_endpoints_first(users, words):
    hosts = blue(6)
    for number, user in enumerate(users):
        put_endpoint(hosts[0], hosts[user], bytes([number]) * 16)
    with pytest.raises(InUse) as caught:
        await remove_network(hosts[0], "blue")
    assert caught.value.what == f"network blue has {words}"
    assert {*caught.value.holders} == hosts[0].endpoints.keys()


async def test_of_two_removals_at_once_one_writes_the_tombstone():
    (one,) = blue(1)
    with pytest.RaisesGroup(NotFound):
        await at_once(remove_network(one, "blue"), remove_network(one, "blue"))
    ((tombstone,),) = one.disk.batches
    with pytest.raises(TypeError):
        settings_from_record(tombstone)


async def test_a_peers_overlay_that_is_called_bridge_is_removed_by_its_id():
    (one,) = blue(1)
    item = get_live_network(one, NET)
    odd = replace(item, id=b"o" * 16, body=replace(item.body, name="bridge"))
    one.take(odd)
    assert await remove_network(one, odd.id.hex()) == odd


async def test_only_a_host_with_an_endpoint_keeps_a_network_and_all_versions_follow_from_the_first():
    one, two, three = blue(3)
    before = replace(get_live_network(one, NET), version=Version(0, 5, one.me))
    await one.writer.commit([before])
    put_endpoint(three, three)
    put_endpoint(one, three)
    assert not await keep_if_in_use(three, before), "it was not removed"
    assert not await keep_if_in_use(three, replace(before, id=b"?" * 16))
    await remove_network(two, "blue")
    assert not await keep_if_in_use(three, three.store.get(Kind.NETWORK, NET))
    assert [await keep_if_in_use(host, before) for host in (one, three)] == [
        False,
        True,
    ]
    three.endpoints.pop(b"e" * 16)
    await on_endpoint_gone(three, NET)
    assert [(item.version, item.dead) for (item,) in two.disk.batches + three.disk.batches] == [
        (Version(0, 1 << 32, two.me), True),
        (Version(0, (2 << 32) + 5, one.me), False),
        (Version(0, 3 << 32, one.me), True),
    ]


async def test_a_kept_record_has_all_first_subnets_no_added_one_and_the_writer_that_this_host_knew():
    one, two = blue(2, V4, V6)
    for n in (2, 3):
        before = await update_network(one, "blue", NetworkUpdate((f"10.{n}.0.0/24", f"fd00:{n}::/64")))
    put_endpoint(one, one)
    await update_network(two, "blue", NetworkUpdate(labels={"a": "b"}))
    await remove_network(two, "blue")
    await keep_if_in_use(one, before)
    kept = two.store.get(Kind.NETWORK, NET)
    assert (kept.body.subnets, kept.version) == ((V4, V6), Version(0, 2 << 32, one.me))


async def test_all_removals_are_finished_also_of_a_network_of_this_host_alone():
    (one,) = blue(1, removing=True)
    one.take(replace(get_live_network(one, NET), kind=Kind.LOCAL_NETWORK, id=b"l" * 16))
    await finish_removals(one)
    assert not one.networks
