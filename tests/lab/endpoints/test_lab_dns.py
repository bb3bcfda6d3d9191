"""Containers find each other by name, and the site's resolvers answer all else, whatever becomes of the daemon."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import Manager
from meshctl.lab.host import Host, wait_for
from meshctl.namespaces.netns import call_in_namespace
from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.model import Address
from meshd.system.agent.sockets import bind
from tests.lab.labtools import Attach, Attached, NewNetwork
from tests.support.safety import promise

SITE = "192.0.2.3"
"""The third host's address, where the test plays the site's resolver."""

LISTENER = """
import socket, time
with socket.create_server(("::", 7954), family=socket.AF_INET6, dualstack_ipv6=True):
    print("ready", flush=True)
    time.sleep(600)
"""
CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 7954), timeout=1)
    print("connected")
except OSError as error:
    print(error)
"""

RESOLVER = """
import socket, dns.message, dns.rrset
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("192.0.2.3", 53))
print("ready", flush=True)
while True:
    packet, source = sock.recvfrom(4096)
    reply = dns.message.make_response(dns.message.from_wire(packet))
    reply.answer.append(dns.rrset.from_text(reply.question[0].name, 0, "IN", "A", "203.0.113.80"))
    sock.sendto(reply.to_wire(), source)
"""


def ask(asker: Attached, name: str, kind: str = "A", server: str = SITE, seconds: float = 5) -> list[str]:
    """Ask from a container; the addresses answered, or why there are none. [] where nobody answers."""

    def query() -> list[str]:
        try:
            reply = dns.query.udp(dns.message.make_query(name, kind), server, timeout=seconds)
        except (OSError, dns.exception.DNSException):
            return []
        addresses = sorted(each.to_text() for found in reply.answer for each in found)
        return addresses or [dns.rcode.to_text(reply.rcode())]

    with open(asker.path) as namespace:
        return call_in_namespace(namespace.fileno(), asker.path, query)


@pytest.fixture(scope="module")
def site(lab3: Lab) -> Iterator[Host]:
    """A site with a resolver that knows every name."""
    *hosts, third = lab3.hosts
    with subprocess.Popen(third.argv(sys.executable, "-c", RESOLVER), stdout=subprocess.PIPE) as resolver:
        assert resolver.stdout is not None
        assert resolver.stdout.readline() == b"ready\n"
        for host in lab3.hosts:
            assert host.run("sh", "-c", f"echo nameserver {SITE} >/etc/resolv.conf").returncode == 0
        for host in hosts:
            wait_for("queries are led to the daemon", 30, lambda host=host: SITE in rules(host))
        yield third
        resolver.kill()


def rules(host: Host) -> str:
    return host.run("nft", "list", "table", "inet", "meshd_names").stdout


