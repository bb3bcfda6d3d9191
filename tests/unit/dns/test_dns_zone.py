"""Whom a container finds by which name."""

from ipaddress import ip_address
from random import Random

import pytest

from meshd.dns import message
from meshd.dns.message import Question
from meshd.dns.zone import Zone
from meshd.model import Endpoint, Network, Subnet
from meshd.state.names import Names

BLUE, RED, HERE, THERE = b"b" * 16, b"r" * 16, b"h" * 16, b"t" * 16
NETWORKS = {
    BLUE: Network("Blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"), Subnet("fd00:1::/64", "fd00:1::1"))),
    RED: Network("red", "overlay", (Subnet("10.2.0.0/24", "10.2.0.1"),)),
}


def site(*endpoints, records=(), failed=()):
    """Endpoints as (network, name, addresses, host, aliases)."""
    names, known = Names(), {}
    for number, (network, name, ips, *more) in enumerate(endpoints):
        host, aliases = (*more, HERE)[0], tuple(more[1:])
        packed = tuple(ip_address(ip).packed for ip in ips.split())
        id_ = number.to_bytes(16, "big")
        known[id_] = Endpoint(network, host, name, number, packed, b"\2" + bytes(5), "eth0", aliases)
        names.put(id_, None, known[id_])
    return Zone(names, known, NETWORKS, dict(records), failed)


def ask(zone, name, kind=message.A, on=(BLUE,)):
    """Return the addresses answered, or the code where there are none; None where others are to be asked."""
    found = zone.answer(Question(0, name, kind, b""), on, Random(1))
    if found is None or not found.records:
        return found and found.code
    return {str(ip_address(record.data)) for record in found.records}


WEB = site((BLUE, "Web", "10.1.0.5 fd00:1::5"), (RED, "web", "10.2.0.5"), (RED, "db", "10.2.0.6"))


@pytest.mark.parametrize("name", ["web", "web.blue", "web.mesh.internal", "web.blue.mesh.internal"])
def test_an_endpoint_is_found_by_its_name_alone_with_its_networks_and_in_full(name):
    assert ask(WEB, name) == {"10.1.0.5"}
    assert ask(WEB, name, message.AAAA) == {"fd00:1::5"}


def test_who_is_on_two_networks_finds_both_of_one_name_and_each_by_its_network():
    assert ask(WEB, "web", on=(BLUE, RED)) == {"10.1.0.5", "10.2.0.5"}
    assert ask(WEB, "web.red", on=(BLUE, RED)) == {"10.2.0.5"}


def test_nobody_is_told_of_a_network_that_he_is_not_on():
    assert ask(WEB, "db") is None, "the site may have one of that name"
    assert ask(WEB, "db.mesh.internal") == message.NXDOMAIN
    assert ask(WEB, "db.red.mesh.internal") == message.NXDOMAIN
    assert ask(WEB, "6.0.2.10.in-addr.arpa", message.PTR) is None


def test_a_name_without_an_address_of_the_family_is_an_empty_answer():
    """musl gives up a name at NXDOMAIN, whatever the other family's answer says."""
    assert ask(WEB, "db", message.AAAA, on=(RED,)) == message.NOERROR
    assert ask(WEB, "db", 15, on=(RED,)) == message.NOERROR
    assert ask(WEB, "mesh.internal") == message.NOERROR


def test_what_is_not_ours_is_for_the_sites_resolvers():
    for name in ("example.org", "nosuch", "", "mesh.internal.example.org", "notmesh.internal"):
        assert ask(WEB, name) is None


def test_an_alias_is_answered_with_all_who_have_it_in_any_order():
    zone = site(*((BLUE, f"web-{n}", f"10.1.0.{n}", HERE, "web") for n in range(2, 12)))
    assert len(ask(zone, "web")) == 10
    orders = {
        tuple(record.data for record in zone.answer(Question(0, "web", 1, b""), (BLUE,), random).records)
        for random in map(Random, range(5))
    }
    assert len(orders) == 5


def test_endpoints_of_failed_hosts_are_named_only_where_nobody_else_is():
    web = ((BLUE, "web", "10.1.0.2", HERE), (BLUE, "web", "10.1.0.3", THERE))
    assert ask(site(*web), "web") == {"10.1.0.2", "10.1.0.3"}
    assert ask(site(*web, failed={THERE}), "web") == {"10.1.0.2"}
    assert ask(site(*web, failed={HERE, THERE}), "web") == {"10.1.0.2", "10.1.0.3"}


