"""A LAN address in the kernel, and the rules that announce it, as each version of nft loads and saves them."""

import socket
from contextlib import closing
from ipaddress import ip_address

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan import elements
from meshd.features.lanaddress import rules
from meshd.system.kernel.host.lanaddresses import LanAddresses
from meshd.system.kernel.netlink.netlink import Netlink
from tests.support import nfts

MACS = ("02:00:00:00:00:01", "02:00:00:00:00:02")
ADDRESSES = ("192.0.2.50", "2001:db8::50")
LEARNT_S = 10


@pytest.fixture
def pair(make_netns):
    """A host and its neighbour, each with eth0."""
    host, neighbour = make_netns(), make_netns()
    host.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", neighbour.name)
    for number, each in enumerate((host, neighbour), 1):
        each.run("sh", "-c", "echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad")
        script = f"""link set eth0 address {MACS[number - 1]} up
            addr add 192.0.2.{number}/24 dev eth0
            addr add 2001:db8::{number}/64 dev eth0"""
        each.run("ip", "-batch", "-", input=script)
    wait_for("a link-local address", LEARNT_S, lambda: "fe80" in host.run("ip", "address").stdout)
    return host, neighbour


@pytest.fixture
def kernel(pair):
    with closing(pair[0].call(Netlink)) as link:
        yield LanAddresses(link)


@pytest.mark.parametrize(
    "release", [nfts.INSTALLED, *(pytest.param(each, marks=nfts.DOWNLOADS) for each in nfts.NEWER)]
)
@pytest.mark.parametrize("saved", [False, True], ids=["new", "saved"])
@pytest.mark.parametrize("text", ADDRESSES)
def test_an_announcement_corrects_a_neighbours_cache(pair, kernel, monkeypatch, release, saved, text):
    (host, neighbour), ip, ruleset = pair, ip_address(text).packed, rules.create_ruleset()
    nfts.use(monkeypatch, release)
    nic = kernel.survey([ip], "mark").nics[ip]
    held = elements.add_element_commands(
        rules.held_address_elements(ruleset, ip, nic), "meshd_lan", ruleset.sets
    )
    host.run("nft", "-f", "-", input=ruleset.text("meshd_lan") + held)
    if saved:
        host.run("nft", "-f", "-", input="flush ruleset\n" + host.run("nft", "list", "ruleset").stdout)
    kernel.add(ip, nic.ifindex)
    neighbour.run(
        "ip", "neigh", "replace", text, "dev", "eth0", "lladdr", "02:00:00:00:00:09", "nud", "stale"
    )
    kernel.solicit(ip, nic.ifindex)
    wait_for("the host's MAC", LEARNT_S, lambda: MACS[0] in neighbour.run("ip", "neigh", "show", text).stdout)


@pytest.mark.parametrize("text", ADDRESSES)
def test_a_held_address_is_recognised_and_is_no_source(pair, kernel, text):
    ip = ip_address(text).packed
    ifindex = kernel.survey([ip], "mark").nics[ip].ifindex
    kernel.add(ip, ifindex)
    assert (kernel.survey([ip], "mark").held, kernel.survey([bytes(4)], "mark").held) == ({ip: ifindex}, {})
    (route,) = pair[0].json("ip", "-json", "route", "get", str(ip_address(text) + 1))
    assert route["prefsrc"] in ("192.0.2.1", "2001:db8::1")
    kernel.delete(ip, ifindex)
    assert kernel.survey([ip], "mark").held == {}


def test_another_programs_address_is_not_ours_and_a_gateway_or_a_lost_carrier_ends_the_candidacy(
    pair, kernel
):
    host, neighbour = pair
    foreign, excluded, free = ips = [bytes((192, 0, 2, last)) for last in (50, 51, 52)]
    host.run("ip", "-batch", "-", input="addr add 192.0.2.50/32 dev eth0\nroute add 192.0.2.51 via 192.0.2.2")
    found = kernel.survey(ips, "mark")
    assert (found.held, [*found.unusable], [*found.nics]) == ({}, [foreign], [free])
    neighbour.run("ip", "link", "set", "eth0", "down")
    wait_for("the carrier's loss", LEARNT_S, lambda: not kernel.survey([excluded, free], "mark").nics)


def test_only_an_advertisement_from_the_lan_itself_silences_the_holder(pair, kernel):
    (host, neighbour), ip, ruleset = pair, ip_address(ADDRESSES[1]).packed, rules.create_ruleset()
    nic = kernel.survey([ip], "mark").nics[ip]

    def is_silenced(hop_limit, held_on):
        held = elements.add_element_commands(
            rules.held_address_elements(ruleset, ip, nic._replace(name=held_on)), "lan", ruleset.sets
        )
        host.run("nft", "-f", "-", input="flush ruleset\n" + ruleset.text("lan") + held)
        with neighbour.call(socket.socket, socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as raw:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, hop_limit)
            raw.sendto(bytes((136, 0, 0, 0, 0x20, 0, 0, 0)) + ip, ("2001:db8::1", 0))
        neighbour.run("ping", "-c1", "2001:db8::1")  # the advertisement has arrived by then
        return "elements" in host.run("nft", "list", "set", "ip6", "lan", "m_silenced6").stdout

    assert [is_silenced(254, "eth0"), is_silenced(255, "eth1"), is_silenced(255, "eth0")] == [
        False,
        False,
        True,
    ]


def test_only_a_route_outside_the_subnet_makes_an_address_routed(pair, kernel):
    script = "route add 192.0.2.50 dev eth0\nroute add 198.51.100.7 dev eth0\nroute add default via 192.0.2.2"
    pair[0].run("ip", "-batch", "-", input=script)
    ips = [ip_address(each).packed for each in ("192.0.2.50", "198.51.100.7")]
    nics = kernel.survey(ips, "mark").nics
    assert [(nics[ip].routed, nics[ip].gateway[3]) for ip in ips] == [(False, 2), (True, 2)]
