"""A network that carries traffic moves to another subnet."""

import itertools
import re
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from ipaddress import ip_address, ip_network

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.labtools import Attached, long_except, released_package
from tests.support import advice, releases
from tests.support.guests import Guest
from tests.support.lab_services import br_netfilter_modes
from tests.support.safety import promise
from tests.support.sockets import answers, ask, connect, exchange, socket_in

long = pytest.mark.long
OLD, NEW, OLD6, NEW6 = "10.1.0.0/24", "10.2.0.0/24", "fd00:1::/64", "fd00:2::/64"
MOVE = ("network", "update", "blue", "--add-subnet", NEW, "--retire-subnet", OLD)
KINDS = {
    "plain": (),
    "encrypted": ("--encrypted",),
    "host-access": ("--host-access",),
    "internal": ("--internal",),
    "no-default-route": ("--opt", "default-route=no"),
}


def is_new(ip):
    return ip_address(ip) in ip_network(NEW)


def look_up(ns, name):
    """Return the IPv4 addresses that meshd's name server gives for a name."""
    question = bytes([len(name)]) + name.encode() + bytes([0, 0, 1, 0, 1])
    with socket_in(ns, "169.254.53.53", "udp") as sock:
        sock.sendto(b"\0\1\1\0\0\1" + bytes(6) + question, ("169.254.53.53", 53))
        reply = sock.recv(512)
    start = 12 + len(question)
    return [socket.inet_ntoa(reply[start + 16 * n + 12 : start + 16 * n + 16]) for n in range(reply[7])]


def remaining(host):
    return {each["name"]: each for each in host.get("networks", "blue")["remaining"]}


def move(host, *more):
    """Move the network, and update the containers' routes on the hosts that the command names."""
    done = host.meshctl(*MOVE, *more)
    if done.returncode:
        hosts, command = re.search(r"on (.*), run `(.*)`; then repeat", done.stderr).groups()
        assert host.get("networks", "blue")["retired"] == []
        for name in hosts.split(", "):
            advice.run(host.lab.host(name), command)
        host.json(*MOVE, *more)
    return bool(done.returncode)


def wait_vacated(hosts):
    for host in hosts:
        wait_for(
            f"{host.name} has no route to the old subnet",
            advice.NOTICED_S,
            lambda host=host: "10.1.0." not in host.run("ip", "route", "show", "table", "all").stdout,
        )
        assert OLD not in host.get("networks", "blue")["subnets"]


def add_office(operator, host):
    """Connect a host to a LAN that contains the old subnet, and return a machine's address in that."""
    office = operator.lab.container("office")
    wires.ip("-n", host.ns, "link", "add", "office", "up", "type", "veth", "peer", "eth0", "netns", office)
    wires.batch(office, ["link set eth0 up", "address add 10.1.0.77/16 dev eth0"])
    wires.ip("-n", host.ns, "address", "add", "10.1.5.5/16", "dev", "office")
    return "10.1.0.77"


@contextmanager
def calls_without_failure(call):
    """Repeat a call in the background. None may fail."""
    results, stop = Counter(), threading.Event()

    def repeat():
        while not stop.wait(0.01):
            result = call()
            results[result[0] if isinstance(result, tuple) else f"failed: {result}"] += 1

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert results
    assert not [each for each in results if each.startswith("failed")], results


def start(operator, count, *flags):
    hosts = operator.hosts(count)
    operator.stack.enter_context(wireguard.on_hosts(*hosts))
    hosts[0].json("network", "rm", "blue")
    hosts[0].json("network", "create", "blue", "--subnet", OLD, *flags)
    for host in hosts:
        host.wait_in_sync()
    return hosts


