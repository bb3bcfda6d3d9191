"""`meshctl network update --encrypted` on a network that carries traffic."""

import itertools
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from meshctl.lab.ping import Ping, ping
from meshd.config import VXLAN_PORT, WIREGUARD_PORT
from tests.lab import wireguard
from tests.lab.capture import Capture
from tests.lab.labtools import long_except, put_back, released_json, released_package
from tests.support import advice
from tests.support.acceleration import is_fast, skip_unless_supported, wait_fast
from tests.support.guests import Guest
from tests.support.lab_services import PROTOCOLS, br_netfilter_modes
from tests.support.safety import promise
from tests.support.sockets import answers, ask, connect, exchange, socket_in

long = pytest.mark.long
ENCRYPT = ("network", "update", "blue", "--encrypted")
PADDING = b"?" * 40  # a part of each large request
SIZES = (1400, 8000)  # one packet that exceeds the tunnel's room, and several
PING_EVERY_MS = 10


def start_pair(operator, hosts=2):
    """Start a cluster with WireGuard, and a container on each of its first two hosts."""
    made = operator.hosts(hosts)
    operator.stack.enter_context(wireguard.on_hosts(*made))
    web, db = operator.attach(made[0], "web"), operator.attach(made[1], "db")
    advice.flows(web, db)
    return web, db


def is_encrypted(host):
    return "encrypted" in host.get("networks", "blue")["options"]


def sends_clear_text(operator, source, target):
    with Capture(operator.lab.lan, "p1", "", operator.folder / "sample") as capture:
        assert ask(source.ns, target.v4, 8000, size=200)[0] == target.name
    return any(PADDING in frame for frame in capture.frames())


@contextmanager
def no_vxlan_on_the_lan(operator):
    what = f"udp dst port {VXLAN_PORT}"
    with Capture(operator.lab.lan, wires.LAN_BRIDGE, what, operator.folder / "vxlan") as capture:
        yield
    with promise("no clear-text packet is sent"):
        assert capture.frames() == []


@contextmanager
def firewall(host, rules):
    wires.nft(host.ns, f"table inet own {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}")
    yield
    wires.nft(host.ns, "delete table inet own")


def assert_refused(lab, reason):
    done = lab.hosts[0].meshctl(*ENCRYPT)
    assert done.returncode == 1
    assert re.search(reason, done.stderr, re.DOTALL), done.stderr
    assert "nothing was changed" in done.stderr
    for host in filter(lambda each: each.alive, lab.hosts):
        assert not is_encrypted(host)
        assert "tunneltest" not in host.run("nft", "list", "tables").stdout
        assert wireguard.device(host) not in host.run("ip", "link", "show", "up").stdout


