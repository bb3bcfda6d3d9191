"""Networks that stand in each other's way are found; what a host can have side by side is not."""

import ipaddress

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.networks.conflicts import NetworkConflict, find_conflicts, lan_conflicts
from meshd.model import Network, Subnet

IDS = [bytes([n]) * 16 for n in range(40)]


def net(*cidrs, driver="overlay", vni=0, **more):
    subnets = tuple(Subnet(cidr, str(ipaddress.ip_network(cidr)[1])) for cidr in cidrs)
    return Network("n", driver, subnets, vni=vni, mtu=1450, creator=IDS[0], created_ms=0, **more)


def lan(*cidrs, parent=None, ip_range=(), driver="macvlan"):
    return net(*cidrs, driver=driver, ip_range=ip_range, options={"parent": parent} if parent else {})


def found(*networks, by=find_conflicts):
    return by(dict(zip(IDS, networks, strict=False)))


def test_networks_with_the_same_vni_or_overlapping_subnets_conflict():
    assert found(net("10.1.0.0/24", vni=7), net("10.2.0.0/24", vni=7), net("10.3.0.0/24", vni=8)) == [
        NetworkConflict(IDS[0], IDS[1], "vni 7")
    ]
    assert found(net("10.1.0.0/25", driver="bridge"), net("10.1.0.0/20", "fd00::/64", vni=1)) == [
        NetworkConflict(IDS[1], IDS[0], "10.1.0.0/25")
    ]
    assert found(net("10.1.0.0/24", "fd00::/64", vni=1), net("10.1.0.0/24", "fd00::/64", vni=2)) == [
        NetworkConflict(IDS[0], IDS[1], "10.1.0.0/24")
    ]


def test_disjoint_networks_and_macvlan_networks_can_coexist_on_a_host():
    assert found(net("10.1.0.0/24", vni=1), net("10.1.1.0/24", vni=2), net("fd00::/64", vni=3)) == []
    assert found(net("192.0.2.0/24", driver="macvlan"), net("192.0.2.0/25", driver="macvlan")) == []
    assert found(net("10.1.0.0/24", driver="bridge"), net("10.2.0.0/24", driver="bridge")) == [], (
        "no vni is 0"
    )


def test_networks_that_allocate_the_same_lan_addresses_conflict():
    twice = found(lan("192.0.2.0/24"), lan("192.0.2.0/24", parent="eth1", driver="ipvlan"), by=lan_conflicts)
    assert twice == [NetworkConflict(IDS[0], IDS[1], "192.0.2.0/24")]
    ranged = lan("192.0.2.0/24", "fd00::/64", ip_range=("192.0.2.64/26",))
    assert found(ranged, lan("192.0.2.0/24"), by=lan_conflicts) == [
        NetworkConflict(IDS[1], IDS[0], "192.0.2.64/26")
    ]
    assert found(ranged, lan("fd00::/64"), by=lan_conflicts) == [
        NetworkConflict(IDS[1], IDS[0], "fd00::40/122")
    ]
    parents = (None, "eth0", "eth1", None, "eth1", "eth0.10", "eth1.10")
    lans = [lan("192.0.2.0/24", parent=parent) for parent in parents]
    pairs = {(each.one, each.other) for each in found(*lans, by=lan_conflicts)}
    assert pairs == {(IDS[0], IDS[n]) for n in (1, 2, 3, 4)}, (
        "behind parents of different names are different LANs"
    )


def test_disjoint_ip_ranges_and_overlays_cause_no_lan_conflict():
    halves = [lan("192.0.2.0/24", ip_range=(part,)) for part in ("192.0.2.64/26", "192.0.2.128/26")]
    assert found(*halves, by=lan_conflicts) == []
    halves = [
        msgspec.structs.replace(half, subnets=(*half.subnets, *net("fd00::/64").subnets)) for half in halves
    ]
    assert found(*halves, by=lan_conflicts) == [], "an endpoint's addresses of both families go together"
    assert found(lan("192.0.2.0/24"), net("192.0.2.0/24"), by=lan_conflicts) == []


@given(st.lists(st.tuples(st.integers(0, 255), st.integers(24, 28)), max_size=30))
def test_conflict_is_reported_exactly_when_subnets_overlap(drawn):
    prefixes = [
        ipaddress.ip_network((int(ipaddress.ip_address("10.0.0.0")) + at, bits), strict=False)
        for at, bits in drawn
    ]
    networks = [net(str(prefix), vni=number + 1) for number, prefix in enumerate(prefixes)]
    overlapping = {
        frozenset((IDS[i], IDS[j]))
        for i in range(len(prefixes))
        for j in range(i)
        if prefixes[i].overlaps(prefixes[j])
    }
    got = {frozenset(each[:2]) for each in found(*networks)}
    assert got <= overlapping
    assert bool(got) == bool(overlapping)
    assert {id_ for pair in got for id_ in pair} == {id_ for pair in overlapping for id_ in pair}


def test_conflicts_are_independent_of_network_order():
    assert find_conflicts({IDS[1]: net(vni=7), IDS[0]: net(vni=7)}) == [
        NetworkConflict(IDS[0], IDS[1], "vni 7")
    ]


def test_network_conflicts_neither_with_itself_nor_with_a_zero_length_prefix():
    assert found(net("10.1.0.0/24", "10.1.0.0/25", vni=1), net("0.0.0.0/0", vni=2)) == []


def test_lan_conflict_is_reported_once_regardless_of_other_lans():
    for parent in (None, "eth0.10"):
        twins = [lan("192.0.2.0/24", parent=parent)] * 2
        assert found(*twins, lan("10.1.0.0/24", parent="eth1"), by=lan_conflicts) == [
            NetworkConflict(IDS[0], IDS[1], "192.0.2.0/24")
        ]


def test_subnet_without_allocatable_addresses_causes_no_lan_conflict():
    ranged = lan("192.0.2.0/24", "fd00::/64", ip_range=("fd00::100/120",))
    ranged = msgspec.structs.replace(
        ranged, subnets=(*ranged.subnets, Subnet("10.2.0.0/24", "10.2.0.1", 256))
    )
    assert found(ranged, lan("192.0.2.0/24"), by=lan_conflicts) == []


def test_conflict_in_a_second_subnet_is_detected():
    for make, by in ((net, find_conflicts), (lan, lan_conflicts)):
        one = make("10.1.0.0/24")
        one = msgspec.structs.replace(
            one, vni=1, subnets=(*one.subnets, Subnet("10.2.0.0/24", "10.2.0.1", 256))
        )
        assert found(one, make("10.2.0.0/25"), by=by) == [NetworkConflict(IDS[0], IDS[1], "10.2.0.0/25")]
