"""A host that loses records while its containers keep running."""

import contextlib
import shutil

import pytest
import trio
from msgspec.structs import replace

from meshd import startup
from meshd.core.node.sync_status import ALONE_S
from meshd.core.plan.objects import ContainerInterface
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints import adopt
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts import ownaddress
from meshd.features.networks import networks
from meshd.model import HostFacts, Item, Kind, Version, text_ip
from tests.support.server import PEER, Server
from tests.support.world import attach

BLUE = NetworkRequest("blue", subnets=("10.1.0.0/24",))
THERE = Item(Kind.HOST, PEER, Version(0, 1, PEER), HostFacts("peer", bytes((192, 0, 2, 2)), 4789, 1500))


class Host(Server):
    """A host whose containers configure their interfaces, and whose state can be saved and put back."""

    def __init__(self, folder):
        super().__init__(folder)
        self.configured, self.returned = {}, set()

    def own_links(self, mark):
        return dict(self.state.links)

    def held_elements(self):
        return dict(self.state.elements)

    def far_end(self, device):
        return self.configured.get(device) if device in self.state.links else None

    def links_exist(self, asked):
        return {*asked} & {*self.state.links, *self.returned}

    def ended(self, ends):
        return ends.keys() - self.state.links.keys()

    def save(self):
        shutil.copytree(self.state_dir, self.folder / "backup")

    def restore(self):
        shutil.rmtree(self.state_dir)
        shutil.rmtree(self.folder / "run" / "state")
        shutil.copytree(self.folder / "backup", self.state_dir)

    def append_to_journal(self, items):
        with contextlib.ExitStack() as stack:
            startup.load_host_state(self.settings, stack).journal.append(items)

    async def run(self, cluster, name, network="blue", **more):
        request = AttachRequest(
            network,
            Netns(cluster.writer.next_endpoint_sequence(), "b", pid=len(self.log) + 1),
            name=name,
            **more,
        )
        made = await attach(cluster, request)
        ips = tuple(map(text_ip, made.endpoint.ips))
        self.configured[made.attachment.host_if] = ContainerInterface("eth0", True, ips, made.endpoint.mac, 9)
        return made

    @contextlib.asynccontextmanager
    async def up(self):
        async with self.started() as cluster, trio.open_nursery() as nursery:
            cluster.tasks.start(nursery)
            nursery.start_soon(cluster.disk.run, cluster.store.everything)
            await cluster.features.hosts.own_record.publish(
                ownaddress.host_facts(cluster, self.place.underlay)
            )
            await startup.end_first_start(cluster)
            await adopt.adopt_at_startup(cluster.features.endpoints.ctx)
            await cluster.reconciler.start()
            nursery.start_soon(cluster.reconciler.run)
            yield cluster
            nursery.cancel_scope.cancel()


async def in_sync(cluster):
    """Wait until deletions are due, keep house once, and wait for what follows."""
    await trio.sleep(ALONE_S + 5)
    await adopt.finish_adoptions(cluster.features.endpoints.ctx)
    await trio.sleep(5)


@pytest.fixture
def host(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(startup, "read_text_or_empty", lambda path: "b")
    return Host(tmp_path_factory.mktemp("host"))


async def lose_network(host, request=BLUE, *others):
    """Run web on blue, then restore a state from before both."""
    async with host.up() as cluster:
        host.save()
        await cluster.writer.commit(others)
        await networks.create_network(cluster, request)
        web = await host.run(cluster, "web", published=("8080:80",))
    host.restore()
    return web


async def lose_endpoint(host, *others):
    """Run web on blue, then restore a state that has blue alone."""
    async with host.up() as cluster:
        await networks.create_network(cluster, BLUE)
        host.save()
        await cluster.writer.commit(others)
        web = await host.run(cluster, "web")
    host.restore()
    return web


DUAL = replace(BLUE, subnets=("10.1.0.0/24", "fd00:1::/64"))
RED = NetworkRequest("red", subnets=("10.2.0.0/24", "fd00:2::/64"))


async def run_on_both(one, cluster):
    """Run two containers on each of blue and red."""
    return [await one.run(cluster, f"{on}{n}", network=on) for on in ("blue", "red") for n in (1, 2)]


async def lose_all(one, *others, networks_too=False):
    """Run four containers, then restore a state from before them."""
    async with one.up() as cluster:
        if networks_too:
            one.save()
        for request in (DUAL, RED):
            await networks.create_network(cluster, request)
        if not networks_too:
            one.save()
        await cluster.writer.commit(others)
        made = await run_on_both(one, cluster)
    one.restore()
    return made


def told_by_peer(made, **changes):
    endpoint = replace(made.endpoint, **changes)
    return Item(Kind.ENDPOINT, made.id, Version(9, 0, PEER), endpoint, origin=PEER, seq=1)


def end(one, *made):
    for each in made:
        del one.state.links[each.attachment.host_if]


def macs(cluster):
    return {cluster.endpoints[id_].mac for id_ in cluster.attachments}
