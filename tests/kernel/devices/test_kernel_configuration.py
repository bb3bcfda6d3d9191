"""What is on a device, one thing at a time: read, told apart, aged, and put on another."""

import errno
import re
import struct

import pytest

from meshd.system.kernel.devices import configuration
from meshd.system.kernel.devices.configuration import ConfigItem, Device
from meshd.system.kernel.netlink import frames
from tests.kernel.inplace import (
    GETADDR,
    GETNEIGH,
    GETROUTE,
    NEWADDR,
    NEWNEIGH,
    NEWROUTE,
    kind_of,
    nic,
    refusal,
)
from tests.kernel.layout import ip

ETH0, ETH1 = Device(5, "eth0"), Device(6, "eth1")
FOREVER, NEWNEXTHOP, GETNEXTHOP = 2**32 - 1, 104, 106
MAC = "lladdr 02:00:00:00:00:40"


def give(here, *lines):
    here.ip(nic("eth0", 5), nic("eth1", 6), nic("eth2", 7), *lines)
    return configuration.read(here.link, 5)


def texts(things):
    return [*map(configuration.text, things)]


def u32(*numbers):
    return struct.pack(f"={len(numbers)}I", *numbers)


THINGS = {
    "addresses": """
        addr add 10.1.0.1/24 brd + dev eth0 label eth0:web metric 7
        addr add 10.2.0.1 peer 10.2.0.2 dev eth0 scope link
        addr add 10.3.0.1/24 dev eth0 noprefixroute valid_lft 4900 preferred_lft 3900
        addr add 239.1.1.1/32 dev eth0 autojoin
        addr add fd01::1/64 dev eth0 nodad home mngtmpaddr noprefixroute""",
    "routes": """
        addr add 10.1.0.1/32 dev eth0
        route add 10.9.0.0/24 dev eth0 proto dhcp src 10.1.0.1
        route add default via 10.9.0.1 metric 9 mtu 1400
        route add 10.4.0.0/16 tos 0x10 via 10.8.0.1 dev eth0 onlink table 70000 realm 5
        route add 10.5.0.0/16 via inet6 fe80::1 dev eth0
        route add 10.6.0.0/16 encap ip id 7 dst 10.9.0.7 dev eth0
        route add local 10.7.0.0/24 dev eth0 table local
        route add fd05::/48 from fd06::/48 dev eth0 pref high expires 4900""",
    "ways": """
        route add 10.9.0.0/24 dev eth0
        route add 10.4.0.0/16 nexthop via 10.8.0.1 dev eth2 onlink nexthop via 10.9.0.1 dev eth0 weight 3
        route add fd04::/48 nexthop via fe80::1 dev eth2 nexthop via fe80::2 dev eth0 weight 3""",
    "nexthops": """
        nexthop add id 7 via 10.8.0.1 dev eth0 onlink proto static
        nexthop add id 8 encap ip id 7 dst 10.9.0.7 dev eth0
        route add 10.4.0.0/16 nhid 7""",
    "neighbours": f"""
        neigh add 10.1.0.4 {MAC} dev eth0 extern_learn protocol static
        neigh add fd01::4 {MAC} dev eth0 router""",
}


@pytest.mark.parametrize("script", THINGS.values(), ids=THINGS)
def test_a_thing_is_the_same_after_its_way_over_the_disk_to_another_device(here, script):
    def shown():
        asked = "addr\nroute show table all\nnexthop\nneigh show nud permanent"
        lines = here.run("ip", "-o", "-batch", "-", script=asked)
        own = [line for line in lines if "table local proto kernel" not in line]
        return sorted(re.sub(r"^\d+: |\d{3}sec", "", line) for line in own)

    things = configuration.unpack_from_storage(
        configuration.pack_for_storage(give(here, "link set lo up", script))
    )
    before = shown()
    answers = here.link.transact(
        [
            *configuration.copy_requests(things[::-1], ETH0, ETH1),
            *configuration.pack_delete_requests(things, ETH0),
        ]
    )
    assert {error.errno for error in answers if error} <= {errno.EEXIST}  # an address brings its prefix route
    assert shown() == sorted(line.replace("eth0", "eth1") for line in before)
    assert {*map(configuration.key, configuration.read(here.link, 6))} == {*map(configuration.key, things)}


