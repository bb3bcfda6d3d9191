"""`meshctl attach --host` on hosts in memory. Real packets: tests/lab/endpoints/test_lab_attached_host.py."""

import socket

import pytest
import trio

from meshd.core.plan.elements import format_element
from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, InUse, Unavailable
from meshd.features.dns import resolvconf
from meshd.features.endpoints import hostaccess, hostchecks
from meshd.features.endpoints.detach import detach, release_from_earlier_boots
from meshd.features.endpoints.hostattach import HostAttachRequest, attach_host
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.features.services.ports.blocked import BLOCKED
from meshd.model import text_ip
from meshd.system.agent.hooks import Hooks
from meshd.system.kernel.host.sockets import Listener
from tests.support.world import World, attach, free_counts

BOTH_KINDS = pytest.mark.parametrize("host_access", [False, True])


async def blue(hosts=2, **settings):
    world = World(hosts)
    await create_network(world.hosts[0], NetworkRequest("blue", subnets=("10.1.0.0/24",), **settings))
    return world


async def join(host, network="blue", **fields):
    return await attach_host(host.features.endpoints.ctx, HostAttachRequest(network, **fields))


async def run_and_end_container(host):
    ctx = host.features.endpoints.ctx
    await detach(ctx, (await attach(host, AttachRequest("blue", Netns(1)))).id)
    await hostaccess.reconcile_all_endpoints(ctx)


async def reboot(host):
    host.boot_id = "another boot"
    await hostaccess.resume_after_boot(host)
    await release_from_earlier_boots(host, host.features.addresses.former_addresses)


def blocked(host):
    rules = host.features.endpoints.host_guard.ruleset
    return [format_element(each, sets=rules.sets) for each in rules.wanted() if each.set == "refused4"]


@BOTH_KINDS
async def test_endpoint_outlasts_containers_and_a_reboot_until_it_is_detached(host_access):
    one, two = (await blue(host_access=host_access)).hosts
    found = await join(one, name="proxy", aliases=("www",), ips=("10.1.0.9",))
    await run_and_end_container(one)
    await reboot(one)
    await run_and_end_container(one)
    (kept,) = two.endpoints.values()
    assert (kept.name, kept.aliases, text_ip(*kept.ips)) == ("proxy", ("www",), "10.1.0.9")
    assert hostaccess.count_undrained_endpoints(one) == 0

    assert await hostaccess.detach_lasting(one.features.endpoints.ctx, found.id)
    assert not (two.endpoints)
    assert not (one.attachments)
    assert not (one.features.endpoints.host_guard.ruleset.wanted())


@BOTH_KINDS
async def test_repeated_attach_may_change_the_names_but_not_the_address(host_access):
    one, _ = (await blue(host_access=host_access)).hosts
    first = await join(one, aliases=("www",))
    assert first.endpoint.name == "host1"
    for fields in ({}, {"aliases": ("www",)}):
        again = await join(one, **fields)
        assert (again.endpoint, again.created) == (first.endpoint, False)
    with pytest.raises(Conflict, match="this host is already attached to network blue"):
        await join(one, name="other", ips=("10.1.0.99",))
    assert [*one.endpoints.values()] == [first.endpoint]
    renamed = (await join(one, name="proxy", aliases=("pg",))).endpoint
    assert (renamed.name, renamed.aliases, renamed.ips) == ("proxy", ("pg",), first.endpoint.ips)


async def test_name_of_a_container_or_service_is_refused_as_the_default_and_otherwise_warned_of():
    one, two = (await blue()).hosts
    await attach(one, AttachRequest("blue", Netns(1), name="db", aliases=("HOST2",)))
    await manage.create(one.features.services.ctx, ServiceRequest("blue", "web", ("80",)))
    with pytest.raises(Conflict, match="host2 on network blue also leads to endpoint db on host1"):
        await join(two)
    assert not two.attachments
    container, service = (await join(two, name="db", aliases=("web", "pg"))).warnings
    assert "also leads to endpoint db" in container
    assert "web on network blue leads to a service" in service


async def test_endpoint_is_resumed_later_if_the_disk_is_full_at_boot():
    one, _ = (await blue()).hosts
    first = await join(one)
    one.disk.full = True
    with pytest.raises(Unavailable):
        await reboot(one)
    one.disk.full = False
    await hostaccess.reconcile_all_endpoints(one.features.endpoints.ctx)
    assert (await join(one)).id == first.id


