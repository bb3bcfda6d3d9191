"""Published ports on a host with several interfaces: a second uplink, or a private and a public one."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.labtools import Attach, NewNetwork
from tests.support import manual
from tests.support.published import BOTH, V4, V6, asked, explained, served, server_in
from tests.support.sockets import Server, answers, ask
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


@pytest.fixture
def private_port(lab1, attach, new_network, stack):
    """Publish a server's port on an address that no interface to a client has. Return the address and port."""
    host = lab1.hosts[0]
    sh(host.ns, "ip link add private up type veth peer private_; ip address add 10.99.0.1/24 dev private")
    stack.callback(sh, host.ns, "ip link delete private")
    web = attach(host, new_network("-d", "bridge"), "--publish", "10.99.0.1:8080:8000")
    stack.enter_context(closing(Server(web.ns, web.name)))
    return "10.99.0.1", 8080


def test_private_port_is_closed_on_an_interface_while_that_has_a_public_address(lab1, private_port, stack):
    host, client = lab1.hosts[0], lab1.container("changing")
    sh(
        host.ns,
        f"ip link add eth2 up type veth peer eth0 netns {client}; ip address add 10.98.0.1/24 dev eth2",
    )
    stack.callback(sh, host.ns, "ip link delete eth2")
    sh(
        client,
        "ip link set eth0 up; ip address add 10.98.0.2/24 dev eth0; ip route add default via 10.98.0.1",
    )
    for change, is_open in (
        ("add 2001:db8:98::1/64", True),  # an ordinary LAN with IPv6
        ("add 192.0.3.1/24", False),
        ("delete 192.0.3.1/24", True),
    ):
        sh(host.ns, f"ip address {change} dev eth2")
        wait_for(change, SETTLE_S, lambda wanted=is_open: answers(client, *private_port) == wanted)


def test_trace_explains_why_a_private_port_refuses_a_public_client(lab1, private_port, stack):
    host, (ip, _), port = lab1.hosts[0], private_port, 8081
    (web,) = host.get("endpoints")
    host.json("service", "create", web["network"], web["name"], "--port=8000", f"--publish={ip}:{port}:8000")
    sh(lab1.lan, f"ip route add {ip} via {host.address}")
    stack.callback(sh, lab1.lan, f"ip route delete {ip}")
    with ThreadPoolExecutor() as pool:
        trace = pool.submit(
            host.meshctl, "trace", wires.address(wires.GATEWAY_NUMBER), ip, "--port", str(port)
        )
        wait_for("the trace", 60, lambda: not answers(lab1.lan, ip, port) and trace.done())
    assert (
        "does not forward it from eth0, probably because a port on a private address" in trace.result().stdout
    )


@pytest.mark.guest
def test_private_port_answers_ipsec_clients_on_the_public_interface(lab1, private_port, stack):
    host, gateway = lab1.hosts[0], wires.address(wires.GATEWAY_NUMBER)
    sh(lab1.lan, f"ip route add 10.99.0.1 via {host.address}")
    stack.callback(sh, lab1.lan, "ip route delete 10.99.0.1")
    assert ask(lab1.lan, *private_port) == "ConnectionRefusedError"

    tunnel = f"src {gateway} dst {host.address} proto esp spi 1000 mode tunnel"
    state = f"ip xfrm state add {tunnel} aead 'rfc4106(gcm(aes))' 0x{'ab' * 20} 128"
    for ns in (host.ns, lab1.lan):
        stack.callback(sh, ns, "ip xfrm state flush; ip xfrm policy flush")
    subprocess.run(["sh", "-c", "modprobe -qa esp4 gcm seqiv ctr aes ghash drbg"], check=False)
    if refusal := host.run("sh", "-c", state).stderr.strip():
        assert "argument" not in refusal
        pytest.skip(f"needs a kernel with ESP and AES-GCM: {refusal}")
    sh(host.ns, f"ip xfrm policy add src {gateway} dir fwd tmpl {tunnel}")
    sh(lab1.lan, f"{state}; ip xfrm policy add dst 10.99.0.1 dir out tmpl {tunnel}")
    assert ask(lab1.lan, *private_port)[1] == gateway
