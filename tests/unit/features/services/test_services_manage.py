"""Creating, updating and removing services, and the ownership of their addresses."""

import pytest
import trio.testing

from meshd.core.state.addresses.allocation import choose_address_index
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import SERVICES
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.wire import proofs
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.features.addresses import per_family
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.networks import networks
from meshd.features.networks.removal import remove_network
from meshd.features.services import manage
from meshd.features.services.balancing.dataplane import PORT_TAKEN
from meshd.features.services.model import spec
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import Kind, text_ip
from meshd.system.kernel.host.sockets import Listener
from tests.support.attaching import ask
from tests.support.world import World, attach, free_counts


@pytest.fixture
async def world(nursery):
    made = World(3)
    made.nursery = nursery
    await network(made.hosts[0], "blue", subnets=("10.9.0.0/27",))
    return made


async def network(host, name, driver="overlay", **settings):
    return await networks.create_network(host, NetworkRequest(name, driver, **settings))


async def create(host, name="web", network="blue", ports=("80:8000",), **settings):
    outcome = await manage.create(
        host.features.services.ctx, ServiceRequest(network, name, ports, **settings)
    )
    return host.features.services.service_table[outcome.id]


def services(host):
    return list(host.features.services.service_table.values())


def listen(host, port):
    host.kernel.sockets.append(Listener(6, (4, 6), None, port, 0))


async def test_a_service_reaches_all_hosts_signed_and_with_normalised_settings(world):
    one, two, _ = world.hosts
    made = await create(one, "Web", ports=("80:8000", "53/TCP"), published=("80",), selector=("b=2,a=1",))
    assert (made.name, made.ports) == ("web", ("80:8000/tcp", "53:53/tcp"))
    assert (made.published, made.selector) == (("80:80/tcp",), ("a=1", "b=2"))
    assert services(two) == [made]
    assert proofs.verify_record_signature(next(two.store.live(Kind.SERVICE))) is not None


async def test_creating_it_again_changes_nothing_and_other_settings_conflict(world):
    one, two, _ = world.hosts
    made = await create(one)
    assert await create(two) == made
    with pytest.raises(Conflict, match="other settings"):
        await create(two, affinity=True)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"name": "a.b"}, "not a valid service name"),
        ({"name": "\u212a"}, "not a valid service name"),
        ({"name": "x" * 64}, "not a valid service name"),
        ({"ports": ()}, "at least one port"),
        ({"ports": ("0",)}, "from 1 to 65535"),
        ({"ports": ("80:65536",)}, "from 1 to 65535"),
        ({"ports": ("80..90",)}, "not a valid port"),
        ({"ports": ("80\n",)}, "not a valid port"),
        ({"ports": ("80/sctp",)}, "tcp or udp"),
        ({"ports": ("80:1", "80:2")}, "given twice"),
        ({"ports": tuple(map(str, range(1, 34)))}, "the limit is 32"),
        ({"published": ("8080:81",)}, "which the service lacks"),
        ({"published": ("8080:80/udp",)}, "which the service lacks"),
        ({"selector": ("app",)}, "KEY=VALUE"),
        ({"selector": ("",)}, "KEY=VALUE"),
        ({"check": "ping"}, "not valid"),
        ({"ports": ("53/udp",), "check": "tcp"}, "no TCP port"),
    ],
)
async def test_bad_input_is_refused_and_changes_nothing(world, settings, message):
    one = world.hosts[0]
    written = len(one.disk.batches)
    with pytest.raises(BadRequest, match=message):
        await create(one, **settings)
    assert len(one.disk.batches) == written


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"internal": True}, "is internal"),
        ({"driver": "bridge", "options": {"isolate-ports": "yes"}}, "isolated"),
        ({"subnets": ("10.8.0.0/24",), "options": {"vip": "10.8.0.100"}}, "option vip"),
    ],
)
async def test_a_network_that_cannot_carry_the_service_is_refused(world, settings, message):
    await network(world.hosts[0], "odd", **settings)
    with pytest.raises(BadRequest, match=message):
        await create(world.hosts[0], network="odd", published=("80",))


async def test_the_number_of_services_is_limited(world, monkeypatch):
    monkeypatch.setattr(spec, "SERVICES_MAX", 1)
    await create(world.hosts[0])
    with pytest.raises(Conflict, match="the limit"):
        await create(world.hosts[1], "other")


async def test_a_full_disk_loses_no_address(world):
    one = world.hosts[0]
    one.disk.full = True
    with pytest.raises(Unavailable):
        await create(one)
    assert (services(one), free_counts(one), len(one.grants.held_by(next(iter(one.networks)), SERVICES))) == (
        [],
        {},
        0,
    )


async def test_the_grants_alone_keep_every_host_from_assigning_the_address(world):
    """A version without services knows the grants, but not that the address is in use."""
    made = await create(world.hosts[0])
    for host in world.hosts:
        (space,) = AddressLayout.of(networks.find_by_name_or_id(host, "blue")).spaces
        with pytest.raises(Unavailable):
            choose_address_index(
                space, host.grants, IndexUsageTracker(), host.me, host.clock.now(), want=made.index
            )


@pytest.mark.parametrize("name", ["blue", "local"])
async def test_asking_for_a_services_address_names_the_service(world, name):
    one = world.hosts[0]
    await network(one, "local", "bridge")
    made, item = await create(one, network=name), networks.find_by_name_or_id(one, name)
    with pytest.raises(Conflict, match="is the address of service web"):
        await per_family.allocate(
            AddressRecipient(one.features.addresses.ctx, item, AddressLayout.of(item), b"e" * 16), made.ips
        )


