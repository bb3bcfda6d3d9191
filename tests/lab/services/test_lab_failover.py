"""Connections to a service when a backend, its host or the path to it is lost."""

import json
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_SERVERS
from tests.lab import wireguard
from tests.lab.advice.site import advised
from tests.support.lab_services import PUBLISHED, site_in
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange, socket_in

pytestmark = pytest.mark.long

NOTICED_S = 90.0
DUAL = ("--subnet", "10.78.0.0/24", "--subnet", "fd78::/64")


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made


@pytest.fixture(scope="module")
def tunnels(lab3):
    with wireguard.on_hosts(*lab3.hosts):
        yield


def wait_state(host, backend, state):
    def has_it():
        backends = host.get("services", "web")["backends"]
        return {each["endpoint"]: each["state"] for each in backends}.get(backend.name) == state

    wait_for(f"{backend.name} to be {state} on {host.name}", NOTICED_S, has_it)
    host.wait_in_sync()


def connect_to(stack, backend, way, protocol="tcp"):
    """Open a connection to the service that leads to this backend."""
    for _ in range(100):
        connection = stack.enter_context(connect(*way, protocol))
        if exchange(connection)[0] == backend.name:
            return connection
    pytest.fail(f"no connection went to {backend.name}")


def assert_reset(connections):
    for each in connections:
        each.settimeout(NOTICED_S)
        with pytest.raises(ConnectionResetError):
            exchange(each)


def answering(way):
    return {result if isinstance(result, str) else result[0] for result in (ask(*way) for _ in range(30))}


@contextmanager
def unplugged(lab, host):
    wires.batch(lab.lan, [f"link set p{host.number} nomaster"])
    try:
        yield
    finally:
        wires.batch(lab.lan, [f"link set p{host.number} master {wires.LAN_BRIDGE}"])
        for each in lab.hosts:
            each.wait_alive(3)


@contextmanager
def vxlan_dropped(host):
    rules = "table inet fw { chain input { type filter hook input priority 0; udp dport 4789 drop; }; }"
    host.run("nft", rules)
    try:
        yield
    finally:
        host.run("nft", "delete table inet fw")


@pytest.mark.parametrize("kind", ["published", "isolated", "internal"])
def test_connections_leave_a_dead_host(lab3, site, new_network, attach, kind):
    one, two, three = lab3.hosts
    network = new_network(*DUAL, *["--internal"] * (kind == "internal"))
    stays, lost = site.backend(two, network), site.backend(three, network)
    caller = attach(one, network, "--label", "app=caller")
    service = site.create(network, published=PUBLISHED if kind == "published" else ())
    ways = [(caller.ns, ip, 80) for ip in service["ips"]]
    if kind == "published":
        ways += [(lab3.lan, wires.address(one.number, version), 8080) for version in (4, 6)]
        ways.append((one.ns, "127.0.0.1", 8080))
    if kind == "isolated":  # the other backend then drops the segments of a connection that it does not know
        one.json("policy", "allow", network, "--from", "app=caller", "--to", "app=web", "--port", "8000")
        one.json("policy", "isolate", network, "--select", "app=web")
        site.spread(service)
    with ExitStack() as stack:
        kept, cut = ([connect_to(stack, each, way) for way in ways] for each in (stays, lost))
        with unplugged(lab3, three):
            stuck = [("", port) for port in range(700, 716)]
            stuck = [at for at in stuck if ask(*ways[0], source=at, seconds=0.05) == "TimeoutError"]
            wait_state(one, lost, "failed")
            assert [answering(way) for way in ways] == [{stays.name}] * len(ways)
            assert [ask(*ways[0], source=at)[0] for at in stuck[:1]] == [stays.name] * len(stuck[:1])
            assert_reset(cut)
            assert {exchange(each)[0] for each in kept} == {stays.name}
        wait_state(one, lost, "ready")
        assert answering(ways[0]) == {stays.name, lost.name}


@pytest.mark.parametrize(
    "flags", [DUAL[:2], DUAL[2:], ("--opt", "encrypted")], ids=["ipv4", "ipv6", "encrypted"]
)
def test_connections_outlive_the_daemon_of_their_backends_host(
    lab3, site, new_network, attach, flags, request
):
    """The second backend's interface is down, so its reset shows that the probes have had their time."""
    one, two, three = lab3.hosts
    if "encrypted" in flags:
        request.getfixturevalue("tunnels")
    network = new_network(*flags)
    _, alive, dead = (site.backend(host, network) for host in (two, three, three))
    caller, service = attach(one, network), site.create(network)
    way = (caller.ns, service["ips"][0], 80)
    with ExitStack() as stack:
        kept = [connect_to(stack, alive, way, protocol) for protocol in ("tcp", "udp")]
        cut = connect_to(stack, dead, way)
        three.kill()
        try:
            wires.batch(dead.ns, ["link set eth0 down"])
            assert_reset([cut])
            assert [exchange(each)[0] for each in kept] == [alive.name] * 2
        finally:
            three.start()
    for host in lab3.hosts:
        host.wait_alive(3)


