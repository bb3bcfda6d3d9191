"""What a new network becomes, and each request that is refused with its line."""

import ipaddress

import msgspec
import pytest

from meshd.config import PoolSettings
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.lan import MODES, OWN_MAC_MODES, ROUTED_MODES, parse_vlan_name
from meshd.core.state.networks.pools import cluster_ula_prefix
from meshd.core.state.networks.prefixes import find_overlap
from meshd.core.state.networks.request import (
    KIND_OF_DRIVER,
    NetworkRequest,
    check_added_subnets,
    plan_network,
    taken_prefixes,
    why_unusable,
)
from meshd.errors import BadRequest, Conflict, MeshdError, SubnetOverlap, Unavailable
from meshd.model import HostFacts, Item, Kind, Network, Removed, Subnet, Version

ID, A, B = b"N" * 16, b"A" * 16, b"B" * 16
SECRET = b"s" * 32


def item(name, cidr, kind=Kind.NETWORK, **fields):
    gateway = str(ipaddress.ip_network(cidr).network_address + 1)
    body = Network(name, "overlay", (Subnet(cidr, gateway),), **fields)
    return Item(kind, name.encode().ljust(16, b"."), Version(1, 0, A), body)


HOSTS = {
    A: HostFacts("host1", bytes(4), 4789, 1500, routes=("192.168.0.0/24", "0.0.0.0/0")),
    B: HostFacts("host2", bytes(4), 4789, 1400, routes=("10.0.0.0/16", "192.168.5.0/24", "rubbish")),
}
BLUE = item("blue", "172.20.0.0/16", vni=77)
LOCAL = item("lan", "172.30.0.0/24", Kind.LOCAL_NETWORK)
YARD = Item(Kind.NETWORK, b"Y" * 16, Version(1, 0, A), Network(
    "yard", "macvlan", (Subnet("10.44.0.0/24", "10.44.0.1"),), options={"parent": "eth7", "mode": "bridge"}
))  # fmt: skip
LAN = {"driver": "macvlan", "subnets": ("10.45.0.0/24",)}
GONE = Item(Kind.NETWORK, b"G" * 16, Version(9, 0, A), Removed("grey"), dead=True)


def claims(items):
    return NetworkResourceIndex((each.id, each.body) for each in items if isinstance(each.body, Network))


def plan(name="green", builtin=False, networks=(BLUE, LOCAL, GONE), pools=None, hosts=HOSTS, **request):
    return plan_network(
        NetworkRequest(name, **request),
        ID,
        creator=A,
        created_ms=1234,
        networks=claims(networks),
        hosts=hosts,
        pools=pools or PoolSettings(),
        secret=SECRET,
        builtin=builtin,
    )


def test_overlay_requested_by_name_only_gets_default_subnet_vni_and_mtu():
    network = plan()
    (subnet,) = network.subnets
    assert ipaddress.ip_network(subnet.cidr).prefixlen == 20
    assert ipaddress.ip_network(subnet.cidr).subnet_of(ipaddress.ip_network("10.128.0.0/9"))
    assert network == Network(
        name="green",
        driver="overlay",
        subnets=(subnet,),
        vni=network.vni,
        mtu=1350,
        creator=A,
        created_ms=1234,
        clear_text="default",
    )
    assert network.vni >= 4096
    assert network == plan()
    assert AddressLayout.build(ID, network).spaces[0].size == 4096


def test_bridge_network_has_no_vni_and_uses_the_local_mtu():
    network = plan(driver="bridge", ipv6=True, internal=True, labels={"team": "a"})
    assert (network.vni, network.mtu, network.internal, network.labels) == (0, 1500, True, {"team": "a"})
    v4, v6 = (ipaddress.ip_network(subnet.cidr) for subnet in network.subnets)
    assert (v4.prefixlen, v6.prefixlen) == (24, 64)
    assert v6.subnet_of(cluster_ula_prefix(SECRET))


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_lan_network_gets_a_default_ipv6_subnet_from_the_cluster_ula(driver):
    _, v6 = plan(driver=driver, subnets=("10.45.0.0/24",), ipv6=True).subnets
    assert ipaddress.ip_network(v6.cidr).subnet_of(cluster_ula_prefix(SECRET))


