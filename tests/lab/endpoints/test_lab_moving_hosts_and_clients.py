"""Attached hosts, --host-access endpoints and WireGuard clients leave a retired subnet."""

import re
from contextlib import closing
from ipaddress import ip_address, ip_network

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.labtools import Attached
from tests.support import advice
from tests.support.laptop import laptop_on
from tests.support.safety import promise
from tests.support.sockets import Server, answers

pytestmark = pytest.mark.long
OLD, NEW4, NEW6 = "10.1.0.0/24", "10.2.0.0/24", "fd00:2::/64"


def retire(*hosts):
    """Move blue to a pair of subnets. The first host has all containers so far."""
    command = (
        "network",
        "update",
        "blue",
        "--add-subnet",
        NEW4,
        "--add-subnet",
        NEW6,
        "--retire-subnet",
        OLD,
    )
    if hosts[0].meshctl(*command).returncode:
        hosts[0].json("network", "reroute", "blue")
        hosts[0].json(*command)
    wait_for("the news", 60, lambda: all(host.get("networks", "blue")["retired"] for host in hosts))


def has_moved(ips):
    bare = [ip_address(ip.partition("/")[0]) for ip in ips]
    return len(bare) == 2 and bare[0] in ip_network(NEW4) and bare[1] in ip_network(NEW6)


def wait_answers(ns, *ips, port=8000):
    for ip in ips:
        wait_for(f"{ip} answers", 60, lambda ip=ip: answers(ns, ip, port))


def wait_vacated(*hosts):
    for host in hosts:
        wait_for("the old routes go", 60, lambda host=host: "10.1.0." not in host.run("ip", "route").stdout)
        host.wait_in_sync()


@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_attached_host_reaches_both_subnets_before_and_after_it_moves(operator, stack, encrypted):
    one, two = operator.hosts(2)
    if encrypted:
        stack.enter_context(wireguard.on_hosts(one, two))
        one.json("network", "update", "blue", "--encrypted")
    stack.enter_context(closing(Server(two.ns, "host2")))
    stack.enter_context(closing(Server(operator.lab.lan, "lan")))
    old = operator.attach(one, "old")
    before = Attached(two, two.ns, two.json("attach", "blue", "--host", "--name", "pg", "--alias", "sql"))
    retire(one, two)
    far, near = operator.attach(one, "far"), operator.attach(two, "near", "--label", "app=web")
    wait_answers(two.ns, old.v4, far.v4, near.v4)
    for each in (old, far, near):
        wait_answers(each.ns, before.v4)
    wait_answers(near.ns, wires.address(wires.GATEWAY_NUMBER, 6))
    service = ("--select", "app=web", "--port", "80:8000", "--publish", "8080:80")
    one.json("service", "create", "blue", "site", *service)
    wait_answers(operator.lab.lan, wires.address(1, 6), wires.address(2, 6), wires.address(1), port=8080)

    after = Attached(two, two.ns, two.json("attach", "blue", "--host"))
    assert has_moved(after.ips)
    assert (after.name, after.endpoint["aliases"]) == ("pg", ["sql"])
    assert f"given up {before.v4}" in after.endpoint["warnings"][0]
    wait_answers(two.ns, old.v4, *far.ips, *near.ips)
    wait_answers(old.ns, after.v4)
    wait_answers(far.ns, *after.ips)
    wait_answers(operator.lab.lan, wires.address(1, 6), wires.address(2, 6), wires.address(1), port=8080)
    wait_answers(near.ns, wires.address(wires.GATEWAY_NUMBER, 6))
    assert two.get("diff")["in_sync"]
    advice.reattach(old)
    wait_vacated(one, two)


def test_host_access_endpoint_moves_after_its_hosts_containers(operator):
    one, two = operator.hosts(2, "--subnet", OLD, "--host-access")
    first, second = operator.attach(one, "first"), operator.attach(one, "second")
    two.json("attach", "blue", "--host")
    retire(one, two)

    def own_ips(host):
        return host.get("endpoints", netns_cookie="0")[0]["ips"]

    first = advice.reattach(first)
    assert not has_moved(own_ips(one))
    wait_answers(one.ns, first.v4, second.v4)
    second = advice.reattach(second)
    wait_for("host1 moves", 60, lambda: has_moved(own_ips(one)))
    wait_answers(one.ns, *first.ips, *second.ips)
    wait_answers(two.ns, first.v4)
    assert not has_moved(own_ips(two))  # it is attached, so it waits for the operator
    assert has_moved(two.json("attach", "blue", "--host")["ips"])
    wait_vacated(one, two)
    wait_answers(two.ns, *first.ips)


def test_host_on_a_macvlan_network_moves_after_its_containers(operator):
    lan = ("--driver", "macvlan", "--parent", "eth0", "--subnet", OLD, "--ip-range", OLD)
    (one,) = operator.hosts(1, *lan, "--opt", "check-subnet=no", "--host-access")
    first, second = operator.attach(one, "first"), operator.attach(one, "second")
    retire(one)
    first = advice.reattach(first)
    wait_answers(one.ns, first.v4, second.v4)
    second = advice.reattach(second)
    wait_for("the move", 60, lambda: has_moved(one.get("endpoints", netns_cookie="0")[0]["ips"]))
    wait_answers(one.ns, *first.ips, *second.ips)


@pytest.mark.remedy("client-in-retired-subnet")
def test_client_moves_with_its_key_and_its_policy(operator, stack, tmp_path):
    one, two = operator.hosts(2)
    stack.enter_context(closing(Server(two.ns, "host2")))
    laptop = stack.enter_context(laptop_on(operator.lab.id, tmp_path))
    old = operator.attach(one, "old")
    config = one.json("client", "add", "blue", "laptop", "--label", "team=ops")["config"]
    laptop.up(config)
    laptop.reaches(old.v4)
    retire(one, two)
    new, host = operator.attach(two, "new"), Attached(two, two.ns, two.json("attach", "blue", "--host"))
    one.json("policy", "isolate", "blue", "--select", "new")
    one.json("policy", "allow", "blue", "--from", "team=ops", "--to", "new")
    laptop.reaches(old.v4)
    assert not laptop.pings(new.v4)
    assert "AllowedIPs probably lack" in one.meshctl("trace", "laptop", "new").stdout

    def edit(lines):
        laptop.down()
        edited = config
        for line in lines:
            edited = re.sub(rf"(?m)^{line.split()[0]} = .*", line, edited)
        laptop.up(edited)

    edit([f"AllowedIPs = {OLD}, {NEW4}"])
    laptop.reaches(old.v4, new.v4)
    assert "this host has no client laptop" in two.meshctl("client", "move", "blue", "laptop").stderr
    lines = advice.run(one, advice.printed(one, "client laptop is in a retired subnet.* run: (.*)"))
    edit(re.findall(r"(?m)^\w+ = .*", lines))
    advice.ends(one, "client laptop")
    assert has_moved(one.json("client", "ls")[0]["ips"])
    laptop.reaches(old.v4, *new.ips)
    with promise("a WireGuard client reaches only the hosts that admit it"):
        assert not any(answers(laptop.ns, ip, 8000) for ip in host.ips)

    advice.reattach(old)
    wait_vacated(one, two)
    assert one.json("client", "move", "blue", "laptop")["subnets"] == [NEW4, NEW6]
    laptop.reaches(*new.ips)
    assert laptop.resolves("new") == {*new.ips}
