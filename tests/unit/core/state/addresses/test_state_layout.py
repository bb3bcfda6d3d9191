"""An index and the addresses it stands for, in both families."""

import ipaddress

import pytest

from meshd.core.state.addresses.layout import RANGE_FIRST, AddressLayout
from meshd.errors import BadRequest
from meshd.model import Item, Kind, Network, Removed, Subnet, Version
from tests.support.layout import texts

ID = bytes(range(16))
V4 = Subnet("10.1.0.0/24", "10.1.0.1")
V6 = Subnet("fd00:1::/64", "fd00:1::1")


def space(*subnets, **fields):
    return AddressLayout.build(ID, Network("blue", "overlay", subnets, **fields)).spaces[0]


def laid(*subnets, **fields):
    return AddressLayout.build(ID, Network("blue", "overlay", subnets, **fields))


def packed(text):
    return ipaddress.ip_address(text).packed


def test_one_index_maps_to_an_ipv4_and_an_ipv6_address():
    dual = space(V6, V4)
    assert dual.size == 256
    assert dual.ips(9) == (packed("10.1.0.9"), packed("fd00:1::9"))
    assert texts(dual, 9) == ("10.1.0.9/24", "fd00:1::9/64")
    assert dual.text(9) == "10.1.0.9"


def test_cached_address_layout_follows_changes_to_the_network():
    def item(*subnets):
        return Item(Kind.NETWORK, ID, Version(0, 0, ID), Network("blue", "overlay", subnets))

    before, after = item(V4), item(V4, V6)
    assert [len(AddressLayout.of(one).ips(9)) for one in (before, after, before, before)] == [1, 2, 1, 1]


def test_text_and_packed_addresses_of_either_family_give_the_same_index():
    dual = laid(V4, V6)
    assert {
        dual.index_of(ip) for ip in ("10.1.0.9", packed("10.1.0.9"), "fd00:1::9", packed("fd00:1::9"))
    } == {9}
    assert dual.common_index_of_ips(dual.parse_requested_ips(["fd00:1::9", "10.1.0.9"])) == 9
    assert dual.common_index_of_ips([]) is None


def test_every_index_round_trips_through_its_addresses():
    dual = laid(V4, V6)
    assert [dual.common_index_of_ips(dual.ips(index)) for index in range(256)] == list(range(256))


def test_ipv6_only_network_allocates_from_the_first_65536_addresses():
    only6 = space(V6)
    assert only6.size == 65536
    assert only6.text(65535) == "fd00:1::ffff"


@pytest.mark.parametrize(
    ("subnets", "ip", "line"),
    [
        ((V4, V6), "10.2.0.9", "10.2.0.9 is not in any subnet of network blue (10.1.0.0/24, fd00:1::/64)"),
        ((V4, V6), "fd00:2::1", "fd00:2::1 is not in any subnet of network blue (10.1.0.0/24, fd00:1::/64)"),
        ((V6,), "10.1.0.9", "10.1.0.9 is not in any subnet of network blue (fd00:1::/64)"),
        ((V6,), "fd00:1::9%eth0", "'fd00:1::9%eth0' is not an IPv4 or IPv6 address"),
        ((V4,), "9" * 5000, f"'{'9' * 80}' is not an IPv4 or IPv6 address"),
        ((V4,), "ten", "'ten' is not an IPv4 or IPv6 address"),
        ((V4,), b"abc", "b'abc' is not an IPv4 or IPv6 address"),
    ],
)
def test_address_outside_all_subnets_is_refused_with_the_subnet_list(subnets, ip, line):
    with pytest.raises(BadRequest) as caught:
        laid(*subnets).index_of(ip)
    assert caught.value.what == line


def test_ipv4_and_ipv6_addresses_at_different_offsets_share_no_index():
    dual = laid(V4, V6)
    assert dual.parse_requested_ips(["fd00:1::8", "10.1.0.9"]) == (packed("10.1.0.9"), packed("fd00:1::8"))
    assert dual.common_index_of_ips([packed("10.1.0.9"), packed("fd00:1::8")]) is None
    assert [dual.index_of(ip) for ip in ("fd00:1::ff", "fd00:1::100", "fd00:1::dead:beef")] == [
        255,
        None,
        None,
    ]


def test_requesting_two_addresses_of_one_family_is_refused():
    with pytest.raises(BadRequest) as caught:
        laid(V4, V6).parse_requested_ips(["10.1.0.9", "10.1.0.10"])
    assert (
        "too many addresses (10.1.0.9 and 10.1.0.10): an endpoint has one address per IP family"
        in caught.value.what
    )
    assert caught.value.hint == "give one --ip, or one for IPv4 and one for IPv6"


