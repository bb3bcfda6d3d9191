"""Who answers a Docker container's query: meshd, Docker's resolver, or nobody yet."""

from contextlib import aclosing
from ipaddress import ip_address

import dns.message
import dns.rcode
import msgspec
import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound
from meshd.features.diagnose.trace.ends import ends
from meshd.features.dns import projectnames
from meshd.features.dns.searchguard import SEARCH_S
from meshd.features.dns.snapshot import NameSnapshot
from meshd.features.dns.standby import StandbyDnsServer
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import UNKNOWN_NETNS
from meshd.runtimes.docker.dns import dnsproxies
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.runtimes.docker.helper.sandboxes import ContainerDnsInfo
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
        proxies.sandboxes.put(ContainerDnsInfo("c1", "key", networks_seen))
    reply = await container.reply(dns.message.make_query(name, "A").to_wire(), tcp=False)
    assert (reply and dns.rcode.to_text(dns.message.from_wire(reply).rcode())) == answer


@pytest.mark.parametrize(
    ("internal", "names", "own_dns", "name", "code", "noted"),
    [
        (False, ONLY_OURS, [], "example.org", "NOERROR", (True, True)),
        (False, ONLY_OURS, [], "example.org", "NXDOMAIN", (True, True)),
        (False, ONLY_OURS, [], "example.org", "SERVFAIL", (True, False)),
        (False, ONLY_OURS, [], "example.org", "REFUSED", (True, False)),
        (False, ONLY_OURS, ["192.0.2.9"], "example.org", "SERVFAIL", (False, False)),
        (False, ONLY_OURS, [], "cahce", "NOERROR", (False, False)),
        (False, ONLY_OURS, [], "db.mesh.internal", "NOERROR", (False, False)),
        (False, {NET: [], "own": ["cache.own"]}, [], "cache.own", "NOERROR", (False, False)),
        (True, ONLY_OURS, [], "example.org", "NXDOMAIN", (False, False)),
        (True, ALSO_DOCKERS, [], "example.org", "SERVFAIL", (True, False)),
    ],
)
async def test_only_lookups_at_the_hosts_resolvers_count_for_their_alarm(
    autojump_clock, internal, names, own_dns, name, code, noted
):
    (cluster,) = World().hosts
    await networks.create_network(
        cluster, NetworkRequest("blue", "overlay", ("10.1.0.0/24",), internal=internal)
    )
    await run(cluster, "db", {}, names)
    await cluster.features.dns.resolver.directory.load()
    proxies = cluster.features.docker.ctx.container_names.proxies
    proxies.sandboxes.put(ContainerDnsInfo("db", "db", names, resolvers=own_dns))
    container = proxies._containers["db"]
    for asked, result in ((name, code), ("db", "NOERROR")):  # the answer for a container must not count
        query = dns.message.make_query(asked, "A")
        await container.reply(query.to_wire(), tcp=False)
        reply = dns.message.make_response(query)
        reply.set_rcode(dns.rcode.from_text(result))
        container.log(reply.to_wire())
    lookups = cluster.features.dns.resolver.docker_lookups
    assert (lookups.asked, lookups.answered) == noted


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
    proxies.sandboxes.put(ContainerDnsInfo(name, name, dockers_names))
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
    beside = await run(cluster, "beside", labels, {shared: ["beside", "api", "api.blue"]})
    local = cluster.endpoints[beside].ips[0] if shared == NET else DOCKER
    assert await address_for(cluster, caller, name) == (service.ips[0] if is_service else local)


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
        snapshot = msgspec.json.decode(await anext(snapshots), type=NameSnapshot)
    standby = StandbyDnsServer("cron", None, snapshot, lambda name: proxies.sandboxes.knows("cron", name))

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
    local = await run(here, "db", BLOG, {NET: ["db"]})
    own = await run(there, "db", SHOP if has_own else BLOG, {NET: ["db"]})
    assert await address_for(here, "cron", "db") == here.endpoints[own if has_own else local].ips[0]


