"""Addresses that endpoints take by themselves: what ``--opt vip=`` may say, and that nobody is given one."""

import ipaddress

import pytest

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.subnets import parse_subnets, with_address_plan
from meshd.core.state.networks.vips import packed_vips, parse
from meshd.errors import BadRequest
from meshd.model import Network, Subnet

ID = b"N" * 16


def plan(vip, *subnets, **wanted):
    network = Network("blue", "overlay", (), options={"vip": vip})
    return with_address_plan(ID, network, parse_subnets(subnets), **wanted)


def test_vip_option_reserves_addresses_and_prefixes_of_both_families():
    network = plan("10.1.0.9 , 10.1.0.240/30,fd00::99", "10.1.0.0/24", "fd00::/64")
    named = [str(ipaddress.ip_address(ip)) for ip in packed_vips(network)]
    assert named == ["10.1.0.9", "10.1.0.240", "10.1.0.241", "10.1.0.242", "10.1.0.243", "fd00::99"]
    space = AddressLayout.build(ID, network).spaces[0]
    assert [index for index in space.reserved if "virtual" in (space.why_reserved(index) or "")] == [
        9, 0x99, 240, 241, 242, 243
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("vip", "line"),
    [
        ("", "option vip: '' is neither an address nor a prefix without host bits"),
        ("yes", "option vip: 'yes' is neither an address nor a prefix without host bits"),
        ("10.1.0.5/24", "option vip: '10.1.0.5/24' is neither an address nor a prefix without host bits"),
        ("fe80::1%eth0", "option vip: 'fe80::1%eth0' is neither an address nor a prefix without host bits"),
        ("10.1.0.0/25", "option vip names more than 64 addresses"),
        ("10.1.0.64/26,10.1.0.9", "option vip names more than 64 addresses"),
        ("10.2.0.5", "virtual address 10.2.0.5 is outside the subnets (10.1.0.0/24)"),
        ("10.1.0.9,10.1.0.1", "virtual address 10.1.0.1 is the gateway address, which every host uses"),
        ("10.1.0.255", "virtual address 10.1.0.255 is the broadcast address of subnet 10.1.0.0/24"),
        ("10.1.0.0", "virtual address 10.1.0.0 is the network address of subnet 10.1.0.0/24"),
    ],
)
def test_invalid_virtual_ip_is_refused_with_the_reason(vip, line):
    with pytest.raises(BadRequest) as caught:
        plan(vip, "10.1.0.0/24")
    assert caught.value.what == line


def test_first_address_may_be_a_virtual_ip_if_the_gateway_is_elsewhere():
    assert plan("10.1.0.1", "10.1.0.0/24", gateways=("10.1.0.254",)).subnets[0].gateway == "10.1.0.254"


def test_malformed_or_missing_vip_option_yields_no_virtual_ips():
    assert (
        packed_vips(
            Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), options={"vip": "rubbish"})
        )
        == ()
    )
    assert packed_vips(Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),))) == ()
    assert len(parse("10.1.0.0/26")) == 64


def test_last_ipv6_address_may_be_a_virtual_ip_alongside_an_ip_range():
    network = plan("fd00::ff:ffff", "fd00::/104", ip_range=("fd00::8:0/112",))
    assert network.options == {"vip": "fd00::ff:ffff", "range-first": "yes"}
