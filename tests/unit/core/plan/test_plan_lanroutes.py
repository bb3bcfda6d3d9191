"""Which routes a host wants to other hosts' ipvlan endpoints, and what the operator is told."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from meshd.core.plan import lanroutes
from meshd.core.plan.changes.kernelcache import KernelCache
from meshd.core.plan.changes.ops import DelRoute, PutRoute
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import Route
from meshd.model import Network, Subnet
from tests.plan_world import BLUE, A, B, C, World, id_of

HERE, THERE = ("192.0.2.1/24", "2001:db8::1/64"), ("192.0.2.2/24", "2001:db8::2/64")


def packed(text):
    return ip_address(text).packed


def route(ip, via):
    return Route("eth1", packed(ip), b"", via=packed(via), metric=4789)


def add(world, name, host, next_hops, *ips):
    id_ = world.endpoint(name, BLUE, host, *map(packed, ips))
    world.endpoints[id_] = replace(world.endpoints[id_], next_hops=next_hops)
    if host == A:
        world.attachments[id_] = replace(world.attachments[id_], parent="eth1")


def cluster(mode="l3", next_hops=THERE):
    world = World()
    world.networks[BLUE] = Network(
        "blue", "ipvlan", (Subnet("10.1.0.0/24", "10.1.0.1"),), options={"mode": mode}
    )
    add(world, "web", A, HERE, "10.1.0.2", "fd01::2")
    add(world, "db", B, next_hops, "10.1.0.3", "fd01::3")
    return world


BOTH = {route("10.1.0.3", "192.0.2.2"), route("fd01::3", "2001:db8::2")}


@pytest.mark.parametrize(
    ("mode", "next_hops", "routes"),
    [
        ("l3", THERE, BOTH),
        ("l3s", ("198.51.100.2/24", "junk", *THERE, "192.0.2.3/24"), BOTH),
        ("l3", THERE[:1], {route("10.1.0.3", "192.0.2.2")}),
        pytest.param("l3", ("198.51.100.2/24",), set(), id="behind a router"),
        pytest.param("l3", HERE, set(), id="this host's own addresses"),
        pytest.param("l3", (), set(), id="an earlier version's record"),
        ("l2", THERE, set()),
    ],
)
def test_a_remote_endpoint_is_routed_to_its_hosts_on_link_address(mode, next_hops, routes):
    assert desired_kernel_state(cluster(mode, next_hops).view()).routes.keys() == routes


def test_an_address_that_is_claimed_twice_has_at_most_one_route():
    world = cluster()
    add(world, "rival", C, ("192.0.2.3/24",), "10.1.0.3")
    add(world, "rival of web", C, ("192.0.2.3/24",), "10.1.0.2")
    assert [each.ip for each in desired_kernel_state(world.view()).routes if len(each.ip) == 4] == [
        packed("10.1.0.3")
    ]


@pytest.mark.parametrize("released", ["db", "web"])
def test_lan_routes_require_both_a_local_and_a_remote_endpoint(released):
    world, cache = cluster(), KernelCache()

    def changed(name, kind):
        ops = cache.change(world.view(), set(), {BLUE: {id_of(name)}}, deletions=False)
        cache.done(ops, ())
        return {op.key for op in ops if isinstance(op, kind)}

    assert changed("web", PutRoute) == BOTH
    world.release(released)
    assert changed(released, DelRoute) == BOTH


def test_routing_advice_names_the_route_to_add_or_the_missing_address():
    v4, v6 = lanroutes.lan_routing_advice("eth1", HERE[:1], map(packed, ("10.1.0.2", "fd01::2")))
    assert v4.endswith("ip route add 10.1.0.2 via 192.0.2.1")
    assert "give eth1 an IPv6 address" in v6
