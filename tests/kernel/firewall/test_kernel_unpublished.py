"""A port that is no longer published leads nowhere: no old nftables table or conntrack entry still forwards it."""

import ipaddress
import socket
from contextlib import ExitStack

import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.ops import DelElement, SetFirewall
from meshd.core.plan.elements import build_element
from meshd.core.plan.firewall import render
from meshd.core.plan.firewall_elements import published_port_elements
from meshd.model import Endpoint
from meshd.system.kernel.firewall.nft import UNKNOWN, NftTableManager
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.kernel.iproute2 import ip_batch
from tests.support.safety import promise

WAIT_S = 20.0


def published(ip, *ports):
    packed = ipaddress.ip_address(ip).packed
    return published_port_elements(
        Endpoint(bytes(16), bytes(16), "web", 2, (packed,), bytes(6), "eth0", published=ports)
    )


def rules(vxlan_port):
    return render(gossip_port=7947, vxlan_port=vxlan_port)


OURS = {build_element("bridges", b"mo11111111"): b"", **published("10.1.0.2", "8080:80")}
THEIRS = {build_element("bridges", b"mo22222222"): b""}


@pytest.fixture
def start(netns):
    """Return a function that gives the firewall of a daemon that has just started with a VXLAN port."""
    with ExitStack() as opened:

        def started(vxlan_port):
            firewall = NftTableManager(OwnEvents(), names.nft_table_name(vxlan_port))
            opened.callback(firewall.close)
            return firewall

        yield started


def tables(netns):
    return {line.split()[-1] for line in netns.run("nft", "list", "tables").stdout.splitlines()}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (4789, 8472),
        *(pytest.param(*ports, marks=pytest.mark.long) for ports in ((8472, 4789), (847, 8472), (8472, 847))),
    ],
)
def test_the_tables_of_a_former_vxlan_port_are_deleted_and_another_clusters_stay(netns, start, before, after):
    for port, elements in ((before, OURS), (5000, THEIRS)):
        netns.call(start(port).set, rules(port), elements)
    for port in (before, after, 5000):
        netns.run("nft", f"add table bridge {names.nft_table_name(port)}_policy")
    firewall = start(after)
    netns.call(firewall.set, rules(after), OURS)
    assert tables(netns) == {
        names.nft_table_name(port) + end for port in (after, 5000) for end in ("", "_policy")
    }
    assert {one.table for one in netns.call(firewall.ports_of_other_clusters)} == {"meshd-5000"}
    assert netns.call(start(after).current, rules(after)) == (rules(after), OURS)


def test_a_comparison_notices_tables_that_an_earlier_version_left_under_a_former_vxlan_port(netns, start):
    netns.call(start(4789).set, rules(4789), OURS)
    netns.call(start(8472).set, rules(8472), {})
    netns.run("nft", "add element inet meshd-8472 m_bridges { mo11111111 }")
    firewall = start(4789)
    assert netns.call(firewall.current, rules(4789)) == (UNKNOWN, {})
    assert netns.call(firewall.set, rules(4789), OURS)
    assert tables(netns) == {"meshd"}


@pytest.mark.parametrize(
    ("host", "container", "where"),
    [
        ("192.0.2.1", "192.0.2.2", ""),
        ("192.0.2.1", "192.0.2.2", "192.0.2.1:"),
        ("2001:db8::1", "2001:db8::2", ""),
        ("2001:db8::1", "2001:db8::2", "[2001:db8::1]:"),
    ],
)
def test_a_udp_flow_stops_reaching_the_container_when_its_port_is_unpublished(netns, host, container, where):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    ip_batch(netns, "link set lo up", *(f"addr add {ip} dev lo" for ip in (host, container)))
    going, staying = (published(container, f"{where}{port}:80/udp") for port in (8080, 8081))
    with ExitStack() as opened:
        kernel = opened.enter_context(netns.call(Namespace))
        client, inside, on_host = (
            opened.enter_context(netns.call(socket.socket, family, socket.SOCK_DGRAM)) for _ in range(3)
        )
        for each, address in ((client, (host, 4000)), (inside, (container, 80)), (on_host, (host, 8080))):
            each.settimeout(WAIT_S)
            each.bind(address)
        assert netns.call(kernel.apply, [SetFirewall(rules(4789), tuple((going | staying).items()))]) == []
        client.sendto(b"before", (host, 8080))
        assert inside.recv(99) == b"before"
        assert netns.call(kernel.apply, [*map(DelElement, going)]) == []
        client.sendto(b"after", (host, 8080))
        client.sendto(b"other port", (host, 8081))
        received = inside.recv(99)
        with promise("an unpublished port is closed"):
            assert received == b"other port"
        assert on_host.recv(99) == b"after"
