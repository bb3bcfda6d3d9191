"""A host that lost its state under running containers, and learns from its peers what was here."""

from msgspec.structs import replace

from meshd.endpoints.adopt import adopt, lost
from meshd.endpoints.request import AttachRequest, Netns
from meshd.model import UNKNOWN_NETNS, Key, Kind
from meshd.networks.networks import create_network
from meshd.state.networks.request import NetworkRequest
from tests.unit.fake_cluster import BOOT, World, attach


async def test_an_endpoint_whose_device_stands_is_taken_over_and_the_others_are_released():
    world = World(2)
    one = world.hosts[0]
    await create_network(one, NetworkRequest("blue"))
    here, ended = [await attach(one, AttachRequest("blue", Netns(cookie, BOOT))) for cookie in (1, 2)]
    for each in (here, ended):
        one.store.drop(Key(Kind.ATTACHMENT, each.id))
        del one.attachments[each.id]
    del one.kernel.links[ended.attachment.host_if]
    assert {*lost(one)} == {here.id, ended.id}
    await adopt(one)
    assert [*one.endpoints] == [here.id]
    owner = f"unknown/{here.network.id.hex()}/{here.id.hex()}"
    assert one.attachments == {here.id: replace(here.attachment, netns_cookie=UNKNOWN_NETNS, owner=owner)}
    assert lost(one) == []


async def test_endpoints_of_other_hosts_and_those_with_an_attachment_are_left_alone():
    one, two = World(2).hosts
    await create_network(one, NetworkRequest("blue"))
    for host in (one, two):
        await attach(host, AttachRequest("blue", Netns(1, BOOT)))
    one.disk_full = True
    await adopt(one)
    assert (lost(one), len(one.endpoints)) == ([], 2)