async def test_concurrent_attaches_share_one_endpoint():
    one, _ = (await blue()).hosts
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(join, one)
    assert len(one.endpoints) == 1


async def test_host_access_endpoint_keeps_its_address_through_attach_and_detach():
    one, _ = (await blue(host_access=True)).hosts
    ctx = one.features.endpoints.ctx
    container = await attach(one, AttachRequest("blue", Netns(1)))
    (id_,) = one.attachments.host_access()
    before = one.endpoints[id_]
    with pytest.raises(Conflict, match=r"not 10\.1\.0\.99"):
        await join(one, name="proxy", ips=("10.1.0.99",))
    assert not hostaccess.is_lasting(one, id_)

    found = await join(one, name="proxy")
    assert (found.id, found.endpoint.name, found.endpoint.ips) == (id_, "proxy", before.ips)
    assert not await hostaccess.detach_lasting(ctx, id_)
    assert one.endpoints[id_] == before
    await detach(ctx, container.id)
    await hostaccess.reconcile_all_endpoints(ctx)
    assert not one.endpoints


async def test_reattach_with_the_same_address_keeps_the_mac_that_containers_have_cached():
    one, _ = (await blue()).hosts
    first = await join(one)
    await hostaccess.detach_lasting(one.features.endpoints.ctx, first.id)
    second = await join(one, name="renamed", ips=(text_ip(*first.endpoint.ips),))
    assert second.endpoint.mac == first.endpoint.mac


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"internal": True}, "it is internal"),
        ({"driver": "bridge"}, "it is a bridge network"),
        ({"options": {"kubernetes": "yes"}}, "it is a Kubernetes network"),
    ],
)
async def test_unfit_network_is_refused(settings, why):
    one, _ = (await blue(**settings)).hosts
    with pytest.raises(BadRequest, match=why):
        await join(one)
    assert not one.endpoints


async def retire(host):
    wanted = NetworkUpdate(add_subnets=("10.2.0.0/24",), retire_subnets=("10.1.0.0/24",))
    await update_network(host, host.asks, "blue", wanted)


@BOTH_KINDS
async def test_host_leaves_a_retired_subnet_only_if_its_address_is_not_requested_again(host_access):
    one, two = (await blue(host_access=host_access)).hosts
    first = await join(one, name="pg", ips=("10.1.0.9",))
    await retire(one)
    await reboot(one)
    await hostaccess.reconcile_all_endpoints(one.features.endpoints.ctx)
    assert (await join(one, ips=("10.1.0.9",))).endpoint == first.endpoint
    for host in (one, two):
        with pytest.raises(BadRequest, match="belongs to a retired subnet"):
            await join(host, ips=("10.1.0.10",))

    await join(one, ips=("10.2.0.9",))
    moved = two.endpoints[first.id]
    assert (moved.name, moved.mac, text_ip(*moved.ips)) == ("pg", first.endpoint.mac, "10.2.0.9")
    assert [each.cidr for each in two.networks[moved.network].subnets] == ["10.2.0.0/24"]


async def test_failed_move_keeps_the_old_address_and_reserves_no_other():
    one, _ = (await blue()).hosts
    first = await join(one)
    await retire(one)
    reserved = one.usage.indices_of(first.id)
    one.disk.full = True
    with pytest.raises(Unavailable):
        await join(one)
    assert (one.endpoints[first.id], one.usage.indices_of(first.id)) == (first.endpoint, reserved)


async def test_full_disk_leaves_no_address_reserved():
    one, _ = (await blue()).hosts
    one.disk.full = True
    with pytest.raises(Unavailable):
        await join(one)
    assert not (one.endpoints)
    assert not (free_counts(one))


async def test_attached_host_keeps_the_network_from_being_removed():
    one, two = (await blue()).hosts
    await join(two)
    with pytest.raises(InUse, match="still attached to host2") as refused:
        await remove_network(one, "blue")
    assert refused.value.hint.endswith("meshctl detach blue --host")


async def test_firewall_that_would_drop_packets_refuses_a_new_endpoint_and_is_warned_of_later():
    async def predict(_id, network):
        return [BLOCKED(f"a filter blocks {network.name}", "to allow that, run", remedy="loosen it")]

    one, two = (await blue()).hosts
    await join(two)
    for host in (one, two):
        host.add_hooks(Hooks(host_endpoint_alarms=[predict]))
    with pytest.raises(Conflict, match="a filter blocks blue; nothing was changed") as refused:
        await join(one)
    assert refused.value.hint == "to allow that, run: loosen it"
    assert not one.attachments
    assert (await join(two)).warnings == ("a filter blocks blue; to allow that, run: loosen it",)


