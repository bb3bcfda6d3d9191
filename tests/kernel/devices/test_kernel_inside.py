"""The steps that configure a container's interface, carried out in a real kernel and read by iproute2."""

import errno
import ipaddress
import socket
import struct

import pytest

from meshd.core.plan.source_routing import Rule, Way, source_routes
from meshd.model import Endpoint, Network, Subnet
from meshd.system.kernel.devices import inside, linkdump, shaping
from meshd.system.kernel.devices.inside import ContainerState, ExistingDefaultRoute, Route
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.rtnetlink import addresses, hostroutes
from tests.kernel.inplace import NEWLINK, kind_of, nic
from tests.kernel.layout import ip

V4, V6 = socket.AF_INET, socket.AF_INET6
ADDRS = [(ip("10.1.0.2"), 24), (ip("fd01::2"), 64)]


def route(dst, via=None, metric=None):
    return Route(ipaddress.ip_network(dst), via and ip(via), metric)


def there(ifindex=5, defaults=(), interfaces=None):
    found = tuple(ExistingDefaultRoute(family, index, b"", metric) for family, index, metric in defaults)
    return ContainerState(ifindex, b"", True, frozenset(), found, interfaces or {})


def carry_out(steps, host, box, index=0):
    """Do as the CNI executable does; return what was refused."""
    refused = []
    for step in steps:
        place, message = box if step.inside else host, bytearray(step.message)
        if not message:
            place.sysctl("ipv6/conf/eth0/disable_ipv6", 0)
            continue
        for at, value in ((step.index_at, index), (step.namespace_at, box.fd)):
            if at:
                struct.pack_into("=I", message, at, value)
        with place.entered(), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
            sock.send(message)
            answer = sock.recv(1 << 16, socket.MSG_DONTWAIT)
        if kind_of(answer) == NEWLINK:
            index = linkdump.parse_ifindex(answer)
        elif (number := -struct.unpack_from("=i", answer, 16)[0]) and not step.optional:
            refused.append((number, step.what))
    return refused


def test_a_link_is_moved_named_and_configured_and_doing_it_again_changes_nothing(here):
    box = here.another()
    box.sysctl("ipv6/conf/default/disable_ipv6", 1)
    here.ip(nic("mp0", 5))
    routes = [
        route("0.0.0.0/0", "10.1.0.1", 7),
        route("10.9.0.0/16"),
        route("::/0", "fd01::1"),
        route("fd09::/48"),
    ]
    assert (
        carry_out(inside.move_and_configure_steps("mp0", "eth0", 1400, ADDRS, routes, moved=False), here, box)
        == []
    )
    assert carry_out(
        inside.move_and_configure_steps("mp0", "eth0", 1400, ADDRS, routes, moved=True), here, box
    ) == [(errno.EEXIST, f"eth0 cannot have the route {each.dst}") for each in routes]
    eth0 = box.devices("addr")["eth0"]
    assert (eth0["mtu"], "UP" in eth0["flags"], "LOOPBACK,UP" in box.ip("link show lo")[0]) == (
        1400,
        True,
        True,
    )
    assert [(a["local"], a["prefixlen"], a["scope"], "nodad" in a) for a in eth0["addr_info"]] == [
        ("10.1.0.2", 24, "global", False),
        ("fd01::2", 64, "global", True),
    ]
    assert box.ip("route show table all proto static") == [
        "default via 10.1.0.1 dev eth0 metric 7",
        "10.9.0.0/16 dev eth0 scope link",
        "fd09::/48 dev eth0 metric 1024 pref medium",
        "default via fd01::1 dev eth0 metric 1024 pref medium",
    ]


@pytest.mark.parametrize(("count", "mtu", "mode"), [(1, 1400, "none"), (1, 1000, None), (2, 1400, "eui64")])
def test_only_an_interface_with_ipv6_gets_a_link_local_address(here, count, mtu, mode):
    box = here.another()
    box.sysctl("ipv6/conf/default/addr_gen_mode", 0)
    box.ip(f"link add eth0 mtu {mtu} type veth")
    assert (
        carry_out(
            inside.move_and_configure_steps("mp0", "eth0", mtu, ADDRS[:count], [], moved=True), here, box
        )
        == []
    )
    assert box.devices()["eth0"].get("inet6_addr_gen_mode") == mode