@pytest.mark.parametrize(
    ("subnets", "ipv6", "versions"),
    [
        ((), False, [4]),
        ((), True, [4, 6]),
        (("172.16.0.0/24",), True, [4, 6]),
        (("fd00:1::/64", "172.16.0.0/24"), True, [4, 6]),
        (("fd00:1::/64",), False, [6]),
        (("fd00:1::/64",), True, [6]),
        (("fd00:1::/64", "172.16.0.0/24"), False, [4, 6]),
    ],
)
def test_address_families_follow_the_requested_subnets_and_ipv6_flag(subnets, ipv6, versions):
    network = plan(subnets=subnets, ipv6=ipv6)
    prefixes = [ipaddress.ip_network(subnet.cidr) for subnet in network.subnets]
    assert [prefix.version for prefix in prefixes] == versions
    assert {str(prefix) for prefix in prefixes} >= set(subnets)
    assert network.subnets == plan(subnets=subnets[::-1], ipv6=ipv6).subnets


def test_default_subnet_avoids_existing_networks_and_all_hosts_routes():
    pools = PoolSettings(v4=("10.0.0.0/15",))
    half = ipaddress.ip_network("10.1.0.0/16")
    chosen = ipaddress.ip_network(plan(pools=pools).subnets[0].cidr)
    assert chosen.subnet_of(half)
    other = ipaddress.ip_network(plan(pools=pools, networks=[item("x", str(chosen))]).subnets[0].cidr)
    assert other.subnet_of(half)
    assert not other.overlaps(chosen)
    with pytest.raises(Unavailable, match="no subnet is free: all 32 prefixes"):
        plan(pools=pools, hosts={**HOSTS, A: HostFacts("host1", bytes(4), 4789, 1500, routes=(str(half),))})


def test_bridge_subnet_may_overlap_remote_routes_but_not_local_routes():
    assert plan(driver="bridge", subnets=("192.168.5.0/24",)).subnets[0].cidr == "192.168.5.0/24"
    with pytest.raises(Conflict, match=r"overlaps route 192\.168\.0\.0/24 of host1"):
        plan(driver="bridge", subnets=("192.168.0.0/25",))


def test_built_in_network_may_use_the_reserved_name_bridge():
    assert plan("bridge", builtin=True, driver="bridge").name == "bridge"


def test_name_of_a_removed_network_can_be_reused():
    assert plan("grey").name == "grey"


def test_default_mtu_applies_when_no_host_reports_its_underlay():
    assert plan(hosts={}).mtu == 1450
    assert plan(hosts={}, driver="bridge").mtu == 1500


def test_network_name_may_contain_every_allowed_character():
    for name in ("a", "0", "a.b-c_d", "x" * 63, "0a" * 16 + "-b"):
        assert plan(name).name == name


