"""Which names a host lists in the kernel for the daemon's outages."""

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.dns import records, redirect
from meshd.features.dns.records import RecordRequest
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import Endpoint
from tests.support.cluster import BOOT
from tests.support.world import World, attach


class Rig:
    """Two hosts with the networks blue and red. The first one's list is examined."""

    def __init__(self):
        self.host, self.peer = World(2).hosts
        self.resolver = self.host.features.dns.resolver
        self.blocklist = self.resolver.blocklist
        self.cookies = iter(range(7, 1000))

    async def attach(self, host, name, network="blue", owner=""):
        return await attach(host, AttachRequest(network, Netns(next(self.cookies), BOOT), name=name), owner)

    async def listed(self, *names):
        """Return those of the names that are on the list."""
        await self.blocklist.update()
        wanted = self.resolver.redirect.wanted().keys()
        return [name for name in names if wanted >= {*redirect._blocked_elements(name)}]

    def add_remote_endpoints(self, count):
        for number in range(count):
            id_ = number.to_bytes(16)
            self.host.endpoints[id_] = Endpoint(
                self.blue, self.peer.me, f"e{number}", 999, (), bytes(6), "eth0"
            )


@pytest.fixture
async def rig():
    rig = Rig()
    rig.blue = (await networks.create_network(rig.host, NetworkRequest("blue"))).id
    await networks.create_network(rig.host, NetworkRequest("red"))
    return rig


async def test_a_networks_names_are_listed_from_its_first_local_container_to_its_last(rig):
    names = ["db", "db.blue", "db.mesh.internal", "db.blue.mesh.internal"]
    await rig.attach(rig.peer, "db")
    await rig.attach(rig.peer, "other", "red")
    assert await rig.listed(*names) == []
    apps = [await rig.attach(rig.host, name) for name in ("one", "two")]
    for app in apps:
        assert await rig.listed(*names, "other", "db.red") == names
        await detach(rig.host.features.endpoints.ctx, app.id)
    assert (await rig.listed(), rig.resolver.redirect.wanted()) == ([], {})


async def test_a_name_stays_until_its_last_endpoint_is_removed_or_longer_as_a_former_name(rig):
    await rig.attach(rig.host, "app")
    await rig.listed()
    for replica in [await rig.attach(rig.peer, name) for name in ("db", "db.v1", "db.v1")]:
        assert await rig.listed("db", "db.v1") == ["db", "db.v1"]
        await detach(rig.peer.features.endpoints.ctx, replica.id)
    assert await rig.listed("db", "db.v1") == ["db"]  # a name with a dot is not remembered


async def test_static_names_and_search_domains_are_followed(rig):
    names = ["app.corp.example", "printer", "printer.corp.example"]
    await rig.attach(rig.host, "app")
    assert await rig.listed(*names) == []
    await records.add(rig.peer, RecordRequest("printer", "192.0.2.99"))
    assert await rig.listed(*names) == ["printer"]
    rig.resolver.directory.resolvers.search = ["corp.example"]
    rig.blocklist.network_changed()
    assert await rig.listed(*names) == names
    await records.remove(rig.peer, "printer")
    assert await rig.listed(*names) == ["app.corp.example"]


@pytest.mark.parametrize(
    ("name", "owner", "standby", "is_client"),
    [
        ("app", "docker/n/e", True, False),
        ("app", "docker/n/e", False, True),
        ("app.ns.pod", "", False, False),
    ],
)
async def test_only_containers_without_another_name_server_need_the_list(
    rig, name, owner, standby, is_client
):
    rig.blocklist.docker_has_standby = standby
    await rig.attach(rig.peer, "db")
    await rig.attach(rig.peer, "web.ns.pod")
    await rig.attach(rig.host, name, owner=owner)
    assert await rig.listed("db", "web.ns.pod") == ["db"] * is_client
    assert rig.blocklist.has_clients() == is_client


async def test_the_previous_daemons_table_is_left_alone_until_the_list_is_complete(rig):
    rig.add_remote_endpoints(1000)
    await rig.attach(rig.host, "app")
    ruleset, sizes = rig.resolver.redirect, []
    ruleset.on_change = lambda: sizes.append(len(ruleset.wanted()))
    await rig.blocklist.load()
    assert (sizes, ruleset.active) == ([], False)
    ruleset.start([])
    assert sizes[0] > 4000


async def test_an_attach_and_a_detach_revisit_no_other_endpoint(rig, monkeypatch):
    rig.add_remote_endpoints(300)
    await rig.attach(rig.host, "app")
    await rig.listed()
    owners = set()
    monkeypatch.setattr(rig.resolver.redirect, "block", lambda owner, _: owners.add(owner))
    second = await rig.attach(rig.host, "second")
    await rig.listed()
    await detach(rig.host.features.endpoints.ctx, second.id)
    await rig.listed()
    assert owners == {second.id, (second.endpoint.network, "second")}  # the latter is its former name


async def test_a_full_list_takes_no_more_names_but_still_drops_removed_ones(rig, monkeypatch):
    monkeypatch.setattr(redirect, "BLOCKED_MAX", 6)
    await rig.attach(rig.host, "app")
    await rig.listed()
    db = await rig.attach(rig.peer, "db")
    await rig.listed()
    await rig.attach(rig.peer, "late")
    assert await rig.listed("app", "db", "late") == ["app", "db"]
    await detach(rig.peer.features.endpoints.ctx, db.id)
    assert await rig.listed("app", "db") == ["app"]
