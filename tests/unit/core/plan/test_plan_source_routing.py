"""Ways out of their own for a container's addresses. That packets take them is shown in tests/lab/endpoints/test_lab_ways.py."""

import msgspec

from meshd.core.plan.source_routing import MAIN, OWN, SERVERS, SPECIFIC, Rule, source_routes
from meshd.model import Endpoint, Network, Subnet
from tests.plan_world import A, ip4

BLUE = bytes(16)
NETWORK = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"), Subnet("fd01::/64", "fd01::1"),
                                      Subnet("10.2.0.0/24", "10.2.0.1")), vni=5)  # fmt: skip
V6 = bytes.fromhex("fd010000000000000000000000000002")
WEB = Endpoint(BLUE, A, "web", 2, (ip4("10.1.0.2"), V6), bytes(6), "eth1")
GATEWAYS = [(4, "10.1.0.1"), (6, "fd01::1")]


def test_each_container_address_gets_a_routing_table_with_subnets_and_gateway():
    v4, v6 = source_routes(NETWORK, WEB, GATEWAYS)
    assert (v4.prefixes, v4.gateway) == (["10.1.0.0/24", "10.2.0.0/24"], "10.1.0.1")
    assert (v6.prefixes, v6.gateway) == (["fd01::/64"], "fd01::1")
    assert v4.rules == [
        Rule(SERVERS, v4.table, "10.1.0.2", ports=(1, 32767)),
        Rule(SPECIFIC, MAIN, specific=True),
        Rule(OWN, v4.table, "10.1.0.2"),
    ]
    assert SERVERS < SPECIFIC < OWN < 32766, "the main table's priority"
    assert (v4.table, MAIN) == (0x6DBEF934, 254), "rules of an earlier attach lead there"


def test_replies_from_published_udp_ports_are_routed_by_source_port():
    web = msgspec.structs.replace(WEB, published=("8080:80/tcp", "53:5353/udp", "90-92:80-82/udp"))
    for way in source_routes(NETWORK, web, GATEWAYS):
        assert way.rules[3:] == [Rule(OWN, way.table, "", 17, ports) for ports in ((80, 82), (5353, 5353))]


def test_each_interface_with_a_gateway_gets_its_own_routing_table():
    other = msgspec.structs.replace(WEB, ifname="eth2")
    tables = {way.table for each in (WEB, other) for way in source_routes(NETWORK, each, GATEWAYS)}
    assert len(tables) == 2
    assert list(source_routes(NETWORK, WEB, [])) == []
    for version, ip in zip((4, 6), WEB.ips, strict=True):
        (way,) = source_routes(NETWORK, msgspec.structs.replace(WEB, ips=(ip,)), GATEWAYS)
        assert (way.version, way.ifname) == (version, "eth1")
