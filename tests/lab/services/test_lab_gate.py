"""A published port gets the verdict that the host's firewall gives a program of the host.

Each group of three ports has a program of the host, a container, and a service whose backend is on the other
host. The firewalls treat a group's ports alike, so the program shows what the right verdict is.
"""

import contextlib
import fcntl
import os
import re
import select
import socket
import struct
import threading
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab.labtools import Attached, released_package
from tests.support import manual
from tests.support.advice import NOTICED_S, ends, printed
from tests.support.lab_lanaddress import ADDRESSES, wait_for_holder
from tests.support.lab_services import br_netfilter_modes
from tests.support.published import LAN_V4, LAN_V6, V4, V6
from tests.support.safety import promise
from tests.support.scanner import Probe, Scanner
from tests.support.sockets import KINDS, Server, answers, ask, connect, entered, exchange, socket_in
from tests.support.uplinks import sh

pytestmark = pytest.mark.guest

AFTER_ROLLBACK = re.search("`(for f in .*?)`", manual.page("CHANGELOG.md"))[1]

ALLOWED, DENIED, UNLISTED, FOR_HOST2, BANNED = GROUPS = (8000, 8010, 8020, 8030, 8040)
ECHO = 8003  # an allowed port of the container, whose server names the client
OWNERS = ("program", "container", "service")
HOST2 = (wires.address(2), wires.address(2, 6))

NFTABLES = f"""
table inet office {{
    set banned4 {{ type ipv4_addr; elements = {{ {LAN_V4} }} }}
    set banned6 {{ type ipv6_addr; elements = {{ {LAN_V6} }} }}
    chain input {{
        type filter hook input priority filter; policy drop;
        ct state vmap {{ established : accept, related : accept, invalid : drop }}
        iif lo accept
        meta l4proto {{ icmp, icmpv6 }} accept
        th dport {{ 7947, 4789 }} accept
        th dport 8010-8012 reject
        iifname != blocked0 th dport {{ 8000-8003, 8010-8012, 8040-8042 }} accept
        ip saddr {HOST2[0]} th dport 8030-8032 accept
        ip6 saddr {HOST2[1]} th dport 8030-8032 accept
    }}
    chain vpn {{
        type route hook output priority mangle;
        oif lo meta mark set 0x6d6f6c65
    }}
    chain bans {{
        type filter hook input priority 300;
        ip saddr @banned4 th dport 8040-8042 drop
        ip6 saddr @banned6 th dport 8040-8042 drop
    }}
}}
"""
LOAD_NFTABLES = f"nft -f - <<EOF\n{NFTABLES}\nEOF"
LOAD_IPTABLES = f"""
load() {{
    $1 -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    $1 -A INPUT -i lo -j ACCEPT
    $1 -A INPUT -p $2 -j ACCEPT
    for protocol in tcp udp; do
        $1 -A INPUT -p $protocol --dport 8010:8012 -j REJECT
        $1 -A INPUT -p $protocol -s $3 --dport 8040:8042 -j DROP
        $1 -A INPUT -p $protocol -m multiport --dports 7947,4789,8000:8003,8040:8042 -j ACCEPT
        $1 -A INPUT -p $protocol -s $4 --dport 8030:8032 -j ACCEPT
    done
    $1 -P INPUT DROP
}}
load iptables-KIND icmp {LAN_V4} {HOST2[0]}
load ip6tables-KIND icmpv6 {LAN_V6} {HOST2[1]}
"""
FIREWALLS = {
    "nftables": LOAD_NFTABLES,
    "iptables-nft": LOAD_IPTABLES.replace("KIND", "nft"),
    "iptables-legacy": LOAD_IPTABLES.replace("KIND", "legacy"),
}


class Site(NamedTuple):
    lab: Lab
    host: Host
    scanner: Scanner
    web: Attached


def publish(ports, target=80):
    return [f"--publish={port}:{target}/{protocol}" for port in ports for protocol in KINDS]


