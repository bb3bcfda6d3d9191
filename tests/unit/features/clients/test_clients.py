"""The rules for adding and removing clients, with a helper in memory. Real tunnels: tests/lab/endpoints/test_lab_clients.py."""

import base64
import itertools

import pytest
import trio
from msgspec.structs import replace

from meshd.core.state.capabilities import SUPPORTED
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.wire.hostkeys import public_key
from meshd.errors import BadRequest, Conflict, KernelError, MeshdError, NotFound, Unavailable
from meshd.features.addresses import per_family
from meshd.features.clients import firewall, helper, listing, removal
from meshd.features.clients.add import ClientRequest, add
from meshd.features.clients.keeper import DOWN, RESTORED, RETIRED
from meshd.features.clients.move import ClientMoveRequest, move
from meshd.features.endpoints.detach import detach, release_from_earlier_boots
from meshd.features.endpoints.hostattach import HostAttachRequest, attach_host
from meshd.features.endpoints.hostguard import CAPABILITY
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Key, Kind
from tests.support.applying import apply, export
from tests.support.world import World, attach

KEY, OTHER_KEY = (base64.b64encode(public_key(bytes([n]) * 32)).decode() for n in (8, 16))


class Site:
    """Two hosts with the network blue. Only the first has a helper, which attaches as the real one does."""

    def __init__(self):
        self.world = World(2)
        self.one, self.two = self.world.hosts
        self.helper_runs = True
        self.wanted = {}
        self._cookies = itertools.count(100)

    async def ask(self, _run_dir, clients, handshakes):
        if not self.helper_runs:
            raise helper.HelperUnavailable("is not running")
        self.wanted = clients
        return {id_: await self._serve(bytes.fromhex(id_)) for id_ in clients}

    async def _serve(self, id_):
        try:
            if not self.ctx.table.endpoints_of(id_):
                await self.ctx.keeper.attach(id_, Netns(next(self._cookies)))
        except MeshdError as error:
            return helper.ClientReport(error.what, error.hint)
        return helper.ClientReport()

    async def add(self, name="laptop", network="blue", key=KEY, **more):
        return (await add(self.ctx, ClientRequest(network, name, key, **more)))[0]

    async def apply(self, text, host=None, **flags):
        return await apply(host or self.one, text, **flags)

    async def export(self):
        return await export(self.two)

    async def reboot(self):
        """Release the first host's endpoints, as its daemon does after a reboot."""
        self.one.kernel.links.clear()
        self.one.boot_id = "another boot"
        await release_from_earlier_boots(self.one, self.one.features.addresses.former_addresses)

    @property
    def has_nothing(self):
        return not (self.ctx.table or self.one.kernel.links or self.one.endpoints or self.two.endpoints)


@pytest.fixture
async def site(monkeypatch):
    made = Site()
    made.ctx, made.remote = [host.features.clients.part.get() for host in made.world.hosts]
    monkeypatch.setattr(helper, "sync_clients", made.ask)
    monkeypatch.setattr(firewall, "_read", lambda _: (4, [], None))
    await create_network(made.one, NetworkRequest("blue"))
    return made


async def test_clients_get_their_own_port_address_and_server_key(site):
    first, second = await site.add(), await site.add("phone")
    assert (first.client.port, second.client.port) == (17950, 17951)
    assert first.client.ips != second.client.ips
    assert first.server_key != second.server_key


async def test_the_hosts_private_key_is_not_stored(site):
    await site.add()
    (wanted,) = site.wanted.values()
    stored = repr(site.one.disk.batches)
    assert repr(wanted.public_key) in stored
    assert repr(wanted.private_key) not in stored


async def test_the_same_request_returns_the_same_settings_and_another_key_is_refused(site):
    first = await site.add()
    assert await add(site.ctx, ClientRequest("blue", "laptop", KEY)) == (first, False)
    with pytest.raises(Conflict, match="already has a client laptop") as refused:
        await site.add("LAPTOP", key=OTHER_KEY)
    assert f"--public-key {KEY}" in refused.value.hint
    with pytest.raises(Conflict, match="already has a client laptop, on host1"):
        await add(site.remote, ClientRequest("blue", "laptop", KEY))


async def test_a_services_name_gets_a_warning(site):
    await manage.create(site.one.features.services.ctx, ServiceRequest("blue", "web", ("80",)))
    assert (await site.add()).warnings == []
    (warning,) = (await site.add("web")).warnings
    assert "may become its backend" in warning


async def test_a_containers_name_and_published_port_are_not_taken(site):
    await attach(site.one, AttachRequest("blue", Netns(1), name="web", published=("17950:53/udp",)))
    with pytest.raises(Conflict, match="already has an endpoint web"):
        await site.add("web")
    for port in (17950, 4789, 17947):
        with pytest.raises(Conflict, match=f"UDP port {port} of this host is in use"):
            await site.add(port=port)
    assert (await site.add()).client.port == 17951


