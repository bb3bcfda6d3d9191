"""Ports on an address, port ranges and spreading: their syntax, conflicts, and which ports a host forwards."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from meshd.core.plan import portranges
from meshd.core.plan.changes.stale_flows import ConntrackEntry
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, MeshdError, OldVersion
from meshd.features.flows.ends import Ends
from meshd.features.networks import networks
from meshd.features.services import manage
from meshd.features.services.balancing import flows, pins, poolrules
from meshd.features.services.balancing.pools import AffinityBackends
from meshd.features.services.model import labelspec, spec
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import Rank
from meshd.system.kernel.host.sockets import Listener
from tests.support.attaching import ask
from tests.support.world import World, attach

PRIVATE, PUBLIC = "198.51.100.1", "203.0.113.1"


def packed(ip):
    return ip_address(ip).packed


@pytest.fixture
async def world(nursery):
    """Two hosts, of which the first has the addresses PRIVATE and PUBLIC."""
    made = World(2)
    made.nursery = nursery
    made.hosts[0].kernel.addresses = {packed(PRIVATE), packed(PUBLIC)}
    await networks.create_network(made.hosts[0], NetworkRequest("blue", subnets=("10.9.0.0/24",)))
    return made


async def create(host, *published, name="web", ports=("80-89",), **settings):
    return await manage.create(
        host.features.services.ctx, ServiceRequest("blue", name, ports, published=published, **settings)
    )


def listen(host, ip, port):
    host.kernel.sockets.append(Listener(6, (4,), ip and packed(ip), port, 0))


async def forwarded(host, id_):
    await host.features.services.data_plane.recheck()
    return [*map(str, host.features.services.data_plane.balancer.publishing.forwarded(id_))]


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ("8080", "8080:8080/tcp"),
        ("80-80:90", "80:90/tcp"),
        ("10-19/UDP", "10-19:10-19/udp"),
        ("192.0.2.1:5432", "192.0.2.1:5432:5432/tcp"),
        ("192.0.2.1/32:1:2", "192.0.2.1:1:2/tcp"),
        ("192.0.2.0/24:1-2:3-4/udp", "192.0.2.0/24:1-2:3-4/udp"),
        ("0.0.0.0/0:1:2", "0.0.0.0:1:2/tcp"),
        ("[::]:1:2", "[::]:1:2/tcp"),
        ("[FD00:0::1]:1:2", "[fd00::1]:1:2/tcp"),
        ("[fd00::]/64:1:2", "[fd00::/64]:1:2/tcp"),
    ],
)
def test_a_published_port_has_one_stored_spelling(given, stored):
    parsed = portranges.parse("publish", given)
    assert (str(parsed), portranges.parse("publish", stored)) == (stored, parsed)


@pytest.mark.parametrize(
    ("published", "error"),
    [
        (["192.0.2.1/24:80:80"], "host bits"),
        (["192.0.2.256:80:80"], "not an address"),
        (["192.0.2.0/33:80:80"], "not an address"),
        (["[192.0.2.1]:80:80"], "no brackets"),
        (["fd00::1:80:80"], "not a valid port"),
        (["eth0:80:80"], "not a valid port"),
        ([":80:80"], "not a valid port"),
        (["[::1]:80:80"], "does not route"),
        (["169.254.53.53:80:80"], "reserved for meshd's name server"),
        (["224.0.0.1:80:80"], "not a host's address"),
        (["[fd00::1]:80:80"], "needs IPv6"),
        (["89-80"], "lower port"),
        (["8080-8089:80"], "differ in length"),
        (["8085-8094:85-94"], "leads to port 90/tcp"),
        (["80-85", "85:86"], "85/tcp is given twice"),
        (["80", "192.0.2.1:80:80"], "given twice"),
        (["1-20000"], "the limit is 16384"),
    ],
)
async def test_a_wrong_published_port_is_refused(world, published, error):
    with pytest.raises(BadRequest, match=error):
        await create(world.hosts[0], *published)
    assert not world.hosts[0].features.services.service_table


async def test_a_services_own_port_takes_no_address(world):
    with pytest.raises(BadRequest, match="not a valid port"):
        await create(world.hosts[0], ports=("192.0.2.1:80:80",))


async def test_a_published_range_may_span_several_of_the_services_ports(world):
    made = await create(world.hosts[0], "9000-9002:80-82", ports=("80:8000", "81-85:181-185"))
    assert await forwarded(world.hosts[0], made.id) == ["9000:8000/tcp", "9001-9002:181-182/tcp"]


async def test_services_share_a_port_only_on_different_addresses(world):
    one, two = world.hosts
    await create(one, f"{PRIVATE}:443:80")
    await create(two, "203.0.113.0/24:443:80", name="wiki")
    for published in ("443:80", "0.0.0.0:443:80", "198.51.100.0/24:440-449:80-89", f"{PUBLIC}:443:80"):
        with pytest.raises(Conflict, match="443/tcp is published by service"):
            await create(one, published, name="third")
    with pytest.raises(Conflict, match="service blue/wiki"):
        await manage.update(one.features.services.ctx, "web", ServiceUpdate(published=("443:80",)))
    await manage.update(
        one.features.services.ctx, "web", ServiceUpdate(published=("198.51.100.0/24:443:80",))
    )


@pytest.mark.parametrize(
    ("number", "ip", "taken"),
    [(0, PRIVATE, True), (0, None, True), (0, PUBLIC, False), (0, "127.0.0.53", False), (1, None, False)],
)
async def test_a_socket_is_in_the_way_only_where_the_port_would_open(world, number, ip, taken):
    listen(world.hosts[number], ip, 85)
    if taken:
        with pytest.raises(Conflict, match="85/tcp is taken on host1 by a socket"):
            await create(world.hosts[1], "198.51.100.0/24:80-89")
    else:
        made = await create(world.hosts[1], "198.51.100.0/24:80-89")
        assert made.warnings == []
        assert await forwarded(world.hosts[number], made.id) == ["198.51.100.0/24:80-89:80-89/tcp"]


async def test_an_endpoint_can_publish_the_port_where_the_service_does_not(world):
    one, two = world.hosts
    made = await create(one, f"{PRIVATE}:80-89")
    for published in ("85:1", f"{PRIVATE}:85:1"):
        with pytest.raises(Conflict, match="by service web"):
            await attach(one, ask("blue", published=(published,)))
    await attach(one, ask("blue", published=(f"{PUBLIC}:85:1",)))
    await forwarded(two, made.id)
    await attach(two, ask("blue", published=("85:1",)))


async def test_an_address_that_no_host_has_is_a_warning(world):
    made = await create(world.hosts[0], "192.0.2.99:80:80", f"{PRIVATE}:80:80", "127.0.0.1:80:80")
    assert [each.partition(";")[0] for each in made.warnings] == [
        "no host has an address for 192.0.2.99:80:80/tcp"
    ]


async def test_a_taken_port_leaves_the_rest_of_its_range_open(world):
    one, two = world.hosts
    listen(one, None, 85)
    world.down.add(one.me)
    made = await create(two, "80-89")
    world.down.clear()
    world.heal()
    assert await forwarded(one, made.id) == ["80-84:80-84/tcp", "86-89:86-89/tcp"]
    assert "cannot publish port 85/tcp" in one.alarms["service-port-taken 80-89/tcp"]
    one.kernel.sockets.clear()
    assert await forwarded(one, made.id) == ["80-89:80-89/tcp"]


async def test_a_newer_service_loses_only_the_ports_that_an_older_one_published_in_a_partition(world):
    one, two = world.hosts
    world.cut_off.add(two.me)
    older = await create(two, f"{PRIVATE}:80:80", name="older")
    world.time += 1
    newer = await create(one, "80-82", name="newer")
    world.heal()
    assert await forwarded(one, older.id) == [f"{PRIVATE}:80:80/tcp"]
    assert await forwarded(one, newer.id) == ["81-82:81-82/tcp"]
    await manage.remove(one.features.services.ctx, "older")
    assert await forwarded(one, newer.id) == ["80-82:80-82/tcp"]


@pytest.mark.parametrize(
    ("label", "canonical"),
    [
        (
            "10-19/udp spread publish=[fd00::/64]:10-19/udp",
            "web 10-19:10-19/udp publish=[fd00::/64]:10-19:10-19/udp spread",
        ),
        ("10-19", "web 10-19:10-19/tcp"),
        ("10-19 80", "10-19 80:80/tcp"),  # earlier versions took these first words as names
        ("spread 80/tcp", "spread 80:80/tcp"),
    ],
)
def test_a_label_takes_the_options(label, canonical):
    name, settings, _ = labelspec.parse(label, "web")
    assert labelspec.format_label(name, settings) == canonical
    assert labelspec.parse(canonical, "")[:2] == (name, settings)


def test_a_range_is_listed_port_by_port_for_policy_and_dns():
    assert spec.expand_port_maps(("1-2:11-12/udp",)) == ((1, 11, "udp"), (2, 12, "udp"))


def test_udp_flows_of_a_shared_port_are_judged_by_the_service_on_their_address():
    first, second, stale = packed("10.9.0.5"), packed("10.9.0.6"), flows.StaleUdpFlowTracker()
    for ip, backend in ((PRIVATE, first), (PUBLIC, second)):
        ports = portranges.parse("publish", f"{ip}:50-59/udp")._replace(target=0)
        stale.note({}, {flows.UdpFrontend(4, None, ports): frozenset({(backend, 150)})})
    local = {*map(packed, (PRIVATE, PUBLIC, "192.0.2.1"))}

    def is_stale(ip, backend, port):
        return stale.is_stale(ConntrackEntry(17, bytes(4), packed(ip), 53, backend, port), local)

    assert not is_stale(PRIVATE, first, 153)
    assert not is_stale(PUBLIC, second, 153)
    assert not is_stale("192.0.2.1", packed("192.0.2.1"), 53)
    assert is_stale(PRIVATE, second, 153)
    assert is_stale(PRIVATE, first, 150)


@pytest.mark.parametrize(
    ("own", "theirs", "adopted"),
    [
        (None, (2, 100), True),
        (None, (9, 100), False),  # that backend is not active here
        ((1, 9000), (2, 100), True),  # this host has only given the caller its slot's backend
        ((9, 9000), (2, 100), True),
        ((3, 9000), (2, 100), False),
        ((3, 100), (2, 9000), True),
        ((2, 100), (2, 9000), True),
        ((2, 8999), (2, 9000), False),  # otherwise hosts would renew each other's pins for ever
    ],
)
def test_hosts_settle_on_the_displaced_pin_that_was_used_last(own, theirs, adopted):
    choices = AffinityBackends(dict.fromkeys((1, 2, 3), b""), [1] * poolrules.AFFINITY_SLOTS)
    known = {(4, number): choices for number in choices.members}
    assert (
        pins.should_adopt_pin(
            own and pins.AffinityPin(4, 7, 8, *own), pins.AffinityPin(4, 7, 8, *theirs), known
        )
        is adopted
    )


async def test_a_port_that_names_hosts_is_open_and_checked_only_there(world):
    one, two = world.hosts
    listen(two, None, 8080)
    web = await create(one, "8080:80@host1")
    assert (await forwarded(one, web.id), await forwarded(two, web.id)) == (["8080:80/tcp@host1"], [])
    assert not web.warnings
    with pytest.raises(Conflict, match="port 8080/tcp is taken on host2"):
        await manage.update(
            one.features.services.ctx, "web", ServiceUpdate(published=("8080:80@host2,host1",))
        )


async def test_other_hosts_can_use_the_port_of_a_service_that_names_hosts(world):
    one, two = world.hosts
    await create(one, "8080:80@host1", "8081:80@host1")
    with pytest.raises(Conflict, match="published by service blue/web"):
        await create(two, "8080:80", name="blog")
    blog = await create(two, "8080:80@host2", name="blog")
    assert await forwarded(two, blog.id) == ["8080:80/tcp@host2"]
    await attach(two, ask("blue", published=("8081:80",)))
    with pytest.raises(Conflict, match="published on host1 by service web"):
        await attach(one, ask("blue", published=("8081:80",)))


async def test_only_the_hosts_that_a_port_names_must_be_upgraded(world):
    one, two = world.hosts
    facts = one.members[two.me].facts
    one.knows(two.me, Rank.ALIVE, replace(facts, features=tuple({*facts.features} - {"port-hosts"})))
    with pytest.raises(OldVersion, match="host2 runs an earlier version"):
        await create(one, "8080:80@host1,host2")
    assert (await create(one, "8080:80@host1")).changed


@pytest.mark.parametrize(
    ("published", "settings", "error"),
    [
        ("80:80@host9", {}, "no host is named host9"),
        ("80:80@", {}, "not a valid port"),
        ("80:80@host1,", {}, "not a valid port"),
        ("80@" + "h" * 250, {}, "exceeds 255 characters"),
        ("80:80@host1", {"lan_addresses": ("192.0.2.50",)}, "any host may hold 192.0.2.50"),
        ("80:80", {"ports": ("80@host1",)}, "not a valid port"),
    ],
)
async def test_unusable_hosts_of_a_port_are_refused(world, published, settings, error):
    with pytest.raises(MeshdError, match=error):
        await create(world.hosts[0], published, **settings)


async def test_flows_attribute_a_port_to_a_service_only_on_the_hosts_that_it_names(world):
    one = world.hosts[0]
    await create(one, "8080:80@host2")
    ends = Ends(one, one.features.services.service_table, expand=False)
    ends.index(())
    found = [ends.published_port_target(one.hosts[each.me].vtep, "tcp", 8080) for each in world.hosts]
    assert [each and each[0].party.name for each in found] == [None, "web"]