def attach(lab, host, name, *flags):
    ns = lab.container(name)
    return Attached(host, ns, host.json("attach", "blue", "--netns", ns, "--name", name, *flags))


@pytest.fixture
def lab(tmp_path, stack):
    lab = Lab.up(2, tmp_path / "lab")
    stack.callback(lab.down)
    lab.hosts[0].json("network", "create", "blue", "--ipv6")
    lab.hosts[1].wait_network("blue")
    return lab


@pytest.fixture
def site(lab, stack):
    one, two = lab.hosts
    scanner = Scanner(stack)
    web = attach(lab, one, "web", *publish(each + 1 for each in GROUPS), *publish([ECHO], 8000))
    far = attach(lab, two, "far")
    one.json(
        "service",
        "create",
        "blue",
        "far",
        "--port=80",
        "--port=80/udp",
        *publish(each + 2 for each in GROUPS),
    )
    for each in (web, far):
        scanner.serve(each.ns, each.ips, 80)
    for port in GROUPS:
        scanner.serve(one.ns, (V4, V6), port)
    stack.enter_context(closing(Server(web.ns, "web")))
    site = Site(lab, one, scanner, web)
    wait_for("all ports to answer", SETTLE_S, lambda: open_ports(site, lab.lan, GROUPS) == probes(GROUPS))
    return site


def probes(groups, ips=(V4, V6)):
    return {
        Probe(owner, ip, group + offset, protocol)
        for group in groups
        for offset, owner in enumerate(OWNERS)
        for ip in ips
        for protocol in KINDS
    }


def open_ports(site, ns, awaited, ips=(V4, V6)):
    """Scan all groups. A port counts as open if it answers, or if its server gets a datagram."""
    answered, arrived = site.scanner.scan(ns, probes(GROUPS, ips), probes(awaited, ips))
    return answered | arrived


def check_verdicts(site):
    for ns, allowed in ((site.lab.lan, [ALLOWED]), (site.lab.hosts[1].ns, [ALLOWED, FOR_HOST2, BANNED])):
        found = open_ports(site, ns, allowed)
        with promise("the host's firewall closes published ports"):
            assert not found - probes(allowed)
        assert found == probes(allowed)


def gate_objects(host):
    tables = [line for line in host.run("nft", "list", "tables").stdout.splitlines() if "meshd_gate" in line]
    return tables + host.run("tc", "filter", "show", "dev", "lo", "egress").stdout.splitlines()


def load_firewall(host, script=LOAD_NFTABLES):
    sh(host.ns, script)
    wait_for("the gate", NOTICED_S, lambda: "table ip meshd_gate" in gate_objects(host))
    host.wait_in_sync()


@contextlib.contextmanager
def never_arrives(client, ports, servers):
    """Send datagrams from new source ports all the time, and fail if a server gets one."""
    done = threading.Event()

    def send():
        with entered(client):
            while not done.wait(0.001):
                for ip, port in ((ip, port) for ip in (V4, V6) for port in ports):
                    with socket.socket(
                        socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM
                    ) as sock:
                        sock.sendto(b"%d" % port, (ip, port))

    with ExitStack() as stack:
        listeners = [stack.enter_context(socket_in(ns, "::", "udp")) for ns in servers]
        for each in listeners:
            each.bind(("::", 81))
            each.setblocking(False)
        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            done.set()
            sender.join()
        for each in listeners:
            with promise("a closed port is never open"), pytest.raises(BlockingIOError):
                print("a datagram arrived through port", each.recv(10))


