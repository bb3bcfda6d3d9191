"""Routes of the host that overlap a network's subnet: the alarm, and the check of new networks."""

from ipaddress import ip_network

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network, settings_from_record
from meshd.features.networks.overlaps import OVERLAP, OverlapWatch
from meshd.model import HostFacts
from meshd.system.kernel.host.underlay import HostRoute
from tests.support.cluster import BOOT
from tests.support.world import World, attach

DOCKERS = "br-0123456789ab"
SUBNETS = ("10.1.0.0/20", "fd00:1::/64")
MOVE = "/64 --retire-subnet 10.1.0.0/20 --retire-subnet fd00:1::/64"


def route(prefix, device, via="", *, connected=True):
    return HostRoute(ip_network(prefix), device, via, connected and not via)


@pytest.mark.parametrize(
    ("found", "options", "advice"),
    [
        (route("10.1.8.0/24", DOCKERS), {}, ": docker network rm 0123456789ab"),
        (route("10.1.0.0/16", DOCKERS), {}, ": docker network rm 0123456789ab"),
        (route("10.1.0.0/20", "virbr0"), {}, MOVE),
        (route("10.1.0.0/16", "office"), {}, MOVE),
        (route("fd00:1::/48", "office"), {}, MOVE),
        (route("10.1.0.0/16", "office"), {"routed": "ipv4"}, None),
        (route("10.0.0.0/8", "wg0"), {}, None),
        (route("10.1.0.0/16", "eth1", "192.0.2.9"), {}, None),
        (route("10.1.8.0/24", "tun0", connected=False), {}, ": ip route del 10.1.8.0/24 dev tun0"),
        (route("fd00:1::/80", "eth0", "fe80::1"), {}, ": ip route del fd00:1::/80 via fe80::1 dev eth0"),
        (route("fd00:1::/80", "eth0", "fe80::1"), {"routed": "ipv6"}, None),
        (route("10.0.0.0/8", "tun0", "192.0.2.9"), {}, None),
        (route("10.1.16.0/24", DOCKERS), {}, None),
    ],
)
async def test_a_route_that_takes_a_networks_packets_or_loses_its_own_is_reported(found, options, advice):
    (host,) = World(1).hosts
    await create_network(host, NetworkRequest("blue", subnets=SUBNETS, options=options))
    await attach(host, AttachRequest("blue", Netns(7, BOOT)))
    host.kernel.host_routes = [found]
    publish(host, str(found.prefix))
    await OverlapWatch(host).check()
    texts = [host.alarms[OVERLAP.code]] if host.alarms.is_active(OVERLAP) else []
    assert [text.endswith(advice) for text in texts] == [True] * bool(advice), texts


def publish(host, *routes):
    host.hosts[host.me] = HostFacts("host1", bytes(4), 4789, 1500, routes=routes)


async def test_the_alarm_follows_the_hosts_routes_and_polls_the_kernel_only_while_it_is_active():
    (host,) = World(1).hosts
    watch = OverlapWatch(host)
    await create_network(host, NetworkRequest("blue", subnets=("10.1.0.0/20",)))
    host.kernel.host_routes = [route("10.1.8.0/24", DOCKERS)]
    publish(host, "10.1.8.0/24")
    await watch.check()
    assert not host.alarms.is_active(OVERLAP)  # this host does not use the network yet
    await attach(host, AttachRequest("blue", Netns(7, BOOT)))
    await watch.check()
    assert f"10.1.8.0/24 dev {DOCKERS} overlaps the subnet 10.1.0.0/20" in host.alarms[OVERLAP.code]
    host.kernel.host_routes = []  # the record need not change: it only summarises a long list of routes
    await watch.check()
    assert not host.alarms.is_active(OVERLAP)
    host.kernel.host_routes = [route("10.1.9.0/24", DOCKERS)]
    await watch.check()
    assert not host.alarms.is_active(OVERLAP)
    publish(host, "10.1.9.0/24")
    await watch.check()
    assert host.alarms.is_active(OVERLAP)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_a_new_subnet_is_checked_against_the_routes_that_the_host_has_now(driver):
    (host,) = World(1).hosts
    publish(host, "10.2.0.0/24")  # deleted since
    host.kernel.host_routes = [route("10.1.8.0/24", DOCKERS)]
    with pytest.raises(Conflict, match=r"overlaps route 10\.1\.8\.0/24 of host1"):
        await create_network(host, NetworkRequest("blue", driver, subnets=("10.1.0.0/20",)))
    await create_network(host, NetworkRequest("red", driver, subnets=("10.2.0.0/24",)))


async def test_a_default_subnet_avoids_a_route_that_the_host_has_not_published_yet():
    async def default(*routes):
        (host,) = World(1).hosts
        publish(host)
        host.kernel.host_routes = routes
        made = await create_network(host, NetworkRequest("blue"), network_id=bytes(range(16)))
        return ip_network(settings_from_record(made).subnets[0].cidr)

    usual = await default()
    assert not (await default(route(usual, DOCKERS))).overlaps(usual)