@pytest.mark.parametrize("kind", long_except(KINDS, "plain"))
def test_old_and_new_addresses_reach_each_other_and_policy_follows(operator, kind):
    one, two = hosts = start(operator, 2, "--subnet", OLD6, *KINDS[kind])
    for host in hosts:  # a redirect would hide a fault after the first packet
        advice.run(host, "for each in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 > $each; done")
    old = [operator.attach(host, f"old{n}") for n, host in enumerate(hosts)]
    move(one, "--add-subnet", NEW6, "--retire-subnet", OLD6)
    new = [operator.attach(host, f"new{n}") for n, host in enumerate(hosts)]
    assert [is_new(each.v4) for each in (*old, *new)] == [False, False, True, True]
    advice.flows(old[0], new[1])
    advice.flows(old[1], new[0])
    for host, ends in ((one, ("old0", "new1")), (two, ("old0", "new1")), (two, ("new0", "old1"))):
        traced = host.meshctl("trace", *ends, "--port", "8000")
        assert traced.returncode == 0, traced.stdout
    for host in hosts:  # as firewalld does
        rule = "chain forward { type filter hook forward priority 0; ct state invalid drop; }"
        wires.nft(host.ns, f"table inet own {{ {rule}; }}")
    pairs = [pair for each in itertools.product(old, new) for pair in (each, each[::-1])]
    for netfilter in br_netfilter_modes(operator.lab):
        for (source, target), family in itertools.product(pairs, (0, 1)):
            for protocol, size in (("tcp", 50_000), ("udp", 4000)):
                seen = ask(source.ns, target.ips[family], 8000, protocol, size=size)
                assert seen == (target.name, source.ips[family]), f"{protocol}, br_netfilter {netfilter}"

    two.json("policy", "allow", "blue", "--from", "old0", "--to", "new1")
    two.json("policy", "allow", "blue", "--from", "new0", "--to", "old1")
    two.json("policy", "allow", "blue", "--from", "host", "--to", "*")
    two.json("policy", "isolate", "blue", "--select", "*")
    with ThreadPoolExecutor(len(pairs)) as pool, promise("an isolated endpoint gets only what a rule allows"):
        reached = pool.map(lambda pair: answers(pair[0].ns, pair[1].v4, 8000), pairs)
        allowed = {(source.name, target.name) for source, target in itertools.compress(pairs, reached)}
        assert allowed == {("old0", "new1"), ("new0", "old1")}
    for each in old:
        advice.reattach(each)
    wait_vacated(hosts)
    wait_for(
        "the table is deleted", SETTLE_S, lambda: "meshd_subnets" not in advice.run(one, "nft list tables")
    )


@long
@pytest.mark.parametrize(("kind", "netfilter"), [*((kind, False) for kind in KINDS), ("plain", True)])
def test_a_replicated_service_never_fails_during_a_move_that_adds_ipv6(operator, stack, kind, netfilter):
    one, two, three = hosts = start(operator, 3, *KINDS[kind])
    if netfilter not in br_netfilter_modes(operator.lab):  # this stops in the mode that it finds
        pytest.skip("the kernel lacks br_netfilter")
    web = [operator.attach(host, f"web{n}", "--alias", "web") for n, host in enumerate((one, two))]
    caller, db, other = map(operator.attach, (one, two, three), ("caller", "db", "other"))
    published = () if kind == "internal" else ("--publish", "8080:8000")
    settings = ("--port", "8000", "--check", "tcp:8000", *published)
    (old_vip,) = one.json("service", "create", "blue", "web", *settings)["ips"]
    one.json("policy", "allow", "blue", "--from", "web", "--to", "db")
    one.json("policy", "isolate", "blue", "--select", "db")
    wait_for("the service answers", SETTLE_S, lambda: answers(caller.ns, old_vip, 8000))
    if published:
        wait_for("the port answers", SETTLE_S, lambda: answers(operator.lab.lan, wires.address(3), 8080))
    held = stack.enter_context(connect(caller.ns, other.v4, 8000))

    def check_paths():
        for source, target in itertools.permutations((*web, caller, other), 2):
            assert ask(source.ns, target.v4, 8000, size=50_000) == (target.name, source.v4)
            assert ask(source.ns, target.v4, 8000, "udp") == (target.name, source.v4)
        assert [ask(each.ns, db.v4, 8000)[0] for each in web] == ["db", "db"]
        with promise("an isolated endpoint gets only what a rule allows"):
            assert not answers(caller.ns, db.v4, 8000)

    def restart(backend):
        backend.host.json("service", "drain", "web")
        new = advice.reattach(backend, "--alias", "web")
        wait_for(
            f"{new.name} is ready",
            SETTLE_S,
            lambda: all(
                [each["state"] for each in host.get("services", "web")["backends"]] == ["ready"] * 2
                for host in hosts
            ),
        )
        return new

    with (
        calls_without_failure(lambda: ask(caller.ns, old_vip, 8000)),
        calls_without_failure(lambda: ask(caller.ns, look_up(caller.ns, "web")[0], 8000)),
        calls_without_failure(
            lambda: ask(operator.lab.lan, wires.address(3), 8080) if published else ("nobody", "")
        ),
    ):
        needed_routes = move(two, "--add-subnet", NEW6)
        assert needed_routes == (kind in ("internal", "no-default-route"))
        assert {"web", "web0", "web1", "caller", "db", "other"} <= remaining(three).keys()
        advice.run(three, remaining(three)["web"]["action"])
        assert [*map(is_new, look_up(caller.ns, "web"))] == [True]
        web[0] = restart(web[0])
        check_paths()
        web[1] = restart(web[1])
        db = advice.reattach(db)
        advice.flows(web[0], db)
        check_paths()
    assert exchange(held)[0] == "other"
    assert look_up(caller.ns, "db") == [db.v4]
    assert ask(web[0].ns, db.ips[1], 8000) == ("db", web[0].ips[1])

    caller, other = advice.reattach(caller), advice.reattach(other)
    assert all(is_new(each.v4) and len(each.ips) == 2 for each in (*web, caller, db, other))
    wait_vacated(hosts)
    check_paths()
    for vip in one.get("services", "web")["ips"]:
        assert vip != old_vip
        assert ask(other.ns, vip, 8000)[0] in ("web0", "web1")
    for host in hosts:
        if needed_routes and host is not three:  # the last container to move gets no route to the old subnet
            advice.run(host, advice.printed(host, r"have outdated routes: .*; run: (.*)"))
        advice.ends(host)
    assert all("10.1.0." not in wires.ip("-n", each.ns, "route", "show", "table", "all") for each in web)
    one.json("network", "create", "green", "--subnet", OLD)