def test_containers_find_each_other_by_name_and_the_site_answers_all_else(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    one, two, _ = lab3.hosts
    blue, red = new_network("--ipv6"), new_network()
    web = attach(one, blue, "--name", "web", "--alias", "www")
    db = attach(two, blue, "--name", "db", "--alias", "www")
    other = attach(two, red, "--name", "other")
    for host in (one, two):
        host.wait_rows(web.mac, db.mac)
    assert ask(web, "db") == ask(web, f"DB.{blue}") == ask(web, f"db.{blue}.mesh.internal") == [db.v4]
    assert ask(web, "db", "AAAA") == [db.v6]
    assert ask(db, "www") == sorted([web.v4, db.v4])
    assert ask(other, "db.mesh.internal") == ["NXDOMAIN"]
    assert ask(other, "other", "AAAA") == ["NOERROR"]
    assert ask(web, "www.example.org") == ask(other, "db") == ["203.0.113.80"]
    for server in NAME_SERVERS:
        assert ask(web, "db", server=server) == [db.v4], (
            "containers may be told of the daemon's own addresses"
        )


@pytest.mark.long
@pytest.mark.parametrize("driver", ["overlay", "bridge"])
def test_an_internal_network_has_names_and_no_other_way_to_its_host_or_out(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach, driver: str
) -> None:
    one, two, _ = lab3.hosts
    network = new_network("-d", driver, "--internal", "--ipv6")
    web = attach(one, network, "--name", "web")
    db = attach(two if driver == "overlay" else one, network, "--name", "db")
    one.wait_rows(db.mac)
    for server in NAME_SERVERS:
        assert ask(web, "db", server=server) == [db.v4]
        assert ask(web, "db", "AAAA", server=server) == [db.v6]
        outside = ask(web, "www.example.org", server=server)
        with promise("an internal network has no way out"):
            assert "203.0.113.80" not in outside, "a question would carry data out"
        assert outside == ["NXDOMAIN"]
    with promise("an internal network has no way out"):
        assert ask(web, "db") == [], "the site's resolver is not reached"

    assert all(is_closed(one, web, server) for server in NAME_SERVERS)
    for family in ("-4", "-6"):
        assert one.run("ip", family, "rule", "del", "priority", "53").returncode == 0
        assert one.run("ip", family, "route", "flush", "table", str(NAME_TABLE)).returncode == 0
    for server in NAME_SERVERS:
        wait_for(
            "the way back is repaired", 30, lambda server=server: ask(web, "db", server=server) == [db.v4]
        )


@pytest.mark.long
@pytest.mark.parametrize(
    "flags", [("--internal",), ("--subnet", "fd5a::/64"), ("--subnet", "fd5b::/64", "--internal")]
)
def test_a_command_asks_a_server_that_it_reaches(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach, flags: tuple[str, ...]
) -> None:
    one, two, _ = lab3.hosts
    network = new_network(*flags)
    db = attach(two, network, "--name", "db")
    wait_for("host1 knows db", 25, lambda: one.get("endpoints", network=network) != [])
    found = one.meshctl("run", network, "--", "getent", "ahosts", "db")
    assert found.stdout.split()[:1] == db.ips[:1], found


UFW = """
table ip filter { chain INPUT { type filter hook input priority filter; policy drop; iifname lo accept; ct state established accept; udp dport { 4789, 7947 } accept; tcp dport 7947 accept; }; }
"""


@pytest.mark.long
def test_a_firewall_that_drops_what_comes_in_takes_queries_and_nothing_else_at_that_address(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    one = lab3.hosts[0]
    web = attach(one, new_network(), "--name", "web")
    assert one.run("nft", UFW).returncode == 0
    try:
        wait_for("queries are taken", 30, lambda: ask(web, "web") == [web.v4])
        assert is_closed(one, web, NAME_SERVERS[0])
    finally:
        one.run("nft", "delete", "table", "ip", "filter")


def is_closed(host: Host, container: Attached, address: str) -> bool:
    """Tell whether a container does not reach another server of its host's that the host itself does."""
    with subprocess.Popen(host.argv(sys.executable, "-c", LISTENER), stdout=subprocess.PIPE) as listener:
        try:
            assert listener.stdout is not None
            assert listener.stdout.readline() == b"ready\n"
            connect = [sys.executable, "-c", CONNECT, address]
            assert host.run(*connect).stdout == "connected\n"
            inside = ["ip", "netns", "exec", container.ns, *connect]
            said = subprocess.run(inside, capture_output=True, check=False).stdout
            with promise("only DNS is open at meshd's name server address"):
                assert said != b"connected\n"
            return said == b"timed out\n"
        finally:
            listener.kill()


@pytest.mark.long
def test_a_name_given_by_hand_is_found_from_every_host(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    one, two, _ = lab3.hosts
    web = attach(two, new_network(), "--name", "web")
    one.json("dns", "add", "printer.lan", "192.0.2.99")
    wait_for("the other host knows it", 10, lambda: ask(web, "printer.lan") == ["192.0.2.99"])
    assert two.json("dns", "ls") == [{"name": "printer.lan", "addresses": ["192.0.2.99"]}]
    two.json("dns", "rm", "printer.lan")
    wait_for("and the first that it is gone", 10, lambda: one.json("dns", "ls") == [])


@pytest.mark.long
def test_where_the_daemon_stays_away_the_site_answers_all_but_cluster_names(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    one = lab3.hosts[0]
    web = attach(one, new_network(), "--name", "web")
    assert ask(web, "web") == [web.v4]
    one.kill()
    try:
        wait_for("the site's resolver is asked", 20, lambda: ask(web, "wiki") == ["203.0.113.80"])
        assert ask(web, "web", seconds=1) == []
    finally:
        one.start()
    wait_for("the daemon answers again", 20, lambda: ask(web, "web") == [web.v4])


def kept_socket(host: Host) -> socket.socket:
    """Listen as meshd-dns.socket does."""
    path = f"/proc/{host.keeper}/ns/net"
    with open(path) as namespace:
        return call_in_namespace(
            namespace.fileno(), path, lambda: bind(Address(NAME_SERVERS[0], NAME_PORT), socket.SOCK_DGRAM)
        )


@pytest.mark.long
def test_no_question_is_lost_while_the_daemon_is_stopped_or_killed_and_started(
    site: Host, lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    """systemd keeps the sockets, as the test does here."""
    one = lab3.hosts[0]
    web = attach(one, new_network(), "--name", "web")
    one.stop()
    with kept_socket(one) as kept:
        manager = Manager(sockets={"dns": kept})
        one.start(manager=manager)
        try:
            for end, racing in ((one.stop, 4), (one.kill, 0)):  # a killed daemon loses what it has received
                wait_for("queries are led to the daemon", 30, lambda: ask(web, "web") == [web.v4])
                with ThreadPoolExecutor(racing + 8) as pool:  # all are sent before the redirect can expire
                    asked = [pool.submit(ask, web, "web", seconds=30) for _ in range(racing)]
                    end()
                    asked += [pool.submit(ask, web, "web", seconds=30) for _ in range(8)]
                    one.begin(manager=manager)
                    assert [each.result() for each in asked] == [[web.v4]] * (racing + 8)
                one.wait_ready()
        finally:
            one.stop()
    one.start()
