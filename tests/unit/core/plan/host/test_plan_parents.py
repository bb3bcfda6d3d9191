"""Every rule about a parent, broken once; and what is allowed beside it."""

import msgspec
import pytest

from meshd.core.plan.host import parents
from meshd.core.plan.host.parents import NetworkSharingParent, ParentInterface, ParentRequest
from meshd.errors import Conflict
from meshd.model import Network, Subnet

ETH = ParentInterface("eth0", index=2, mtu=1500, mac=b"\x02abcde", addresses=("192.0.2.1/24", "fe80::1/64"))


def yard(driver="macvlan", mode="bridge", mtu=1500, subnets=("192.0.2.0/24",), **options):
    told = tuple(Subnet(cidr, "") for cidr in subnets)
    return Network("yard", driver, told, mtu=mtu, options={"mode": mode, **options})


def parent(**changes):
    return msgspec.structs.replace(ETH, **changes)


BROKEN = {
    "_missing": (ParentRequest(yard(), ParentInterface("eth9", missing=True, mtu=1500), (), False), "eth9 of network yard does not exist on this host"),
    "_loopback": (ParentRequest(yard(), parent(loopback=True), (), False), "is the loopback device, which is not connected to a LAN"),
    "_port": (ParentRequest(yard(), parent(master="br0", master_kind="bridge"), (), False), "is a port of bridge br0"),
    "_down": (ParentRequest(yard(), parent(up=False), (), False), "is down"),
    "_other_mode": (
        ParentRequest(yard(), ETH, (NetworkSharingParent("red", "macvlan", "vepa"),), False),
        "is used in macvlan mode vepa by network red",
    ),
    "_passthru": (
        ParentRequest(yard(mode="passthru"), ETH, (), True),
        "already has an endpoint in mode passthru, which allows only one",
    ),
    "_narrow": (ParentRequest(yard(), parent(mtu=1400), (), False), "has an MTU of 1400 bytes, less than the network's 1500"),
    "_elsewhere": (
        ParentRequest(yard(subnets=("10.9.0.0/24",), **{"check-subnet": "yes"}), ETH, (), False),
        "is on a different LAN from 10.9.0.0/24: it has 192.0.2.1/24",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("asked", "words"), BROKEN.values(), ids=BROKEN)
def test_unsuitable_parent_is_refused_with_its_name_and_the_networks(asked, words):
    assert len(list(parents.parent_problems(asked))) == 1
    with pytest.raises(Conflict) as caught:
        parents.check_parent_usable(asked)
    assert caught.value.what.startswith(f"parent {asked.parent.name} of network yard ")
    assert caught.value.what.endswith(words)
    assert caught.value.hint
    assert "\n" not in caught.value.what + caught.value.hint


@pytest.mark.parametrize(
    "asked",
    [
        ParentRequest(yard(), ETH, (), False),
        ParentRequest(yard(), parent(addresses=("10.9.0.1/24", "192.0.2.1/25")), (), False),
        ParentRequest(yard(), ETH, (NetworkSharingParent("red", "macvlan", "bridge"),), True),
        ParentRequest(yard(mtu=0), parent(mtu=1400), (), False),
        ParentRequest(yard(subnets=("10.9.0.0/24",)), parent(addresses=()), (), False),
        ParentRequest(yard(subnets=("10.9.0.0/24",), **{"check-subnet": "no"}), ETH, (), False),
        ParentRequest(yard(subnets=("fd00::/64",)), ETH, (), False),  # a link-local address tells nothing
        ParentRequest(yard(mode="passthru"), ETH, (), False),
    ],
)
def test_suitable_parent_is_accepted(asked):
    parents.check_parent_usable(asked)


@pytest.mark.parametrize(
    ("driver", "mode"), [("macvlan", "private"), ("ipvlan", "l2"), ("macvlan", "passthru")]
)
def test_parent_of_a_passthru_network_refuses_a_second_network(driver, mode):
    with pytest.raises(Conflict):
        parents.check_parent_usable(
            ParentRequest(
                yard(driver, mode), ETH, (NetworkSharingParent("red", "macvlan", "passthru"),), False
            )
        )


def test_wireless_or_promiscuous_parent_is_accepted_with_a_warning():
    radio = parent(wireless=True, promiscuous=True)
    parents.check_parent_usable(ParentRequest(yard(), radio, (), False))
    wireless, promiscuous = parents.warnings(radio, yard())
    assert "eth0 is wireless" in wireless
    assert "eth0 is promiscuous" in promiscuous
    assert parents.warnings(parent(wireless=True), yard("ipvlan", "l2")) == []
    assert parents.warnings(ETH, yard()) == []


def test_parent_without_link_local_address_gets_a_warning_only_for_ipv6_networks():
    mute = parent(solicits="no")
    assert parents.warnings(mute, yard()) == []
    (told,) = parents.warnings(mute, yard(subnets=("fd00::/64",)))
    assert "eth0 has no usable link-local address" in told


@pytest.mark.parametrize(
    "carrier", [ParentInterface("eth9", missing=True), parent(up=False), parent(loopback=True)]
)
def test_vlan_on_an_unsuitable_device_is_refused(carrier):
    with pytest.raises(Conflict, match="cannot be created"):
        parents.check_vlan_parent(carrier, "yard", "eth9.10")
    parents.check_vlan_parent(ETH, "yard", "eth0.10")


@pytest.mark.parametrize("kind", ["macvlan", "ipvlan", "vlan"])
def test_missing_kernel_feature_error_names_the_feature_and_its_module(kind):
    error = parents.unsupported_device_error(kind)
    assert parents.FEATURES[kind] in error.what
    assert parents.MODULES[kind] in error.what
    assert ("-d macvlan" in error.hint) == (kind == "ipvlan")


def test_missing_vlan_parent_is_reported_as_missing_instead_of_down():
    with pytest.raises(Conflict, match="created: eth9 does not exist"):
        parents.check_vlan_parent(ParentInterface("eth9", missing=True, up=False), "yard", "eth9.10")


def test_parent_is_checked_against_all_other_networks_and_subnets():
    others = (
        NetworkSharingParent("red", "macvlan", "bridge"),
        NetworkSharingParent("green", "macvlan", "vepa"),
    )
    asked = ParentRequest(
        yard(subnets=("192.0.2.0/24", "fd00::/64")),
        parent(addresses=("192.0.2.1/16", "fd01::1/64")),
        others,
        False,
    )
    assert [words for words, _ in parents.parent_problems(asked)] == [
        "is used in macvlan mode vepa by network green",
        "is on a different LAN from fd00::/64: it has fd01::1/64",
    ]
    assert parents.warnings(parent(solicits="soon"), asked.network)
