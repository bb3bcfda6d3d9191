"""Which unreachable routes a host wants for encrypted networks, and the file that restores them at boot."""

from ipaddress import ip_address

import pytest
import trio
from msgspec.structs import replace
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.unreachable import FILE, SAVE_RETRY_S
from meshd.features.networks.update import NetworkUpdate
from meshd.model import Forgotten, Item, Kind, Version
from tests.support.operations import update_network
from tests.support.world import World

ENCRYPTED = {"encrypted": "yes"}


@pytest.fixture(autouse=True)
def _write_files_inline(monkeypatch):
    """Write in the event loop's thread, so that waiting for all tasks includes the write."""

    async def run_sync(function, *args):
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def create(host, name, *subnets, options=ENCRYPTED, **fields):
    return await create_network(host, NetworkRequest(name, subnets=subnets, options=options, **fields))


def unreachable(host):
    return {str(route.to) for route in host.features.networks.unreachable.routes.wanted()}


def edit(host, kind, id_, **fields):
    """Give a host a newer version of a record."""
    item = host.store.get(kind, id_)
    version = item.version._replace(counter=item.version.counter + 1)
    host.take(Item(kind, id_, version, replace(item.body, **fields)))


def start_saving(nursery, host, state_dir):
    host.settings = replace(host.settings, host=replace(host.settings.host, state_dir=str(state_dir)))
    hooks = host.features.networks.unreachable.hooks()
    nursery.start_soon(*hooks.tasks)
    return hooks


async def test_every_member_follows_the_subnets_of_encrypted_networks():
    world = World(2)
    one, two = world.hosts
    await create(one, "plain", "10.9.0.0/24", options={})
    await create(one, "vault", "10.1.0.0/24", "fd01::/64")
    await create(one, "inner", "10.2.0.0/24", internal=True)
    assert unreachable(one) == unreachable(two) == {"10.1.0.0/24", "fd01::/64", "10.2.0.0/24"}

    await update_network(one, "inner", NetworkUpdate(add_subnets=("10.3.0.0/24",)))
    await remove_network(one, "vault")
    assert unreachable(two) == unreachable(world.restart(two)) == {"10.2.0.0/24", "10.3.0.0/24"}


async def test_network_that_becomes_encrypted_gets_its_routes():
    one, two = World(2).hosts
    blue = await create(one, "blue", "10.1.0.0/24", options={})
    assert unreachable(two) == set()
    edit(two, Kind.NETWORK, blue.id, options=ENCRYPTED)
    assert unreachable(two) == {"10.1.0.0/24"}


async def test_subnet_has_no_route_while_it_contains_a_members_address():
    world = World(2)
    one, two = world.hosts
    await create(one, "vault", "10.1.0.0/24", "fd01::/64")
    edit(one, Kind.HOST, two.me, vtep=ip_address("10.1.0.9").packed)
    assert unreachable(one) == {"fd01::/64"}
    one = world.restart(one)
    assert unreachable(one) == {"fd01::/64"}
    one.take(Item(Kind.FORGOTTEN, two.me, Version(0, 1, one.me), Forgotten("host2", "host1")))
    assert unreachable(one) == {"10.1.0.0/24", "fd01::/64"}


async def test_file_exists_only_while_a_member_has_encrypted_networks(nursery, tmp_path):
    (host,) = World().hosts
    hooks = start_saving(nursery, host, tmp_path)
    await create(host, "vault", "10.1.0.0/24", "fd01::/64")
    await wait_all_tasks_blocked()
    assert (tmp_path / FILE).read_text().splitlines() == [
        "route replace unreachable 10.1.0.0/24 proto kernel metric 4100004789",
        "route replace unreachable fd01::/64 proto kernel metric 4100004789",
    ]
    await remove_network(host, "vault")
    await wait_all_tasks_blocked()
    assert not (tmp_path / FILE).exists()

    await create(host, "safe", "10.2.0.0/24")
    await wait_all_tasks_blocked()
    assert (tmp_path / FILE).exists()
    host.left.set()
    await hooks.on_leave[0]()
    assert not (tmp_path / FILE).exists()


async def test_failed_write_is_retried(nursery, tmp_path, autojump_clock):
    (host,) = World().hosts
    state_dir = tmp_path / "missing"
    start_saving(nursery, host, state_dir)
    await create(host, "vault", "10.1.0.0/24")
    await wait_all_tasks_blocked()
    state_dir.mkdir()
    await trio.sleep(2 * SAVE_RETRY_S)
    assert "10.1.0.0/24" in (state_dir / FILE).read_text()
