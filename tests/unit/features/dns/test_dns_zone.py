"""Whom a container finds by which name."""

from ipaddress import ip_address

import dns.message
import dns.rdatatype
import pytest
from msgspec.structs import replace

from meshd.core.state.names import Names
from meshd.core.state.readiness import RemoteReachability
from meshd.features.dns import message
from meshd.features.dns.zone import QuerySender, Zone
from meshd.model import Endpoint, Network, Subnet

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
    return Zone(names, known, NETWORKS, dict(records), RemoteReachability({*failed}))


def reply(zone, name, kind=message.A, on=(BLUE,), **client):
    """Return the reply as dnspython reads it, or None if the query is relayed."""
    found = zone.answer(name, kind, QuerySender(on, **client))
    query = dns.message.make_query(name or ".", kind).to_wire()
    return found and dns.message.from_wire(message.Reply(message.read(query), found, 65535).pack(query))


def ask(*args, **more):
    """Return the records of the answer, or its code if it has none, or None if the query is relayed."""
    found = reply(*args, **more)
    return found and ({each.to_text() for rrset in found.answer for each in rrset} or found.rcode())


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
    assert ask(WEB, "db.mesh.internal", 15, on=(RED,)) == message.NOERROR
    assert ask(WEB, "mesh.internal") == message.NOERROR


def test_what_is_not_ours_is_for_the_sites_resolvers():
    for name in ("example.org", "nosuch", "", "mesh.internal.example.org", "notmesh.internal"):
        assert ask(WEB, name) is None


def test_an_alias_is_answered_with_all_who_have_it():
    zone = site(*((BLUE, f"web-{n}", f"10.1.0.{n}", HERE, "web") for n in range(2, 12)))
    assert len(ask(zone, "web")) == 10


def test_endpoints_of_failed_hosts_are_named_only_where_nobody_else_is():
    web = ((BLUE, "web", "10.1.0.2", HERE), (BLUE, "web", "10.1.0.3", THERE))
    assert ask(site(*web), "web") == {"10.1.0.2", "10.1.0.3"}
    assert ask(site(*web, failed={THERE}), "web") == {"10.1.0.2"}
    assert ask(site(*web, failed={HERE, THERE}), "web") == {"10.1.0.2", "10.1.0.3"}