@pytest.mark.parametrize("filtered", [True, False])
def test_what_is_the_kernels_or_on_another_device_is_left_out(here, filtered):
    if not filtered:
        here.link.unfiltered()
    things = give(
        here,
        "addr add 10.1.0.1 peer 10.1.0.0/24 dev eth0\naddr add 10.2.0.1/24 dev eth1",
        "addr add fd01::1/64 dev eth0 nodad",
        "nexthop add id 7 dev eth0\nnexthop add id 8 dev eth1\nroute add 10.4.0.0/16 nhid 7",
        "route add 10.5.0.0/16 nexthop dev eth1 nexthop dev eth2",
        "route add default via 10.1.0.9 table 70000",
        f"neigh add 10.1.0.4 {MAC} dev eth0\nneigh add 10.2.0.4 {MAC} dev eth1",
        f"neigh add 10.1.0.5 {MAC} dev eth0 nud stale\nneigh add 224.0.0.9 {MAC} dev eth0",
    )
    assert texts(configuration.in_dependency_order(things)) == [
        "address 10.1.0.1/24",
        "address fd01::1/64",
        "nexthop id 7",
        "route 10.1.0.0/24 table 254",
        "route fd01::/64 table 254",
        "route default table 70000",
        "neighbour 10.1.0.4",
    ]
    assert [*map(configuration.address_of, things[:2])] == [ip("10.1.0.1"), ip("fd01::1")]
    assert texts(filter(configuration.is_v6_address, things)) == ["address fd01::1/64"]


class Saying:
    """A socket whose first dump of an item's kind has that item, whatever filter the request has."""

    def __init__(self, thing):
        self._dumps = {
            thing.kind + 2: [frames.pack_request(1, 0, b"") + configuration.pack_for_storage([thing])]
        }

    def dump(self, request):
        return self._dumps.pop(kind_of(request), [])


def route(*attrs, family=2, table=254, protocol=3, flags=0):
    return ConfigItem(NEWROUTE, (family, 0, 0, 0, table, protocol, 0, 1, flags), attrs)


def address(*attrs, family=10, flags=0):
    return ConfigItem(NEWADDR, (family, 64, flags, 0, 5), attrs)


ON_ETH0, NEIGHBOUR = (4, u32(5)), ((1, ip("10.1.0.4")),)
PASSED_OVER = {
    "a cached route": route(ON_ETH0, flags=0x200),
    "a local route": route(ON_ETH0, table=255, protocol=2),
    "another device's neighbour": ConfigItem(NEWNEIGH, (2, 6, 0x82, 0, 1), NEIGHBOUR),
    "an FDB row": ConfigItem(NEWNEIGH, (7, 5, 0x82, 0, 1), NEIGHBOUR),
    "a neighbour without address": ConfigItem(NEWNEIGH, (2, 5, 0x80, 0, 1), ()),
    "another device's nexthop": ConfigItem(NEWNEXTHOP, (2, 0, 0, 0, 0), ((5, u32(6)),)),
    "an FDB's nexthop": ConfigItem(NEWNEXTHOP, (2, 0, 0, 0, 0), ((5, u32(5)), (11, b""))),
}


@pytest.mark.parametrize("thing", PASSED_OVER.values(), ids=PASSED_OVER)
def test_what_a_kernel_tells_unasked_is_passed_over(thing):
    assert configuration.read(Saying(thing), 5) == []
    if thing.kind == NEWNEIGH:
        assert configuration.learned_neighbours(Saying(thing), 5) == []


def test_a_route_is_read_without_flags_that_only_the_kernel_may_set_and_with_a_second_at_least():
    def way(flags):
        return 9, struct.pack("=HBBi", 8, flags, 0, 5)

    said = route(way(0x14), (12, u32(0, 0, 30)), flags=0x14)
    assert configuration.read(Saying(said), 5) == [route(way(4), (23, u32(1)), flags=4)]
    assert configuration.text(said) == "route default table 254"


def test_neighbours_and_nexthops_are_read_without_flags_that_only_the_kernel_may_set():
    neighbour = Saying(ConfigItem(NEWNEIGH, (2, 5, 0x80, 0xFF, 1), NEIGHBOUR))
    nexthop = Saying(ConfigItem(NEWNEXTHOP, (2, 253, 4, 0, 0xFF), ((5, u32(5)),)))
    learnt = Saying(ConfigItem(NEWNEIGH, (2, 5, 0x02, 0xFF, 1), NEIGHBOUR))
    found = (
        configuration.read(neighbour, 5)
        + configuration.read(nexthop, 5)
        + configuration.learned_neighbours(learnt, 5)
    )
    assert [thing.head for thing in found] == [(2, 0, 0x80, 0x90, 1), (2, 0, 4, 0, 4), (2, 0, 0x04, 0x80, 1)]


