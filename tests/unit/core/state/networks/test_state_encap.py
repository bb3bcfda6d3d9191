"""VXLAN numbers and MTUs."""

import pytest

from meshd import config
from meshd.config import VNI_MAX
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.encap import VNI_MIN, choose_mtu, choose_vni
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.model import HostFacts, Network, Subnet

A, B, C = (bytes([letter]) * 16 for letter in b"ABC")


def network(name, vni):
    body = Network(name, "overlay", (Subnet("10.0.0.0/24", "10.0.0.1"),), vni=vni)
    return name.encode().ljust(16), body


def host(name, mtu, v6=False):
    return HostFacts(name, bytes(16 if v6 else 4), 4789, mtu)


def test_automatic_vni_derives_from_the_network_id_and_avoids_low_numbers():
    drawn = [choose_vni(bytes([n]) * 16, None, NetworkResourceIndex()) for n in range(100)]
    assert drawn == [choose_vni(bytes([n]) * 16, None, NetworkResourceIndex()) for n in range(100)]
    assert len(set(drawn)) > 95
    assert all(VNI_MIN <= vni <= VNI_MAX for vni in drawn)


def test_automatic_vni_skips_numbers_in_use():
    first = choose_vni(A, None, NetworkResourceIndex())
    assert (
        choose_vni(A, None, NetworkResourceIndex([network("blue", first), network("red", first + 1)]))
        == first + 2
    )


def test_vni_of_a_foreign_device_is_skipped_or_refused_naming_the_device():
    first = choose_vni(A, None, NetworkResourceIndex())
    taken = {first: "device vx0 of this host", 42: "device vx1 of this host"}
    assert choose_vni(A, None, NetworkResourceIndex(), taken) == first + 1
    with pytest.raises(Conflict, match="vni 42 is used by device vx1 of this host"):
        choose_vni(A, 42, NetworkResourceIndex(), taken)


def test_explicit_vni_may_be_below_the_automatic_range():
    assert choose_vni(A, 1, NetworkResourceIndex([network("blue", 2)])) == 1
    assert choose_vni(A, VNI_MAX, NetworkResourceIndex()) == VNI_MAX


@pytest.mark.parametrize(
    ("vni", "error", "line"),
    [
        (0, BadRequest, "vni 0 is not between 1 and 16777215"),
        (-5, BadRequest, "vni -5 is not between 1 and 16777215"),
        (2**24, BadRequest, "vni 16777216 is not between 1 and 16777215"),
        (77, Conflict, "vni 77 is used by network blue"),
    ],
)
def test_out_of_range_or_used_vni_is_refused(vni, error, line):
    with pytest.raises(error) as caught:
        choose_vni(A, vni, NetworkResourceIndex([network("blue", 77)]))
    assert caught.value.what == line


@pytest.mark.parametrize(
    ("driver", "wanted", "hosts", "mtu"),
    [
        ("overlay", None, {}, 1450),
        ("overlay", None, {A: host("host1", 1500), B: host("host2", 9000)}, 1450),
        ("overlay", None, {A: host("host1", 1500), B: host("host2", 1400)}, 1350),
        ("overlay", None, {A: host("host1", 1500, v6=True), B: host("host2", 1490)}, 1430),
        ("overlay", None, {A: host("host1", 1500), B: host("host2", 0)}, 1450),
        ("overlay", 1300, {A: host("host1", 1500)}, 1300),
        ("overlay", 8950, {A: host("host1", 9000)}, 8950),
        ("bridge", None, {}, 1500),
        ("bridge", None, {A: host("host1", 9000), B: host("host2", 1400)}, 9000),
        ("bridge", None, {A: host("host1", 0)}, 1500),
        ("bridge", 9000, {A: host("host1", 1500)}, 9000),
        ("overlay", None, {A: host("host1", 1280)}, 1230),
        ("bridge", None, {A: host("host1", 1200)}, 1200),
    ],
)
def test_network_mtu_derives_from_the_smallest_underlay_mtu(driver, wanted, hosts, mtu):
    assert choose_mtu(driver, wanted, ipv6=False, creator=A, hosts=hosts) == mtu


@pytest.mark.parametrize(
    ("creator", "sites", "wanted", "encrypted", "mtu"),
    [
        (A, [{A, B}], None, False, 8950),
        (A, [{A, B}], 8950, False, 8950),
        (A, [{A, B}], None, True, 1354),
        (A, [{A, B}], 8950, True, 8950),  # as in the export of a network that was encrypted in use
        (C, [{C}, {A, B}], None, False, 1442),
        (C, [{C}, {A, B}], 8950, False, 8950),
    ],
)
def test_host_behind_nat_limits_only_the_default_of_overlays_that_it_may_use(
    creator, sites, wanted, encrypted, mtu
):
    hosts = {A: host("server1", 9000), B: host("server2", 9000), C: host("home", 1492)}
    chosen = choose_mtu(
        "overlay", wanted, ipv6=False, creator=creator, hosts=hosts, encrypted=encrypted, sites=sites
    )
    assert chosen == mtu


