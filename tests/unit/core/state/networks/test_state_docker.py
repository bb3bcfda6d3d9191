"""What ``docker network create`` asks for, and whether a network that is there fits."""

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.docker import (
    CreateArguments,
    check_settings_match,
    read,
    record_id,
)
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict
from meshd.model import Network, Subnet

V4 = Subnet("10.1.0.0/24", "10.1.0.1")
BLUE = Network("blue", "overlay", (V4,), vni=7, mtu=1450)
YARD = Network("yard", "macvlan", (V4,), options={"parent": "eth0", "mode": "vepa"})


@pytest.mark.parametrize(
    ("network", "asked", "words"),
    [
        (BLUE, {"driver": "bridge"}, "driver is overlay, not bridge"),
        (BLUE, {"driver": "macvlan"}, "driver is overlay, not macvlan"),
        (YARD, {}, "driver is macvlan, not overlay"),
        (BLUE, {"mtu": "1400"}, "mtu is 1450, not 1400"),
        (BLUE, {"vni": "1"}, "vni is 7, not 1"),
        (BLUE, {"host-access": "yes"}, "host-access is no, not yes"),
        (BLUE, {"broadcast": "yes"}, "broadcast is no, not yes"),
        (BLUE, {"encrypted": ""}, "option encrypted is no, not yes"),
        (YARD, {"driver": "macvlan", "mode": "vepa"}, "parent is eth0, not none"),
        (replace(BLUE, host_access=True), {"host-access": "false"}, "host-access is yes, not no"),
        (replace(BLUE, broadcast=True), {"broadcast": "false"}, "broadcast is yes, not no"),
        (YARD, {"driver": "macvlan", "parent": "eth0"}, "mode is vepa, not bridge"),
    ],
)
def test_docker_request_with_different_settings_is_refused_showing_both_values(network, asked, words):
    with pytest.raises(Conflict) as caught:
        check_settings_match(network, CreateArguments("id", asked, (V4,)))
    assert caught.value.what.endswith(f"already has subnet 10.1.0.0/24, with other settings: {words}")
    assert ("another LAN" in caught.value.hint) == words.startswith("parent")


V6 = Subnet("fd00:1::/64", "fd00:1::1")


def test_omitted_or_equal_docker_options_match_the_existing_network():
    rich = replace(
        BLUE, subnets=(V4, V6), internal=True, host_access=True, broadcast=True, options={"vip": "10.1.0.9"}
    )
    equal = {"mtu": "1450", "vni": "7", "host-access": "yes", "broadcast": "yes", "vip": "10.1.0.9"}
    check_settings_match(rich, CreateArguments("id", equal, (V4,)))
    check_settings_match(YARD, CreateArguments("id", {"driver": "macvlan", **YARD.options}, (V4,)))
    check_settings_match(rich, CreateArguments("id", {}, (V4, Subnet(V6.cidr, "")), internal=True, ipv6=True))
    for network in (rich, BLUE):
        check_settings_match(network, CreateArguments("id", {}, (V4,)))


@pytest.mark.parametrize(
    ("network", "wanted", "words"),
    [
        (replace(BLUE, removing=True), {}, "is being removed"),
        (BLUE, {"subnets": (V4, V6)}, "subnet is 10.1.0.0/24, not 10.1.0.0/24, fd00:1::/64"),
        (BLUE, {"subnets": (Subnet(V4.cidr, "10.1.0.9"),)}, "is 10.1.0.1, not 10.1.0.9"),
        (BLUE, {"internal": True}, "internal is no, not yes"),
        (BLUE, {"ipv6": True}, "ipv6 is no, not yes"),
    ],
)
def test_existing_network_that_contradicts_the_docker_request_is_refused(network, wanted, words):
    with pytest.raises(Conflict, match=words):
        check_settings_match(network, replace(CreateArguments("id", {}, (V4,)), **wanted))


@pytest.mark.parametrize(
    ("options", "wanted", "asked"),
    [
        ({}, {"aux": ("10.1.0.9",), "internal": True}, {"exclude": ("10.1.0.9",), "internal": True}),
        ({"mtu": "1400", "vni": "16777215"}, {"ipv6": True}, {"mtu": 1400, "vni": 16777215, "ipv6": True}),
        ({"com.docker.network.driver.mtu": "1400"}, {}, {"mtu": 1400}),
        ({"host-access": "yes", "broadcast": "false"}, {}, {"host_access": True}),
        ({"host-access": "no", "broadcast": "true"}, {}, {"broadcast": True}),
        (
            {"driver": "ipvlan", "parent": "eth0", "mode": "l3"},
            {},
            {"driver": "ipvlan", "parent": "eth0", "mode": "l3"},
        ),
        ({"encrypted": "true"}, {}, {"options": {"encrypted": "yes"}}),
    ],
)
def test_docker_options_are_translated_into_the_network_request(options, wanted, asked):
    assert read(
        CreateArguments("0123456789ABCDEF", options, (V4, Subnet(V6.cidr, "")), **wanted)
    ) == NetworkRequest(
        "0123456789ab",
        subnets=(V4.cidr, V6.cidr),
        gateways=(V4.gateway,),
        labels={"com.docker.network.id": "0123456789ABCDEF"},
        **asked,
    )


@pytest.mark.parametrize(
    ("key", "value"), [("speed", "9"), ("broadcast", "2"), ("mtu", "-1"), ("mtu", "²"), ("vni", "1" * 10)]
)
def test_unknown_docker_option_or_invalid_value_is_refused_by_name(key, value):
    with pytest.raises(BadRequest, match=f"option {key} "):
        read(CreateArguments("id", {key: value}, (V4,)))


def test_hash_of_the_docker_id_is_stable_and_replaces_an_invalid_name():
    assert record_id("-").hex() == "27c7367e70a13f751afa786c2c888b9b"
    assert read(CreateArguments("-", {}, ())).name == "27c7367e70a1"
    assert read(CreateArguments("a/b", {}, ())).name == record_id("a/b").hex()[:12]


def test_each_subnet_keeps_dockers_gateway():
    assert read(CreateArguments("id", {}, (V4, V6))).gateways == ("10.1.0.1", "fd00:1::1")


def test_network_record_without_a_mode_matches_the_drivers_default_mode():
    wanted = CreateArguments("id", {"driver": "macvlan", "mode": "bridge"}, (V4,))
    check_settings_match(replace(YARD, options={}), wanted)