@pytest.mark.guest
@pytest.mark.parametrize("underlay", long_except([4, 6], 4))
def test_update_keeps_connections_policy_and_large_datagrams(operator, stack, underlay):
    lab = operator.lab = Lab.up(3, operator.folder / "lab", underlay=underlay)
    stack.callback(lab.down)
    one, two, three = lab.hosts
    stack.enter_context(wireguard.on_hosts(*lab.hosts))
    one.json("network", "create", "blue", "--ipv6")
    for host in lab.hosts:
        host.wait_network("blue")
    web, db, other = map(operator.attach, (one, two, three), ("web", "db", "other"))
    guest = Guest(lab, stack).start(three, "blue")
    own = one.json("attach", "blue", "--host")
    ports = ("--port", "8000", "--port", "8000/udp", "--publish", "8080:8000", "--publish", "8080:8000/udp")
    service = one.json("service", "create", "blue", "other", *ports)
    one.json("policy", "allow", "blue", "--from", "web", "--to", "db")
    one.json("policy", "isolate", "blue", "--select", "db")
    calls = [
        *((web.ns, ip, 8000) for ip in (*db.ips, *guest.ips, *service["ips"])),
        *((one.ns, ip, 8000) for ip in other.ips),
        (guest.ns, web.v4, 8000),
        (lab.lan, wires.address(2), 8080),
    ]
    for call in calls:
        wait_for(f"an answer to {call}", 60, lambda call=call: answers(*call))
    held = [stack.enter_context(connect(*call)) for call in calls]
    before = [exchange(each, 100_000) for each in held]
    assert sends_clear_text(operator, web, db)
    pings = [Ping(web.ns, each.v4, every_ms=PING_EVERY_MS) for each in (db, guest)]
    pings.append(Ping(other.ns, own["ips"][0].partition("/")[0], every_ms=PING_EVERY_MS))

    done = two.meshctl(*ENCRYPT)

    assert (done.returncode, done.stderr) == (0, "")
    with no_vxlan_on_the_lan(operator):
        for _ in br_netfilter_modes(lab):
            for call, protocol, size in itertools.product(calls, PROTOCOLS, SIZES):
                assert isinstance(ask(*call, protocol, size=size), tuple), (call, protocol, size)
        assert [exchange(each, 100_000) for each in held] == before
    print("longest loss:", max(each.result().lost for each in pings) * PING_EVERY_MS, "ms")
    with promise("an isolated endpoint gets only what a rule allows"):
        assert ping(other.ns, db.v4).received == 0
    for host in lab.hosts:
        host.wait_in_sync()
        assert host.status()["health"] == []
    assert two.meshctl(*ENCRYPT).returncode == 0
    assert one.meshctl("network", "create", "blue", "--ipv6").returncode == 0


@long
def test_encrypted_network_stays_healthy_after_restarts_and_for_new_containers(operator):
    web, db = start_pair(operator, 3)
    one, two, three = operator.lab.hosts
    one.json(*ENCRYPT)
    one.stop()
    assert ask(web.ns, db.v4, 8000, "udp", size=8000)[0] == "db"
    one.start()
    assert ask(web.ns, db.v4, 8000, "udp", size=8000)[0] == "db"
    late = operator.attach(three, "late")
    advice.flows(late, db)
    for source, target in itertools.permutations((web, db, late), 2):
        assert ask(source.ns, target.v4, 8000, "udp", size=8000)[0] == target.name
    traced = one.meshctl("trace", "web", "db")
    assert traced.returncode == 0, traced.stdout
    assert "warn" not in traced.stdout
    for host in (one, two, three):
        assert advice.findings(host, "MTU|mtu|encrypt") == []
        assert host.status()["health"] == []


@long
def test_path_that_drops_fragments_is_reported_and_senders_adapt(operator, stack):
    web, db = start_pair(operator)
    held = stack.enter_context(connect(web.ns, db.v4, 8000))
    wires.nft(
        operator.lab.lan,
        "table bridge own { chain forward { type filter hook forward priority 0; ip frag-off & 0x3fff != 0 drop; }; }",
    )
    wires.set_sysctls(operator.lab.lan, {"bridge/bridge-nf-call-iptables": "0"})
    web.host.json(*ENCRYPT)
    assert exchange(held, 100_000)[0] == "db"
    wait_for("large datagrams", 60, lambda: ask(web.ns, db.v4, 8000, "udp", size=8000, seconds=1)[0] == "db")
    advice.printed(web.host, "network blue needs 1580")


@long
def test_update_ends_the_accelerated_clear_text(operator, stack):
    skip_unless_supported()
    web, db = start_pair(operator)
    wait_fast(*operator.lab.hosts)
    held = stack.enter_context(connect(web.ns, db.v4, 8000))
    wait_for("the fast path", SETTLE_S, lambda: is_fast(web.host, held))
    flood = Ping(web.ns, db.v4, every_ms=2)
    web.host.json(*ENCRYPT)
    with no_vxlan_on_the_lan(operator):
        assert exchange(held, 100_000)[0] == "db"
    assert flood.result().received


