"""Which remembered connections are true no more."""

import ipaddress

import pytest

from meshd.core.plan import elements, names
from meshd.core.plan.changes.stale_flows import (
    ConntrackEntry,
    FlowInvalidatingChanges,
    PublishedPort,
    flow_changes_after_recreation,
    flow_changes_for_elements,
    is_stale,
)
from meshd.core.plan.firewall_elements import host_access_port_elements
from meshd.model import Endpoint

TCP, UDP = 6, 17
MAC = b"\x02" * 6


def ip(text):
    return ipaddress.ip_address(text).packed


def port(number):
    return number.to_bytes(2, "big")


HOST = {ip("192.0.2.1"), ip("2001:db8::1")}
WEB, OLD, CLIENT = ip("10.0.0.2"), ip("10.0.0.3"), ip("198.51.100.9")
SUBNETS = ((ip("10.0.0.1"), 24),)
NOW = FlowInvalidatingChanges(
    (PublishedPort(None, TCP, 80, WEB, 80), PublishedPort(None, UDP, 53, WEB, 5353))
)


def connection(dst, answered_from, *, protocol=UDP, dport=53, from_port=5353, src=CLIENT):
    return ConntrackEntry(protocol, src, ip(dst), dport, answered_from, from_port)


@pytest.mark.parametrize(
    ("tracked", "stale"),
    [
        (connection("192.0.2.1", WEB), False),
        (connection("192.0.2.1", OLD), True),
        (connection("192.0.2.1", WEB, from_port=53), True),
        (connection("192.0.2.1", ip("192.0.2.1"), from_port=53), True),
        (connection("127.0.0.1", OLD), True),
        (connection("203.0.113.7", ip("203.0.113.7"), from_port=53), False),
        (connection("192.0.2.1", OLD, protocol=TCP), False),
        (connection("192.0.2.1", OLD, dport=54), False),
        (connection("2001:db8::1", ip("2001:db8::1"), from_port=53), False),
    ],
)
def test_flow_to_a_published_port_is_stale_if_it_has_another_target(tracked, stale):
    assert is_stale(tracked, NOW, HOST) is stale


def test_port_published_on_one_address_affects_only_flows_to_that_address():
    now = FlowInvalidatingChanges((PublishedPort(ip("192.0.2.1"), UDP, 53, WEB, 5353),))
    assert is_stale(connection("192.0.2.1", OLD), now, set())
    assert not is_stale(connection("127.0.0.1", OLD), now, HOST)


def test_flows_from_or_to_a_released_address_are_stale():
    gone = FlowInvalidatingChanges(released_ips=frozenset({OLD}))
    assert is_stale(connection("192.0.2.1", OLD), gone, HOST)
    assert is_stale(connection("203.0.113.7", ip("203.0.113.7"), src=OLD), gone, HOST)
    assert not is_stale(connection("192.0.2.1", WEB), gone, HOST)


def test_flow_that_missed_masquerading_during_a_firewall_flush_is_stale():
    internal = ip("10.7.0.2")
    changed = flow_changes_after_recreation(
        {elements.build_element("targets4", b"mhaaaaaaaa", each): b"" for each in (WEB, OLD, internal)},
        SUBNETS,
    )
    there, here = ip("203.0.113.7"), ip("192.0.2.1")

    def began(src, dst, back, **more):
        return is_stale(ConntrackEntry(UDP, src, dst, 53, dst, 53, back)._replace(**more), changed, HOST)

    assert began(WEB, there, WEB)
    assert not began(WEB, there, here), "masqueraded"
    assert not began(WEB, here, WEB), "with the host itself"
    assert not began(WEB, OLD, WEB), "among containers, where br_netfilter shows it"
    assert not began(CLIENT, there, CLIENT), "somebody else's"
    remote, service, cluster_ip = ip("10.0.0.200"), ip("10.0.0.9"), ip("10.96.0.1")
    assert not began(WEB, remote, WEB), "to a container on another host"
    assert not began(WEB, service, WEB, reply_src=remote)
    assert not began(WEB, cluster_ip, WEB, reply_src=remote)
    assert not began(internal, ip("10.7.0.3"), internal), "on a network without a gateway"
    assert not began(WEB, there, WEB, protocol=TCP, replied=True), "through a container that routes"
    assert not began(WEB, cluster_ip, WEB, reply_src=there, replied=True)
    assert began(WEB, cluster_ip, WEB, reply_src=there)


def test_publishing_a_port_resets_connection_attempts_but_not_established_connections():
    attempt = connection("192.0.2.1", OLD, protocol=TCP, dport=80)
    assert is_stale(attempt, NOW, HOST)
    assert not is_stale(attempt._replace(replied=True), NOW, HOST)