REFUSED = [
    ({"name": ""}, BadRequest, "network name '' is not allowed"),
    ({"name": "Blue"}, BadRequest, "network name 'Blue' is not allowed"),
    ({"name": "a\n"}, BadRequest, "network name 'a\\n' is not allowed"),
    ({"name": "-a"}, BadRequest, "network name '-a' is not allowed"),
    ({"name": "blue~ab12"}, BadRequest, "network name 'blue~ab12' is not allowed"),
    ({"name": "x" * 64}, BadRequest, f"network name '{'x' * 64}' is not allowed"),
    ({"name": "0a" * 16}, BadRequest, f"network name {'0a' * 16} looks like a network id"),
    ({"name": "none"}, BadRequest, "network name none is reserved: it always exists"),
    ({"name": "host"}, BadRequest, "network name host is reserved: it always exists"),
    ({"name": "bridge", "driver": "bridge"}, BadRequest, "network name bridge is reserved: it always exists"),
    ({"name": "blue"}, Conflict, "network blue already exists"),
    ({"name": "lan"}, Conflict, "network lan already exists"),
    ({"name": "old"}, Conflict, "network old is being removed"),
    ({"driver": "macvlan"}, BadRequest, "a macvlan network needs the LAN's own subnet"),
    ({"driver": "ipvlan"}, BadRequest, "an ipvlan network needs the LAN's own subnet"),
    ({"parent": "eth0"}, BadRequest, "an overlay network has no parent"),
    ({"driver": "bridge", "mode": "l2"}, BadRequest, "a bridge network has no mode"),
    (LAN | {"mode": "l2"}, BadRequest, "macvlan has no mode 'l2'"),
    (LAN | {"driver": "ipvlan", "mode": "bridge"}, BadRequest, "ipvlan has no mode 'bridge'"),
    (LAN | {"parent": "lo"}, BadRequest, "parent lo is the loopback device, which is not connected to a LAN"),
    (LAN | {"parent": "e" * 128}, BadRequest, f"parent '{'e' * 80}' is not a valid interface name"),
    (LAN | {"parent": "et/h0"}, BadRequest, "parent 'et/h0' is not a valid interface name"),
    (LAN | {"parent": "eth7", "mode": "vepa"}, Conflict,
     "parent eth7 is used in macvlan mode bridge by network yard"),
    (LAN | {"parent": "eth7", "driver": "ipvlan"}, Conflict,
     "parent eth7 is used in macvlan mode bridge by network yard"),
    (LAN | {"subnets": ("10.44.0.0/25",)}, SubnetOverlap, "subnet 10.44.0.0/25 overlaps network yard (10.44.0.0/24)"),
    (LAN | {"vni": 9}, BadRequest, "a macvlan network has no vni"),
    (LAN | {"options": {"default-route": "maybe"}}, BadRequest, "option default-route cannot be 'maybe'"),
    ({"options": {"check-subnet": "no"}}, BadRequest, "unknown option 'check-subnet' of an overlay network"),
    ({"driver": "foo"}, BadRequest, "unknown driver 'foo'"),
    ({"options": {"encrypted": "aes"}}, BadRequest, "option encrypted cannot be 'aes'"),
    ({"driver": "bridge", "options": {"encrypted": ""}}, BadRequest, "unknown option 'encrypted' of a bridge network"),
    ({"options": {"speed": "9"}}, BadRequest, "unknown option 'speed' of an overlay network"),
    ({"driver": "bridge", "vni": 9}, BadRequest, "a bridge network has no vni"),
    ({"driver": "bridge", "broadcast": True}, BadRequest,
     "broadcast does not apply to a bridge network: broadcast frames already reach all of its endpoints"),
    (LAN | {"host_access": True, "broadcast": True}, BadRequest,
     "broadcast does not apply to a macvlan network: the LAN determines which broadcasts are delivered"),
    ({"internal": True, "host_access": True}, BadRequest,
     "an internal network cannot have host access: it isolates its endpoints from every host, including this one"),
    ({"options": {"routed": "ipv4"}}, BadRequest, "routed=ipv4 needs a subnet that is routed to this host from outside"),
    ({"options": {"routed": "ipv4"}, "internal": True}, BadRequest,
     "routed does not apply to an internal network, because no traffic leaves it"),
    ({"vni": 77}, Conflict, "vni 77 is used by network blue"),
    ({"mtu": 1400}, BadRequest, "mtu 1400 does not fit: host2's underlay has 1400 bytes, of which VXLAN takes 50"),
    ({"mtu": 1000, "ipv6": True}, BadRequest, "mtu 1000 is too small: IPv6 (RFC 8200) needs 1280"),
    ({"subnets": ("172.20.1.0/24",)}, SubnetOverlap, "subnet 172.20.1.0/24 overlaps network blue (172.20.0.0/16)"),
    ({"subnets": ("172.0.0.0/8",)}, SubnetOverlap, "subnet 172.0.0.0/8 overlaps network blue (172.20.0.0/16)"),
    ({"subnets": ("10.0.3.0/24",)}, SubnetOverlap, "subnet 10.0.3.0/24 overlaps route 10.0.0.0/16 of host2"),
    ({"subnets": ("192.168.0.0/25",)}, SubnetOverlap,
     "subnet 192.168.0.0/25 overlaps route 192.168.0.0/24 of host1"),
    ({"subnets": ("172.16.0.5/24",)}, BadRequest, "subnet 172.16.0.5/24 has host bits set"),
    ({"subnets": ("172.16.0.0/24",), "gateways": ("172.17.0.1",)}, BadRequest,
     "gateway 172.17.0.1 is outside the subnets (172.16.0.0/24)"),
    ({"gateways": ("203.0.113.1",), "pools": PoolSettings(v4=("172.16.0.0/24",))}, BadRequest,
     "gateway 203.0.113.1 is outside the subnets (172.16.0.0/24)"),
    ({"labels": {"a": "b", "": "x"}}, BadRequest, "label '' is not allowed"),
    ({"labels": {"a\nb": "x"}}, BadRequest, "label 'a\\nb' is not allowed"),
    ({"labels": {"k" * 256: "x"}}, BadRequest, f"label '{'k' * 80}' is not allowed"),
    ({"labels": {"k": "v" * 1025}}, BadRequest, "label k: its value has 1025 characters"),
    ({"labels": {str(n): "" for n in range(65)}}, BadRequest, "65 labels were given; the limit is 64"),
    ({"labels": {str(n): "v" * 1024 for n in range(17)}}, BadRequest, "the labels take 17432 bytes in total; the limit is 16384"),
]  # fmt: skip