def test_network_broadcast_gateway_and_excluded_addresses_are_reserved_with_a_reason():
    dual = space(V4, Subnet("fd00:1::/64", "fd00:1::5"), exclude=("10.1.0.7", "fd00:1::8", "10.1.0.7"))
    assert {index: dual.why_reserved(index) for index in dual.reserved} == {
        0: "the subnet's own address",
        1: "the gateway",
        5: "the gateway",
        7: "excluded",
        8: "excluded",
        255: "the broadcast address",
    }
    assert dual.why_reserved(6) is None
    assert dual.usable(0, 256) == 250
    assert dual.usable(5, 9) == 1
    assert dual.usable(5, 5) == 0


@pytest.mark.parametrize(
    ("ip", "reason"),
    [
        ("10.1.0.0", "the subnet's own address"),
        ("fd00:1::", "the subnet's own address"),
        ("10.1.0.255", "the broadcast address"),
        ("fd00:1::ff", None),
        ("fd00:1::5", "the gateway"),
        ("10.1.0.5", None),
        ("10.1.0.7", "excluded"),
        ("fd00:1::7", None),
        ("fd00:1::dead:beef", "excluded"),
    ],
)
def test_reserving_an_address_does_not_reserve_its_counterpart_in_the_other_family(ip, reason):
    dual = laid(V4, Subnet("fd00:1::/64", "fd00:1::5"), exclude=("10.1.0.7", "fd00:1::dead:beef"))
    assert dual.why_reserved(ip) == reason


def test_a_v6_only_network_has_no_broadcast_address():
    assert space(V6).reserved == (0, 1)


def test_gateway_beyond_the_allocatable_range_reserves_no_index():
    assert space(Subnet("fd00:1::/64", "fd00:1::ffff:ffff")).reserved == (0,)


@pytest.mark.parametrize(
    ("ip_range", "auto"),
    [
        ((), (0, 256)),
        (("10.1.0.64/26",), (64, 128)),
        (("fd00:1::80/121",), (128, 256)),
        (("10.1.0.64/26", "fd00:1::60/123"), (96, 128)),
    ],
)
def test_ip_range_of_either_family_limits_automatic_allocation(ip_range, auto):
    dual = space(V4, V6, ip_range=ip_range)
    assert dual.auto == auto
    assert set(range(*dual.clip_to_auto_range(100, 110))) == set(range(*auto)) & set(range(100, 110))
    assert laid(V4, V6, ip_range=ip_range).index_of("10.1.0.9") == 9


def test_ipv4_and_ipv6_ranges_without_a_common_index_are_refused():
    with pytest.raises(BadRequest, match="no address lies in every ip-range"):
        space(V4, V6, ip_range=("10.1.0.64/26", "fd00:1::80/121"))


@pytest.mark.parametrize(
    ("subnets", "line"),
    [
        ((), "network blue has no subnet"),
        (
            (V4, Subnet("10.2.0.0/24", "10.2.0.1", 128)),
            "network blue has subnets whose address indices overlap (10.1.0.0/24, 10.2.0.0/24)",
        ),
        (
            (V6, Subnet("fd00:2::/64", "fd00:2::1", 65535)),
            "network blue has subnets whose address indices overlap (fd00:1::/64, fd00:2::/64)",
        ),
        ((Subnet("10.1.0.0/24", "gate"),), "network blue: 'gate' is not an IPv4 or IPv6 address"),
    ],
)
def test_invalid_subnet_layout_is_refused_with_the_reason(subnets, line):
    with pytest.raises(BadRequest) as caught:
        space(*subnets)
    assert caught.value.what == line


