"""A host that lost its state under running containers, and learns from its peers what was here."""

from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.adopt import endpoints_without_attachment, finish_adoptions
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.model import UNKNOWN_NETNS, Key, Kind
from tests.support.cluster import BOOT
from tests.support.world import World, attach


async def test_endpoints_whose_devices_stand_are_taken_over_and_the_others_are_released():
    world = World(2)
    one = world.hosts[0]
    await create_network(one, NetworkRequest("blue"))
    made = [await attach(one, AttachRequest("blue", Netns(n, BOOT), f"net{n}")) for n in range(1, 5)]
    here, ended = made[:2], made[2:]
    for each in made:
        one.store.drop(Key(Kind.ATTACHMENT, each.id))
        del one.attachments[each.id]
    for each in ended:
        del one.kernel.links[each.attachment.host_if]
    assert {*endpoints_without_attachment(one)} == {each.id for each in made}
    await finish_adoptions(one.features.endpoints.ctx)
    assert {*one.endpoints} == {each.id for each in here}
    assert one.attachments == {
        each.id: replace(
            each.attachment,
            netns_cookie=UNKNOWN_NETNS,
            owner=f"unknown/{each.network.id.hex()}/{each.id.hex()}",
            on_link=None,
        )
        for each in here
    }
    assert endpoints_without_attachment(one) == []


async def test_endpoints_of_other_hosts_and_those_with_an_attachment_are_left_alone():
    one, two = World(2).hosts
    await create_network(one, NetworkRequest("blue"))
    for host in (one, two):
        await attach(host, AttachRequest("blue", Netns(1, BOOT)))
    one.disk.full = True
    await finish_adoptions(one.features.endpoints.ctx)
    assert (endpoints_without_attachment(one), len(one.endpoints)) == ([], 2)