@pytest.mark.parametrize(("request_", "error", "line"), REFUSED)
def test_invalid_network_request_is_refused_with_a_one_line_error(request_, error, line):
    old = item("old", "172.29.0.0/24", removing=True)
    with pytest.raises(MeshdError) as caught:
        plan(networks=[BLUE, LOCAL, GONE, YARD, old], **request_)
    assert type(caught.value) is error
    assert caught.value.what == line
    assert "\n" not in caught.value.what + caught.value.hint


def test_peers_malformed_network_does_not_block_network_creation():
    strange = msgspec.structs.replace(
        BLUE.body, name="odd", subnets=(Subnet("rubbish", ""), Subnet("::/0", ""))
    )
    assert plan(networks=[msgspec.structs.replace(BLUE, body=strange)]).name == "green"


def test_request_json_with_unknown_missing_or_mistyped_fields_is_refused():
    body = msgspec.json.decode(
        b'{"name":"x","subnets":["10.1.0.0/24"],"mtu":null,"labels":{}}', type=NetworkRequest
    )
    assert body == NetworkRequest("x", subnets=("10.1.0.0/24",))
    for bad in (b'{"name":"x","speed":1}', b"{}", b'{"name":"x","mtu":"9"}', b'{"name":1}'):
        with pytest.raises(msgspec.ValidationError):
            msgspec.json.decode(bad, type=NetworkRequest)


@pytest.mark.parametrize(
    ("prefix", "whose"),
    [
        ("172.20.3.0/24", "network blue (172.20.0.0/16)"),
        ("192.168.0.0/24", "route 192.168.0.0/24 of host1"),
        ("10.0.0.0/15", "route 10.0.0.0/16 of host2"),
        ("192.168.4.0/23", "route 192.168.5.0/24 of host2"),
        ("10.8.0.0/16", None),
    ],
)
def test_used_prefix_names_its_network_or_route(prefix, whose):
    taken = taken_prefixes(claims([BLUE, GONE]), HOSTS.values())
    found = find_overlap(ipaddress.ip_network(prefix), taken)
    assert (found and found.what) == whose