def neighbour(lab, host, device, number, *, bridge=False):
    """Connect a new namespace to a new interface. Return the namespace, and the host's addresses there."""
    ns = lab.container(f"neighbour{number}")
    port = f"port{number}" if bridge else device
    wires.ip("-n", host.ns, "link", "add", port, "type", "veth", "peer", "eth0", "netns", ns)
    if bridge:
        wires.batch(host.ns, [f"link add {device} type bridge", f"link set {port} master {device} up"])
    for end, name, last in ((host.ns, device, 1), (ns, "eth0", 2)):
        wires.batch(end, [
            f"address add 10.99.{number}.{last}/24 dev {name}",
            f"address add fd99:{number}::{last}/64 dev {name} nodad",
            f"link set {name} up",
        ])  # fmt: skip
    return ns, (f"10.99.{number}.1", f"fd99:{number}::1")


def check_published_verdicts(site, ns, ips, allowed):
    def published(found):
        return {each for each in found if each.target != "program"}

    wanted = published(probes(allowed, ips))
    answered, arrived = site.scanner.scan(ns, published(probes(GROUPS, ips)), wanted)
    with promise("the host's firewall closes published ports"):
        assert not (answered | arrived) - wanted
    assert answered == wanted


@pytest.mark.parametrize(
    "firewall", ["nftables", *(pytest.param(each, marks=pytest.mark.long) for each in [*FIREWALLS][1:])]
)
def test_published_ports_get_the_verdict_of_the_hosts_programs(site, firewall):
    host, other = site.lab.hosts
    assert not gate_objects(host), "a host without a firewall pays nothing"
    load_firewall(host, FIREWALLS[firewall])
    check_verdicts(site)
    assert not gate_objects(other)
    host.kill()
    if firewall == "nftables":  # a saved ruleset works too
        sh(host.ns, 'saved=$(nft list ruleset); printf "flush ruleset\\n%s\\n" "$saved" | nft -f -')
    check_verdicts(site)
    for ip, client in ((V4, LAN_V4), (V6, LAN_V6)):
        assert [ask(site.lab.lan, ip, ECHO, each) for each in KINDS] == [("web", client)] * 2
        assert ask(site.lab.lan, ip, DENIED + 1) == "ConnectionRefusedError"


@pytest.mark.long
def test_no_datagram_passes_a_closed_port_while_it_is_published_reloaded_or_removed(lab):
    host = lab.hosts[0]
    sh(host.ns, LOAD_NFTABLES)
    far = attach(lab, lab.hosts[1], "far")
    web = lab.container("web")

    def start_web():
        host.json("attach", "blue", "--netns", web, "--name", "web", f"--publish={UNLISTED}:81/udp")

    def create_service():
        host.json("service", "create", "blue", "far", "--port=81/udp", f"--publish={UNLISTED + 1}:81/udp")

    def wait_until_gate_is_gone():
        wait_for("the gate's removal", NOTICED_S, lambda: not gate_objects(host))

    with never_arrives(lab.lan, (UNLISTED, UNLISTED + 1), (web, far.ns)):
        start_web()  # as the host's first port, and then its last
        host.json("detach", "blue", "--netns", web)
        wait_until_gate_is_gone()
        create_service()
        host.wait_in_sync()
        host.json("service", "rm", "far")
        wait_until_gate_is_gone()
        start_web()
        create_service()
        for change in (
            f"flush ruleset\n{NFTABLES}",
            "delete table ip meshd_gate; delete table ip6 meshd_gate",
        ):
            for is_down in (False, True):
                if is_down:
                    host.kill()
                sh(host.ns, f"nft -f - <<EOF\n{change}\nEOF")
                if is_down:
                    host.start()
                host.wait_in_sync()
    with closing(Server(web, "web", 81)):
        sh(host.ns, f"nft insert rule inet office input udp dport {UNLISTED} accept")
        assert ask(lab.lan, V4, UNLISTED, "udp") == ("web", LAN_V4)


@pytest.mark.long
def test_firewall_that_starts_after_meshd_closes_the_ports_at_once(site):
    host = site.host
    load_firewall(host)
    host.stop()
    sh(host.ns, "nft flush ruleset; tc qdisc delete dev lo clsact")  # as a reboot does
    host.start()
    host.wait_in_sync()
    wait_for(
        "all ports to answer", SETTLE_S, lambda: open_ports(site, site.lab.lan, GROUPS) == probes(GROUPS)
    )
    host.kill()
    sh(host.ns, FIREWALLS["iptables-legacy"])
    check_verdicts(site)