async def test_guard_builds_only_the_changed_networks_elements(monkeypatch):
    (one,) = World(1).hosts
    rules = one.features.endpoints.host_guard.ruleset
    built = []
    key = rules.key
    monkeypatch.setattr(rules, "key", lambda *fields: built.append(fields) or key(*fields))
    for number in range(5):
        await create_network(one, NetworkRequest(f"net{number}"))
        await join(one, f"net{number}")
    assert len(built) <= 2 * len(rules.wanted())
    assert sum(each.set == "macs" for each in rules.wanted()) == 5


async def test_each_attach_says_anew_whether_clients_are_admitted():
    one, two = (await blue()).hosts
    await attach(one, AttachRequest("blue", Netns(1), CLIENT_IFNAME, "laptop"))
    await join(two)
    assert blocked(two)
    admitting = await join(two, clients=True)
    await reboot(two)
    assert one.endpoints[admitting.id].admits_clients
    assert not blocked(two)
    (warning,) = (await join(two)).warnings
    assert "clients no longer reach this host" in warning
    assert blocked(two)


async def test_clients_option_is_refused_on_a_host_access_network():
    one, _ = (await blue(host_access=True)).hosts
    with pytest.raises(BadRequest, match="--clients has no use on network blue"):
        await join(one, clients=True)
    assert not one.endpoints


async def test_client_from_across_a_partition_is_blocked_until_it_is_gone():
    world = await blue()
    one, two = world.hosts
    await create_network(one, NetworkRequest("red"))
    await attach(one, AttachRequest("red", Netns(2), CLIENT_IFNAME, "phone"))
    world.cut_off.add(two.me)
    laptop = await attach(one, AttachRequest("blue", Netns(1), CLIENT_IFNAME, "laptop"))
    host = await join(two)
    world.heal()
    assert blocked(two) == [f"{text_ip(*laptop.endpoint.ips)} . {text_ip(*host.endpoint.ips)}"]
    assert not one.features.endpoints.host_guard.ruleset.wanted()

    await detach(one.features.endpoints.ctx, laptop.id)
    assert not (blocked(two))


async def test_listening_ports_are_those_that_the_endpoints_address_reaches():
    one, _ = (await blue()).hosts
    endpoint = (await join(one)).endpoint
    tcp, udp = socket.IPPROTO_TCP, socket.IPPROTO_UDP
    one.kernel.sockets = [
        Listener(tcp, (4, 6), None, 22, 0),
        Listener(udp, (4,), endpoint.ips[0], 514, 0),
        Listener(tcp, (4,), bytes([127, 0, 0, 1]), 5432, 0),
        Listener(tcp, (6,), None, 443, 0),
        Listener(udp, (4,), None, one.settings.gossip.port, 0),
    ]
    assert await hostchecks.listening_ports(one, endpoint) == ["22/tcp", "514/udp"]


@pytest.mark.parametrize(
    ("answer", "resolv_conf", "state", "advice"),
    [
        ("10.1.0.2", "nameserver 127.0.0.53", "ok", "resolve NAME.blue.mesh.internal"),
        (
            "203.0.113.80",
            "nameserver 127.0.0.53",
            "warn",
            "does not ask meshd meshctl dns host",
        ),  # a wildcard
        (None, "nameserver 127.0.0.1", "warn", "server=/mesh.internal/169.254.53.53#7953"),
        (None, "nameserver 127.0.0.1", "warn", "/etc/NetworkManager/dnsmasq.d"),
        (None, "nameserver 192.0.2.1\nnameserver ::2\nsearch lan", "warn", "'DNS=192.0.2.1 ::2' Domains=lan"),
    ],
)
async def test_name_check_gives_the_step_for_the_hosts_resolver(
    monkeypatch, tmp_path, answer, resolv_conf, state, advice
):
    async def getaddrinfo(name, _port):
        assert name == b"host1.blue.mesh.internal."
        if answer is None:
            raise socket.gaierror
        return [(0, 0, 0, "", (answer, 0))]

    one, _ = (await blue()).hosts
    monkeypatch.setattr(trio.socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolvconf, "RESOLV_CONF", tmp_path / "resolv.conf")
    resolvconf.RESOLV_CONF.write_text(resolv_conf)
    found = await hostchecks.check_names(one, (await join(one)).endpoint)
    assert found.state == state
    assert advice in f"{found.detail} {found.remedy}"