def test_a_route_that_another_interface_has_is_not_taken_from_it(here):
    here.ip(nic("eth0", 5), nic("eth1", 6), "route add 10.9.0.0/16 dev eth1")
    steps = inside.move_and_configure_steps(
        "mp0", "eth0", 1400, ADDRS[:1], [route("10.9.0.0/16")], moved=True
    )
    assert carry_out(steps, here, here) == [(errno.EEXIST, "eth0 cannot have the route 10.9.0.0/16")]


def test_what_the_caller_saw_is_read(here):
    here.ip(
        nic("eth0", 5, "address 02:00:00:00:00:05"),
        nic("eth1", 6),
        "addr add 10.1.0.2/24 dev eth0",
        "addr add fd02::2/64 dev eth1 nodad",
        "route add default via 10.1.0.1 metric 3",
        "route add default via 10.1.0.9 table 9",
        "route add default via fd02::1 metric 4",
    )
    dumps = [
        b"".join(here.link.dump(one)) for one in (addresses.dump_request(), hostroutes.dump_request(0, 0))
    ]
    (link,) = here.link.get([linkdump.pack_get_request("eth0")])
    defaults = (ExistingDefaultRoute(V4, 5, ip("10.1.0.1"), 3), ExistingDefaultRoute(V6, 6, ip("fd02::1"), 4))
    rest = (defaults, {ip("10.1.0.2"): 5, ip("fd02::2"): 6})
    assert inside.parse_container_state(link, *dumps) == (
        5,
        bytes.fromhex("020000000005"),
        True,
        {ADDRS[0]},
        *rest,
    )
    assert inside.parse_container_state(frames.pack_request(2, 0, b"\xff" * 20), *dumps) == (
        0,
        b"",
        False,
        set(),
        *rest,
    )
    here.ip("link set eth0 down")
    assert not inside.parse_container_state(*here.link.get([linkdump.pack_get_request("eth0")]), b"", b"").up


def way(ifname, table, address, gateway=None):
    own = ipaddress.ip_interface(address)
    rules = [
        Rule(10, table, str(own.ip)),
        Rule(11, 254, specific=True),
        Rule(12, table, protocol=17, ports=(53, 54)),
    ]
    return Way(own.version, ifname, table, [str(own.network)], gateway, rules)


@pytest.mark.parametrize(("address", "own", "other"), [("10.1.0.2/24", V4, V6), ("fd01::2/64", V6, V4)])
def test_a_lone_address_needs_a_table_only_where_its_interface_is_not_the_way_out(address, own, other):
    default = {V4: route("0.0.0.0/0"), V6: route("::/0")}
    one = way("eth0", 100, address)
    for routes, defaults, needed in (
        ([default[other], default[own]], [(other, 6, 0)], False),
        ([default[other], route(one.prefixes[0])], [], True),
        ([], [(own, 6, 2), (own, 5, 1)], False),
        ([default[own]._replace(metric=2)], [(own, 6, 1)], True),
        ([default[own]._replace(metric=1)], [(own, 6, 100)], False),
    ):
        assert bool(inside.source_routing_steps("eth0", [one], routes, there(5, defaults))) == needed, (
            routes,
            defaults,
        )


@pytest.mark.parametrize(
    ("version", "nets", "bits", "zero"),
    [(4, ("10.1.0.", "10.2.0."), 24, "0"), (6, ("fd01::", "fd02::"), 64, "")],
)
def test_each_address_gets_a_table_and_rules_in_place_of_an_earlier_interfaces(
    here, version, nets, bits, zero
):
    box, (one, two) = here.another(), nets
    box.ip(nic("eth0", 5), nic("eth1", 6), f"addr add {one}2/{bits} dev eth0")
    box.run(
        "ip",
        f"-{version}",
        "-batch",
        "-",
        script=f"rule add from {one}9 lookup 100 pref 10\nrule add from {one}8 lookup main pref 11\n"
        f"rule add from {one}7 lookup 100 pref 12",
    )
    ways = [
        way("eth0", 100, f"{one}2/{bits}", f"{one}1"),
        way("eth1", 70000, f"{two}2/{bits}"),
        way("gone", 102, f"{two}3/{bits}"),
    ]
    ways[0].prefixes.append(f"{two}{zero}/{bits}")
    seen = there(5, [(V4, 5, 0), (V6, 5, 0)], {ip(f"{two}2"): 6})
    refused = carry_out(inside.source_routing_steps("eth0", ways, [], seen), here, box, 5)
    assert refused == [(errno.EEXIST, "eth1 cannot have its own routing table")], "the rule that they share"
    assert [line for line in box.run("ip", "-N", f"-{version}", "rule") if line.startswith("1")] == [
        f"10: from {one}2 lookup 100",
        f"10: from {two}2 lookup 70000",
        f"11: from {one}8 lookup 254",
        "11: from all lookup 254 suppress_prefixlength 0",
        "12: from all ipproto ipproto-17 sport 53-54 lookup 100",
        "12: from all ipproto ipproto-17 sport 53-54 lookup 70000",
    ]
    told = box.ip("route show table all proto static")
    assert {line.partition(" scope")[0].partition(" metric")[0] for line in told} == {
        f"{one}{zero}/{bits} dev eth0 table 100",
        f"{two}{zero}/{bits} dev eth0 table 100",
        f"default via {one}1 dev eth0 table 100",
        f"{two}{zero}/{bits} dev eth1 table 70000",
        "default dev eth1 table 70000",
    }