@pytest.mark.parametrize(("driver", "mode"), [("macvlan", "bridge"), ("ipvlan", "l2")])
def test_lan_network_may_overlap_host_routes_and_records_mode_and_parent(driver, mode):
    lan = {"subnets": ("192.168.0.0/24",), "gateways": ("192.168.0.254",), "ip_range": ("192.168.0.64/26",)}
    network = plan(driver=driver, **lan)
    assert network.options == {"mode": mode}, "without --parent each host finds its own"
    assert (network.vni, network.subnets) == (0, (Subnet("192.168.0.0/24", "192.168.0.254"),))
    space = AddressLayout.build(ID, network).spaces[0]
    assert space.why_reserved(254) == "the gateway", "the LAN's router is nobody else's"
    named = plan(driver=driver, parent="eth0.10", options={"default-route": "no"}, **lan)
    assert named.options == {"mode": mode, "parent": "eth0.10", "default-route": "no"}


@pytest.mark.parametrize(
    ("driver", "flag", "words"),
    [("bridge", "host_access", "to a bridge network: the host can already reach the network's endpoints"),
     ("ipvlan", "broadcast", "to an ipvlan network: the LAN determines which broadcasts are delivered")],
)  # fmt: skip
def test_flag_unsupported_by_the_driver_is_refused_with_the_reason(driver, flag, words):
    with pytest.raises(BadRequest, match=words):
        plan(driver=driver, subnets=("192.168.0.0/24",), **{flag: True})


def test_host_access_on_ipvlan_sets_an_option_that_keeps_earlier_versions_off_the_network():
    network = plan(driver="ipvlan", subnets=("192.168.0.0/24",), host_access=True)
    assert network.options == {"mode": "l2", "ipvlan-host-access": "yes"}
    assert why_unusable(ID, network) == ""


@pytest.mark.parametrize(
    ("name", "read"),
    [("eth0.10", ("eth0", 10)), ("bond0.4094", ("bond0", 4094)), ("a.b.7", ("a.b", 7)), ("eth0", None),
     ("eth0.1", ("eth0", 1)), ("eth0.0", None), ("eth0.4095", None), ("eth0.x", None), (".7", None),
     ("eth0.10x", None), ("eth0.10000", None)],
)  # fmt: skip
def test_parent_name_with_a_numeric_suffix_is_a_vlan_subinterface(name, read):
    assert parse_vlan_name(name) == read


def test_allow_option_is_validated_and_router_advertisements_enable_overlay_broadcast():
    assert not plan(options={"allow": "forwarding,dhcp-server"}).broadcast
    assert plan(options={"allow": "router-advertisements"}).broadcast
    assert plan(options={"allow": "forwarding, router-advertisements"}).broadcast
    assert not plan(driver="bridge", options={"allow": "router-advertisements"}).broadcast
    with pytest.raises(BadRequest, match="'all' is not a valid value"):
        plan(options={"allow": "all"})
    with pytest.raises(BadRequest, match="unknown option 'allow' of a macvlan network"):
        plan(options={"allow": "forwarding"}, **LAN)


def test_routed_subnet_may_be_part_of_a_hosts_lan():
    part, public = ("192.168.0.64/26",), {"routed": "ipv4"}
    with pytest.raises(Conflict, match="of host1"):
        plan(subnets=part)
    network = plan(subnets=part, options=public)
    with pytest.raises(Conflict, match="of host2"):
        plan(subnets=("192.168.5.0/24",), options=public)
    more = [ipaddress.ip_network("192.168.0.128/26")]
    check_added_subnets(network, more, claims([]), HOSTS, A)
    with pytest.raises(Conflict, match="overlaps route"):
        check_added_subnets(msgspec.structs.replace(network, options={}), more, claims([]), HOSTS, A)
    with pytest.raises(BadRequest, match="unknown option 'routed' of a macvlan network"):
        plan(options=public, **LAN)