@pytest.mark.long
@pytest.mark.parametrize(
    ("subnets", "ip_range", "first", "auto"),
    [
        ((V4, V6), ("fd00:1::8000:0/112",), ("10.1.0.0", "fd00:1::8000:0"), 256),
        ((V4, V6), ("10.1.0.128/25", "fd00:1::8000:0/112"), ("10.1.0.128", "fd00:1::8000:0"), 128),
        ((V4, V6), ("10.1.0.128/25", "fd00:1::10/124"), ("10.1.0.128", "fd00:1::10"), 16),
        ((V4, V6), ("fd00:1::ffff:ffff:ffff:fff0/124",), ("10.1.0.0", "fd00:1::ffff:ffff:ffff:fff0"), 16),
        ((V6,), ("fd00:1::8000:0:0:0/80",), ("fd00:1:0:0:8000::",), 65536),
        ((V6,), ("fd00:1::8000:0:0:0/120",), ("fd00:1:0:0:8000::",), 256),
    ],
)
def test_ipv6_range_anywhere_in_the_subnet_maps_to_the_first_indices(subnets, ip_range, first, auto):
    layout = laid(*subnets, ip_range=ip_range, options={RANGE_FIRST: "yes"})
    (one,) = layout.spaces
    low, high = one.auto
    assert (tuple(text.partition("/")[0] for text in texts(one, low)), high - low) == (first, auto)
    every = {one.ips(index) for index in range(one.start, one.end)}
    assert len({ips[-1] for ips in every}) == one.size
    for index in range(one.start, one.end, 5):
        assert layout.common_index_of_ips(one.ips(index)) == index
        assert all(any(ipaddress.ip_address(ip) in p for p in one.prefixes) for ip in one.ips(index))


@pytest.mark.parametrize(
    ("subnets", "fields", "like"),
    [
        ((Subnet("10.1.0.0/22", "10.1.0.1"),), {}, [0, 256, 512, 768]),
        ((Subnet("10.1.0.0/22", "10.1.0.1"), V6), {}, [0, 256, 512, 768]),
        ((V4,), {}, [0]),
        ((V6,), {}, [0]),
        ((V4, V6), {"ip_range": ("fd00:1::ff00/120",), "options": {RANGE_FIRST: "yes"}}, [0]),
    ],
)
def test_addresses_ending_in_zero_are_not_allocated_automatically(subnets, fields, like):
    one = space(*subnets, **fields)
    assert [index for index in range(one.start, one.end) if one.ends_in_zero(index)] == like
    for start in (one.start, one.start + 1, one.start + 200, one.start + 256):
        for end in {min(one.end, end) for end in (start, start + 1, start + 56, start + 57, one.end)}:
            free = [i for i in range(start, end) if i not in like and one.why_reserved(i) is None]
            assert one.usable(start, end) == len(free)


SECOND = Subnet("10.2.0.0/25", "10.2.0.9", 256)


def test_one_large_ipv6_subnet_pairs_with_several_ipv4_subnets():
    layout = laid(V4, V6, SECOND, exclude=("10.2.0.7", "fd00:1::108"), ip_range=("10.2.0.64/26",))
    first, second = layout.spaces
    assert [(s.start, s.size, s.auto) for s in layout.spaces] == [(0, 256, (0, 256)), (256, 128, (320, 384))]
    assert texts(second, 300) == ("10.2.0.44/25", "fd00:1::12c/64")
    assert {index - 256: second.why_reserved(index) for index in second.reserved} == {
        0: "the subnet's own address",
        7: "excluded",
        8: "excluded",
        9: "the gateway",
        127: "the broadcast address",
    }
    assert 7 not in first.reserved
    assert layout.common_index_of_ips(layout.parse_requested_ips(["10.2.0.44", "fd00:1::12c"])) == 300
    assert [layout.prefix_length_of(packed(ip)) for ip in ("10.1.0.9", "10.2.0.9", "fd00:1::7", "10.9.0.0")] == [
        24, 25, 64, 32
    ]  # fmt: skip
    assert (
        layout.index_space_containing(300),
        layout.index_space_containing(255),
        layout.index_space_containing(384),
    ) == (second, first, None)
    assert layout.index_of("fd00:1::200") is None


def test_block_in_a_second_subnet_is_shown_with_that_subnets_prefix():
    second = laid(V4, SECOND).spaces[1]
    assert second.part(0, 512) == (256, 384)
    assert second.format_block_as_cidr(320, 64) == "10.2.0.64/26"


def test_removed_network_has_no_address_layout():
    with pytest.raises(BadRequest, match="network 00010203 has been removed"):
        AddressLayout.of(Item(Kind.NETWORK, ID, Version(1, 0, ID), Removed("blue"), dead=True))


def test_aligned_block_is_shown_as_a_cidr_prefix():
    assert space(V4, V6).format_block_as_cidr(64, 32) == "10.1.0.64/27"
    assert space(V6).format_block_as_cidr(0x100, 256) == "fd00:1::100/120"


def test_address_layout_is_cached_until_the_cache_is_full(monkeypatch):
    one, other = (
        Item(Kind.NETWORK, id_, Version(0, 0, ID), Network("blue", "overlay", (V4,)))
        for id_ in (ID, ID[::-1])
    )
    monkeypatch.setattr("meshd.core.state.addresses.layout.NETWORKS_KEPT", 1)
    first = AddressLayout.of(one)
    assert AddressLayout.of(one) is first
    AddressLayout.of(other)
    second = AddressLayout.of(one)
    assert second is not first
    monkeypatch.undo()
    AddressLayout.of(other)
    assert AddressLayout.of(one) is second


