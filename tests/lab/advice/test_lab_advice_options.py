"""The advice of `network create`, `doctor` and `trace` to recreate a network with another option."""

import json
import re
import subprocess
import sys

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import Attached
from tests.support.advice import findings, run
from tests.support.lab_lan import GATEWAY, GATEWAY6

pytestmark = pytest.mark.timeout(600)

LAN = "-d macvlan --subnet 192.0.2.0/24 --ip-range 192.0.2.64/26"
MEMBER = """
import socket, sys
group = sys.argv[1]
sock = socket.socket(socket.AF_INET6 if ":" in group else socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 7600))
sock.settimeout(120)
index = socket.if_nametoindex("eth0").to_bytes(4, sys.byteorder)
if ":" in group:
    sock.setsockopt(41, socket.IPV6_JOIN_GROUP, socket.inet_pton(sock.family, group) + index)
elif not group.endswith(".255"):
    sock.setsockopt(0, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(group) + bytes(4) + index)
sock.sendto(b"here", sock.recvfrom(9)[1])
"""
SEEKER = """
import socket, sys
sock = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
sock.settimeout(1)
if ":" not in sys.argv[1]:
    sock.bind((sys.argv[2], 0))  # as trace advises on an internal network
sock.sendto(b"?", (sys.argv[1], 7600))
sock.recv(9)
"""


def python_in(container, *arguments):
    return ["ip", "netns", "exec", container.ns, sys.executable, "-c", *arguments]


def wait_until_found(seeker, member, group):
    def is_answered():
        return not subprocess.run(
            python_in(seeker, SEEKER, group, seeker.v4), capture_output=True, check=False
        ).returncode

    with subprocess.Popen(python_in(member, MEMBER, group)) as process:
        try:
            wait_for(f"{member.name} answers a query to {group}", 60, is_answered)
        finally:
            process.kill()


def trace(host, *arguments):
    return json.loads(host.meshctl("--json", "trace", *arguments).stdout)


def recreate(containers, original, advice):
    """Follow the advice to recreate the network blue, and return its containers."""
    remove, added = re.search(r"run `(.*)`, and create it again with `(.*)` added", advice).groups()
    host = containers[0].host
    for each in containers:
        run(each.host, f"meshctl detach blue --endpoint {each.name}")
    wait_for("blue has no endpoints", 60, lambda: not host.get("endpoints", network="blue"))
    run(host, f"{remove}; meshctl network create blue {original} {added}")
    id_ = host.get("networks", "blue")["id"]
    other = containers[1].host
    wait_for(
        "the other host knows the new blue", 60, lambda: id_ in [each["id"] for each in other.get("networks")]
    )
    return [
        Attached(
            each.host, each.ns, each.host.json("attach", "blue", "--netns", each.ns, "--name", each.name)
        )
        for each in containers
    ]


@pytest.mark.long
def test_multicast_crosses_hosts_after_the_remedy(operator):
    original = "--subnet 10.1.0.0/24 --ipv6 --internal"
    one, two = operator.hosts(2, *original.split())
    containers = [operator.attach(one, "web"), operator.attach(two, "db")]
    wait_for("host1 knows db", 60, lambda: len(one.get("endpoints")) == 2)
    groups = ("239.1.2.3", "255.255.255.255", "10.1.0.255", "ff05::7")
    (advice,) = {trace(one, "web", group)["remedy"] for group in groups}
    web, db = recreate(containers, original, advice)
    for group in groups:
        assert trace(one, "web", group, "--port", "7600", "--udp")["ok"]
        wait_until_found(web, db, group)


@pytest.mark.long
@pytest.mark.parametrize("address", ["10.1.0.200/24", "fd00:1::200/64"])
def test_a_second_address_works_after_the_remedy(operator, address):
    one, two = operator.hosts(2, "--subnet", "10.1.0.0/24", "--subnet", "fd00:1::/64")
    containers = [operator.attach(one, "web"), operator.attach(two, "db")]
    ip = address.partition("/")[0]
    add = f"address add {address} dev eth0" + " nodad" * (":" in ip)
    wires.batch(containers[1].ns, [add])
    advice = trace(one, "web", ip)["steps"][-1]["remedy"]
    assert advice in one.meshctl("trace", "web", ip).stdout
    assert advice in two.meshctl("trace", ip, "web").stderr
    if ":" not in ip:
        wires.batch(containers[1].ns, [f"route add {containers[0].v4} dev eth0 src {ip}"])
        assert trace(two, "db", "web")["verdict"].endswith(f"--opt vip={ip}")
    web, db = recreate(containers, "", advice)
    wires.batch(db.ns, [add])
    wait_for("web reaches the address", 60, lambda: ping(web.ns, ip).received > 0)
    assert trace(one, "web", ip)["ok"]


def test_a_lan_network_gets_the_router_that_doctor_advises(operator):
    (host,) = operator.hosts(1, *LAN.split(), "--gateway", "192.0.2.1")
    run(host, f"meshctl network create blue {LAN}")
    (finding,) = findings(host, "gateway")
    assert f"router {GATEWAY}" in finding["detail"]
    run(host, f"meshctl network rm blue; meshctl network create blue {LAN} --subnet 2001:db8::/64")
    assert host.get("networks", "blue")["gateways"] == [GATEWAY, GATEWAY6]
    assert not findings(host, "gateway")
    narrow = "link add eth9 mtu 1400 up type veth peer name far9"
    wires.batch(host.ns, [narrow])
    made = host.meshctl(
        "network", "create", "red", "-d", "macvlan", "--parent", "eth9", "--subnet", "10.9.0.0/24"
    )
    assert "10.9.0.1 of network red is a guess" in made.stderr
    assert host.get("networks", "red")["mtu"] == 1400
    wires.batch(operator.lab.lan, ["link set lo up", "address add 198.51.100.7/32 dev lo"])
    assert ping(operator.attach(host, "web").ns, "198.51.100.7").received > 0