def test_only_lan_networks_on_different_parent_interfaces_may_share_a_subnet():
    same = {"driver": "ipvlan", "subnets": ("10.44.0.0/24",)}
    assert plan(networks=[YARD], parent="eth8", **same).subnets == YARD.body.subnets
    shared = {**same, "driver": "macvlan", "parent": "eth8", "host_access": True}
    for request in ({**same, "driver": "macvlan", "parent": "eth7"}, same, shared):
        with pytest.raises(Conflict, match="overlaps network yard") as refused:
            plan(networks=[YARD], **request)
        assert "its own --parent" in refused.value.hint
    for driver in ("overlay", "bridge"):
        with pytest.raises(Conflict, match="overlaps network yard"):
            plan(networks=[YARD], driver=driver, subnets=same["subnets"])
    with pytest.raises(Conflict, match="overlaps network blue"):
        plan(networks=[YARD, BLUE], driver="macvlan", parent="eth8", subnets=("172.20.0.0/24",))


def test_subnet_of_a_removed_lan_network_can_be_reused():
    there = claims([YARD])
    taken = there.prefixes("eth7")
    assert find_overlap(ipaddress.ip_network("10.44.0.0/24"), taken)
    del there[YARD.id]
    assert not find_overlap(
        ipaddress.ip_network("10.44.0.0/24"), [*there.prefixes(), *there.prefixes("eth7")]
    )


def accepted(**request):
    try:
        plan(subnets=("10.45.0.0/24",), **request)
    except BadRequest:
        return False
    return True


@pytest.mark.parametrize(
    ("key", "values", "drivers"),
    [
        ("default-route", ("yes", "no"), "overlay bridge macvlan ipvlan"),
        ("check-subnet", ("yes", "no"), "macvlan ipvlan"),
        ("isolate-ports", ("yes", "no"), "bridge"),
        ("vip", ("10.45.0.9",), "overlay bridge"),
        ("allow", ("forwarding",), "overlay bridge"),
        ("routed", ("ipv4",), "overlay bridge"),
        ("encrypted", ("yes",), "overlay"),
    ],
)
def test_each_option_accepts_only_its_own_values_and_drivers(key, values, drivers):
    for value in values:
        assert [
            each for each in KIND_OF_DRIVER if accepted(driver=each, options={key: value})
        ] == drivers.split()
    assert not accepted(driver=drivers.split()[0], options={key: "maybe"})


def test_only_bridge_networks_are_host_local():
    assert [driver for driver, kind in KIND_OF_DRIVER.items() if kind != Kind.NETWORK] == ["bridge"]


@pytest.mark.parametrize(
    ("request_", "modes"),
    [
        ({"driver": "macvlan"}, [None, "bridge", "private", "vepa", "passthru"]),
        ({"driver": "ipvlan"}, [None, "l2", "l3", "l3s"]),
        ({"driver": "macvlan", "host_access": True}, [None, "bridge", "vepa"]),
    ],
)
def test_mode_must_suit_the_driver_and_the_host_access_flag(request_, modes):
    every = [None, "bridge", "private", "vepa", "passthru", "l2", "l3", "l3s"]
    assert [mode for mode in every if accepted(mode=mode, **request_)] == modes


def test_parent_must_be_a_valid_kernel_interface_name():
    names = ["", ".", "..", "a b", "a:1", "a%d", "a", "a" * 15]
    assert [name for name in names if accepted(driver="macvlan", parent=name)] == ["a", "a" * 15]


def test_labels_are_accepted_up_to_the_count_and_byte_limits():
    assert accepted(labels={"k" * 255: "v" * 1024, **{str(n): "" for n in range(63)}})
    full = dict.fromkeys("abcdefghijklmnop", "v" * 1023)
    assert accepted(labels=full)
    assert not accepted(labels=full | {"a": "é" * 512})


def test_encryption_lowers_the_mtu_and_a_virtual_ip_enables_broadcast():
    network = plan(subnets=("10.45.0.0/24",), options={"encrypted": "", "vip": "10.45.0.9"})
    assert (network.mtu, network.broadcast) == (1258, True)


