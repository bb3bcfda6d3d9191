"""What is asked for again is the same network where all flags are as they were; else what differs is named."""

import pytest

from meshd.config import PoolSettings
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import NetworkRequest, plan_network
from meshd.errors import BadRequest
from meshd.model import Address, HostFacts, Subnet

ME = b"h" * 16
LAN = {"driver": "macvlan", "subnets": ("192.0.2.0/24",)}


def made(**asked):
    hosts = {ME: HostFacts("host1", Address("192.0.2.1", 7947), b"\xc0\0\2\1", underlay_mtu=1500)}
    return plan_network(
        NetworkRequest("blue", **asked),
        b"n" * 16,
        creator=ME,
        created_ms=0,
        networks=NetworkResourceIndex(),
        hosts=hosts,
        pools=PoolSettings(),
        secret=b"s" * 32,
    )


@pytest.mark.parametrize(
    "asked",
    [
        {},
        {"ipv6": True},
        {"driver": "bridge", "options": {"isolate-ports": "yes"}},
        {"subnets": ("10.1.0.0/24",), "gateways": ("10.1.0.9",), "ip_range": ("10.1.0.128/25",), "exclude": ("10.1.0.3",)},
        {"subnets": ("fd00::/64", "10.1.0.0/24")},
        {"subnets": ("FD00:0::/64",), "gateways": ("fd00::0:1",)},
        {"internal": True, "mtu": 1400, "vni": 7, "labels": {"a": "b"}},
        {"options": {"vip": "10.1.0.100"}, "subnets": ("10.1.0.0/24",)},
        {"host_access": True, "broadcast": True},
        {"options": {"allow": "router-advertisements"}},
        {"driver": "bridge", "options": {"allow": "router-advertisements"}},
        {**LAN, "parent": "eth0", "mode": "private"},
        LAN,
    ],
)  # fmt: skip
def test_repeated_create_request_matches_the_existing_network(asked):
    assert differences(made(**asked), NetworkRequest("blue", **asked)) == {}


def test_omitted_settings_match_any_existing_value():
    there = made(subnets=("10.1.0.0/24",), gateways=("10.1.0.9",), vni=7, mtu=1400, labels={"a": "b"})
    assert differences(there, NetworkRequest("blue")) == {}


def test_subnet_added_later_does_not_count_as_a_difference():
    there = made(driver="bridge", subnets=("10.1.0.0/24",))
    added = Subnet("fd00:9::/64", "fd00:9::1", 1 << 40)
    wider = type(there)(
        **{**{f: getattr(there, f) for f in there.__struct_fields__}, "subnets": (*there.subnets, added)}
    )
    assert differences(wider, NetworkRequest("blue", "bridge", ("10.1.0.0/24",))) == {}
    assert differences(wider, NetworkRequest("blue", "bridge", ("fd00:9::/64",))) == {}


@pytest.mark.parametrize(
    ("before", "asked", "what"),
    [
        ({"driver": "bridge"}, {}, "driver is bridge, not overlay"),
        (
            {"subnets": ("10.1.0.0/24",)},
            {"subnets": ("10.2.0.0/24",)},
            "subnet is 10.1.0.0/24, not 10.2.0.0/24",
        ),
        ({"subnets": ("10.1.0.0/24",)}, {"gateways": ("10.1.0.9",)}, "gateway is 10.1.0.1, not 10.1.0.9"),
        (
            {"subnets": ("10.1.0.0/24",), "ip_range": ("10.1.0.0/25",)},
            {},
            "ip-range is 10.1.0.0/25, not none",
        ),
        ({"subnets": ("10.1.0.0/24",)}, {"exclude": ("10.1.0.3",)}, "exclude is none, not 10.1.0.3"),
        ({}, {"ipv6": True}, "ipv6 is no, not yes"),
        ({"ipv6": True}, {}, "ipv6 is yes, not no"),
        ({"internal": True}, {}, "internal is yes, not no"),
        ({"host_access": True}, {}, "host-access is yes, not no"),
        ({}, {"broadcast": True}, "broadcast is no, not yes"),
        ({"mtu": 1400}, {"mtu": 1300}, "mtu is 1400, not 1300"),
        ({"vni": 7}, {"vni": 8}, "vni is 7, not 8"),
        ({}, {"options": {"default-route": "no"}}, "option default-route is yes, not no"),
        ({"options": {"allow": "forwarding"}}, {}, "option allow is forwarding, not none"),
        ({"labels": {"a": "b"}}, {"labels": {"a": "c"}}, "label a is b, not c"),
        ({}, {"labels": {"a": "c"}}, "label a is none, not c"),
        (LAN, {**LAN, "parent": "eth0"}, "parent is none, not eth0"),
        ({**LAN, "mode": "vepa"}, LAN, "mode is vepa, not bridge"),
    ],
)
def test_differing_setting_is_reported_with_both_values(before, asked, what):
    assert [*differences(made(**before), NetworkRequest("blue", **asked)).values()] == [what]


def test_invalid_subnet_is_refused_in_a_repeated_create_request():
    with pytest.raises(BadRequest, match="host bits"):
        differences(made(), NetworkRequest("blue", subnets=("10.1.0.1/24",)))


def test_comparing_an_unknown_setting_is_refused():
    with pytest.raises(BadRequest, match="unknown setting 'encrypted'"):
        differences(made(), NetworkRequest("blue"), ["encrypted"])


def test_network_comparison_ignores_order_notation_and_duplicates():
    subnets, options = ("10.1.0.0/24", "fd00::/64"), {"default-route": "no", "allow": "forwarding"}
    ranges, exclude = ("FD00::/121", "10.1.0.0/25"), ("fd00::0:9", "10.1.0.9", "10.1.0.9")
    there = made(subnets=subnets, ip_range=ranges, exclude=exclude, options=options)
    turned = dict(reversed(options.items()))
    again = NetworkRequest("blue", subnets=subnets, ip_range=ranges, exclude=exclude, options=turned)
    assert differences(there, again) == {}


def test_all_gateway_and_label_differences_are_reported():
    both = {"subnets": ("10.1.0.0/24", "fd00::/64"), "exclude": tuple(f"10.1.0.{n}" for n in range(2, 12))}
    asked = NetworkRequest("blue", gateways=("10.1.0.1", "fd00::9"), labels={"a": "b", "c": "d"}, **both)
    assert [*differences(made(labels={"a": "b"}, **both), asked).values()] == [
        "gateway is 10.1.0.1, fd00::1, not 10.1.0.1, fd00::9",
        "label c is none, not d",
    ]
