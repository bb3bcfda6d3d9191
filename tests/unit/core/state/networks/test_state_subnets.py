"""Subnets, gateways, ranges and exclusions: each bad input with the line it is refused with."""

import ipaddress

import pytest

from meshd.core.state.addresses.allocation import AddressesExhausted, choose_address_index
from meshd.core.state.addresses.blocks import create_root_grant
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.core.state.networks.lan import user_options
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet
from meshd.core.state.networks.request import why_unusable
from meshd.core.state.networks.subnets import check_no_overlap, parse_subnets, with_address_plan
from meshd.errors import BadRequest, Conflict
from meshd.model import Network
from tests.support.layout import texts

ID, HOST = b"N" * 16, b"H" * 16


def all_of(space):
    """A book in which all of a space is one host's."""
    book = GrantBook()
    book.add(create_root_grant(ID, space.end, HOST, ()))
    return book


def plan(*subnets, **wanted):
    return with_address_plan(ID, Network("blue", "overlay", ()), parse_subnets(subnets), **wanted)


ELSEWHERE = "choose another subnet, or omit --subnet"


@pytest.mark.parametrize(
    ("subnet", "line", "hint"),
    [
        ("10.1.0.0", "subnet '10.1.0.0' has no prefix length", "write it like 10.1.0.0/24"),
        ("10.1.0.5/20", "subnet 10.1.0.5/20 has host bits set", "the prefix is 10.1.0.0/20"),
        ("fd00::5/64", "subnet fd00::5/64 has host bits set", "the prefix is fd00::/64"),
        ("ten/8", "subnet 'ten/8' is not an address with a prefix length", "write it like 10.1.0.0/24"),
        ("10.1.0.0/33", "subnet '10.1.0.0/33' is not an address with a prefix length", "write it like 10.1.0.0/24"),
        (
            "10.1.0.0/255.255.0.0",
            "subnet '10.1.0.0/255.255.0.0' is not an address with a prefix length",
            "write it like 10.1.0.0/24",
        ),
        ("10.1.0.0/-1", "subnet '10.1.0.0/-1' is not an address with a prefix length", "write it like 10.1.0.0/24"),
        (
            "fd00::%eth0/64",
            "subnet 'fd00::%eth0/64' is not an address with a prefix length",
            "write it like 10.1.0.0/24",
        ),
        ("9" * 5000, f"subnet '{'9' * 80}' has no prefix length", "write it like 10.1.0.0/24"),
        ("", "subnet '' has no prefix length", "write it like 10.1.0.0/24"),
        ("10.1.0.0/32", "subnet 10.1.0.0/32 has no room for a gateway and an endpoint", "use a /30 or a larger one"),
        ("10.1.0.0/31", "subnet 10.1.0.0/31 has no room for a gateway and an endpoint", "use a /30 or a larger one"),
        ("fd00::/127", "subnet fd00::/127 has no room for a gateway and an endpoint", "use a /126 or a larger one"),
        ("10.0.0.0/7", "subnet 10.0.0.0/7 is too large: at most a /8", "use a smaller subnet"),
        ("0.0.0.0/0", "subnet 0.0.0.0/0 is too large: at most a /8", "use a smaller subnet"),
        ("0.1.0.0/16", "subnet 0.1.0.0/16 cannot be used: 0.0.0.0/8 is this-network addresses (RFC 1122)", ELSEWHERE),
        ("127.0.0.0/24", "subnet 127.0.0.0/24 cannot be used: 127.0.0.0/8 is loopback addresses", ELSEWHERE),
        ("169.254.0.0/16", "subnet 169.254.0.0/16 cannot be used: 169.254.0.0/16 is link-local addresses", ELSEWHERE),
        ("224.0.0.0/24", "subnet 224.0.0.0/24 cannot be used: 224.0.0.0/4 is multicast addresses", ELSEWHERE),
        ("255.255.255.0/24", "subnet 255.255.255.0/24 cannot be used: 240.0.0.0/4 is reserved addresses (RFC 1112)", ELSEWHERE),
        ("fe80::/64", "subnet fe80::/64 cannot be used: fe80::/10 is link-local addresses", ELSEWHERE),
        ("ff02::/64", "subnet ff02::/64 cannot be used: ff00::/8 is multicast addresses", ELSEWHERE),
        ("::/96", "subnet ::/96 cannot be used: ::/8 is loopback and IPv4-mapped addresses (RFC 4291)", ELSEWHERE),
        ("::/0", "subnet ::/0 cannot be used: ::/8 is loopback and IPv4-mapped addresses (RFC 4291)", ELSEWHERE),
    ],
)  # fmt: skip
def test_invalid_subnet_is_refused_with_a_correction_hint(subnet, line, hint):
    with pytest.raises(BadRequest) as caught:
        parse_subnets([subnet])
    assert (caught.value.what, caught.value.hint) == (line, hint)