@long
def test_update_is_refused_until_every_host_is_ready(operator, stack):
    one, two, idle = operator.hosts(3)
    lab = operator.lab
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    stack.enter_context(wireguard.on_hosts(one))
    if not wireguard.in_kernel():
        assert_refused(lab, "host2 has no WireGuard.*hint: on host2, .*wireguard-go")
    stack.enter_context(wireguard.on_hosts(two))
    for host in (one, two):  # whichever of them begins the handshake
        with firewall(host, f"ct state established accept; udp dport {WIREGUARD_PORT} drop"):
            assert_refused(lab, f"{host.name} receives nothing .* UDP port 17947.*hint: open UDP port 17947")
    with firewall(two, 'iifname "mw*" drop'):
        assert_refused(
            lab, r"host2 receives nothing from host1 through WireGuard.*4789 on the interfaces mw\*"
        )
    with released_package(lab, "0.2.2314") as package:
        two.stop()
        assert_refused(lab, "host2 (uses it, but is not alive|does not answer)")
        two.start(package)
        one.wait_alive(3)
        assert_refused(lab, "host2: .*upgrade meshd there")
        assert sends_clear_text(operator, web, db)

        two.stop()
        two.start()
        idle.stop()
        idle.start(package)
        one.wait_alive(3)
        done = one.meshctl(*ENCRYPT)
        assert done.returncode == 0
        assert not sends_clear_text(operator, web, db)

        stack.enter_context(wireguard.on_hosts(idle))
        old = operator.attach(idle, "old")
        advice.flows(web, old)
        assert ask(web.ns, old.v4, 8000, size=100_000)[0] == "old"
        assert not sends_clear_text(operator, web, old)
        idle.stop()


@long
def test_neither_an_earlier_releases_edit_nor_a_backup_undoes_the_update(operator):
    web, db = start_pair(operator, 3)
    lab = operator.lab
    one, two, away = lab.hosts
    backup = operator.back_up(two)
    with released_package(lab, "0.2.2314") as package:
        away.stop()
        away.start(package)
        wires.ip("-n", lab.lan, "link", "set", "p3", "down")
        wait_for("host3's failure", 60, lambda: one.status()["cluster"]["failed"] == 1)
        one.json(*ENCRYPT)
        with no_vxlan_on_the_lan(operator):
            released_json(package, away, "network", "update", "blue", "--label", "team=shop")
            flood = Ping(db.ns, web.v4)
            two.stop()
            put_back(backup, two.dir / "state")
            two.start()
            wires.ip("-n", lab.lan, "link", "set", "p3", "up")
            wait_for("host3 learns it", 90, lambda: is_encrypted(away))
            assert flood.result().received
        assert is_encrypted(one)
        assert is_encrypted(two)
        away.stop()


@long
@pytest.mark.remedy("encryption-unconfirmed")
def test_unconfirmed_update_fails_until_it_is_repeated(operator, stack):
    web, db = start_pair(operator)
    one, two = operator.lab.hosts
    with socket_in(two.ns, "::", "udp") as rival:  # keeps host2 from creating its new VXLAN device
        rival.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        rival.bind(("::", VXLAN_PORT))
        for _ in range(2):
            done = one.meshctl(*ENCRYPT)
            assert done.returncode == 1
            assert "not all of its hosts have confirmed" in done.stderr
        command = advice.printed(one, "not all hosts have confirmed .*repeat: (.*)")
    two.wait_in_sync()
    advice.run(one, command)
    advice.flows(web, db)
    advice.ends(one)


@long
def test_daemon_that_is_killed_during_the_test_leaves_nothing_behind(operator):
    start_pair(operator)
    one, two = operator.lab.hosts

    def is_testing():
        return "tunneltest" in two.run("nft", "list", "tables").stdout

    with firewall(two, f"udp dport {WIREGUARD_PORT} drop"), ThreadPoolExecutor() as pool:
        update = pool.submit(one.meshctl, *ENCRYPT)
        wait_for("the test's table", SETTLE_S, is_testing)
        two.kill()
        assert "nothing was changed" in update.result().stderr
    two.start()
    wait_for("the table's end", advice.NOTICED_S, lambda: not is_testing())
    assert not is_encrypted(two)