def test_of_two_addresses_in_one_prefix_only_the_one_named_is_replaced_or_taken_off(here):
    _, second = give(here, *(f"addr add 10.1.0.{n}/24 dev eth0 noprefixroute" for n in (1, 2)))
    messages = configuration.copy_requests([second], ETH0, ETH0) + configuration.pack_delete_requests(
        [second], ETH0
    )
    assert (here.link.transact(messages), here.addresses()) == ([None, None], {"eth0": ["10.1.0.1/24"]})


def test_a_route_that_does_not_expire_gets_no_lifetime():
    assert configuration.read(Saying(route(ON_ETH0, (12, u32(0, 0, 0)))), 5) == [route(ON_ETH0)]


@pytest.mark.parametrize("kind", [GETADDR, GETROUTE, GETNEIGH])
def test_a_kernel_may_lack_nexthop_objects_and_nothing_else(here, kind):
    here.link.refuse(GETNEXTHOP, errno.EOPNOTSUPP)
    assert configuration.read(here.link, 1) == []
    here.link.refuse(kind, errno.EOPNOTSUPP)
    assert refusal(configuration.read, here.link, 1)[0] == errno.EOPNOTSUPP


def test_things_that_differ_in_one_respect_have_different_keys(here):
    lines = [
        *(
            f"addr add {a} dev eth0 noprefixroute"
            for a in ("10.1.0.1/24", "10.1.0.1/25", "fd01::1/64", "fd01::2/64")
        ),
        *(f"addr add 10.2.0.{n} peer 10.2.0.9 dev eth0 noprefixroute" for n in (1, 2)),
        *(f"neigh add 10.1.0.{n} {MAC} dev eth0" for n in (1, 2)),
        *(f"nexthop add id {n} dev eth0" for n in (1, 2)),
        *(
            f"route append {to} dev eth0 table main"
            for to in ("10.4.0.0/16", "10.4.0.0/17", "10.5.0.0/16", "multicast 10.4.0.0/16")
        ),
        *(
            f"route append 10.4.0.0/16 dev eth0 {more}"
            for more in ("metric 1", "table 7", "tos 0x10", "via 10.5.0.1")
        ),
        *(f"route append 10.4.0.0/16 nexthop via 10.5.0.{n} nexthop dev eth1" for n in (1, 2)),
        *(f"route append 10.4.0.0/16 nexthop dev eth1 nexthop via 10.5.0.{n}" for n in (1, 2)),
        *(f"route add {to} dev eth0 metric 5" for to in ("0.0.0.0/0", "::/0")),
        *(f"route add fd05::/48 from fd0{n}::/48 dev eth0" for n in (6, 7)),
        *(f"route append fd04::/48 via fe80::{n} dev eth0" for n in (1, 2)),
        *(f"route append 10.4.0.0/16 via inet6 fe80::{n} dev eth0" for n in (1, 2)),
    ]
    assert len({*map(configuration.key, give(here, *lines))}) == len(lines)


@pytest.mark.parametrize("attribute", [5, 9, 18], ids=["gateway", "ways", "gateway of the other family"])
def test_a_route_by_a_gateway_comes_after_the_direct_ones(attribute):
    far = route((attribute, bytes(8)))
    assert configuration.in_dependency_order([far, route()]) == [route(), far]


def test_link_local_are_addresses_and_routes_of_fe80_10():
    def local(text):
        return [configuration.is_link_local(make((1, ip(text)), family=10)) for make in (address, route)]

    assert local("fe80::1") + local("febf::1") == [True] * 4
    assert local("fec0::1") + local("fd80::1") == [False] * 4
    assert not configuration.is_link_local(route(family=10))
    assert not configuration.is_link_local(ConfigItem(NEWNEIGH, (10, 0, 0x80, 0, 1), ((1, ip("fe80::1")),)))