async def records(cluster, name, kind="A", caller="cron"):
    """Return the records in meshd's reply, or None if Docker gets the query."""
    await cluster.features.dns.resolver.directory.load()
    container = cluster.features.docker.ctx.container_names.proxies._containers[caller]
    reply = await container.reply(dns.message.make_query(name, kind).to_wire(), tcp=False)
    return reply and {str(each) for rrset in dns.message.from_wire(reply).answer for each in rrset}


def ips(cluster, *ids):
    return {str(ip_address(cluster.endpoints[id_].ips[0])) for id_ in ids}


async def stop(cluster, id_):
    await detach(cluster.features.endpoints.ctx, id_, force=True)


@pytest.fixture
async def hosts():
    here, there = World(2).hosts
    await networks.create_network(here, NetworkRequest("blue", "overlay", ("10.1.0.0/20",)))
    return here, there


@pytest.mark.parametrize("strangers_host", [0, 1])
async def test_a_stopped_containers_name_leads_nowhere_in_its_project(hosts, strangers_host):
    here, there = hosts
    await stop(there, await run(there, "db", SHOP, {}))
    stranger = await run(hosts[strangers_host], "db", BLOG, {NET: ["db", "db.blue"]})
    await run(here, "cron", SHOP, {NET: []})
    await run(here, "proxy", {"com.docker.compose.project": "edge"}, {NET: []})
    for name in ("db", "db.blue", "all.db", "tasks.db.blue", "tasks.db.mesh.internal"):
        assert await records(here, name) == set(), name
        assert await records(here, name, caller="proxy") == ips(here, stranger), name
    assert await records(here, "db.blue.mesh.internal") == ips(here, stranger)
    for host in hosts:
        with pytest.raises(NotFound, match="in the Compose project shop"):
            await ends(host.features.diagnose.context, "cron", "db")
    assert (await ends(here.features.diagnose.context, "proxy", "db")).target.id == stranger.hex()


async def test_a_stopped_containers_name_is_not_searched_for_even_by_the_standby(hosts):
    here, there = hosts
    await stop(there, await run(there, "db", SHOP, {}))
    await run(here, "cron", SHOP, {NET: []})
    resolver, proxies = here.features.dns.resolver, here.features.docker.ctx.container_names.proxies
    resolver._resolvers.guarded = ["corp.example"]
    assert await records(here, "db.corp.example") is DOCKER, "the program means the site's machine"
    assert await records(here, "db") == await records(here, "db.corp.example") == set()
    assert await records(here, "db.other.example") is DOCKER
    async with aclosing(resolver.directory.snapshots(proxies._containers)) as snapshots:
        standby = StandbyDnsServer(
            "cron", None, msgspec.json.decode(await anext(snapshots), type=NameSnapshot), bool
        )
    for name in ("db", "db.corp.example"):
        assert await standby.reply(dns.message.make_query(name, "A").to_wire(), tcp=False)
    assert standby.wants(dns.message.make_query("db.blue", "A").to_wire())
    await run(there, "db", SHOP, {})
    here.world.time += SEARCH_S
    assert await records(here, "db")
    assert await records(here, "db.corp.example") is DOCKER


async def test_a_removed_containers_name_leads_nowhere_outside_compose_too(hosts):
    here, there = hosts
    await stop(there, await run(there, "db", {}, {}))
    await run(here, "cron", {}, {NET: []})
    directory = here.features.dns.resolver.directory
    proxies = here.features.docker.ctx.container_names.proxies
    proxies.sandboxes.put(ContainerDnsInfo("cron", "cron", {NET: []}, search=["corp.example"]))
    assert await records(here, "db") == await records(here, "db.corp.example") == set()
    proxies._containers["cron"].recent.clear()
    async with aclosing(directory.snapshots(proxies._containers)) as snapshots:
        snapshot = msgspec.json.decode(await anext(snapshots), type=NameSnapshot)

    standby = StandbyDnsServer("cron", None, snapshot, lambda _: False)

    async def outcome(name):
        query = dns.message.make_query(name, "A").to_wire()
        reply = await standby.reply(query, tcp=False)
        return "held" if standby.wants(query) else reply and dns.message.from_wire(reply).answer

    assert await outcome("db.corp.example") is DOCKER
    assert [await outcome(name) for name in ("db", "db.corp.example")] == ["held", []]
    assert [await outcome(name) for name in ("wiki.mesh.internal", "wiki.corp.example")] == ["held", DOCKER]