def test_a_host_that_only_forwards_a_published_port_keeps_connections_to_a_host_without_a_daemon(
    lab3, site, overlay
):
    one, two, three = lab3.hosts
    _, alive, dead = (site.backend(host, overlay) for host in (two, three, three))
    site.create(overlay, published=PUBLISHED)
    with ExitStack() as stack:
        way = (lab3.lan, wires.address(one.number), 8080)
        kept, cut = (connect_to(stack, each, way) for each in (alive, dead))
        three.kill()
        try:
            wires.batch(dead.ns, ["link set eth0 down"])
            assert_reset([cut])
            assert exchange(kept)[0] == alive.name
        finally:
            three.start()
    for host in lab3.hosts:
        host.wait_alive(3)


def test_a_backend_behind_a_broken_path_is_out_until_the_path_works(lab3, site, overlay, attach):
    one, two, three = lab3.hosts
    stays, lost = site.backend(two, overlay), site.backend(three, overlay)
    caller, service = attach(one, overlay), site.create(overlay, published=PUBLISHED)
    ways = [(caller.ns, service["ips"][0], 80), (lab3.lan, wires.address(one.number), 8080)]
    with ExitStack() as stack:
        cut = [connect_to(stack, lost, way) for way in ways]
        with vxlan_dropped(three):
            wait_state(one, lost, "unreachable")
            assert [answering(way) for way in ways] == [{stays.name}] * 2
            assert_reset(cut)
            assert "is unreachable" in one.meshctl("trace", caller.name, "web").stdout
    wait_state(one, lost, "ready")
    assert answering(ways[0]) == {stays.name, lost.name}


def test_a_backend_is_out_while_its_interface_is_down_or_gone(lab3, site, overlay, attach):
    one, two, _ = lab3.hosts
    stays, lost = site.backend(one, overlay), attach(two, overlay, "--label", "app=web")
    caller, service = attach(one, overlay), site.create(overlay)
    way = (caller.ns, service["ips"][0], 80)
    with ExitStack() as stack:
        stack.enter_context(closing(Server(lost.ns, lost.name)))
        for fault in ("link set eth0 down", "link del eth0"):
            wires.batch(lost.ns, ["link set eth0 up"])
            wait_state(one, lost, "ready")
            wait_for("its answer", NOTICED_S, lambda: ask(*way, seconds=SILENCE_S)[0] == lost.name)
            cut = connect_to(stack, lost, way)
            wires.batch(lost.ns, [fault])
            wait_state(one, lost, "unhealthy")
            assert answering(way) == {stays.name}
            assert_reset([cut])
    two.json("detach", overlay, "--netns", lost.path)


def test_ipv6_goes_only_to_backends_that_listen_on_it(lab3, site, new_network, attach):
    one, two, _ = lab3.hosts
    network = new_network(*DUAL)
    narrow, caller = attach(two, network, "--label", "app=web"), attach(one, network)
    with socket_in(narrow.ns, narrow.v4) as listener:
        listener.bind(("", 8000))
        listener.listen(1024)
        v4, v6 = site.create(network, check="tcp")["ips"]
        wait_state(one, narrow, "ready")
        connect(caller.ns, v4, 80).close()
        found = json.loads(one.meshctl("-o", "json", "trace", caller.name, v6).stdout)
        assert "passes the health check over IPv6" in found["verdict"]
        advised(found, "make the backends listen on")
        wide = site.backend(one, network)
        wait_state(one, wide, "ready")
        assert answering((caller.ns, v6, 80)) == {wide.name}


@pytest.mark.parametrize("flags", [(), ("--encrypted",)], ids=["plain", "encrypted"])
@pytest.mark.usefixtures("tunnels")
def test_a_host_keeps_its_backends_when_its_daemon_stops_and_loses_them_when_it_goes_off(
    lab3, site, new_network, attach, flags
):
    one, two, three = lab3.hosts
    network = new_network(*flags)
    stays, lost = (site.backend(host, network, "--alias", "replica") for host in (two, three))
    caller, service = attach(one, network), site.create(network, published=PUBLISHED)
    ways = [(caller.ns, service["ips"][0], 80), (lab3.lan, one.address, 8080)]

    def resolved(name):
        dig = ("dig", "+short", f"@{NAME_SERVERS[0]}", name)
        return {*one.run("ip", "netns", "exec", caller.ns, *dig).stdout.split()}

    with ExitStack() as stack:
        cut, moved = ([connect_to(stack, lost, way, each) for way in ways] for each in ("tcp", "udp"))
        three.stop()
        time.sleep(6)  # longer than it takes to find a silent machine or backend
        assert [answering(way) for way in ways] == [{stays.name, lost.name}] * 2
        assert {exchange(each)[0] for each in cut + moved} == {lost.name}
        assert resolved("replica") == resolved("all.web") == {stays.v4, lost.v4}
        with unplugged(lab3, three), ExitStack() as off:
            off.callback(three.start)
            wait_for("DNS", NOTICED_S, lambda: resolved("replica") == resolved("all.web") == {stays.v4})
            assert {each["state"] for each in one.get("members")} == {"alive"}
            assert_reset(cut)
            assert [answering(way) for way in ways] == [{stays.name}] * 2
            assert {exchange(each)[0] for each in moved} == {stays.name}
    wait_state(one, lost, "ready")
