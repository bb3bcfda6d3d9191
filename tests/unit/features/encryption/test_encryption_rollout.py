"""Encrypting a network in use, on hosts in memory. tests/lab sends the real probes."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from meshctl.compose.model import networks as compose
from meshctl.compose.model import placement
from meshctl.compose.model.project import Project
from meshctl.errors import Failed
from meshd.core.plan import desired
from meshd.core.state import edits
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable, Unconfirmed
from meshd.features.encryption.tunneltest import TunnelTester
from meshd.features.endpoints.hostaccess import detach_lasting
from meshd.features.endpoints.hostattach import HostAttachRequest, attach_host
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.networks import cleartext
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.services.ports.blocked import BLOCKED
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.rollout import Rollout
from tests.support.applying import apply
from tests.support.composehosts import MemoryClient
from tests.support.policy_site import PolicySite
from tests.support.publichosts import PUBLIC, move_to
from tests.support.world import World, attach

ENCRYPTED = "[network.blue]\nencrypted = true\n"


@pytest.fixture
async def world(monkeypatch):
    """Three hosts whose probes all arrive. host1 and host2 have a container on the network blue."""

    async def nothing(*_):
        return []

    monkeypatch.setattr(TunnelTester, "probe", nothing)
    monkeypatch.setattr(PathMtuAdjuster, "settled", nothing)
    monkeypatch.setattr(compose, "inspect", lambda *_: {})
    made = World(3)
    made.blue = (await create_network(made.hosts[0], NetworkRequest("blue"))).id
    for host in made.hosts:
        host.kernel.own_links = lambda _, host=host: desired.desired_kernel_state(host.view()).links
    for host in made.hosts[:2]:
        await attach(host, AttachRequest("blue", Netns(7, host.boot_id)))
    return made


async def encrypt(world, offline=(), host=0):
    rollout = Rollout(world.hosts[host], {each.me for each in offline})
    await world.hosts[host].features.encryption.encrypt(world.blue, rollout)
    return rollout.finish("it is encrypted")


def encrypting(world):
    return [is_encrypted(host.networks[world.blue]) for host in world.hosts]


async def test_firewall_that_would_drop_packets_on_an_attached_host_is_an_obstacle(world):
    async def predict(_id, network):
        alarms = [BLOCKED("this happens without encryption too")]
        if is_encrypted(network):
            alarms.append(BLOCKED("a filter blocks packets", remedy="loosen it"))
        return alarms

    ctx = world.hosts[2].features.endpoints.ctx
    own = await attach_host(ctx, HostAttachRequest("blue"))
    for host in world.hosts:
        host.add_hooks(Hooks(host_endpoint_alarms=[predict]))
    with pytest.raises(Unavailable, match="encrypted: on host3, with encryption, a filter blocks") as refused:
        await encrypt(world)
    assert refused.value.hint == "on host3, run: loosen it"
    assert not any(encrypting(world))
    await detach_lasting(ctx, own.id)
    await encrypt(world)
    assert all(encrypting(world))


async def test_only_the_networks_hosts_must_be_alive_and_have_wireguard(world):
    _, two, three = world.hosts
    world.down = {two.me}
    with pytest.raises(Unavailable, match="host2 uses it, but is not alive; nothing was changed"):
        await encrypt(world)
    world.down = {three.me}
    two.wireguard.kind = lambda name: ""
    with pytest.raises(Unavailable, match="host2 has no WireGuard; nothing was changed"):
        await encrypt(world)
    assert [host.tunnel() for host in world.hosts] == [None] * 3
    assert not any(encrypting(world))
    two.wireguard.kind = lambda name: "kernel"
    (warning,) = await encrypt(world, [three])
    assert "host3 is down" in warning
    assert encrypting(world) == [True, True, False]


async def test_cut_off_host_without_containers_must_confirm_or_be_declared_off(world, tmp_path):
    one, two, three = world.hosts
    site = PolicySite(world=world)
    world.cut_off = {three.me}
    for _ in range(2):
        status, answer = await site.ask("PATCH", "/v1/networks/blue", {"encrypted": True})
        assert (status, answer["partial"], "--offline host3" in answer["hint"]) == (504, True, True)
    assert encrypting(world) == [True, True, False]
    with pytest.raises(Unconfirmed, match="host3"):
        await apply(two, ENCRYPTED)
    with pytest.raises(Failed, match="host3") as failed:
        await compose_up(one, tmp_path, "encrypted = true")
    assert "meshctl network update blue --encrypted" in failed.value.hint
    refusal = await site.refused("PATCH", "networks/blue?offline=host3", {"labels": {"a": "b"}})
    assert refusal["code"] == "bad-request"
    assert "host3" in (await apply(two, ENCRYPTED, offline="host3")).warnings[0]
    assert (await apply(one, ENCRYPTED)).changes == []
    await compose_up(one, tmp_path, "encrypted = true")


async def test_published_service_makes_every_host_a_user(world):
    one, _, three = world.hosts
    await apply(one, '[network.blue.service.web]\nports = ["80"]\npublish = ["8080:80"]')
    world.down = {three.me}
    with pytest.raises(Unavailable, match="host3 uses it, but is not alive"):
        await encrypt(world)


@pytest.mark.parametrize("clock_s", [0, 3600, 2**33])
async def test_concurrent_edit_loses_to_the_encryption_whatever_its_clock(world, clock_s):
    *_, three = world.hosts
    world.cut_off = {three.me}
    await encrypt(world, [three])
    world.time += clock_s
    await update_network(three, three.asks, "blue", NetworkUpdate(labels={"a": "b"}))
    world.heal()
    assert all(is_encrypted(host.store.body(Kind.NETWORK, world.blue)) for host in world.hosts)
    await update_network(three, three.asks, "blue", NetworkUpdate(labels={"a": "c"}))
    assert [host.networks[world.blue].labels for host in world.hosts] == [{"a": "c"}] * 3


async def test_plain_record_with_a_higher_version_is_ignored_and_repaired(world, nursery):
    one = world.hosts[0]
    plain = one.store.get(Kind.NETWORK, world.blue)
    await encrypt(world)
    world.nursery = nursery
    world.spread(one, replace(plain, version=plain.version._replace(counter=2 * edits.ROUND)))
    assert all(encrypting(world))
    await trio.testing.wait_all_tasks_blocked()
    assert all(is_encrypted(host.store.body(Kind.NETWORK, world.blue)) for host in world.hosts)


async def test_network_that_was_encrypted_later_can_be_removed(world):
    one = world.hosts[0]
    red = await create_network(one, NetworkRequest("red"))
    await one.features.encryption.encrypt(red.id, Rollout(one))
    await remove_network(one, "red")
    assert not any(red.id in host.networks for host in world.hosts)


async def test_apply_checks_the_hosts_before_any_change(world):
    one, two, _ = world.hosts
    two.wireguard.kind = lambda name: ""
    for dry_run in (True, False):
        with pytest.raises(Unavailable, match="host2 has no WireGuard"):
            await apply(one, "[network.red]\nipv6 = true\n" + ENCRYPTED, dry_run=dry_run)
    assert one.networks.named("red") is None


async def test_apply_encrypts_and_fails_until_all_hosts_have_confirmed(world):
    one, two, _ = world.hosts
    two.disk.full = True
    for _ in range(2):
        with pytest.raises(
            Unavailable, match=r"not all of its hosts have confirmed.*host2: the disk is full"
        ):
            await apply(one, ENCRYPTED)
    assert [each.kind for each in cleartext.health(one)] == [cleartext.UNCONFIRMED]
    two.disk.full = False
    assert [each.detail for each in (await apply(one, ENCRYPTED + "mtu = 1450")).changes] == ["encrypt"]
    assert (await apply(one, ENCRYPTED)).changes == []
    assert [*cleartext.health(one)] == []


async def compose_up(host, folder, setting, name="blue"):
    path = folder / placement.FILE
    path.write_text(f'default = "host1"\n{setting}')
    project = Project(
        "shop", Path(), {"web": {"networks": {name: None}}}, {name: {"name": name}}, {}, frozenset()
    )
    command = SimpleNamespace(folder=folder, read=lambda: project)

    def up():
        client = MemoryClient(host)
        planned = compose.plan(client, compose.read_project(command), placement.read(path, "host1"))
        compose.ensure(client, planned[name])

    await trio.to_thread.run_sync(up)
    return host.networks[host.networks.named(name)]


async def test_placement_accepts_clear_text_or_encrypts_an_existing_network(world, tmp_path):
    one = world.hosts[0]
    assert (await compose_up(one, tmp_path, "")).clear_text == "default"
    assert (await compose_up(one, tmp_path, "encrypted = false")).clear_text == "chosen"
    for setting in ("encrypted = true", ""):
        await compose_up(one, tmp_path, setting)
        assert all(encrypting(world))
    with pytest.raises(Failed, match="cannot be undone"):
        await compose_up(one, tmp_path, "encrypted = false")


async def test_new_project_on_public_hosts_is_encrypted_unless_the_placement_says_no(world, tmp_path):
    one = world.hosts[0]
    move_to(one, PUBLIC)
    assert is_encrypted(await compose_up(one, tmp_path, "", "shop"))
    assert (await compose_up(one, tmp_path, "encrypted = false", "open")).clear_text == "chosen"


async def test_compose_refuses_a_placement_on_an_excluded_host_until_it_decides(world, tmp_path):
    one, _, three = world.hosts
    move_to(three, PUBLIC)
    placed = '[services]\nweb = "host3"'
    with pytest.raises(Failed, match="clear text to the public address of host3; nothing was changed"):
        await compose_up(one, tmp_path, placed)
    assert is_encrypted(await compose_up(one, tmp_path, f"encrypted = true\n{placed}"))


async def test_excluded_host_that_runs_the_update_is_tested_too(world):
    *_, three = world.hosts
    move_to(three, PUBLIC)
    three.wireguard.kind = lambda name: ""
    with pytest.raises(Unavailable, match="host3 has no WireGuard"):
        await encrypt(world, host=2)