@pytest.mark.long
def test_new_interfaces_are_closed_until_the_daemon_serves_them(site):
    lab, host = site.lab, site.host
    load_firewall(host)
    host.kill()
    sides = [neighbour(lab, host, "lan1", 1), neighbour(lab, host, "lanbridge", 2, bridge=True)]
    for ns, ips in sides:
        check_published_verdicts(site, ns, ips, [])
    host.start()
    sides.append(neighbour(lab, host, "modem0", 3))  # its name starts like those of meshd's bridges
    blocked = neighbour(lab, host, "blocked0", 4)
    wait_for(
        "the new interfaces",
        SETTLE_S,
        lambda: "blocked0" in host.run("nft", "list", "table", "ip6", "meshd_gate").stdout,
    )
    sh(host.ns, "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter")
    for _ in br_netfilter_modes(lab):
        for ns, ips in sides:
            check_published_verdicts(site, ns, ips, [ALLOWED, BANNED])
        check_published_verdicts(site, *blocked, [])


@pytest.mark.long
def test_client_behind_a_tun_device_is_judged(site, stack):
    def open_tun(ns, own, other):
        with entered(ns):
            descriptor = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, descriptor)
        fcntl.ioctl(descriptor, 0x400454CA, struct.pack("16sH", b"vpn0", 0x1001))  # TUNSETIFF, no header
        wires.batch(ns, [f"address add 10.99.9.{own} peer 10.99.9.{other} dev vpn0", "link set vpn0 up"])
        return descriptor

    def carry():
        while not done.is_set():
            for each in select.select([*ends], [], [], 0.1)[0]:
                with contextlib.suppress(OSError):
                    os.write(ends[each], os.read(each, 2000))

    load_firewall(site.host)
    client = site.lab.container("laptop")
    near, far = open_tun(site.host.ns, 1, 2), open_tun(client, 2, 1)
    ends = {near: far, far: near}
    done = threading.Event()
    carrier = threading.Thread(target=carry)
    carrier.start()
    stack.callback(carrier.join)
    stack.callback(done.set)
    wait_for("the VPN's interface", SETTLE_S, lambda: answers(client, "10.99.9.1", ECHO))
    check_published_verdicts(site, client, ["10.99.9.1"], [ALLOWED, BANNED])


@pytest.mark.long
def test_lan_address_is_judged_on_its_holder(site):
    for host in site.lab.hosts:
        load_firewall(host)
    site.host.json("service", "update", "far", *(f"--lan-address={ip}" for ip in ADDRESSES))
    wait_for_holder(site.lab.hosts, "far")
    wanted = {each for each in probes([ALLOWED], ADDRESSES) if each.target == "service"}
    tried = {each for each in probes(GROUPS, ADDRESSES) if each.target == "service"}
    assert site.scanner.scan(site.lab.lan, tried, wanted)[0] == wanted


@pytest.mark.long
def test_first_datagrams_of_a_flow_arrive_whatever_their_size(site):
    load_firewall(site.host)
    ask(site.lab.lan, V6, ECHO, "udp", size=5000)  # an IPv6 sender must first learn the overlay's MTU
    for ip, client in ((V4, LAN_V4), (V6, LAN_V6)):
        assert ask(site.lab.lan, ip, ECHO, "udp", size=5000) == ("web", client)
    # These fit the LAN but not the overlay, and have no DF flag. All leave at once, as one GSO packet.
    with connect(site.lab.lan, V4, ECHO, "udp") as sender:
        sender.setsockopt(socket.IPPROTO_IP, 10, 0)  # IP_MTU_DISCOVER: IP_PMTUDISC_DONT
        sh(site.lab.lan, f"ethtool -K {wires.LAN_BRIDGE} tx-udp-segmentation off")
        sender.sendmsg([bytes(5 * 1470)], [(socket.IPPROTO_UDP, 103, struct.pack("H", 1470))])  # UDP_SEGMENT
        assert [len(sender.recv(2000)) for _ in range(5)] == [1470] * 5


