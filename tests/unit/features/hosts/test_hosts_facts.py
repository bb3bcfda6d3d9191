"""What a host says of itself to the others."""

import ipaddress

import pytest

from meshd.config import parse
from meshd.core.state.networks.pools import cluster_ula_prefix
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.hosts.ownaddress import HOST_ROUTES_MAX, host_facts
from meshd.features.networks.networks import create_network
from meshd.model import HostFacts
from meshd.system.kernel.host import offload
from meshd.system.kernel.host.underlay import HostRoute, Underlay
from tests.support.world import World


@pytest.mark.long
async def test_no_default_subnet_is_laid_over_any_route_of_a_host_that_has_hundreds():
    (host,) = World().hosts
    fabric = [f"10.0.{number}.1/32" for number in range(HOST_ROUTES_MAX)]
    pods = [f"10.{net}.{number}.0/24" for net in (160, 244) for number in range(250)]
    found = host_facts(host, Underlay("192.0.2.1", "eth0", 1500, (*fabric, *pods)))
    assert len(found.routes) == HOST_ROUTES_MAX
    routes, published = ([*map(ipaddress.ip_network, each)] for each in (pods, found.routes))
    assert all(any(map(route.subnet_of, published)) for route in routes)
    host.kernel.host_routes = [HostRoute(ipaddress.ip_network(each), "eth0") for each in (*fabric, *pods)]
    for driver in ("overlay", "bridge"):
        for number in range(100):
            item = await create_network(host, NetworkRequest(f"{driver}{number}", driver))
            (subnet,) = (ipaddress.ip_network(subnet.cidr) for subnet in item.body.subnets)
            assert not any(map(subnet.overlaps, routes))
    few = (*fabric[1:], *pods[:1])
    assert host_facts(host, Underlay("192.0.2.1", "eth0", 1500, few)).routes == few


def test_a_hosts_record_has_its_settings_its_card_and_the_address_that_leads_to_it(monkeypatch):
    (host,) = World().hosts
    host.settings = parse(
        '[gossip]\nadvertise = "192.0.2.7"\n[vxlan]\nport = 8472\n[wireguard]\nport = 9000', "f"
    )
    monkeypatch.setattr(offload, "address", lambda nics: "+".join(nics).encode())
    underlay = Underlay("10.0.0.2", "bond0", 1400, ("10.0.0.0/24",), nics=("a", "b"))
    assert host_facts(host, underlay) == HostFacts(
        "host1", bytes((192, 0, 2, 7)), 8472, 1400, routes=("10.0.0.0/24",), nic="bond0", hardware=b"a+b",
        tunnel=b"w" * 32, tunnel_port=9000,
    )  # fmt: skip


@pytest.mark.parametrize("pool", ["10.128.0.0/9", "fd77::/48", None])
def test_routes_in_a_pool_are_told_where_there_is_no_room_for_all(pool):
    """``pool`` None: the cluster's own IPv6 prefix."""
    (host,) = World().hosts
    host.settings = parse('[pools]\nv6 = ["fd77::/48"]', "f")
    prefix = ipaddress.ip_network(pool) if pool else cluster_ula_prefix(host.secret)
    inside = [str(ipaddress.ip_network(prefix[number])) for number in (0, 2)]
    outside = [f"172.16.{2 * number}.0/24" for number in range(HOST_ROUTES_MAX)]
    assert {*inside} < {*host_facts(host, Underlay("192.0.2.1", "eth0", 1500, (*outside, *inside))).routes}
