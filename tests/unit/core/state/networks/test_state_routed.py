import ipaddress

import pytest

from meshd.core.state.networks.routed import (
    check_routed_option,
    parse_routed_families,
    part_of_a_lan,
    routed_address_lengths,
)
from meshd.errors import BadRequest
from meshd.model import HostFacts

V4, V6 = "10.1.0.0/24", "2001:db8:77::/64"


def test_routed_option_accepts_address_families_in_any_order():
    assert parse_routed_families("ipv6") == {16}
    assert parse_routed_families("ipv6 , ipv4") == {4, 16}
    assert routed_address_lengths({"routed": "ipv4"}) == {4}
    assert routed_address_lengths({"allow": "forwarding"}) == frozenset()


@pytest.mark.parametrize("text", ["", "yes", "ipv6,", "ipv6;ipv4"])
def test_routed_option_refuses_an_unknown_address_family(text):
    with pytest.raises(BadRequest) as refused:
        parse_routed_families(text)
    assert refused.value.hint == "use ipv6, ipv4 or ipv4,ipv6"


@pytest.mark.parametrize(
    ("asked", "subnets", "internal", "words"),
    [
        ("ipv6", (), False, "--subnet"),
        ("ipv6", (V4,), False, "IPv6 subnet"),
        ("ipv4,ipv6", (V6,), False, "IPv4 subnet"),
        ("ipv6", (V6,), True, "omit one of the two options"),
    ],
)
def test_routed_option_is_refused_without_a_subnet_or_on_an_internal_network(asked, subnets, internal, words):
    with pytest.raises(BadRequest) as refused:
        check_routed_option({"routed": asked}, subnets, internal=internal)
    assert words in refused.value.hint


def test_routed_option_is_accepted_with_a_subnet_of_its_family():
    check_routed_option({"routed": "ipv6"}, (V4, V6), internal=False)
    check_routed_option({}, (), internal=True)


def test_overlap_check_ignores_host_routes_that_enclose_a_routed_subnet():
    routes = ("2001:db8::/32", V6, "10.0.0.0/8", "0.0.0.0/0", "rubbish")
    host = HostFacts("host1", bytes(4), 4789, 1500, routes=routes)
    subnets = [ipaddress.ip_network(cidr) for cidr in (V4, V6)]
    assert part_of_a_lan(host, subnets, frozenset()).routes == routes
    assert part_of_a_lan(host, subnets, frozenset({16})).routes == (V6, "10.0.0.0/8", "0.0.0.0/0", "rubbish")
    assert part_of_a_lan(host, subnets, frozenset({4, 16})).routes == (V6, "rubbish")


def test_overlap_check_keeps_unrelated_routes_and_parses_routes_with_host_bits():
    host = HostFacts("host1", bytes(4), 4789, 1500, routes=("10.2.0.0/16", "10.1.0.5/16"))
    assert part_of_a_lan(host, [ipaddress.ip_network(V4)], frozenset({4})).routes == ("10.2.0.0/16",)