@pytest.mark.long
def test_forward_rules_still_see_the_interface_and_other_programs_ports_are_not_judged(site, stack):
    lab, host = site.lab, site.host
    load_firewall(host)
    inside, (private, _) = neighbour(lab, host, "docker0", 1, bridge=True)
    wires.ip("-n", inside, "route", "add", "default", "via", private)
    stack.enter_context(closing(Server(inside, "other")))
    attach(lab, host, "api", f"--publish={private}:9000:80")
    sh(host.ns, f"""
        echo 1 >/proc/sys/net/ipv4/ip_forward
        iptables-nft -t nat -A PREROUTING -d {V4} -p tcp --dport 9000 -j DNAT --to 10.99.1.2:8000
        iptables-nft -t nat -A PREROUTING -p tcp --dport {UNLISTED + 1} -j DNAT --to 10.99.1.2:8000
        iptables-nft -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT
        iptables-nft -A FORWARD -i eth0 -p udp --dport 8000 -j REJECT
    """)  # fmt: skip
    wait_for("the other program's port", SETTLE_S, lambda: answers(lab.lan, V4, 9000))
    assert not answers(lab.lan, V4, UNLISTED + 1), "meshd's rule for the same port still comes first"
    assert [ask(lab.lan, V4, ECHO, each) for each in KINDS] == [("web", LAN_V4), "ConnectionRefusedError"]


@pytest.mark.long
@pytest.mark.remedy("port-blocked")
def test_status_says_why_all_ports_are_closed_if_lo_cannot_take_the_filters(site):
    host = site.host
    sh(host.ns, "tc qdisc add dev lo ingress")
    load_firewall(host)
    check_published_verdicts(site, site.lab.lan, (V4, V6), [])
    sh(host.ns, printed(host, "all published ports are closed.*run: (.*)"))
    ends(host)
    check_verdicts(site)


@pytest.mark.long
@pytest.mark.remedy("port-blocked")
def test_status_names_an_output_chain_that_drops_the_admitted_packets(site):
    host = site.host
    load_firewall(host)
    chain = "type filter hook output priority 0; policy drop; ct state new,established,related accept"
    sh(host.ns, f"nft 'table inet out {{ chain tracked {{ {chain}; meta l4proto icmpv6 accept; }}; }}'")
    check_published_verdicts(site, site.lab.lan, (V4, V6), [])
    sh(host.ns, printed(host, "the packets on lo that admit clients.*run: (.*)"))
    ends(host)
    check_verdicts(site)


@pytest.mark.long
def test_upgrade_closes_the_ports_but_no_connection_and_the_rollback_step_removes_the_gate(site, stack):
    lab, host = site.lab, site.host
    previous = stack.enter_context(released_package(lab, "0.2.2587"))

    def restart(package):
        host.stop()
        host.start(package)
        host.wait_in_sync()

    restart(previous)
    sh(host.ns, f"{LOAD_NFTABLES}\nnft insert rule inet office input tcp dport {ECHO} reject")
    with connect(lab.lan, V4, ECHO) as connection:
        restart(None)
        check_verdicts(site)
        assert ask(lab.lan, V4, ECHO) == "ConnectionRefusedError"
        assert exchange(connection) == ("web", LAN_V4)
        restart(previous)
        check_verdicts(site)
        sh(host.ns, AFTER_ROLLBACK)
        assert not gate_objects(host)
        check_published_verdicts(site, lab.lan, (V4, V6), GROUPS)
        assert exchange(connection) == ("web", LAN_V4)
