"""The advice of `network create`, `doctor` and `trace` to recreate a network with another option."""

import json
import subprocess
import sys

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.support.advice import findings, flows, reattach, recreate_as_advised, run
from tests.support.lab_lan import GATEWAY, GATEWAY6
from tests.support.safety import promise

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


def recreate(containers, advice):
    """Follow the advice to recreate the network blue, and return its containers."""
    recreate_as_advised(containers[0].host, advice)
    return [reattach(each) for each in containers]


@pytest.mark.long
def test_multicast_crosses_hosts_after_the_remedy(operator):
    original = "--subnet 10.1.0.0/24 --ipv6 --internal"
    one, two = operator.hosts(2, *original.split())
    containers = [operator.attach(one, "web"), operator.attach(two, "db")]
    wait_for("host1 knows db", 60, lambda: len(one.get("endpoints")) == 2)
    groups = ("239.1.2.3", "255.255.255.255", "10.1.0.255", "ff05::7")
    (advice,) = {trace(one, "web", group)["remedy"] for group in groups}
    web, db = recreate(containers, advice)
    for group in groups:
        assert trace(one, "web", group, "--port", "7600", "--udp")["ok"]
        wait_until_found(web, db, group)


@pytest.mark.long
@pytest.mark.parametrize("address", ["10.1.0.200/24", "fd00:1::200/64"])
def test_a_second_address_works_after_the_remedy(operator, address):
    options = "--subnet 10.1.0.0/24 --subnet fd00:1::/64 --opt default-route=no"
    one, two = operator.hosts(2, *options.split())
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
    web, db = recreate(containers, advice)
    wires.batch(db.ns, [add])
    wait_for("web reaches the address", 60, lambda: ping(web.ns, ip).received > 0)
    assert trace(one, "web", ip)["ok"]
    assert one.get("networks", "blue")["options"]["default-route"] == "no"


CONTENTS = """
meshctl service create blue api --select role=db --port 80:8000 -p 8080:80 --affinity --spread \\
    --check http:/up --check-timeout 3s --https api.example.com
meshctl policy isolate blue --select db --reject
meshctl policy isolate blue --select api --egress --audit
meshctl policy allow blue --from web --to db --port icmp --port 8000-8010
meshctl policy allow blue --from db --to internet --except 192.0.2.0/24
"""


@pytest.mark.long
def test_policy_and_services_survive_the_advised_recreation(operator):
    one, two = operator.hosts(2)
    containers = [operator.attach(one, "web"), operator.attach(two, "db"), operator.attach(one, "cache")]
    wait_for("host1 knows db", 60, lambda: len(one.get("endpoints")) == 3)
    run(one, CONTENTS)
    export = "meshctl export | grep -v '^# meshctl export'"  # without the digest
    before = run(one, export)
    web, db, cache = recreate(containers, trace(one, "web", "239.1.2.3")["remedy"])
    assert run(one, export) == before.replace("mtu =", "broadcast = true\nmtu =")
    flows(web, db)
    with promise("an isolated endpoint gets only what a rule allows"):
        assert not ping(cache.ns, db.v4).received


@pytest.mark.long
def test_the_commands_that_rm_prints_restore_policy_and_services(operator):
    create = ("--subnet", "10.1.0.0/24", "--vni", "5000")
    (host,) = operator.hosts(1, *create)
    run(host, CONTENTS)
    before = run(host, "meshctl export")
    _, *notes = host.meshctl("network", "rm", "blue").stderr.splitlines()
    host.json("network", "create", "blue", *create)
    assert run(host, "meshctl export") != before
    run(host, "\n".join(line.removeprefix("note:") for line in notes))
    assert run(host, "meshctl export") == before


def test_a_lan_network_gets_the_router_that_doctor_advises(operator):
    (host,) = operator.hosts(1, *LAN.split(), "--gateway", "192.0.2.1")
    run(host, f"meshctl network create blue {LAN}")
    (finding,) = findings(host, "gateway")
    assert f"router {GATEWAY}" in finding["detail"]
    recreate_as_advised(host, finding["detail"], lambda table: table.replace('"192.0.2.1"', f'"{GATEWAY}"'))
    assert not findings(host, "gateway")
    run(host, f"meshctl network rm blue; meshctl network create blue {LAN} --subnet 2001:db8::/64")
    assert host.get("networks", "blue")["gateways"] == [GATEWAY, GATEWAY6]
    assert not findings(host, "gateway")
    narrow = "link add eth9 mtu 1400 up type veth peer name far9"
    wires.batch(host.ns, [narrow])
    made = host.meshctl(
        "network", "create", "red", "-d", "macvlan", "--parent", "eth9", "--subnet", "10.9.0.0/24",
        "--ip-range", "10.9.0.0/24",
    )  # fmt: skip
    assert "10.9.0.1 of network red is a guess" in made.stderr
    assert host.get("networks", "red")["mtu"] == 1400
    wires.batch(operator.lab.lan, ["link set lo up", "address add 198.51.100.7/32 dev lo"])
    assert ping(operator.attach(host, "web").ns, "198.51.100.7").received > 0