def test_default_bridge_subnets_avoid_remote_routes_in_both_families():
    hosts = {B: HostFacts("host2", bytes(4), 4789, 1500, routes=("10.0.1.0/24", "fd00:0:0:1::/64"))}
    network = plan(
        driver="bridge", ipv6=True, hosts=hosts, pools=PoolSettings(v4=("10.0.0.0/23",), v6=("fd00::/63",))
    )
    assert [subnet.cidr for subnet in network.subnets] == ["10.0.0.0/24", "fd00::/64"]


def test_encoded_network_request_omits_unset_fields():
    assert msgspec.json.encode(NetworkRequest("x", mtu=1400)) == b'{"name":"x","mtu":1400}'


def test_adding_an_ipv6_subnet_requires_an_mtu_of_1280():
    both = [ipaddress.ip_network(cidr) for cidr in ("10.45.0.0/24", "fd00::/64")]
    for mtu, prefixes in ((0, both), (1280, both), (1279, both[:1])):
        check_added_subnets(msgspec.structs.replace(BLUE.body, mtu=mtu), prefixes, claims([]), HOSTS, A)
    with pytest.raises(BadRequest, match="has an mtu of 1279"):
        check_added_subnets(msgspec.structs.replace(BLUE.body, mtu=1279), both, claims([]), HOSTS, A)


def test_another_lans_subnet_may_be_added_unless_either_has_host_access():
    other, same = plan(parent="eth8", **LAN), [ipaddress.ip_network("10.44.0.0/24")]
    check_added_subnets(other, same, claims([YARD]), HOSTS, A)
    for mine in (True, False):
        there = NetworkResourceIndex([(YARD.id, msgspec.structs.replace(YARD.body, host_access=not mine))])
        with pytest.raises(Conflict, match="overlaps network yard"):
            check_added_subnets(msgspec.structs.replace(other, host_access=mine), same, there, HOSTS, A)


def test_network_with_an_unknown_driver_claims_its_subnet_but_not_its_parent():
    later = [msgspec.structs.replace(YARD, body=msgspec.structs.replace(YARD.body, driver="macvtap"))]
    assert accepted(networks=later, driver="ipvlan", parent="eth7")
    with pytest.raises(Conflict, match="is used in macvlan mode bridge"):
        accepted(networks=[*later, msgspec.structs.replace(YARD, id=B)], driver="ipvlan", parent="eth7")
    with pytest.raises(Conflict, match="overlaps network yard"):
        plan(networks=later, driver="ipvlan", parent="eth8", subnets=("10.44.0.0/24",))


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"vni": 2**24 - 1}, ""),
        ({"driver": "ipvlan", "options": {"parent": "eth0", "range-first": "yes"}}, ""),
        ({"vni": 2**24}, "vni 16777216 is above 16777215"),
        ({"driver": "geneve"}, "unknown driver 'geneve'"),
        ({"driver": "ipvlan", "options": {"mode": "l4"}}, "ipvlan has no mode 'l4'"),
        ({"options": {"default-route": "no", "mode": "x"}}, "unknown option 'mode' of an overlay network"),
        (
            {"driver": "ipvlan", "options": {"mode": "l2", "speed": "9"}},
            "unknown option 'speed' of an ipvlan network",
        ),
        ({"options": {"routed": "ipx"}}, "routed: 'ipx' is not an IP family"),
        (
            {"subnets": (Subnet("10.1.0.5/24", "10.1.0.1"),)},
            "subnet '10.1.0.5/24': 10.1.0.5/24 has host bits set",
        ),
    ],
)
def test_unusable_network_from_a_peer_is_reported_with_the_reason(changed, why):
    assert why_unusable(ID, msgspec.structs.replace(BLUE.body, **changed)) == why


def test_lan_modes_are_classified_by_shared_mac_and_layer_3_routing():
    assert {*MODES["macvlan"], *MODES["ipvlan"]} - {*OWN_MAC_MODES} == {"passthru", "l2", "l3", "l3s"}
    assert {*ROUTED_MODES} == {"l3", "l3s"}