async def test_a_former_name_does_not_hide_a_container_on_dockers_own_network(hosts):
    here, there = hosts
    await stop(there, await run(there, "db", {}, {}))
    await run(here, "cron", {}, {NET: [], "own": []})
    assert await records(here, "db") == set()
    here.features.docker.ctx.container_names.proxies.sandboxes.put(
        ContainerDnsInfo("c", "c", {"own": ["db"]})
    )
    assert await records(here, "db") is DOCKER


@pytest.mark.parametrize("by_label", [False, True])
async def test_a_service_that_never_had_an_endpoint_is_known_from_a_label_or_from_docker(hosts, by_label):
    here, there = hosts
    stranger = await run(there, "db", BLOG, {})
    await run(here, "cron", SHOP | ({"compose.services": "cron:DB"} if by_label else {}), {NET: []})
    if not by_label:
        stopped = ContainerFacts("", labels=SHOP | {"com.docker.compose.service": "db"}, container="c")
        await here.features.docker.ctx.container_names._describe([stopped])
    assert await records(here, "db") == set()
    assert await records(here, "db.blue") == ips(here, stranger)


async def test_compose_down_releases_the_names_even_if_the_other_host_follows_later(hosts):
    here, there = hosts
    own, cron = await run(there, "db", SHOP, {}), await run(here, "cron", SHOP, {NET: []})
    describe = here.features.docker.ctx.container_names._describe
    await describe([ContainerFacts("", labels=SHOP, container="c")])
    await stop(here, cron)
    await describe([ContainerFacts("", container="c", removed=True)])
    await stop(there, own)
    stranger = await run(there, "db", BLOG, {})
    await run(here, "cron", SHOP, {NET: []})
    assert await records(here, "db") == ips(here, stranger)


async def test_a_first_lookup_waits_for_the_callers_project(hosts, autojump_clock, nursery):
    here, there = hosts
    own = await run(there, "db", SHOP, {})
    await run(here, "db", BLOG, {NET: ["db"]})
    cron, replace = await run(here, "cron", {}, {NET: []}), msgspec.structs.replace
    await amend.update_endpoint_record(here, cron, lambda each: replace(each, labels_pending=True))

    async def describe():
        await trio.sleep(1)
        await amend.update_endpoint_record(
            here, cron, lambda each: replace(each, labels=here.endpoints[own].labels)
        )

    nursery.start_soon(describe)
    assert await records(here, "db") == ips(here, own)


@pytest.mark.parametrize("damage", [b"{", b"[1]", b'{"\xff": []}'])
def test_a_damaged_file_of_names_is_ignored(tmp_path, damage):
    (tmp_path / projectnames.FILE).write_bytes(damage)
    names = projectnames.ProjectNames(bytes(16), str(tmp_path), lambda: None)
    assert not names.names_reserved_for(("com.docker.compose.project=shop",))


async def test_tasks_lists_starting_replicas_and_all_does_unless_they_are_a_service(hosts):
    here, there = hosts
    await run(here, "cron", SHOP, {NET: []})
    ready, starting = [await run(host, "api", SHOP | BACKEND, {NET: ["api"]}) for host in hosts]
    await amend.update_endpoint_record(
        there, starting, lambda each: msgspec.structs.replace(each, health="starting")
    )
    for name in ("all.api", "tasks.api", "all.api.blue", "tasks.api.blue.mesh.internal"):
        assert await records(here, name, caller="api") == ips(here, ready, starting), name
    await manage.create(here.features.services.ctx, ServiceRequest("blue", "api", ("80",), ("app=api",)))
    assert await records(here, "all.api") == ips(here, ready)
    assert await records(here, "tasks.api") == ips(here, ready, starting)