@pytest.mark.remedy("subnet-overlap")
def test_the_alarm_about_a_lan_prints_the_move_that_frees_it(operator):
    one, two = operator.hosts(2)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    machine = add_office(operator, one)
    assert not ping(one.ns, machine, count=1).received
    advice.run(one, advice.printed(one, r"cannot reach that part of the LAN; .* move the network: (.*)"))
    listed = advice.run(one, advice.printed(one, r"what has yet to leave it: (.*)"))
    assert re.search(rf"container +db +{db.v4} +host2", listed)
    web, db = advice.reattach(web), advice.reattach(db)
    advice.ends(one)
    advice.flows(web, db)
    assert ping(one.ns, machine).received
    assert ping(web.ns, machine).received


@long
@pytest.mark.remedy("container-routes")
def test_a_second_network_gets_its_routes_also_on_a_host_that_was_away(operator, stack):
    one, two = operator.hosts(2)
    one.json("network", "create", "front", "--subnet", "10.9.0.0/24")
    two.wait_network("front")

    def attach(host, name):
        first = operator.attach(host, name, network="front")
        return Attached(host, first.ns, host.json("attach", "blue", "--netns", first.ns, "--name", name))

    web, db = attach(one, "web"), attach(two, "db")
    advice.flows(web, db)
    two.kill()
    assert move(one)
    assert "the containers on host2 may lack a route" in one.meshctl(*MOVE).stderr
    web = advice.reattach(web)
    two.start()
    advice.run(two, advice.printed(two, r"have outdated routes: db; run: (.*)"))
    advice.flows(web, db)
    advice.ends(two)


@long
def test_a_container_that_moves_loses_its_default_route_to_another_network_but_not_its_peers(operator):
    one, two = operator.hosts(2)
    one.json("network", "create", "front", "--subnet", "10.9.0.0/24")
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    one.json("attach", "front", "--netns", web.ns)
    assert not move(one)
    web = advice.reattach(web)
    assert web.endpoint["ifname"] == "eth0"
    advice.flows(web, db)