def test_indices_and_addresses_outside_the_subnets_cannot_be_used():
    layout = laid(V4, V6)
    assert (layout.ips(256), layout.spaces[0].part(300, 400)) == ((), (300, 300))
    assert layout.parse_requested_ips(["10.1.0.9", packed("10.1.0.9")]) == (packed("10.1.0.9"),)
    with pytest.raises(BadRequest, match="not in any subnet"):
        layout.parse_requested_ips(["10.1.0.9", "fd00:2::9"])


def test_ipv6_subnet_pairs_with_the_ipv4_subnet_at_the_same_start_index():
    later = Subnet("fd00:2::/64", "fd00:2::1", 256)
    assert laid(V4, V6, SECOND, later).ips(300) == (packed("10.2.0.44"), packed("fd00:2::2c"))
    assert laid(V4, SECOND, later).ips(9) == (packed("10.1.0.9"),)


def test_subnet_added_twice_has_one_index_range():
    assert [one.start for one in laid(V4, SECOND, SECOND).spaces] == [0, 256]


def test_subnet_outside_the_ipv6_range_has_no_automatic_addresses():
    assert [one.auto for one in laid(V4, V6, SECOND, ip_range=("fd00:1::100/120",)).spaces] == [
        (0, 0),
        (256, 384),
    ]


def test_shifted_ipv6_range_starts_in_the_first_subnet_and_skips_its_zero_address():
    first, second = laid(
        V4, V6, SECOND, ip_range=("10.1.0.64/26", "fd00:1::8:0/112"), options={RANGE_FIRST: "yes"}
    ).spaces
    assert (texts(first, 64)[1], texts(second, 256)[1]) == ("fd00:1::8:0/64", "fd00:1::8:c0/64")
    assert [index for index in range(256) if first.ends_in_zero(index)] == [0, 64]
    assert (first.reserved, first.usable(2, 128), first.usable(65, 128)) == ((0, 1, 255), 125, 63)


def test_first_index_can_be_reserved_but_no_index_past_the_end():
    turned = space(
        Subnet("fd00:1::/64", "fd00:1::ffff:ffff:ffff:0"),
        ip_range=("fd00:1::ffff:ffff:ffff:0/112",),
        options={RANGE_FIRST: "yes"},
    )
    assert (turned.reserved, turned.reasons) == ((0,), ("the gateway",))
    assert space(V4, V6, exclude=("fd00:1::100",)).reserved == (0, 1, 255)


def test_subnets_may_come_in_any_order_but_must_not_share_indices():
    assert [one.start for one in laid(SECOND, V4).spaces] == [256, 0]
    with pytest.raises(BadRequest, match="indices overlap"):
        laid(V4, V6, SECOND, Subnet("10.3.0.0/24", "10.3.0.1", 320))


def test_ipv6_subnet_pairs_only_with_ipv4_subnets_that_fit_or_stands_alone():
    layout = laid(V4, Subnet("fd00:1::/120", "fd00:1::1"), SECOND, Subnet("fd00:2::/64", "fd00:2::1", 65536))
    assert [texts(one, one.start + 5) for one in layout.spaces] == [
        ("10.1.0.5/24", "fd00:1::5/120"),
        ("10.2.0.5/25",),
        ("fd00:2::5/64",),
    ]


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("cidr", ["10.2.0.0/25", "10.2.0.0/26"])
def test_nested_ipv4_subnets_use_the_index_range_of_the_outer_subnet(cidr, step):
    layout = laid(V4, V6, *(SECOND, Subnet(cidr, "10.2.0.9", 256))[::step])
    assert [(one.start, one.size) for one in layout.spaces] == [(0, 256), (256, 128)]


def test_second_ipv6_subnet_shifts_to_its_range_and_reserves_its_network_address():
    second = laid(
        V4,
        V6,
        SECOND,
        Subnet("fd00:2::/64", "fd00:2::1", 256),
        ip_range=("fd00:2::10/124", "10.1.0.0/25", "10.2.0.64/26"),
        options={RANGE_FIRST: "yes"},
    ).spaces[1]
    assert (second.auto, texts(second, 320)) == ((320, 336), ("10.2.0.64/25", "fd00:2::10/64"))
    assert (second.reserved, second.usable(256, 384)) == ((256, 265, 304, 305, 383), 123)
