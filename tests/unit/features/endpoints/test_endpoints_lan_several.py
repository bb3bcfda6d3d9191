"""Several networks, cards and addresses on one host's LAN. The fake LAN is in tests/support/lan.py."""

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict, InUse
from meshd.features.endpoints import lan
from meshd.features.endpoints.detach import detach_in_batches
from meshd.features.networks.networks import create_network
from tests.support.lan import ETH, STRANGER, ask, lab, make, packed
from tests.support.world import attach


async def network(cluster, name, parent, **more):
    subnets = (f"10.50.{len(cluster.networks)}.0/24",)
    await create_network(
        cluster,
        NetworkRequest(
            name, "macvlan", subnets, ip_range=subnets, parent=parent, options={"check-subnet": "no"}, **more
        ),
    )


async def attached(**parents):
    """A host with an endpoint on an overlay, then one on each of these networks. It walks them in that order."""
    cluster = lab()
    cluster.kernel.lan.devices["eth1"] = replace(ETH, name="eth1", index=3)
    await create_network(cluster, NetworkRequest("blue"))
    for name, parent in parents.items():
        await network(cluster, name, parent)
    made = {name: await attach(cluster, ask(name, n)) for n, name in enumerate(("blue", *parents), 1)}
    cluster.endpoints.networks_of = lambda host: [each.network.id for each in made.values()]
    return cluster, made


async def test_all_users_of_a_parent_are_named_in_order(autojump_clock):
    cluster, _ = await attached(yard="eth0", lawn="eth1", barn="eth0")
    assert await lan.networks_on_parent(cluster, "eth0") == ["barn", "yard"]


async def test_neither_an_endpoint_without_a_device_nor_one_on_another_card_is_in_the_way(autojump_clock):
    cluster, made = await attached(lawn="eth1", barn="eth0", yard="eth0")
    cluster.reconciler.lost = {made["barn"].id: "no parent"}
    await network(cluster, "shed", None, mode="vepa")
    with pytest.raises(InUse, match="by network yard") as caught:
        await attach(cluster, ask("shed", 9))
    assert caught.value.holders == (made["yard"].id,)


async def test_every_other_user_of_a_parent_must_have_the_same_mode(autojump_clock):
    cluster, made = await attached(barn="eth0", yard="eth0")
    yard = made["yard"].network
    cluster.networks[yard.id] = replace(yard.body, options=yard.body.options | {"mode": "vepa"})
    with pytest.raises(InUse, match="mode vepa by network yard"):
        await attach(cluster, ask("barn", 9))


async def test_each_missing_vlan_sub_interface_is_made_again_whose_card_is_there(autojump_clock):
    cluster, _ = await attached(yard="eth0.10", lawn="eth1.11", barn="eth0.12", shed="eth0.13")
    fake = cluster.kernel.lan
    fake.devices = {name: fake.devices[name] for name in ("eth0", "eth0.10")}
    await lan.restore_vlans(cluster)
    assert [*fake.devices] == ["eth0", "eth0.10", "eth0.12", "eth0.13"]


async def test_each_vlan_sub_interface_goes_that_is_not_in_use(autojump_clock):
    cluster, made = await attached(yard="eth0.10", barn="eth0.12", shed="eth0.13")
    await detach_in_batches(
        cluster.features.endpoints.ctx, [made[name].id for name in ("blue", "barn", "shed")]
    )
    assert [*cluster.kernel.links] == ["eth0.10", made["yard"].attachment.host_if]


@pytest.mark.parametrize("holder", [STRANGER, ETH.mac], ids=["a stranger", "this host"])
async def test_the_addresses_of_both_families_are_named_that_somebody_has(holder, autojump_clock):
    cluster, ips = lab(), ("10.44.0.9", "fd44::9")
    await make(cluster, subnets=("10.44.0.0/24", "fd44::/64"), gateways=())
    if holder == STRANGER:
        cluster.kernel.lan.held = dict.fromkeys(map(packed, ips), STRANGER)
    else:
        cluster.kernel.lan.devices["eth0"] = replace(ETH, addresses=("10.44.0.9/24", "fd44::9/64"))
    with pytest.raises(Conflict):
        await attach(cluster, ask(ips=ips))
    (_created, event), mac = cluster.events.recent(), holder.hex(":")
    assert (event["network"], event["text"]) == (
        "yard",
        f"in use on the LAN: 10.44.0.9 by {mac}, fd44::9 by {mac}",
    )