@pytest.mark.parametrize(
    ("driver", "wanted", "ipv6", "hosts", "line"),
    [
        (
            "overlay",
            1451,
            False,
            {A: host("host1", 9000), B: host("host2", 1500)},
            "mtu 1451 does not fit: host2's underlay has 1500 bytes, of which VXLAN takes 50",
        ),
        (
            "overlay",
            1431,
            False,
            {A: host("host1", 1500, v6=True)},
            "mtu 1431 does not fit: host1's underlay has 1500 bytes, of which VXLAN takes 70",
        ),
        ("overlay", 1500, False, {}, "mtu 1500 does not fit: an underlay of 1500 bytes is assumed"),
        ("overlay", 575, False, {}, "mtu 575 is too small: IPv4 (RFC 791) needs 576"),
        ("overlay", 1279, True, {}, "mtu 1279 is too small: IPv6 (RFC 8200) needs 1280"),
        (
            "overlay",
            None,
            True,
            {A: host("host1", 1300)},
            "mtu 1250 is too small: IPv6 (RFC 8200) needs 1280, but host1's underlay has 1300 bytes, of which VXLAN takes 50",
        ),
        ("bridge", 65536, False, {}, "mtu 65536 is above 65535"),
        ("bridge", 0, False, {}, "mtu 0 is too small: IPv4 (RFC 791) needs 576"),
    ],
)  # fmt: skip
def test_unworkable_mtu_is_refused_with_the_sizes_involved(driver, wanted, ipv6, hosts, line):
    with pytest.raises(BadRequest) as caught:
        choose_mtu(driver, wanted, ipv6=ipv6, creator=A, hosts=hosts)
    assert caught.value.what == line


@pytest.mark.parametrize(
    ("driver", "wanted", "remedy"),
    [
        ("overlay", None, "without IPv6 (neither --ipv6 nor an IPv6 subnet), or raise the underlay's MTU by 80 or more"),
        ("overlay", 1280, "without IPv6 (neither --ipv6 nor an IPv6 subnet), or raise the underlay's MTU by 80 or more"),
        ("bridge", None, "without IPv6 (neither --ipv6 nor an IPv6 subnet), or with --mtu 1280, or raise the underlay's MTU by 30 or more"),
        ("bridge", 1250, "use --mtu 1280 or more"),
    ],
)  # fmt: skip
def test_underlay_mtu_too_small_for_ipv6_is_refused_with_a_remedy(driver, wanted, remedy):
    narrow = {A: host("host1", 1250)}
    with pytest.raises(BadRequest, match=r"IPv6 .RFC 8200. needs 1280") as caught:
        choose_mtu(driver, wanted, ipv6=True, creator=A, hosts=narrow)
    assert caught.value.hint.endswith(remedy)
    assert choose_mtu("bridge", 1280, ipv6=True, creator=A, hosts=narrow) == 1280
    assert choose_mtu(driver, None, ipv6=False, creator=A, hosts=narrow) in (1200, 1250)


def test_minimum_ipv4_and_ipv6_mtus_are_accepted():
    assert choose_mtu("overlay", 576, ipv6=False, creator=A, hosts={}) == 576
    assert choose_mtu("overlay", 1280, ipv6=True, creator=A, hosts={}) == 1280


def test_automatic_vnis_wrap_around_until_all_are_in_use(monkeypatch):
    monkeypatch.setattr(config, "VNI_MAX", 4099)
    numbers = {4096, 4097, 4098, 4099}
    for free in numbers:
        assert (
            choose_vni(A, None, NetworkResourceIndex(), dict.fromkeys(numbers - {free}, "a device")) == free
        )
    with pytest.raises(Unavailable, match="every vni is in use"):
        choose_vni(A, None, NetworkResourceIndex(), dict.fromkeys(numbers, "a device"))


def test_mtu_exactly_at_the_limit_is_accepted():
    assert choose_mtu("bridge", 65535, ipv6=False, creator=A, hosts={}) == 65535
    assert choose_mtu("overlay", None, ipv6=True, creator=A, hosts={A: host("host1", 1330)}) == 1280
    assert choose_mtu("overlay", None, ipv6=True, creator=A, hosts={}, encrypted=True) == 1370


@pytest.mark.parametrize(
    ("driver", "wanted", "underlay", "encrypted", "why", "hint"),
    [
        ("overlay", None, 600, False, "of which VXLAN takes 50", "raise the underlay's MTU by 26 or more"),
        (
            "overlay",
            None,
            684,
            True,
            "VXLAN and WireGuard take 130",
            "raise the underlay's MTU by 32 or more",
        ),
        (
            "bridge",
            None,
            570,
            False,
            "host1's underlay has 570 bytes",
            "raise the underlay's MTU by 6 or more",
        ),
        (
            "bridge",
            500,
            576,
            False,
            "needs 576",
            "omit --mtu to use an MTU that the underlay supports",
        ),
    ],
)
def test_underlay_mtu_too_small_for_ipv4_is_refused_with_a_remedy(
    driver, wanted, underlay, encrypted, why, hint
):
    with pytest.raises(BadRequest, match=f"{why}$") as caught:
        choose_mtu(
            driver, wanted, ipv6=False, creator=A, hosts={A: host("host1", underlay)}, encrypted=encrypted
        )
    assert caught.value.hint == hint
