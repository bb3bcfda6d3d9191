"""When a new overlay is encrypted by default, and how a plain one treats public hosts."""

import pytest
from msgspec.structs import replace

from meshd.core.plan import desired
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import cleartext, update
from meshd.features.networks.ensure import ensure_network
from meshd.features.networks.networks import create_network
from meshd.model import Rank
from meshd.system.agent.rollout import Rollout
from tests.support.applying import apply, export
from tests.support.publichosts import PUBLIC, move_to
from tests.support.world import World, attach

BLUE = NetworkRequest("blue")
PLAIN = NetworkRequest("blue", options={"encrypted": "no"})


async def start_container(host, cookie=7):
    return await attach(host, AttachRequest("blue", Netns(cookie, host.boot_id)))


def tunnel_ends(host):
    return {target.dst for target in desired.desired_kernel_state(host.view()).fdb.values() if target.dst}


def alarms(host):
    return [(each.kind.code, each.remedy) for each in cleartext.health(host)]


@pytest.mark.parametrize(
    ("address", "hidden", "reason"),
    [
        (PUBLIC, False, f"host2 has the public address {PUBLIC}"),
        ("2a01:4f8::2", False, "host2 has the public address 2a01:4f8::2"),
        ("192.168.1.2", True, "host2 is behind NAT"),
        *((each, False, "") for each in ("10.0.0.2", "100.64.0.2", "fd00::2", "203.0.113.2", "2001:db8::2")),
    ],
)
async def test_new_overlay_is_encrypted_if_a_member_is_public_or_behind_nat(address, hidden, reason):
    one, two = World(2).hosts
    move_to(two, address, hidden=hidden)
    network = (await create_network(one, BLUE)).body
    assert is_encrypted(network) == bool(reason)
    assert [f"because {reason};" in each for each in cleartext.creation_warnings(one, network, BLUE)] == [
        True
    ] * bool(reason)


async def test_public_uplinks_departed_hosts_and_bridge_networks_cause_no_encryption():
    one, two = World(2).hosts
    move_to(two, PUBLIC)
    assert not is_encrypted((await create_network(one, NetworkRequest("local", "bridge"))).body)
    one.sees(two, Rank.LEFT)
    one.hosts[one.me] = replace(one.hosts[one.me], addresses=(bytes((192, 0, 3, 9)),))
    assert not is_encrypted((await create_network(one, BLUE)).body)


async def test_public_host_without_wireguard_refuses_and_names_the_option():
    (host,) = World(1).hosts
    move_to(host, PUBLIC)
    host.wireguard.kind = lambda name: ""
    with pytest.raises(Unavailable, match=r"must be encrypted, because host1 has the public") as caught:
        await create_network(host, BLUE)
    assert "--no-encrypted" in caught.value.hint
    assert host.networks == {}


async def test_export_of_a_private_cluster_is_encrypted_on_a_public_one_unless_clear_text_was_chosen():
    (private,), (public,) = World(1).hosts, World(1).hosts
    move_to(public, PUBLIC)
    await create_network(private, BLUE)
    await create_network(private, replace(PLAIN, name="open"))
    text = (await export(private)).toml
    applied = await apply(public, text)
    assert "encrypted because host1 has the public address" in applied.changes[0].detail
    found = {each.name: (is_encrypted(each), each.mtu, each.oversized) for each in public.networks.values()}
    assert found == {"blue": (True, 1450, True), "open": (False, 1450, False)}
    for again in (text, (await export(public)).toml):
        assert (await apply(public, again)).changes == []


async def accept_by_update(host):
    await update.update_encryption(host, None, Rollout(host), "blue", update.NetworkUpdate(encrypted=False))


async def accept_by_create(host):
    await ensure_network(host, host.features.networks.cluster_lock, PLAIN)


async def accept_by_apply(host):
    await apply(host, "[network.blue]\nencrypted = false")


@pytest.mark.parametrize("accept", [accept_by_update, accept_by_create, accept_by_apply])
async def test_host_that_turns_public_is_cut_off_until_clear_text_is_chosen(accept, autojump_clock):
    one, two = World(2).hosts
    await create_network(one, BLUE)
    for host in (one, two):
        await start_container(host)
    move_to(two, PUBLIC, joined_after_upgrade=False)
    with pytest.raises(Conflict, match="would cross the internet in clear text"):
        await start_container(two, 8)
    for host in (one, two):
        assert tunnel_ends(host) == set()
        assert alarms(host) == [("public-host-excluded", "meshctl network update blue --encrypted")]

    await accept(one)
    await start_container(two, 8)
    for host in (one, two):
        assert (len(tunnel_ends(host)), alarms(host)) == (1, [])


async def test_earlier_releases_network_serves_only_the_public_hosts_of_that_time():
    one, old, new = World(3).hosts
    item = await create_network(one, BLUE)
    await one.writer.commit([update.build_updated_record(one, item, clear_text="")])
    move_to(old, PUBLIC, joined_after_upgrade=False)
    move_to(new, "192.0.3.2")
    await start_container(old)
    with pytest.raises(Conflict, match="would cross the internet in clear text"):
        await start_container(new)
    assert alarms(one) == [("clear-text", "meshctl network update blue --encrypted")]


@pytest.mark.parametrize(
    ("name", "wanted", "error", "says"),
    [
        ("blue", {"encrypted": False}, Conflict, "cannot be undone"),
        ("blue", {"encrypted": True, "labels": {"a": "b"}}, BadRequest, "together with"),
        ("local", {"encrypted": True}, BadRequest, "not an overlay"),
        ("none", {"encrypted": True}, BadRequest, "not an overlay"),
    ],
)
async def test_impossible_update_of_encryption_changes_nothing(name, wanted, error, says):
    (host,) = World(1).hosts
    await create_network(host, NetworkRequest("blue", options={"encrypted": "yes"}))
    await create_network(host, NetworkRequest("local", "bridge"))
    before = dict(host.networks)
    with pytest.raises(error, match=says):
        await update.update_encryption(host, None, Rollout(host), name, update.NetworkUpdate(**wanted))
    assert host.networks == before