@pytest.mark.parametrize("key", ["", "short", KEY + "\nPostUp = id", "A" * 43 + "=", "é" * 44])
async def test_an_invalid_key_is_refused(site, key):
    with pytest.raises(BadRequest, match="not a WireGuard public key"):
        await site.add(key=key)
    assert site.has_nothing


@pytest.mark.parametrize(
    "settings", [{"host_access": True}, {"options": {"kubernetes": "yes"}}, {"driver": "bridge"}]
)
async def test_a_network_that_cannot_confine_a_client_is_refused(site, settings):
    await create_network(site.one, NetworkRequest("red", **settings))
    with pytest.raises(BadRequest, match="network red"):
        await site.add(network="red")
    assert not site.ctx.table


async def test_a_client_beside_an_attached_host_is_applied_and_exported(site):
    await attach_host(site.two.features.endpoints.ctx, HostAttachRequest("blue", clients=True))
    await site.apply(entry())
    exported = (await site.export()).toml
    assert "[network.blue.client.laptop]" in exported
    before = dict(site.two.endpoints)
    await site.apply(exported, prune=True)
    assert dict(site.two.endpoints) == before


async def test_an_attached_host_with_0_2_2314_is_refused_also_by_apply(site):
    await attach_host(site.two.features.endpoints.ctx, HostAttachRequest("blue"))
    site.world.announce_capabilities(site.two, tuple({*SUPPORTED} - {CAPABILITY}))
    with pytest.raises(Conflict, match="host2 is attached to network blue"):
        await site.add()
    with pytest.raises(MeshdError, match=r"mesh\.toml:.*host2 is attached to network blue"):
        await site.apply(f"[network.green]\n{entry()}")
    assert not site.ctx.table


async def test_without_a_helper_nothing_is_added(site):
    site.helper_runs = False
    with pytest.raises(Unavailable, match="helper that serves clients is not running; nothing was changed"):
        await site.add()
    assert site.has_nothing


async def test_a_client_has_its_address_again_after_a_reboot(site):
    before = await site.add()
    await site.reboot()
    site.world.time += 3600
    await attach(site.one, AttachRequest("blue", Netns(1)))
    assert await site.add() == before
    assert len(site.two.endpoints) == 2


async def test_a_client_whose_address_was_taken_is_reported(site):
    before = await site.add()
    await site.reboot()
    await attach(site.one, AttachRequest("blue", Netns(1), name="web", ips=tuple(before.client.ips)))
    await site.ctx.keeper.sync()
    assert [each.state for each in await listing.list_all(site.remote)] == ["down"]
    assert "client laptop cannot connect" in site.one.alarms[DOWN.code]
    await removal.remove(site.remote, "blue", "laptop")
    assert not site.one.alarms.is_active(DOWN)


async def test_rm_needs_no_helper_and_no_attach_can_follow_it(site):
    await site.add()
    (id_,) = site.ctx.table
    site.helper_runs = False
    await removal.remove(site.remote, "blue", "Laptop")
    with pytest.raises(NotFound):
        await site.ctx.keeper.attach(id_, Netns(1))
    assert site.has_nothing
    with pytest.raises(NotFound, match="no client 'laptop'"):
        await removal.remove(site.remote, "blue", "laptop")


async def test_rm_during_an_attach_leaves_no_endpoint(site):
    await site.add()
    await site.reboot()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.ctx.keeper.sync)
        nursery.start_soon(removal.remove, site.remote, "blue", "laptop")
    assert site.has_nothing


@pytest.mark.parametrize("attached", [True, False])
async def test_rm_fails_while_the_clients_host_is_down(site, attached):
    await site.add()
    if not attached:
        await site.reboot()
    site.world.down.add(site.one.me)
    with pytest.raises(Unavailable, match="host1"):
        await removal.remove(site.remote, "blue", "laptop")
    assert [each.state for each in await listing.list_all(site.remote)] == ["unknown"] * attached


async def test_rm_succeeds_while_another_host_is_down(site):
    await site.add()
    site.world.down.add(site.two.me)
    assert (await removal.remove(site.ctx, "blue", "laptop")).unanswered == ["host2"]
    assert not site.one.kernel.links


@pytest.mark.parametrize("fault", ["kernel", "disk"])
async def test_rm_fails_until_both_the_device_and_the_record_are_gone(site, fault):
    await site.add()
    site.one.kernel.fail_delete = KernelError("busy") if fault == "kernel" else None
    site.one.disk.full = fault == "disk"
    for _ in range(2):
        with pytest.raises(Unavailable, match="may still have access"):
            await removal.remove(site.remote, "blue", "laptop")
    site.one.kernel.fail_delete, site.one.disk.full = None, False
    await removal.remove(site.remote, "blue", "laptop")
    assert site.has_nothing