@pytest.mark.parametrize(
    ("thing", "flags"),
    [
        (address((8, u32(0x80))), 0x02),
        (address((8, u32(0x40))), 0),
        (address((8, u32(0x44))), 0x02),
        (address(flags=0x50), 0x10),
        (address((8, u32(0x81)), family=2), 0),
    ],
    ids=["settled", "tentative", "optimistic", "flags in the head", "IPv4"],
)
def test_only_an_address_that_was_being_checked_is_checked_again(thing, flags):
    (put,) = configuration.unpack_from_storage(*configuration.copy_requests([thing], ETH0, ETH1))
    assert put.get(8) == u32(flags)


@pytest.mark.parametrize(("label", "moved"), [(b"eth0:0123456789", b"eth1:0123456789"), (b"eth01", b"eth01")])
def test_an_address_keeps_its_protocol_and_a_label_of_full_length(label, moved):
    (put,) = configuration.unpack_from_storage(
        *configuration.copy_requests([address((3, label + b"\0"), (11, b"\7"))], ETH0, ETH1)
    )
    assert (put.get(3), put.get(11)) == (moved + b"\0", b"\7")


def test_lifetimes_are_shortened_and_what_has_expired_goes():
    def lives(preferred, valid):
        return address((6, u32(preferred, valid, 1, 2)))

    lasting = [lives(FOREVER, FOREVER), address(), route((6, u32(7)))]
    expired = [lives(60, 60), route((23, u32(60)))]
    passing = [lives(70, 100), lives(10, 61), lives(FOREVER, 100), route((23, u32(61)))]
    assert configuration.with_elapsed_lifetime(expired + lasting + passing, 60) == [
        *lasting, lives(10, 40), lives(0, 1), lives(40, 40), route((23, u32(1))),
    ]  # fmt: skip


def test_leased_are_the_ipv4_addresses_that_expire(here):
    expiring = (
        f"addr add {a} dev eth0 valid_lft 900 preferred_lft 900"
        for a in ("10.1.0.1 peer 10.1.0.9", "fd01::1/64")
    )
    things = give(here, *expiring, "addr add 10.2.0.1/24 dev eth0 metric 7")
    assert configuration.leased_addresses([address(family=2), *things]) == ["10.1.0.1"]


def test_advertised_are_a_routers_routes_and_the_addresses_made_of_its_prefixes():
    plain = [route(), address(), address((8, u32(0xFFF - 0x100))), address((8, u32(0x100)), family=2)]
    assert not configuration.needs_router_advertisements(plain)
    assert configuration.needs_router_advertisements([*plain, route(protocol=9)])
    assert configuration.needs_router_advertisements([*plain, address((8, u32(0x100)))])


def test_only_the_ways_of_a_route_follow_a_device_to_its_new_number():
    def ways(*indices):
        return route((9, b"".join(struct.pack("=HBBi", 8, 0, 2, index) for index in indices)))

    others = [route(), address((9, u32(5)))]
    assert [configuration.with_moved_next_hops(thing, ETH0, ETH1) for thing in (ways(5, 7), *others)] == [
        ways(6, 7),
        *others,
    ]


def test_learnt_neighbours_are_stale_on_another_device(here):
    states = ("reachable", "stale", "permanent", "noarp")
    rows = (f"neigh add 10.1.0.{n} {MAC} dev eth0 nud {state}" for n, state in enumerate(states, 1))
    give(here, *rows, f"neigh add fd01::1 {MAC} dev eth0 nud stale router")
    assert not any(
        here.link.transact(
            configuration.copy_requests(configuration.learned_neighbours(here.link, 5), ETH0, ETH1)
        )
    )
    assert sorted(here.ip("neigh show dev eth1")) == [
        f"10.1.0.1 {MAC} STALE",
        f"10.1.0.2 {MAC} STALE",
        f"fd01::1 {MAC} router STALE",
    ]
    told = {
        state: Saying(ConfigItem(NEWNEIGH, (2, 5, state, 0, 1), NEIGHBOUR))
        for state in (0x01, 0x08, 0x10, 0x20)
    }
    assert [state for state in told if configuration.learned_neighbours(told[state], 5)] == [0x08, 0x10]


def test_an_ipv6_address_works_on_the_device_that_has_its_local_route(here):
    here.link.unfiltered()
    give(
        here,
        "route add local fd01::1 dev eth0",
        "route add local fd01::2 dev eth1",
        "route add fd01::3 dev eth0",
    )
    assert configuration.usable_ipv6_addresses(here.link, 5) == {ip("fd01::1")}