async def test_a_service_outlives_its_creator_and_keeps_its_address_when_updated(world):
    one, two, three = world.hosts
    made = await create(one)
    world.down.add(one.me)
    await manage.update(two.features.services.ctx, "web", ServiceUpdate(ports=("443",)))
    (seen,) = services(three)
    assert (seen.ips, seen.ports) == (made.ips, ("443:443/tcp",))


async def test_an_update_that_strands_a_published_port_is_refused(world):
    await create(world.hosts[0], published=("8080:80",))
    with pytest.raises(BadRequest, match="which the service lacks"):
        await manage.update(world.hosts[0].features.services.ctx, "web", ServiceUpdate(ports=("443",)))


async def test_removed_services_return_their_addresses(world):
    one, two, _ = world.hosts
    for _ in range(40):  # more than the network has
        made = await create(one)
        await manage.remove(two.features.services.ctx, "web")
        world.time += 200
    assert one.grants.owner_of(made.network, made.index) == one.me
    assert (await attach(one, ask("blue", ips=(text_ip(made.ips[0]),)))).endpoint.ips == made.ips
    assert one.grants.quarantined(made.network) == []


async def test_two_hosts_that_create_it_at_once_end_with_one_and_free_the_other_address(world):
    one, two, three = world.hosts
    world.cut_off.add(two.me)
    rivals = [await create(one), await create(two)]
    world.heal()
    await trio.testing.wait_all_tasks_blocked()
    (winner,) = services(one)
    assert services(two) == services(three) == [winner]
    for host in world.hosts:
        owners = {host.grants.owner_of(each.network, each.index) == SERVICES: each for each in rivals}
        assert (owners[True], len(owners), free_counts(host)) == (winner, 2, {winner.network: 1})


async def test_a_removal_wins_over_concurrent_updates_and_a_new_service_over_both(world):
    one, two, _ = world.hosts
    await create(one)
    world.cut_off.add(two.me)
    for port in ("1", "2", "3"):
        await manage.update(two.features.services.ctx, "web", ServiceUpdate(ports=(port,)))
    await manage.remove(one.features.services.ctx, "web")
    world.heal()
    assert services(one) == services(two) == []
    made = await create(two)
    assert services(one) == [made]


async def test_a_name_on_two_networks_needs_the_network(world):
    one = world.hosts[0]
    await network(one, "red")
    made = [await create(one, network=name) for name in ("blue", "red")]
    with pytest.raises(Conflict) as raised:
        manage.find(one, one.features.services.service_table, "web")
    assert raised.value.hint == "write blue/web or red/web"
    assert (
        one.features.services.service_table[manage.find(one, one.features.services.service_table, "red/WEB")]
        == made[1]
    )
    for unknown in ("db", "host/web", "green/web", "/", "\ud800"):
        with pytest.raises(NotFound):
            manage.find(one, one.features.services.service_table, unknown)


async def test_services_end_with_their_network(world):
    one, two, _ = world.hosts
    await network(one, "local", "bridge")
    for name, port in (("blue", "81:80"), ("local", "82:80")):
        await create(one, network=name, published=(port,))
        await remove_network(one, name)
    await manage.clean_up_local(one.features.services.ctx)
    assert services(one) == services(two) == list(one.store.all(Kind.LOCAL_SERVICE)) == []
    assert [
        each.wanted() for host in (one, two) for each in host.features.services.data_plane.balancer.rulesets
    ] == [{}] * 4


async def test_a_taken_port_names_the_host_and_its_holder(world):
    one, two, three = world.hosts
    listen(two, 8080)
    await attach(three, ask("blue", name="old", published=("8080:1",)))
    with pytest.raises(Conflict, match=r"taken on host2 by a socket.*taken on host3 by endpoint old"):
        await create(one, published=("8080:80",))
    with pytest.raises(Conflict, match="the overlay networks' traffic"):
        await create(one, ports=("53/udp",), published=("4789:53/udp",))
    await create(one, published=("8081:80",))
    with pytest.raises(Conflict, match="published by service blue/web"):
        await create(two, "other", published=("8081:80",))


async def test_a_host_that_was_away_keeps_its_port_until_it_is_free(world):
    one, two, _ = world.hosts
    plane = two.features.services.data_plane
    listen(two, 8080)
    world.down.add(two.me)
    outcome = await manage.create(
        one.features.services.ctx, ServiceRequest("blue", "web", ("80",), published=("8080:80",))
    )
    assert "not checked on host2" in outcome.warnings[0]
    world.down.clear()
    world.heal()

    async def state():
        await plane.recheck()
        opened = plane.balancer.rules.key("ports4", 6, 8080) in plane.balancer.rules.wanted()
        return opened, two.alarms.is_active(PORT_TAKEN, "8080/tcp")

    assert await state() == (False, True)
    two.kernel.sockets.clear()
    assert await state() == (True, False)
    listen(two, 8080)
    assert await state() == (True, True)
    await manage.remove(one.features.services.ctx, "web")
    assert await state() == (False, False)


async def test_of_two_services_that_published_one_port_in_a_partition_the_older_gets_it(world):
    one, two, _ = world.hosts
    world.cut_off.add(two.me)
    await create(two, "older", published=("8080:80",))
    world.time += 1
    await create(one, "newer", published=("8080:80",))
    world.heal()
    for host in world.hosts:
        await host.features.services.data_plane.recheck()
        publishing = host.features.services.data_plane.balancer.publishing
        assert [
            each.name
            for id_, each in host.features.services.served.services.items()
            if publishing.forwarded(id_)
        ] == ["older"]
        assert "service newer cannot publish" in host.alarms["service-port-taken 8080/tcp"]