def test_ipv4_and_ipv6_subnets_are_paired_in_the_given_order():
    network = plan("10.1.0.0/26", "fd00::/64", "10.2.0.0/24", "fd01::/120", gateways=("10.2.0.9",))
    assert [(s.cidr, s.gateway, s.start) for s in network.subnets] == [
        ("10.1.0.0/26", "10.1.0.1", 0),
        ("10.2.0.0/24", "10.2.0.9", 256),
        ("fd00::/64", "fd00::1", 0),
        ("fd01::/120", "fd01::1", 256),
    ]


def test_last_ipv6_subnet_pairs_with_all_remaining_ipv4_subnets():
    network = plan("10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24", "fd00::/64")
    layout = AddressLayout.build(ID, network)
    assert [texts(space, space.start + 5) for space in layout.spaces] == [
        ("10.1.0.5/24", "fd00::5/64"),
        ("10.2.0.5/24", "fd00::105/64"),
        ("10.3.0.5/24", "fd00::205/64"),
    ]


@pytest.mark.parametrize(
    ("subnets", "line"),
    [
        (("10.1.0.0/24", "10.1.0.0/25"), "subnet 10.1.0.0/24 overlaps subnet 10.1.0.0/25"),
        (("fd00::/64", "10.1.0.0/24", "fd00::/48"), "subnet fd00::/64 overlaps subnet fd00::/48"),
        (("fd00::/64", "10.1.0.0/24", "10.1.0.0/24"), "subnet 10.1.0.0/24 overlaps subnet 10.1.0.0/24"),
        (
            ("10.1.0.0/24", "fd00::/64", "fd01::/64"),
            "2 IPv6 subnets for 1 IPv4 subnets: each endpoint has one address of each IP family",
        ),
        (
            ("10.1.0.0/24", "10.2.0.0/24", "fd00::/120"),
            "subnet fd00::/120 has fewer addresses than 10.1.0.0/24 and 10.2.0.0/24",
        ),
        (tuple(f"10.{n}.0.0/24" for n in range(17)), "17 subnets were given; a network has at most 16"),
    ],
)
def test_overlapping_or_incompatible_subnets_are_refused(subnets, line):
    with pytest.raises(BadRequest) as caught:
        plan(*subnets)
    assert caught.value.what == line


def test_the_v4_subnet_comes_first_and_the_gateway_is_the_first_address():
    assert [prefix.version for prefix in parse_subnets(["fd00::/64", "10.1.0.0/24"])] == [4, 6]
    network = plan("fd00::/64", "10.1.0.0/24")
    assert [(s.cidr, s.gateway) for s in network.subnets] == [
        ("10.1.0.0/24", "10.1.0.1"),
        ("fd00::/64", "fd00::1"),
    ]


def test_default_gateway_is_the_first_address_not_excluded():
    assert plan("10.1.0.0/24", exclude=("10.1.0.1", "10.1.0.2")).subnets[0].gateway == "10.1.0.3"


def test_ipv4_prefix_lengths_8_and_30_are_accepted():
    small = AddressLayout.build(ID, plan("10.1.0.0/30")).spaces[0]
    assert small.usable(0, 4) == 1
    assert AddressLayout.build(ID, plan("10.0.0.0/8")).end == 2**24


def test_addresses_are_stored_in_canonical_form_without_duplicates():
    network = plan(
        "10.1.0.0/24",
        "fd00::/64",
        gateways=("fd00:0::5", "10.1.0.254"),
        exclude=("10.1.0.9", "fd00:0:0::9", "10.1.0.9"),
        ip_range=("10.1.0.128/25",),
    )
    assert [s.gateway for s in network.subnets] == ["10.1.0.254", "fd00::5"]
    assert network.exclude == ("10.1.0.9", "fd00::9")
    assert network.ip_range == ("10.1.0.128/25",)