@pytest.mark.parametrize(("into", "out"), [(8, 16), (8, 0), (0, 16)])
def test_what_comes_in_is_limited_on_the_host_and_what_goes_out_inside(here, into, out):
    box = here.another()
    here.ip(f"link add mh0 index 7 up type veth peer name eth0 index 5 netns {box.path}")
    box.run("tc", "qdisc", "add", "dev", "eth0", "root", "handle", "1:", "pfifo")
    for unit in (1000, 10**6):  # the second limit replaces the first
        assert (
            carry_out(inside.rate_limit_steps("mh0", "eth0", (into * unit, 0), (out * unit, 0)), here, box, 5)
            == []
        )
    for place, rate in ((here, into), (box, out)):
        rates = [line.partition(" rate ")[2].split()[0] for line in place.run("tc", "qdisc") if "tbf" in line]
        assert rates == ([f"{rate}Mbit"] if rate else [])


@pytest.mark.parametrize(
    ("asked", "rate", "burst", "queue"),
    [
        ((1, 0), 1, 65535, 65535),
        ((8_000_000, 8), 10**6, 65535, 90535),
        ((8_000_000, 800_000), 10**6, 100_000, 125_000),
        ((80 * 10**9, 0), 10**10, 10**8, 35 * 10**7),
        ((8000, 2**40), 1000, 2**32 - 1, 2**32 - 1),
    ],
)
def test_a_bucket_holds_a_packet_or_10_ms_and_the_queue_25_ms_more(asked, rate, burst, queue):
    message = shaping.rate_limit_request(*asked)
    options = frames.parse_attributes(message, 36, len(message))[2]
    assert frames.parse_attributes(options, 0, len(options)) == {
        1: struct.pack("=xB6xI12xI8x", 1, min(rate, 2**32 - 1), queue),
        4: struct.pack("=Q", rate),
        6: struct.pack("=I", burst),
    }


@pytest.mark.parametrize(
    ("version", "nets", "bits", "resolver"),
    [(4, ("10.1.0.", "10.2.0."), 24, "192.0.2.53"), (6, ("fd01::", "fd02::"), 64, "2001:db8::53")],
)
def test_only_new_dns_queries_leave_through_an_endpoint_without_the_default_route(
    here, version, nets, bits, resolver
):
    box, (one, two) = here.another(), nets
    nodad = " nodad" * (version == 6)
    box.ip(nic("eth0", 5), nic("eth1", 6), f"addr add {one}2/{bits} dev eth0{nodad}")
    box.ip(f"addr add {two}2/{bits} dev eth1{nodad}", f"route add default via {one}1")
    network = Network(
        "blue", "overlay", (Subnet(str(ipaddress.ip_network(f"{two}1/{bits}", False)), f"{two}1"),)
    )
    endpoint = Endpoint(bytes(16), bytes(16), "web", 1, (ip(f"{two}2"),), bytes(6), "eth1")
    found = [*source_routes(network, endpoint, [(version, f"{two}1")], ["192.0.2.53", "2001:db8::53"])]
    assert (
        carry_out(inside.source_routing_steps("eth1", found, [], there(6, []), always=True), here, box, 6)
        == []
    )
    for packet, device in (("dport 53", "eth1"), ("dport 80", "eth0"), (f"dport 53 from {one}2", "eth0")):
        assert f"dev {device}" in box.ip(f"route get {resolver} ipproto udp {packet}")[0], packet