async def test_a_network_with_a_client_stays_and_one_that_was_removed_takes_its_clients_along(site):
    await site.add()
    with pytest.raises(Conflict, match="has 1 endpoint"):
        await remove_network(site.two, "blue")
    await detach(site.one.features.endpoints.ctx, next(iter(site.one.endpoints)))
    await remove_network(site.two, "blue")
    await create_network(site.two, NetworkRequest("blue"))
    await site.ctx.keeper.sync()
    assert site.has_nothing
    assert site.wanted == {}


async def test_an_endpoint_whose_client_record_is_lost_is_removed(site):
    await site.add()
    await site.one.writer.commit([], [Key(Kind.LOCAL_CLIENT, id_) for id_ in site.ctx.table])
    await site.ctx.keeper.sync()
    assert site.has_nothing


async def test_a_restore_does_not_bring_back_a_client_whose_removal_the_cluster_knows(site):
    await site.add()
    (backup,) = site.one.store.live(Kind.LOCAL_CLIENT)
    await removal.remove(site.remote, "blue", "laptop")
    assert site.two.store.get(Kind.CLIENT_REMOVAL, backup.id)
    await site.one.writer.commit([backup])
    await site.ctx.keeper.sync()
    assert (site.has_nothing, site.wanted) == (True, {})

    await site.one.writer.commit([backup])  # the helper attaches it before the next sync
    with pytest.raises(NotFound, match="was removed"):
        await site.ctx.keeper.attach(backup.id, Netns(1))
    assert site.has_nothing
    assert (await site.add()).client.state == "ready"


async def test_each_restored_client_is_named_until_it_is_removed_or_added_again(site):
    before, _ = await site.add(), await site.add("phone")
    assert not site.one.alarms
    site.ctx.keeper.stamp += 1
    await site.ctx.keeper.sync()
    assert [(each.kind, each.remedy) for each in site.one.alarms.active()] == [
        (RESTORED, f"meshctl client rm blue {name}") for name in ("laptop", "phone")
    ]
    await removal.remove(site.remote, "blue", "phone")
    assert await site.add() == before
    assert not site.one.alarms


async def test_another_host_cannot_add_the_name_of_a_client_that_is_down(site):
    await site.add()
    site.helper_runs = False
    await site.reboot()
    with pytest.raises(Conflict, match="already has a client laptop, on host1"):
        await add(site.remote, ClientRequest("blue", "laptop", OTHER_KEY))


def entry(name="laptop", network="blue", more=""):
    return f'[network.{network}.client.{name}]\nhost = "host1"\npublic_key = "{KEY}"\n{more}\n'


def changes(applied):
    return [(each.action, each.kind, each.name) for each in applied.changes]


async def test_apply_adds_a_client_on_its_own_host_and_an_export_changes_nothing(site):
    text = entry() + entry("phone", "red", 'port = 17950\nlabels = { role = "admin" }')
    added = [("add", "client", "blue/laptop"), ("add", "client", "red/phone")]
    assert changes(await site.apply(text, dry_run=True)) == [("add", "network", "red"), *added]
    assert "apply the file on host1" in (await site.apply(entry(), site.two)).warnings[0]
    assert site.has_nothing
    assert f"meshctl client add red phone --public-key {KEY}" in (await site.apply(text)).warnings[0]
    assert [
        (each.name, each.port, each.labels, each.state) for each in await listing.list_all(site.remote)
    ] == [
        ("laptop", 17951, {}, "ready"),
        ("phone", 17950, {"role": "admin"}, "ready"),
    ]
    exported = (await site.export()).toml
    for file, host in itertools.product((text, exported), site.world.hosts):
        again = await site.apply(file, host, prune=True)
        assert (again.changes, again.warnings) == ([], [])


async def test_a_client_that_is_deleted_from_the_file_is_removed_from_any_host_and_others_stay(site):
    await site.apply(entry())
    await site.add("phone")
    assert changes(await site.apply("[network.blue]", site.two)) == [("remove", "client", "blue/laptop")]
    assert [each.name for each in await listing.list_all(site.remote)] == ["phone"]


async def test_a_files_first_run_asks_about_a_client_that_it_lacks(site):
    await site.add()
    with pytest.raises(Conflict) as caught:
        await site.apply("[network.blue]", site.two)
    assert caught.value.lines == ["client blue/laptop: on host1"]
    await site.apply("[network.blue]", site.two, extra="remove")
    assert site.has_nothing


