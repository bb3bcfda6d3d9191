"""Default prefixes: out of the pools, clear of all that is taken."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.networks.pools import (
    choose_ipv4_subnet,
    choose_ipv6_subnet,
    cluster_ula_prefix,
    summarise_routes,
)
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet
from meshd.errors import Unavailable

NETS = [bytes([n]) * 16 for n in range(60)]
POOL = ["10.128.0.0/9"]


def net(text):
    return ipaddress.ip_network(text)


def taken(*prefixes):
    return [UsedPrefixSet(UsedPrefix(prefix, "x") for prefix in prefixes)]


@pytest.mark.parametrize(("driver", "length"), [("overlay", 20), ("bridge", 24)])
def test_default_subnet_is_chosen_from_the_pool_by_network_id_hash(driver, length):
    chosen = [choose_ipv4_subnet(network, driver, POOL, []) for network in NETS]
    assert {prefix.prefixlen for prefix in chosen} == {length}
    assert all(prefix.subnet_of(net(POOL[0])) for prefix in chosen)
    assert len(set(chosen)) > 50
    assert chosen == [choose_ipv4_subnet(network, driver, POOL, []) for network in NETS]


@given(
    st.binary(min_size=16, max_size=16),
    st.lists(st.tuples(st.integers(0, 1023), st.integers(22, 32)), max_size=30),
    st.sampled_from(
        [["10.0.0.0/22"], ["10.0.0.0/23", "10.0.3.0/24", "10.0.2.0/26"], ["10.0.2.0/25", "10.0.0.0/24"]]
    ),
)
def test_free_default_subnet_is_found_whenever_the_pool_has_one(network, used, pools):
    blocked = [
        ipaddress.ip_network((int(ipaddress.ip_address("10.0.0.0")) + at, length), strict=False)
        for at, length in used
    ]
    candidates = {
        candidate
        for pool in map(net, pools)
        for candidate in (pool.subnets(new_prefix=24) if pool.prefixlen < 24 else [pool])
        if not any(candidate.overlaps(prefix) for prefix in blocked)
    }
    try:
        assert choose_ipv4_subnet(network, "bridge", pools, taken(*blocked)) in candidates
    except Unavailable:
        assert not candidates


def test_default_overlay_and_bridge_subnets_stay_disjoint_while_the_pool_has_room():
    pools = [*POOL, "172.16.0.0/12"]
    overlays = [choose_ipv4_subnet(network, "overlay", pools, []) for network in NETS]
    bridges = [choose_ipv4_subnet(network, "bridge", pools, []) for network in NETS]
    assert not any(one.overlaps(other) for one in overlays for other in bridges)
    of_v6 = [
        [choose_ipv6_subnet(network, driver, [], b"s", []) for network in NETS]
        for driver in ("overlay", "bridge")
    ]
    assert not {*of_v6[0]} & {*of_v6[1]}
    (half, other) = net("10.0.0.0/16").subnets()
    assert choose_ipv4_subnet(NETS[0], "overlay", ["10.0.0.0/16"], taken(half)).subnet_of(other)


def test_pool_is_exhausted_only_after_every_prefix_is_allocated():
    given_ = []
    for network in NETS[:16]:
        given_.append(choose_ipv4_subnet(network, "overlay", ["10.0.0.0/16"], taken(*given_)))
    assert len(set(given_)) == 16
    with pytest.raises(Unavailable) as caught:
        choose_ipv4_subnet(NETS[20], "overlay", ["10.0.0.0/16"], taken(*given_))
    assert (
        caught.value.what
        == "no subnet is free: all 16 prefixes in pools.v4 (10.0.0.0/16) overlap networks or routes"
    )
    assert caught.value.hint == "pass --subnet, remove networks, or extend pools.v4 in the configuration"


def test_empty_subnet_pool_error_names_the_setting():
    with pytest.raises(Unavailable, match=r"no subnet: pools\.v4 is empty"):
        choose_ipv4_subnet(NETS[0], "overlay", [], [])


def test_pool_smaller_than_the_default_subnet_is_allocated_whole():
    for driver in ("overlay", "bridge"):
        assert choose_ipv4_subnet(NETS[0], driver, ["192.168.7.0/24"], []) == net("192.168.7.0/24")


def test_default_ipv6_subnet_comes_from_the_pool_or_the_cluster_ula():
    secret = b"s" * 32
    assert choose_ipv6_subnet(NETS[0], "overlay", ["2001:db8::/60"], secret, []).subnet_of(
        net("2001:db8::/60")
    )
    chosen = choose_ipv6_subnet(NETS[0], "overlay", [], secret, [])
    assert chosen.prefixlen == 64
    assert chosen.subnet_of(cluster_ula_prefix(secret))
    assert choose_ipv6_subnet(NETS[0], "overlay", [], secret, taken(chosen)) != chosen


def test_ipv6_pool_search_skips_a_large_used_prefix_in_one_step():
    """A /16 has 2**48 prefixes; probing one by one would not end."""
    low, high = net("fd00::/16").subnets(new_prefix=17)
    for network in NETS:
        assert choose_ipv6_subnet(network, "overlay", ["fd00::/16"], b"", taken(low)).subnet_of(high)


def test_cluster_ula_prefix_derives_from_the_cluster_secret():
    assert cluster_ula_prefix(b"a" * 32) == cluster_ula_prefix(b"a" * 32) != cluster_ula_prefix(b"b" * 32)
    assert cluster_ula_prefix(b"a" * 32).subnet_of(net("fd00::/8"))
    assert cluster_ula_prefix(b"a" * 32).prefixlen == 48


def test_cluster_ula_prefix_is_stable_across_releases():
    assert cluster_ula_prefix(b"a" * 32) == net("fdf7:c6cb:7567::/48")


@pytest.mark.parametrize(("driver", "thirds"), [("overlay", {0, 1}), ("bridge", {2})])
def test_overlays_take_the_lower_half_of_the_pools_and_bridges_the_upper(driver, thirds):
    four, six = [f"10.{n}.0.0/24" for n in range(3)], [f"fd0{n}::/64" for n in range(3)]
    assert {four.index(str(choose_ipv4_subnet(id_, driver, four, []))) for id_ in NETS[:12]} == thirds
    assert {six.index(str(choose_ipv6_subnet(id_, driver, six, b"", []))) for id_ in NETS[:12]} == thirds


@pytest.mark.parametrize("free", range(8))
def test_last_free_prefix_is_found_when_used_prefixes_extend_beyond_the_pool(free):
    pools = ["10.0.8.0/23", "10.0.0.0/22", "10.0.12.0/23"]
    wanted = [prefix for pool in pools for prefix in net(pool).subnets(new_prefix=24)][free]
    others = taken(*net("10.0.0.0/16").address_exclude(wanted))
    assert {choose_ipv4_subnet(id_, "bridge", pools, others) for id_ in NETS[:12]} == {wanted}


@pytest.mark.parametrize(
    ("most", "told"),
    [
        (7, "192.0.2.0/24 fd00:1::/64 10.9.0.0/16 10.1.1.0/24 10.1.0.0/24 198.51.100.0/24 2001:db8::/64"),
        (6, "10.1.0.0/24 10.1.1.0/24 10.9.0.0/16 fd00:1::/64 192.0.2.0/24 198.51.100.0/24"),
        (5, "10.1.0.0/23 10.9.0.0/16 fd00:1::/64 192.0.2.0/24 198.51.100.0/24"),
        (2, "10.0.0.0/12 fd00:1::/64"),
    ],
)
def test_route_summary_prefers_pool_routes_and_aggregates_the_longest_prefixes(most, told):
    routes = [
        "192.0.2.0/24",
        "fd00:1::/64",
        "10.9.0.0/16",
        "10.1.1.0/24",
        "10.1.0.0/24",
        "198.51.100.0/24",
        "2001:db8::/64",
    ]
    assert " ".join(summarise_routes(routes, [net("10.0.0.0/8"), net("fd00::/8")], most)) == told
