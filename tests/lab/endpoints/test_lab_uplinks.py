"""Published ports on a host with a second uplink that has its own routing table and rule."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from tests.lab.labtools import Attach, NewNetwork
from tests.support import manual
from tests.support.published import BOTH, V4, V6, asked, explained, served, server_in
from tests.support.uplinks import CLIENT, SECOND, second_uplink, sh

pytestmark = pytest.mark.long

PUBLISH = ("--publish", "8080:80", "--publish", "8080:80/udp")
EVERY_WAY = [(kind, address, 8080) for kind in BOTH for address in SECOND]
LARGE_ANSWERS = """
import socket
sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
sock.bind(("::", 80))
print("ready", flush=True)
while True:
    sock.sendto(b"x" * 1400, sock.recvfrom(100)[1])
"""

DOCUMENTED_RULE = manual.example(manual.page("docs/guides/routing.md"), "table inet uplinks")


@pytest.fixture
def client(lab1: Lab) -> Iterator[str]:
    with second_uplink(lab1, lab1.hosts[0]) as ns:
        yield ns


@pytest.mark.parametrize("flags", [("-d", "bridge"), ("-d", "overlay"), ("--host-access",)])
def test_replies_leave_by_the_uplink_that_the_request_came_from(
    lab1: Lab, client: str, attach: Attach, new_network: NewNetwork, flags: tuple[str, ...]
) -> None:
    host = lab1.hosts[0]
    web, neighbour = attach(host, new_network("--ipv6", *flags), *PUBLISH), attach(host, "bridge")
    with served(web), explained(host):
        for bridge_netfilter in (0, 1) if Path("/proc/sys/net/bridge").exists() else (None,):
            if bridge_netfilter is not None:
                sh(host.ns, f"echo {bridge_netfilter} | tee /proc/sys/net/bridge/bridge-nf-call-ip*tables")
            assert asked(client, *EVERY_WAY) == [*CLIENT] * 2
            assert asked(lab1.lan, ("tcp", V4, 8080), ("udp", V6, 8080)) == [
                wires.address(wires.GATEWAY_NUMBER, version) for version in (4, 6)
            ]
            assert asked(neighbour.ns, ("tcp", SECOND[0], 8080)) == [neighbour.v4]
    assert asked(client, *EVERY_WAY) == ["ConnectionRefusedError"] * 4, "ICMP errors take the same way"


def test_the_container_learns_the_smaller_mtu_of_the_second_uplink(
    lab1: Lab, client: str, attach: Attach, new_network: NewNetwork
) -> None:
    web = attach(lab1.hosts[0], new_network("-d", "bridge", "--ipv6"), *PUBLISH)
    with server_in(web.ns, LARGE_ANSWERS):
        assert asked(client, *(("udp", address, 8080) for address in SECOND), seconds=2) == ["x" * 100] * 2


def test_the_documented_rule_serves_a_default_route_over_both_uplinks(
    lab1: Lab, client: str, attach: Attach, new_network: NewNetwork
) -> None:
    host = lab1.hosts[0]
    web = attach(host, new_network("-d", "bridge"), *PUBLISH)
    first = wires.address(wires.GATEWAY_NUMBER)
    sh(host.ns, f"echo 1 >/proc/sys/net/ipv4/fib_multipath_hash_policy; ip route add {CLIENT[0]} "
                f"nexthop via {first} nexthop via 198.51.100.254")  # fmt: skip
    sh(host.ns, DOCUMENTED_RULE)
    with served(web):
        assert asked(client, *[("tcp", SECOND[0], 8080)] * 12, seconds=2) == [CLIENT[0]] * 12
    sh(host.ns, f"nft delete table inet uplinks; ip route delete {CLIENT[0]}")