NET30 = "10.1.0.0/30"


@pytest.mark.parametrize(
    ("subnets", "wanted", "line"),
    [
        (("10.1.0.0/24",), {"gateways": ("x",)}, "gateway 'x' is not an IPv4 or IPv6 address"),
        (("10.1.0.0/24",), {"gateways": ("10.1.0.1/24",)}, "gateway '10.1.0.1/24' is not an IPv4 or IPv6 address"),
        (("fd00::/64",), {"gateways": ("fd00::1%x",)}, "gateway 'fd00::1%x' is not an IPv4 or IPv6 address"),
        (("10.1.0.0/24",), {"gateways": ("10.2.0.1",)}, "gateway 10.2.0.1 is outside the subnets (10.1.0.0/24)"),
        (("10.1.0.0/24",), {"gateways": ("fd00::1",)}, "gateway fd00::1 is outside the subnets (10.1.0.0/24)"),
        (("10.1.0.0/24",), {"gateways": ("10.1.0.0",)}, "gateway 10.1.0.0 is the network address of subnet 10.1.0.0/24"),
        (
            ("10.1.0.0/24",),
            {"gateways": ("10.1.0.255",)},
            "gateway 10.1.0.255 is the broadcast address of subnet 10.1.0.0/24",
        ),
        (
            ("10.1.0.0/24",),
            {"gateways": ("10.1.0.1", "10.1.0.2")},
            "two gateways for subnet 10.1.0.0/24 (10.1.0.1, 10.1.0.2)",
        ),
        (("10.1.0.0/24",), {"gateways": ("10.1.0.9",), "exclude": ("10.1.0.9",)}, "gateway 10.1.0.9 is also excluded"),
        (("10.1.0.0/24",), {"exclude": ("10.1.0",)}, "excluded address '10.1.0' is not an IPv4 or IPv6 address"),
        (
            ("10.1.0.0/24", "fd00::/64"),
            {"exclude": ("10.2.0.1",)},
            "excluded address 10.2.0.1 is outside the subnets (10.1.0.0/24, fd00::/64)",
        ),
        (("10.1.0.0/16",), {"exclude": ("10.1.0.9",) * 257}, "257 excluded addresses were given; the limit is 256"),
        ((NET30,), {"exclude": ("10.1.0.1", "10.1.0.2")}, "no address of subnet 10.1.0.0/30 is left for the gateway"),
        ((NET30,), {"exclude": ("10.1.0.2",)}, "no address is left to allocate in 10.1.0.0/30"),
        (
            ("10.1.0.0/24",),
            {"ip_range": ("10.1.0.0/31",)},
            "no address is left to allocate in 10.1.0.0/31",
        ),
        (("10.1.0.0/24",), {"ip_range": ("10.1.0.9/25",)}, "ip-range 10.1.0.9/25 has host bits set"),
        (("10.1.0.0/24",), {"ip_range": ("10.1.0.0",)}, "ip-range '10.1.0.0' has no prefix length"),
        (("10.1.0.0/24",), {"ip_range": ("10.1.0.0/23",)}, "ip-range 10.1.0.0/23 is outside the subnets (10.1.0.0/24)"),
        (("10.1.0.0/24",), {"ip_range": ("10.2.0.0/25",)}, "ip-range 10.2.0.0/25 is outside the subnets (10.1.0.0/24)"),
        (("10.1.0.0/24",), {"ip_range": ("fd00::/80",)}, "ip-range fd00::/80 is outside the subnets (10.1.0.0/24)"),
        (
            ("10.1.0.0/24",),
            {"ip_range": ("10.1.0.0/25", "10.1.0.128/25")},
            "two ip-ranges in subnet 10.1.0.0/24 (10.1.0.0/25, 10.1.0.128/25); only one is supported",
        ),
        (("10.1.0.0/16", "fd00::/120"), {}, "subnet fd00::/120 has fewer addresses than 10.1.0.0/16"),
    ],
)  # fmt: skip
def test_invalid_gateway_exclusion_or_ip_range_is_refused(subnets, wanted, line):
    with pytest.raises(BadRequest) as caught:
        plan(*subnets, **wanted)
    assert caught.value.what == line


