"""A new network's defaults agree with the host's routes and interfaces, or a warning says why not."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.diagnose.doctor.doctor import check_lan_gateways
from meshd.features.networks.defaults import creation_warnings
from meshd.features.networks.update import NetworkUpdate
from meshd.system.kernel.host.underlay import DefaultRoute
from tests.support.applying import apply
from tests.support.lan import ETH, lab
from tests.support.operations import ensure_network, update_network

YARD = NetworkRequest("yard", "macvlan", ("10.44.0.0/24",), ip_range=("10.44.0.128/26",))
YARD6 = {"subnets": ("fd44::/64",), "ip_range": ("fd44::100/120",)}
ETH1 = replace(ETH, name="eth1", index=3, mtu=1400, addresses=("10.45.0.9/24",))


def host_with(*routers, eth1=()):
    host = lab()
    host.kernel.lan.devices["eth1"] = ETH1
    hops = [(ETH.index, each) for each in routers] + [(ETH1.index, each) for each in eth1]
    host.kernel.default_hops = [DefaultRoute(ip_address(ip).version, at, ip_address(ip)) for at, ip in hops]
    return host


async def create(host, request):
    network = (await ensure_network(host, request))[0].body
    return network, await creation_warnings(host, network, request)


@pytest.mark.parametrize(
    "routers, settings, gateway, warning",
    [
        (["10.44.0.254"], {}, "10.44.0.254", ""),
        (["10.44.0.254"], {"driver": "ipvlan"}, "10.44.0.254", ""),
        (["10.9.0.1", "10.44.0.253", "10.44.0.254"], {}, "10.44.0.253", ""),
        (["10.44.0.254"], {"parent": "eth0.7", "gateways": ("10.44.0.7",)}, "10.44.0.7", ""),
        (["10.44.0.254"], {"parent": "eth0.7"}, "10.44.0.1", "is a guess"),
        (["10.44.0.253", "10.44.0.254"], {"gateways": ("10.44.0.254",)}, "10.44.0.254", ""),
        (["10.44.0.254"], {"gateways": ("10.44.0.7",)}, "10.44.0.7", "router 10.44.0.254"),
        (["10.44.0.254"], {"exclude": ("10.44.0.254",)}, "10.44.0.1", "router 10.44.0.254"),
        ([], {"parent": "eth1", "gateways": ("10.44.0.7",)}, "10.44.0.7", "eth1 is on a different LAN"),
        (["fd44::fe"], YARD6, "fd44::fe", ""),
        (["fe80::1"], YARD6, "fd44::1", "is a guess"),
        (["fe80::1"], YARD6 | {"gateways": ("FD44::1",)}, "fd44::1", ""),
        ([], {}, "10.44.0.1", "this host's own address"),
        ([], {"internal": True}, "10.44.0.1", ""),
        ([], {"driver": "ipvlan", "mode": "l3", "ip_range": ()}, "10.44.0.1", ""),
    ],
)
async def test_lan_gateway_and_warning(routers, settings, gateway, warning):
    network, warnings = await create(host_with(*routers), replace(YARD, **settings))
    assert network.subnets[0].gateway == gateway
    assert [warning in each for each in warnings] == [True] * bool(warning)


async def test_the_parents_router_wins_if_two_lans_have_one_subnet():
    network, _ = await create(host_with("10.44.0.254", eth1=["10.44.0.7"]), replace(YARD, parent="eth1"))
    assert network.subnets[0].gateway == "10.44.0.7"


async def test_a_host_without_a_default_route_can_create_a_lan_network():
    def no_default_route(name):
        raise Unavailable("no default route")

    host = host_with()
    host.kernel.lan.parent = no_default_route
    _, (warning,) = await create(host, YARD)
    assert "is a guess" in warning


@pytest.mark.parametrize("parent, mtu", [("eth1", 1400), ("eth1.7", 1400), ("eth9", 1500), ("jumbo", 1500)])
async def test_a_narrow_parent_lowers_the_default_mtu(parent, mtu):
    host = host_with()
    host.kernel.lan.devices["jumbo"] = replace(ETH, name="jumbo", index=4, mtu=9000)
    network, _ = await create(host, replace(YARD, parent=parent))
    assert network.mtu == mtu


async def test_an_existing_network_keeps_its_gateway_and_doctor_reports_it():
    host = host_with()
    before, _ = await create(host, YARD)
    host.kernel.default_hops = host_with("10.44.0.254").kernel.default_hops
    assert (await create(host, YARD))[0].subnets == before.subnets
    (finding,) = await check_lan_gateways(host)
    assert "10.44.0.1 of network yard is not this host's router 10.44.0.254" in finding.detail


async def test_apply_takes_the_routers_and_can_be_repeated():
    host = host_with("10.44.0.254", "10.46.0.254")
    head = 'version = 1\n[network.yard]\ndriver = "macvlan"\nip_range = ["10.44.0.0/24"]\n'
    assert not (await apply(host, head + 'subnets = ["10.44.0.0/24"]')).warnings
    both = head + 'subnets = ["10.44.0.0/24", "10.46.0.0/24"]'
    await apply(host, both)
    host.kernel.default_hops = host_with("10.44.0.7", "10.46.0.7").kernel.default_hops
    again = await apply(host, both)
    assert not again.changes
    assert not again.warnings
    network = host.networks[host.networks.named("yard")]
    assert [each.gateway for each in network.subnets] == ["10.44.0.254", "10.46.0.254"]


async def test_an_added_subnet_gets_its_router_and_the_update_can_be_repeated():
    host = host_with("10.46.0.254")
    await create(host, replace(YARD, subnets=("10.44.0.0/24", "fd44::/64"), ip_range=("10.44.0.0/24",)))
    for _ in range(2):
        item = await update_network(host, "yard", NetworkUpdate(("10.46.0.0/24", "fd46::/64"), ("fd46::9",)))
        assert [each.gateway for each in item.body.subnets[2:]] == ["10.46.0.254", "fd46::9"]


@pytest.mark.parametrize(
    "routers, settings, warning",
    [
        (["fe80::1"], {}, "recreate the network with --ipv6"),
        (["fe80::1"], {"internal": True}, ""),
        (["fe80::1"], {"ipv6": True}, ""),
        (["10.44.0.254", "fe80::1"], {}, ""),
        ([], {}, ""),
    ],
)
async def test_an_ipv4_network_on_an_ipv6_only_host_gets_a_warning(routers, settings, warning):
    _, warnings = await create(host_with(*routers), NetworkRequest("blue", **settings))
    assert [each.endswith(warning) for each in warnings] == [True] * bool(warning)