def test_an_address_leads_back_to_the_whole_name():
    assert ask(WEB, "5.0.1.10.in-addr.arpa", message.PTR) == {"Web.Blue.mesh.internal."}
    assert ask(WEB, "9.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN


def test_an_address_whose_name_no_message_can_hold_or_that_has_just_gone_has_none():
    """`--name` takes dots anywhere, and the index follows endpoints a moment later."""
    for name in ("a..b", "web.", "x" * 64, "b\u00fc\u0142"):
        assert ask(site((BLUE, name, "10.1.0.5")), "5.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN
    zone = site((BLUE, "web", "10.1.0.5"))
    zone.endpoints.clear()
    assert ask(zone, "5.0.1.10.in-addr.arpa", message.PTR) == message.NXDOMAIN
    assert ask(zone, "web") == message.NOERROR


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
    assert (names._by_name, names._by_address) == ({}, {})


def test_a_name_with_a_dot_stands_before_a_networks_and_an_address_is_told_once_for_five_seconds():
    zone = site((BLUE, "web.blue", "10.1.0.5"), (BLUE, "web.blue", "10.1.0.5"), (BLUE, "web", "10.1.0.6"))
    assert zone.answer("web.blue", message.A, QuerySender((BLUE,))).count == 1
    assert reply(zone, "web.blue").answer[0].to_text() == "web.blue. 5 IN A 10.1.0.5"


def test_an_ipv6_address_leads_back_too_and_other_pointers_are_the_sites():
    name = ip_address("fd00:1::5").reverse_pointer
    assert ask(WEB, name, message.PTR, (RED, BLUE)) == {"Web.Blue.mesh.internal."}
    assert ask(WEB, "_http._tcp.example.org", message.PTR) is None
    assert ask(WEB, "web", 28) == {"fd00:1::5"}


def test_all_who_have_a_name_or_an_address_on_twin_networks_are_told():
    zone = site(
        (BLUE, "web", "10.1.0.5"),
        (BLUE, "db", "10.1.0.5"),
        (RED, "www", "10.1.0.5"),
        (RED, "web", "10.1.0.6"),
    )
    zone.networks = dict.fromkeys(NETWORKS, NETWORKS[BLUE])
    assert ask(zone, "web.blue", on=(BLUE, RED)) == {"10.1.0.5", "10.1.0.6"}
    found = ask(zone, "5.0.1.10.in-addr.arpa", message.PTR, (BLUE, RED))
    assert found == {f"{name}.Blue.mesh.internal." for name in ("web", "db", "www")}


@pytest.mark.parametrize("kind", ["TXT", "MX", "SOA", "NS", "DS", "DNSKEY", "PTR"])
def test_a_short_name_overrides_only_address_records(kind):
    kind = dns.rdatatype.from_text(kind)
    assert ask(WEB, "web", kind) is None
    assert ask(WEB, "web.blue.mesh.internal", kind) == message.NOERROR
    assert ask(WEB, "web", kind, internal=True) == message.NOERROR
    assert ask(WEB, "example.org", kind, internal=True) == message.NXDOMAIN


def test_a_search_domain_is_stripped_from_cluster_names_only():
    search = (".example", ".corp.example")
    for name in ("web", "web.blue", "web.blue.mesh.internal"):
        assert ask(WEB, f"{name}.corp.example", search=search) == {"10.1.0.5"}
        assert ask(WEB, f"{name}.corp.example") is None
        assert ask(WEB, f"{name}.mesh.internal") == {"10.1.0.5"}
    assert ask(WEB, "db.corp.example", message.AAAA, (RED,), search=search) == message.NOERROR
    for name in ("db.corp.example", "corp.example", "web.other.example"):
        assert ask(WEB, name, search=search) is None


def test_every_domain_above_a_name_exists():
    zone = site((BLUE, "db-0.shop.pod", "10.1.0.5"), records={"printer.lan": (bytes(4),)})
    for name in ("blue", "pod.blue", "shop.pod.blue", "shop.pod", "lan"):
        assert ask(zone, f"{name}.mesh.internal") == message.NOERROR, name
    for name in ("red", "shop.blue", "lan.blue", "lue"):
        assert ask(zone, f"{name}.mesh.internal") == message.NXDOMAIN, name
    zone.names.put(bytes(16), zone.endpoints[bytes(16)], None)
    assert ask(zone, "pod.blue.mesh.internal") == message.NXDOMAIN


@pytest.mark.parametrize(
    ("name", "kind", "owner"),
    [("no.red.mesh.internal", 1, "mesh.internal."), ("db", 28, "."), ("9.0.2.10.in-addr.arpa", 12, ".")],
)
def test_a_negative_answer_has_the_soa_of_a_domain_above_the_name(name, kind, owner):
    (soa,) = reply(WEB, name, kind, (RED,)).authority
    assert (soa.name.to_text(), soa.ttl, soa[0].minimum) == (owner, 1, 1)
    assert ask(WEB, "mesh.internal", message.SOA) == {soa[0].to_text()}


def test_a_bare_pod_name_is_answered_only_in_its_namespace():
    zone = site((BLUE, "db.shop.pod", "10.1.0.5"), (BLUE, "db.bank.pod", "10.1.0.6"))
    assert ask(zone, "db", namespace="shop") == ask(zone, "db.blue", namespace="shop") == {"10.1.0.5"}
    assert ask(zone, "db") is None
    assert ask(zone, "db.bank.pod", namespace="shop") == {"10.1.0.6"}


@pytest.mark.parametrize(
    "out", [{"draining": True}, {"failing": ("api",)}, {"health": "starting"}, {"health": "stopping"}]
)
def test_an_endpoint_that_is_not_ready_is_omitted_while_a_ready_one_has_its_name(out):
    zone = site((BLUE, "web", "10.1.0.5"), (BLUE, "web", "10.1.0.6"))
    first, second = zone.endpoints
    zone.endpoints[first] = replace(zone.endpoints[first], **out)
    assert ask(zone, "web") == {"10.1.0.6"}
    zone.endpoints[second] = replace(zone.endpoints[second], **out)
    assert ask(zone, "web") == {"10.1.0.5", "10.1.0.6"}


def test_the_prefixes_for_replicas_hide_no_other_name():
    zone = site((BLUE, "blue", "10.1.0.5", HERE, "example.org"), (BLUE, "tasks", "10.1.0.6"))
    assert ask(zone, "tasks.blue") == {"10.1.0.6"}
    for name in ("tasks.example.org", "all.example", "all"):
        assert ask(zone, name) is None


def test_the_reverse_name_of_a_replica_leads_to_that_replica_alone():
    zone = site((BLUE, "web", "10.1.0.5 fd00:1::5"), (BLUE, "web", "10.1.0.6", THERE))
    for ip, kind in (("10.1.0.5", message.A), ("10.1.0.6", message.A), ("fd00:1::5", message.AAAA)):
        (name,) = ask(zone, ip_address(ip).reverse_pointer, message.PTR)
        assert ask(zone, name.lower().rstrip("."), kind) == {ip}