@long
def test_a_subnet_works_again_if_a_partitioned_host_has_used_it(operator):
    one, two = operator.hosts(2)
    web = operator.attach(one, "web")
    two.wait_in_sync()
    wires.ip("-n", two.ns, "link", "set", "eth0", "down")
    assert "no confirmation from host2" in one.meshctl(*MOVE).stderr
    web = advice.reattach(web)
    wait_vacated([one])
    late = operator.attach(two, "late")
    assert not is_new(late.v4)
    wires.ip("-n", two.ns, "link", "set", "eth0", "up")
    advice.flows(web, late)
    assert [*remaining(one)] == ["late"]
    advice.flows(web, advice.reattach(late))
    wait_vacated([one, two])


@long
@pytest.mark.guest
def test_a_guest_keeps_its_address_when_it_migrates_and_moves_when_it_boots(operator, stack):
    one, two = operator.hosts(2)
    guest = Guest(operator.lab, stack).start(one, "blue")
    old = guest.v4
    move(one)
    web = operator.attach(two, "web")
    guest.migrate(two)
    guest.stop(one)
    guest.restore(one)
    assert guest.v4 == old
    wait_for("the guest answers", SETTLE_S, lambda: answers(web.ns, old, 8000))
    assert remaining(two)[guest.name]["kind"] == "guest"
    guest.stop(one)
    guest.start(one, "blue")
    assert is_new(guest.v4)
    wait_for("the guest answers", SETTLE_S, lambda: answers(web.ns, guest.v4, 8000))
    wait_vacated([one, two])


@long
def test_running_containers_reach_a_subnet_that_is_added_or_taken_back(operator):
    one, two = operator.hosts(2)
    advice.run(one, "for each in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 > $each; done")
    old = operator.attach(one, "old")
    move(one)
    new = operator.attach(two, "new")
    one.json("network", "update", "blue", "--add-subnet", OLD)
    one.json("network", "update", "blue", "--add-subnet", "10.3.0.0/24")
    for each in (new, operator.attach(two, "third", "--ip", "10.3.0.9")):
        advice.flows(old, each)


@long
def test_reroute_helps_a_container_whose_default_route_leads_elsewhere(operator):
    one, two = operator.hosts(2)
    tunnelled, plain = operator.attach(one, "tunnelled"), operator.attach(one, "plain")
    commands = ["link add tun9 up type veth peer tun8", "link set tun8 up", "route replace default dev tun9"]
    wires.batch(tunnelled.ns, commands)
    move(one)
    new = operator.attach(two, "new")
    advice.flows(plain, new)
    assert not answers(tunnelled.ns, new.v4, 8000)
    assert advice.run(one, "meshctl network reroute blue") == "updated tunnelled\n"
    advice.flows(tunnelled, new)


@long
def test_a_bridge_network_moves_and_survives_a_restart(operator):
    (host,) = operator.hosts(1, "-d", "bridge", "--subnet", OLD)
    web, db = operator.attach(host, "web"), operator.attach(host, "db")
    (old_vip,) = host.json("service", "create", "blue", "db", "--port", "8000")["ips"]
    move(host)
    new_vip = host.json("service", "move", "db")["ips"][0]
    db = advice.reattach(db)
    host.kill()
    host.start()
    for ip in (db.v4, old_vip, new_vip):
        wait_for(f"an answer from {ip}", SETTLE_S, lambda ip=ip: answers(web.ns, ip, 8000))
    advice.flows(advice.reattach(web), db)
    wait_vacated([host])


@long
def test_a_move_waits_for_the_upgrade_from_0_2_2314_and_survives_a_rollback(operator, stack):
    one, two = operator.hosts(2)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    one.json("service", "create", "blue", "web", "--port", "8000")

    def run_on_two(release):
        two.stop()
        two.start(release and stack.enter_context(released_package(operator.lab, release)))
        for host in (one, two):
            host.wait_in_sync()

    run_on_two("0.2.2314")
    assert "an earlier version of meshd runs on host2" in one.meshctl(*MOVE).stderr
    assert one.get("networks", "blue")["subnets"] == [OLD]
    run_on_two(None)
    move(one)
    vip = one.json("service", "move", "web")["ips"][0]
    web = advice.reattach(web)
    run_on_two(releases.PREVIOUS)
    for ip in (web.v4, vip):
        wait_for(f"an answer from {ip}", SETTLE_S, lambda ip=ip: answers(db.ns, ip, 8000))
    advice.flows(web, operator.attach(two, "late"))