def test_restored_tables_leave_another_programs_dnat_alone():
    restored = NOW._replace(subnets=SUBNETS)
    assert not is_stale(connection("192.0.2.1", ip("172.17.0.2")), restored, HOST)
    assert is_stale(connection("192.0.2.1", OLD), restored, HOST)
    assert is_stale(connection("192.0.2.1", ip("192.0.2.1")), restored, HOST)


def test_a_published_port_does_not_claim_queries_to_the_name_server_or_flows_to_the_ipv6_loopback():
    server = names.NAME_SERVERS[0]
    assert not is_stale(connection(server, ip(server), from_port=names.NAME_PORT), NOW, {ip(server)})
    now = FlowInvalidatingChanges((PublishedPort(None, UDP, 53, ip("fd00::2"), 53),))
    assert not is_stale(connection("::1", ip("::1")), now, {ip("::1")})


def test_routed_address_keeps_its_flows_when_firewall_tables_are_recreated():
    whole = {
        elements.build_element("targets4", b"mhaaaaaaaa", WEB): b"",
        elements.build_element("targets4", b"mhbbbbbbbb", OLD): b"",
        elements.build_element("routed4", WEB): b"",
    }
    assert flow_changes_after_recreation(whole, ()) == FlowInvalidatingChanges(
        unmasqueraded_ips=frozenset({OLD})
    )


def test_set_element_changes_determine_which_flows_to_check():
    leads = elements.pack_map_data("everywhere4", WEB, port(5353))
    everywhere = elements.build_element("everywhere4", bytes((UDP,)), port(53))
    named = elements.build_element("publish6", ip("::2"), bytes((TCP,)), port(80))
    puts = {
        everywhere: leads,
        named: elements.pack_map_data("publish6", ip("fd00::2"), port(81)),
        elements.build_element("targets4", b"mhaaaaaaaa", WEB): b"",
        elements.build_element("bridges", b"mobbbbbbbb"): b"",
    }
    gone = [
        elements.build_element("targets4", b"mhcccccccc", OLD),
        elements.build_element("targets6", b"mhcccccccc", ip("fd00::3")),
        elements.build_element("targets4", b"mhdddddddd", WEB),  # the address is another port's now
        elements.build_element("macs", b"mhcccccccc", MAC),
    ]
    assert flow_changes_for_elements(puts, gone) == FlowInvalidatingChanges(
        (PublishedPort(None, UDP, 53, WEB, 5353), PublishedPort(ip("::2"), TCP, 80, ip("fd00::2"), 81)),
        frozenset({OLD, ip("fd00::3")}),
    )
    assert flow_changes_for_elements({}, []) == FlowInvalidatingChanges()


def test_virtual_ip_flows_expire_with_the_network_not_with_an_endpoint():
    """Whoever had it may be another one."""
    vips = {ip("10.0.0.240"): 4, ip("fd00::f0"): 6}
    gone = [elements.build_element(f"targets{version}", b"mhcccccccc", vip) for vip, version in vips.items()]
    assert (
        flow_changes_for_elements(
            {}, gone, {elements.build_element(f"vips{version}", vip) for vip, version in vips.items()}
        )
        == FlowInvalidatingChanges()
    )
    assert flow_changes_for_elements({}, gone, ()) == FlowInvalidatingChanges(released_ips=frozenset(vips))


def test_removing_the_host_access_port_expires_its_flows():
    mine = Endpoint(bytes(16), bytes(16), "host1", 2, (WEB, ip("fd00::2")), MAC, "mox11111111")
    assert flow_changes_for_elements(
        {}, host_access_port_elements("mh11111111", mine, set())
    ) == FlowInvalidatingChanges(released_ips=frozenset(mine.ips))


def test_recreated_tables_recheck_published_and_masqueraded_flows_of_both_families():
    web, routed = ip("fd00::2"), ip("fd00::3")
    whole = {
        elements.build_element("everywhere6", bytes((UDP,)), port(53)): elements.pack_map_data(
            "everywhere6", web, port(54)
        ),
        elements.build_element("publish4", OLD, bytes((TCP,)), port(80)): elements.pack_map_data(
            "publish4", WEB, port(81)
        ),
        elements.build_element("targets6", b"mh1", web): b"",
        elements.build_element("targets6", b"mh2", routed): b"",
        elements.build_element("routed6", routed): b"",
        elements.build_element("vips6", web): b"",
    }
    ports = (PublishedPort(None, UDP, 53, web, 54), PublishedPort(OLD, TCP, 80, WEB, 81))
    assert flow_changes_after_recreation(whole, ()) == FlowInvalidatingChanges(ports, unmasqueraded_ips={web})


def test_ipv6_address_starting_with_byte_127_is_not_loopback():
    assert not is_stale(
        connection("7f00::1", OLD),
        FlowInvalidatingChanges((PublishedPort(None, UDP, 53, ip("fd00::2"), 53),)),
        HOST,
    )