async def test_a_deleted_client_is_not_forgotten_while_its_host_is_off_and_it_has_no_endpoint(site):
    await site.apply(entry())
    site.helper_runs = False
    await site.reboot()
    site.world.down.add(site.one.me)
    with pytest.raises(Unavailable, match="client blue/laptop cannot be removed: host host1 is down"):
        await site.apply("[network.blue]", site.two)
    assert "is not removed" in (await site.apply("[network.blue]", site.two, offline="host1")).warnings[0]
    site.world.down.clear()
    assert changes(await site.apply("[network.blue]", site.two)) == [("remove", "client", "blue/laptop")]


async def test_prune_removes_a_client_and_then_its_network_too(site):
    await site.add()
    for dry_run in (True, False):
        assert changes(await site.apply("version = 1", site.two, prune=True, dry_run=dry_run)) == [
            ("remove", "network", "blue"),
            ("remove", "client", "blue/laptop"),
        ]
    assert site.has_nothing


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (entry().replace(KEY, OTHER_KEY), "exists with other settings: public_key"),
        (entry(more='port = 9\nlabels = { a = "b" }').replace("host1", "host2"), "host, labels, port"),
        (entry("phone").replace(KEY, "secret"), "client.phone: public_key: not a WireGuard public key"),
        (entry('"a b"'), "invalid name"),
        (entry() + entry("LAPTOP"), "appears twice"),
        (entry("web"), "already has an endpoint web"),
        (entry("phone", more="port = 17950"), "port 17950 of this host is in use"),
        (entry("a", more="port = 9") + entry("b", more="port = 9"), "have the port 9"),
        ("[network.red]\nhost_access = true\n" + entry(network="red"), "would reach the hosts"),
    ],
)
async def test_apply_refuses_a_wrong_client_before_it_changes_anything(site, text, words):
    await site.add()
    await attach(site.one, AttachRequest("blue", Netns(1), name="web"))
    written = len(site.one.disk.batches)
    with pytest.raises(MeshdError, match=f"mesh.toml:.*{words}.*nothing was changed"):
        await site.apply(f"[network.green]\n{text}", extra="keep")
    assert len(site.one.disk.batches) == written


async def test_export_and_apply_say_that_a_clients_host_does_not_answer(site):
    await site.add()
    site.world.down.add(site.one.me)
    assert (await site.export()).warnings == ["the file lacks client blue/laptop: host host1 is down"]
    assert "were not compared" in (await site.apply(entry(), site.two, prune=True)).warnings[0]
    with pytest.raises(Unavailable, match=r"client blue/laptop cannot be removed.*nothing was changed"):
        await site.apply("[network.blue]", site.two, prune=True)


async def retire(host):
    old = host.networks[next(iter(host.networks))].subnets[0].cidr
    wanted = NetworkUpdate(add_subnets=("10.2.0.0/24",), retire_subnets=(old,))
    await update_network(host, host.asks, "blue", wanted)


async def test_a_dry_run_names_the_clients_that_a_move_cuts_off(site):
    await site.add()
    planned = await site.apply("[network.blue]\nsubnets = '10.2.0.0/24'", extra="keep", dry_run=True)
    assert "WireGuard clients cannot reach the new subnet until you move them: laptop" in planned.warnings


async def test_a_client_keeps_its_retired_address_until_it_is_moved(site):
    before = await site.add(labels={"team": "ops"})
    await retire(site.one)
    await site.reboot()
    assert (await site.add()).client.ips == before.client.ips
    assert [each.kind for each in site.one.alarms.active()] == [RETIRED]

    after = await move(site.ctx, ClientMoveRequest("blue", "LAPTOP"))
    assert after.client.ips[0].startswith("10.2.0.")
    assert (after.dns, after.subnets) == ("10.2.0.1", ["10.2.0.0/24"])
    assert replace(after.client, ips=before.client.ips) == before.client
    assert after.server_key == before.server_key
    assert not site.one.alarms.active()
    assert await move(site.ctx, ClientMoveRequest("blue", "laptop")) == after


async def test_a_client_keeps_its_address_if_no_new_one_is_free(site, monkeypatch):
    async def allocate(_recipient):
        raise Unavailable("no free address")

    await site.add()
    await retire(site.one)
    before = dict(site.two.endpoints), dict(site.ctx.table)
    monkeypatch.setattr(per_family, "allocate", allocate)
    with pytest.raises(Unavailable, match="no free address"):
        await move(site.ctx, ClientMoveRequest("blue", "laptop"))
    assert (dict(site.two.endpoints), dict(site.ctx.table)) == before


async def test_a_move_without_the_helper_fails_and_can_be_repeated(site):
    await site.add()
    await retire(site.one)
    site.helper_runs = False
    with pytest.raises(Unavailable, match="once it can, repeat this command"):
        await move(site.ctx, ClientMoveRequest("blue", "laptop"))
    site.helper_runs = True
    assert (await move(site.ctx, ClientMoveRequest("blue", "laptop"))).client.ips[0].startswith("10.2.0.")
