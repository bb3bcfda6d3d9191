"""Multicast, broadcast and other IP protocols, and what an audit records, with real packets."""

import socket

import pytest

from meshd.features.policy.audit.deniedsets import DENIED_SETS, parse_denied_element
from meshd.features.policy.model.selectors import parse_port
from tests.support.policy import REMOTE, port
from tests.support.policy_bridge import ADDRESSES, HOST, LIMIT_S, flow, text, waiting
from tests.support.safety import promise


def arrives(site, sender, receiver, address, spec, expected):
    """Send one packet to an address, which the receiver joins if it is a multicast group."""
    site.write()
    ports, family = parse_port(spec), socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = (socket.SOCK_DGRAM, 0) if ports.first else (socket.SOCK_RAW, int(ports.protocol))
    with (
        site.spaces[sender].call(socket.socket, family, *kind) as out,
        site.spaces[receiver].call(socket.socket, family, *kind) as into,
    ):
        out.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"mo0" if sender == HOST else b"eth0")
        out.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        into.bind(("", ports.first))
        group = socket.inet_pton(family, address)
        if address.startswith("224."):
            into.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + ADDRESSES[receiver][0])
        elif address.startswith("ff"):
            into.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + bytes(4))
        out.sendto(b"news" * 5, (address, ports.first))
        return waiting(into, LIMIT_S if expected else 0)


@pytest.mark.parametrize(
    "group, rule, sent, other",
    [
        pytest.param("224.0.0.18", ["112/ip"], "112/ip", "89/ip", marks=pytest.mark.long),
        ("ff02::12", ["112/ip"], "112/ip", "112/udp"),  # sent from a link-local address
        pytest.param("ff02::fb", ["5353/udp"], "5353/udp", "5354/udp", marks=pytest.mark.long),
        ("10.7.255.255", ["1000-2000/udp"], "1500/udp", "2001/udp"),
        pytest.param("255.255.255.255", [], "9/udp", None, marks=pytest.mark.long),
    ],
)
def test_a_rule_to_a_group_serves_both_ends_and_opens_nothing_else(site, group, rule, sent, other):
    site.isolate()
    site.isolate(egress=True)
    with promise("the policy drops what it does not allow"):
        assert not arrives(site, REMOTE, 3, group, sent, False)
    found = [
        parse_denied_element(*each)
        for name in DENIED_SETS
        for each in site.host.call(site.in_kernel.counters, name).items()
    ]
    recorded = {
        (each.sender[-1], text(each.ip), each.protocol, each.port) for each in found if each.device == port(3)
    }
    assert recorded == {(REMOTE, group, *parse_port(sent)[:2])}

    ids = [site.allow(each, group, *rule) for each in ("c2", f"c{REMOTE}", "host")]
    for sender in (2, REMOTE, HOST):
        assert arrives(site, sender, 3, group, sent, True)
    with promise("the policy drops what it does not allow"):
        assert not arrives(site, 4, 3, group, sent, False)
        assert not arrives(site, 2, 3, text(ADDRESSES[3][":" in group]), sent, False)
        assert other is None or not arrives(site, 2, 3, group, other, False)
    site.remove(ids[0])
    with promise("the policy drops what it does not allow"):
        assert not arrives(site, 2, 3, group, sent, False)


@pytest.mark.parametrize("family", [0, 1])
def test_a_rule_for_an_ip_protocol_allows_only_that(site, family):
    site.isolate()
    site.isolate(egress=True)
    site.allow("c2", "c3", "112/ip")
    two, three = (text(ADDRESSES[each][family]) for each in (2, 3))
    assert arrives(site, 2, 3, three, "112/ip", True)
    assert arrives(site, 3, 2, two, "112/ip", True)  # the reply
    for sender, spec in ((2, "89/ip"), (2, "112/udp"), (4, "112/ip")):
        with promise("the policy drops what it does not allow"):
            assert not arrives(site, sender, 3, three, spec, False)


@pytest.mark.long
@pytest.mark.parametrize("number", [80, 61001])
def test_an_audit_records_a_connection_whose_opener_is_unknown(site, number):
    call = site.call(flow(2, 3, "tcp", number))
    assert call.completes(True)
    site.isolate("c3", audit=True)
    site.isolate("c3", egress=True, audit=True)
    site.write()
    site.copy.close()
    site.flush()
    assert call.carries(True) == (True, True)
    other_way = {("egress", call.client.getsockname()[1])} if number > 32768 else set()
    assert {(each[1], each[4]) for each in site.denied()} == {("ingress", number), *other_way}
