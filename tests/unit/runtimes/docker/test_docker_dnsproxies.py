"""Who answers a Docker container's query: meshd, Docker's resolver, or nobody yet."""

from contextlib import aclosing
from ipaddress import ip_address

import dns.message
import dns.rcode
import msgspec
import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.dns.snapshot import Snapshot
from meshd.features.dns.standby import Standby
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import UNKNOWN_NETNS
from meshd.runtimes.docker import dnsproxies
from meshd.runtimes.docker.sandboxes import Sandbox
from tests.support.cluster import BOOT
from tests.support.world import World, attach

NET, DOCKER = "n" * 64, None
ONLY_OURS, ALSO_DOCKERS = {NET: []}, {NET: [], "own": ["db"]}


@pytest.mark.parametrize(
    ("internal", "networks_seen", "forwarders", "name", "answer"),
    [
        (False, ONLY_OURS, None, "db", "NOERROR"),
        (False, ONLY_OURS, None, "example.org", DOCKER),
        (False, ALSO_DOCKERS, None, "db", DOCKER),
        (False, None, None, "db", "SERVFAIL"),
        (False, None, None, "db.mesh.internal", "NOERROR"),
        (False, None, None, "example.org", DOCKER),
        (True, None, None, "example.org", "SERVFAIL"),
        (True, ONLY_OURS, None, "example.org", "NXDOMAIN"),
        (True, ONLY_OURS, ["host(127.0.0.53)", "192.0.2.53"], "example.org", "NXDOMAIN"),
        (True, ONLY_OURS, ["10.1.0.53"], "example.org", DOCKER),
        (True, ALSO_DOCKERS, None, "example.org", DOCKER),
        (True, {"own": []}, None, "example.org", DOCKER),  # Docker has yet to report the new network
    ],
)
async def test_who_answers(autojump_clock, internal, networks_seen, forwarders, name, answer):
    (cluster,) = World().hosts
    await networks.create_network(
        cluster, NetworkRequest("blue", "overlay", ("10.1.0.0/24",), internal=internal)
    )
    request = AttachRequest("blue", Netns(UNKNOWN_NETNS, BOOT), "eth", name="db")
    made = await attach(cluster, request, f"docker/{NET}/{'e' * 64}")
    await cluster.features.dns.resolver.directory.load()
    proxies = cluster.features.docker.ctx.container_names.proxies
    container = dnsproxies._Container("key", proxies)
    container.endpoints, container.forwarders = frozenset([made.id]), forwarders
    if networks_seen is not None:
        proxies.sandboxes.put(Sandbox("c1", "key", networks_seen))
    reply = await container.reply(dns.message.make_query(name, "A").to_wire(), tcp=False)
    assert (reply and dns.rcode.to_text(dns.message.from_wire(reply).rcode())) == answer


SHOP, BLOG = ({"com.docker.compose.project": each} for each in ("shop", "blog"))
BACKEND = {"app": "api"}


async def run(cluster, name, labels, dockers_names):
    """Attach a container to blue, and tell the proxies what Docker knows about it."""
    request = AttachRequest("blue", Netns(UNKNOWN_NETNS, BOOT), "eth", name=name, labels=labels)
    made, proxies = (
        await attach(cluster, request, f"docker/{NET}/{name}"),
        cluster.features.docker.ctx.container_names.proxies,
    )
    proxies._containers[name] = dnsproxies._Container(name, proxies)
    proxies._containers[name].endpoints = frozenset([made.id])
    proxies.sandboxes.put(Sandbox(name, name, dockers_names))
    return made.id


async def address_for(cluster, caller, name):
    await cluster.features.dns.resolver.directory.load()
    container = cluster.features.docker.ctx.container_names.proxies._containers[caller]
    reply = await container.reply(dns.message.make_query(name, "A").to_wire(), tcp=False)
    return reply and ip_address(dns.message.from_wire(reply).answer[0][0].address).packed


@pytest.mark.parametrize(
    ("name", "labels", "shared", "caller", "is_service"),
    [
        ("api", SHOP | BACKEND, NET, "cron", True),
        ("api.blue", SHOP | BACKEND, NET, "cron", True),
        ("api", SHOP | BACKEND, "default", "cron", True),
        ("api", BLOG, NET, "cron", True),  # another project's container does not take the name
        ("api", {}, NET, "cron", True),
        ("api", SHOP, NET, "cron", False),  # the service is another project's
        ("api", {}, "default", "cron", False),
        ("api", SHOP | BACKEND, NET, "beside", False),  # a program may bind to its own name
        ("beside", SHOP | BACKEND, NET, "cron", False),
    ],
)
async def test_a_service_takes_its_name_from_local_containers(name, labels, shared, caller, is_service):
    (cluster,) = World().hosts
    await networks.create_network(cluster, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    created = await manage.create(
        cluster.features.services.ctx, ServiceRequest("blue", "api", ("80:8000",), ("app=api",))
    )
    service = cluster.features.services.service_table[created.id]
    await run(cluster, "cron", SHOP, {shared: []})
    await run(cluster, "beside", labels, {shared: ["beside", "api", "api.blue"]})
    assert await address_for(cluster, caller, name) == (service.ips[0] if is_service else DOCKER)


async def test_the_standby_gets_the_clusters_names_and_the_current_answers(autojump_clock):
    here, there = World(2).hosts
    await networks.create_network(here, NetworkRequest("blue", "overlay", ("10.1.0.0/20",)))
    await manage.create(here.features.services.ctx, ServiceRequest("blue", "api", ("80",), ("app=api",)))
    await run(here, "cron", {}, {NET: ["cron"]})
    await run(here, "beside", BACKEND, {NET: ["beside", "api"]})
    first = await run(there, "db", {}, {})
    await address_for(here, "cron", "db")
    proxies, directory = (
        here.features.docker.ctx.container_names.proxies,
        here.features.dns.resolver.directory,
    )
    async with aclosing(directory.snapshots(proxies._containers)) as snapshots:
        await anext(snapshots)
        await detach(there.features.endpoints.ctx, first, force=True)
        second = await run(there, "db", {}, {})
        await directory.load()
        snapshot = msgspec.json.decode(await anext(snapshots), type=Snapshot)
    standby = Standby("cron", None, snapshot, lambda name: proxies.sandboxes.knows("cron", name))

    def query(name, kind="A"):
        return dns.message.make_query(name, kind).to_wire()

    assert (await standby.reply(query("db"), tcp=False)).endswith(there.endpoints[second].ips[0])
    for held in ("db", "DB.blue AAAA", "api", "all.api.blue", "9.0.1.10.in-addr.arpa PTR"):
        assert standby.wants(query(*held.split())), held
    for passed in ("beside", "nas", "db MX", "db.example", "9.0.2.10.in-addr.arpa PTR"):
        assert not standby.wants(query(*passed.split())), passed
    assert await standby.resolve(query("api"), None, tcp=False) is DOCKER
    late = await standby.resolve(query("db.blue"), None, tcp=False)
    assert dns.message.from_wire(late).rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize("has_own", [False, True])
async def test_another_projects_local_container_does_not_take_the_name_of_a_remote_one(has_own):
    here, there = World(2).hosts
    await networks.create_network(here, NetworkRequest("blue", "overlay", ("10.1.0.0/20",)))
    await run(here, "cron", SHOP, {NET: []})
    await run(here, "db", BLOG, {NET: ["db"]})
    own = await run(there, "db", SHOP if has_own else BLOG, {NET: ["db"]})
    assert await address_for(here, "cron", "db") == (there.endpoints[own].ips[0] if has_own else DOCKER)