def test_an_address_leads_back_to_the_whole_name():
    found = WEB.answer(Question(0, "5.0.1.10.in-addr.arpa", message.PTR, b""), (BLUE,), Random(1))
    assert [record.data for record in found.records] == [message.pack_name("Web.Blue.mesh.internal")]
    assert ask(WEB, "9.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN


def test_an_address_whose_name_no_message_can_hold_or_that_has_just_gone_has_none():
    """`--name` takes dots anywhere, and the index follows endpoints a moment later."""
    for name in ("a..b", "web.", "x" * 64, "b\u00fc\u0142"):
        assert ask(site((BLUE, name, "10.1.0.5")), "5.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN
    zone = site((BLUE, "web", "10.1.0.5"))
    zone.endpoints.clear()
    assert ask(zone, "5.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN
    assert ask(zone, "web") is None


def test_a_name_given_by_hand_is_found_from_everywhere_and_stands_behind_endpoints():
    given = {"printer.lan": (bytes((192, 0, 2, 9)),), "web": (bytes((192, 0, 2, 8)),)}
    zone = site((BLUE, "web", "10.1.0.5"), records=given)
    assert ask(zone, "printer.lan") == {"192.0.2.9"}
    assert ask(zone, "printer.lan.mesh.internal") == {"192.0.2.9"}
    assert ask(zone, "web") == {"10.1.0.5"}
    assert ask(zone, "web", on=(RED,)) == {"192.0.2.8"}


def test_names_follow_endpoints_that_change_and_go():
    names = Names()
    first = Endpoint(BLUE, HERE, "web", 1, (b"\n\1\0\1",), b"\2" + bytes(5), "eth0", ("www", "WEB"))
    renamed = Endpoint(BLUE, HERE, "db", 1, (b"\n\1\0\1",), b"\2" + bytes(5), "eth0")
    names.put(b"1", None, first)
    names.put(b"2", None, first)
    assert names.named(BLUE, "web") == names.named(BLUE, "www") == names.at(BLUE, b"\n\1\0\1") == (b"1", b"2")
    names.put(b"1", first, renamed)
    assert (names.named(BLUE, "web"), names.named(BLUE, "db")) == ((b"2",), (b"1",))
    names.put(b"1", renamed, None)
    names.put(b"2", first, None)
    assert (names._named, names._at) == ({}, {})


def test_a_name_with_a_dot_stands_before_a_networks_and_an_address_is_told_once_for_five_seconds():
    zone = site((BLUE, "web.blue", "10.1.0.5"), (BLUE, "web.blue", "10.1.0.5"), (BLUE, "web", "10.1.0.6"))
    assert zone.answer(Question(0, "web.blue", 1, b""), (BLUE,), Random(1)) == (
        0,
        [(1, 5, bytes((10, 1, 0, 5)))],
    )


def test_an_ipv6_address_leads_back_too_and_other_pointers_are_the_sites():
    asked = Question(0, ip_address("fd00:1::5").reverse_pointer, 12, b"")
    assert WEB.answer(asked, (RED, BLUE), Random(1)) == (0, [(12, 5, b"\3Web\4Blue\4mesh\x08internal\0")])
    assert ask(WEB, "_http._tcp.example.org", message.PTR) is None
    assert ask(WEB, "web", 28) == {"fd00:1::5"}


def test_all_who_have_a_name_or_an_address_on_twin_networks_are_told():
    zone = site(
        (BLUE, "web", "10.1.0.5"),
        (BLUE, "db", "10.1.0.5"),
        (RED, "www", "10.1.0.5"),
        (RED, "web", "10.1.0.6"),
    )
    zone = zone._replace(networks=dict.fromkeys(NETWORKS, NETWORKS[BLUE]))
    assert ask(zone, "web.blue", on=(BLUE, RED)) == {"10.1.0.5", "10.1.0.6"}
    found = zone.answer(Question(0, "5.0.1.10.in-addr.arpa", message.PTR, b""), (BLUE, RED), Random(1))
    assert [record.data.partition(b"\4Blue")[0] for record in found.records] == [b"\3web", b"\2db", b"\3www"]