def test_subnet_overlap_error_names_the_conflicting_route():
    taken = [UsedPrefixSet([UsedPrefix(ipaddress.ip_network("10.0.0.0/8"), "route 10.0.0.0/8 of host2")])]
    check_no_overlap(parse_subnets(["11.0.0.0/24", "fd00::/64"]), taken)
    with pytest.raises(Conflict) as caught:
        check_no_overlap(parse_subnets(["11.0.0.0/24", "10.1.0.0/24"]), taken)
    assert caught.value.what == "subnet 10.1.0.0/24 overlaps route 10.0.0.0/8 of host2"
    assert caught.value.hint == "choose another subnet, or omit --subnet"


@pytest.mark.parametrize(
    ("subnets", "ip_range", "first"),
    [
        (("10.1.0.0/24", "fd00::/64"), ("fd00::8000:0/112",), ("10.1.0.2", "fd00::8000:2")),
        (("10.1.0.0/24", "fd00::/64"), ("10.1.0.128/25", "fd00::10/124"), ("10.1.0.128", "fd00::10")),
        (("fd00::/64",), ("fd00::8000:0/112",), ("fd00::8000:1",)),
        (("fd00::/64",), ("fd00:0:0:0:ff00::/72",), ("fd00::ff00:0:0:1",)),
    ],
)
def test_ip_range_may_lie_anywhere_in_its_subnet(subnets, ip_range, first):
    network = plan(*subnets, ip_range=ip_range)
    assert why_unusable(ID, network) == ""
    assert user_options(network) == {}
    (space,) = AddressLayout.build(ID, network).spaces
    chosen = choose_address_index(space, all_of(space), IndexUsageTracker(), HOST, 0.0)
    assert tuple(str(ipaddress.ip_address(ip)) for ip in space.ips(chosen)) == first


def test_ipv6_range_near_the_subnet_start_needs_no_compatibility_option():
    assert plan("10.1.0.0/24", "fd00::/64", ip_range=("fd00::80/121",)).options == {}


def test_address_ending_in_zero_is_allocated_only_on_request():
    (space,) = AddressLayout.build(ID, plan("10.1.0.0/22")).spaces
    book, usage, found = all_of(space), IndexUsageTracker(), set()
    for number in range(space.usable(*space.auto)):
        index = choose_address_index(space, book, usage, HOST, 0.0)
        usage.reserve(ID, index, number.to_bytes(16, "big"))
        found.add(space.text(index))
    assert len(found) == 1024 - 2 - 1 - 3
    assert not any(text.endswith(".0") for text in found)
    with pytest.raises(AddressesExhausted):
        choose_address_index(space, book, usage, HOST, 0.0)
    assert choose_address_index(space, book, usage, HOST, 0.0, want=256) == 256, "who asks for one gets it"


def test_subnets_exclusions_and_ranges_exactly_at_the_limits_are_accepted():
    assert len(parse_subnets([f"10.{n}.0.0/24" for n in range(16)])) == 16
    exclude = tuple(f"fd00::{n:x}" for n in range(1, 257))
    assert plan("fd00::/64", exclude=exclude).subnets[0].gateway == "fd00::101"
    assert plan("10.1.0.0/24", ip_range=("10.1.0.0/24",)).ip_range == ("10.1.0.0/24",)
    assert len(plan(NET30, "10.2.0.0/30", exclude=("10.1.0.2",)).subnets) == 2, "one has an address left"


def test_the_last_address_of_an_ipv6_subnet_may_be_its_gateway():
    for wanted in ({"gateways": ("fd00::3",)}, {"exclude": ("fd00::1", "fd00::2")}):
        network = plan("fd00::/126", "fd01::/64", "fd02::/64", **wanted)
        assert [(s.gateway, s.start) for s in network.subnets] == [
            ("fd00::3", 0),
            ("fd01::1", 65536),
            ("fd02::1", 131072),
        ]


@pytest.mark.parametrize(
    ("six", "short", "length"),
    [
        (("fd00::/121", "fd01::/64"), "10.1.0.0/24", 120),
        (("fd00::/64", "fd01::/120"), "10.2.0.0/24 and 10.3.0.0/24", 119),
    ],
)
def test_too_small_ipv6_subnet_is_refused_with_the_required_prefix_length(six, short, length):
    with pytest.raises(BadRequest, match=f"has fewer addresses than {short}$") as caught:
        plan("10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24", *six)
    assert caught.value.hint == f"use a /{length} or a larger one, such as a /64"
