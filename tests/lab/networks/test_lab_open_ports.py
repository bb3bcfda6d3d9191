"""Scans a host and its endpoints from every position. Exactly the ports that the user has opened may answer.

host1 has a public uplink (the lab's LAN) and two private LANs. Every neighbour routes all addresses through it,
even 127.0.0.1, and so does every local endpoint.
"""

from contextlib import ExitStack
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.core.plan import names
from tests.lab import wireguard
from tests.lab.labtools import Attached
from tests.support.guests import Guest
from tests.support.lab_services import set_br_netfilter
from tests.support.laptop import laptop_on
from tests.support.safety import promise
from tests.support.scanner import Probe, Scanner
from tests.support.sockets import KINDS
from tests.support.uplinks import sh

pytestmark = pytest.mark.guest

PUBLIC = (wires.address(1), wires.address(1, 6))
PRIVATE = ("10.99.1.1", "fd99:1::1")
LOOPBACK = ("127.0.0.1",)

BLUE = "web vm far host1 host2"  # an overlay: a container and a guest on host1, one on host2, and both hosts
LOCAL = "web vm api tool"  # host1's endpoints that may call the outside
NEIGHBOURS = "office branch"  # on the private LAN, and routed to it from a second one
UPLINK = "stranger lan far host2"  # ``lan`` is a macvlan endpoint of host2
EVERYONE = f"host1 {LOCAL} {NEIGHBOURS} {UPLINK}"
WITHOUT_NAT = f"host1 {NEIGHBOURS} stranger lan host2"

# Who may reach each target: while the rules are loaded, and after a flush on host1.
ALLOWED = {
    "web": (BLUE, BLUE),
    "vm": (BLUE, BLUE),
    "far": (BLUE, BLUE),
    # Only nftables can keep a neighbour from one of the host's own addresses.
    "host1's overlay address": (BLUE, f"{BLUE} {NEIGHBOURS} stranger"),
    "host2's overlay address": (BLUE, BLUE),
    "api": ("api laptop host1", "api laptop"),  # on the overlay red, with a WireGuard client
    "tool": ("tool host1", "tool"),  # on a bridge network
    "vault": ("vault", "vault"),  # on an internal network
    "program on loopback": ("host1", "host1"),
    "program on the public address": (EVERYONE, f"{WITHOUT_NAT} far"),
    "container's port, public address": (EVERYONE, ""),
    "container's port, private address": (f"host1 {LOCAL} {NEIGHBOURS} stranger", ""),
    "container's private port": (f"host1 {LOCAL} {NEIGHBOURS}", ""),
    "container's private port, public address": ("", ""),
    "container's loopback port": ("host1", ""),
    "service's port, public address": (EVERYONE, ""),
    "service's port, private address": (f"host1 {LOCAL} {NEIGHBOURS} stranger", ""),
    "service's private port": (f"host1 {LOCAL} {NEIGHBOURS}", ""),
    "service's private port, public address": ("", ""),
    "service's loopback port": ("host1 host2", "host2"),  # each host calls its own
}

# host1's firewall drops by default. It opens meshd's ports, and the private ports to the office alone.
FIREWALL = """
table inet site {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iif lo accept
        iifname "mo*" accept
        meta l4proto { icmp, icmpv6 } accept
        th dport { 7947, 4789, 17947, 17950 } accept
        iifname lan1 th dport { 8002, 9002 } accept
    }
    chain forward { type filter hook forward priority 0; policy drop; }
}
"""
BEHIND_FIREWALL = {
    "program on the public address": f"host1 {LOCAL}",
    **{
        f"{owner} {port}": f"host1 {LOCAL} {'office' if port == 'private port' else ''}"
        for owner in ("container's", "service's")
        for port in ("port, public address", "port, private address", "private port")
    },
}


class Site(NamedTuple):
    lab: Lab
    scanner: Scanner
    positions: dict[str, str]  # the namespaces, by name
    probes: set[Probe]


def published(ips, port, bits=None):
    """Return the flags that publish port 80 on these addresses, or on their subnets, in both protocols."""
    places = [f"{ip}/{bits[':' in ip]}" if bits else ip for ip in ips]
    prefixes = [f"[{each}]:" if ":" in each else f"{each}:" for each in places] or [""]
    return [f"--publish={prefix}{port}:80/{protocol}" for prefix in prefixes for protocol in KINDS]


def private_lan(lab, host, number):
    ns = lab.container(f"private{number}")
    wires.ip("-n", host.ns, "link", "add", f"lan{number}", "type", "veth", "peer", "eth0", "netns", ns)
    for end, device, last in ((host.ns, f"lan{number}", 1), (ns, "eth0", 2)):
        wires.batch(end, [
            f"address add 10.99.{number}.{last}/24 dev {device}",
            f"address add fd99:{number}::{last}/64 dev {device} nodad",
            f"link set {device} up",
        ])  # fmt: skip
    route_through(ns, "eth0", (f"10.99.{number}.1", f"fd99:{number}::1"))
    return ns


def route_through(ns, device, gateways):
    """Send all packets for other subnets to these gateways, as a machine does that probes its neighbour."""
    sh(ns, "ip -4 address flush dev lo; echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet")
    wires.batch(ns, [f"route replace default via {ip} dev {device} onlink" for ip in gateways])


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scan")
    with ExitStack() as stack:
        lab = Lab.up(2, folder / "lab")
        stack.callback(lab.down)
        stack.enter_context(wireguard.on_hosts(*lab.hosts))
        yield build(lab, stack, stack.enter_context(laptop_on(lab.id, folder)))


def build(lab, stack, laptop):
    one, two = lab.hosts
    scanner = Scanner(stack)
    positions = {"host1": one.ns, "host2": two.ns, "laptop": laptop.ns}
    positions |= {"office": private_lan(lab, one, 1), "branch": private_lan(lab, one, 2)}
    targets = {}

    def serve(name, ns, ips, port=80):
        scanner.serve(ns, ips, port)
        targets[name] = (ips, port)

    def attach(name, host, network, *flags):
        positions[name] = ns = lab.container(name)
        return Attached(host, ns, host.json("attach", network, "--netns", ns, "--name", name, *flags))

    for network, *flags in (["blue"], ["red"], ["tools", "-d", "bridge"], ["inner", "--internal"]):
        one.json("network", "create", network, "--ipv6", *flags)
    subnets = ("--subnet=192.0.2.0/24", "--ip-range=192.0.2.128/26", f"--subnet={PUBLIC[1][:-1]}/64")
    one.json("network", "create", "yard", "-d", "macvlan", *subnets, f"--ip-range={PUBLIC[1][:-1]}100/120")
    two.wait_network("yard")
    ports = [*published((), 8001), *published(PRIVATE, 8002), *published(LOOPBACK, 8003)]
    for each in (
        attach("web", one, "blue"),
        attach("far", two, "blue"),
        attach("api", one, "red", *ports),
        attach("tool", one, "tools"),
        attach("vault", one, "inner"),
    ):
        serve(each.name, each.ns, each.ips)
        if each.host is one:
            route_through(each.ns, "eth0", names.NAME_SERVERS if each.name == "vault" else ())
    attach("lan", two, "yard")
    guest = Guest(lab, stack).start(one, "blue")
    positions["vm"] = guest.ns
    route_through(guest.ns, "eth0", ())
    wait_for(
        "the guest's addresses", SETTLE_S, lambda: "tentative" not in wires.ip("-n", guest.ns, "address")
    )
    serve("vm", guest.ns, guest.ips)
    for host in lab.hosts:
        own = Attached(host, host.ns, host.json("attach", "blue", "--host"))
        serve(f"{host.name}'s overlay address", host.ns, own.ips)
    serve("program on loopback", one.ns, LOOPBACK)
    serve("program on the public address", one.ns, PUBLIC)

    ports = [
        *published((), 9001),
        *published(("10.99.1.0", "fd99:1::"), 9002, (24, 64)),
        *published(LOOPBACK, 9003),
    ]
    one.json("service", "create", "blue", "web", "--port=80/tcp", "--port=80/udp", *ports)
    for owner, first in (("container's", 8000), ("service's", 9000)):
        targets[f"{owner} port, public address"] = (PUBLIC, first + 1)
        targets[f"{owner} port, private address"] = (PRIVATE, first + 1)
        targets[f"{owner} private port"] = (PRIVATE, first + 2)
        targets[f"{owner} private port, public address"] = (PUBLIC, first + 2)
        targets[f"{owner} loopback port"] = (LOOPBACK, first + 3)
    laptop.up(one.meshctl("client", "add", "red", "laptop").stdout)
    laptop.reaches(*targets["api"][0])

    positions["stranger"] = lab.lan
    route_through(lab.lan, wires.LAN_BRIDGE, PUBLIC)
    sh(lab.lan, "cd /proc/sys/net; echo 0 | tee ipv4/ip_forward ipv6/conf/all/forwarding >/dev/null")
    for host in lab.hosts:
        host.wait_in_sync()
    assert targets.keys() == ALLOWED.keys()
    probes = {
        Probe(name, ip, port, protocol)
        for name, (ips, port) in targets.items()
        for ip in ips
        for protocol in KINDS
    }
    return Site(lab, scanner, positions, probes)


def scan(site, *, flushed, exceptions=None):
    """Scan from every position, and fail unless exactly the allowed ports answer."""
    opened, closed = [], []
    callers = {target: each[flushed] for target, each in ALLOWED.items()} | (exceptions or {})
    for position, ns in site.positions.items():
        # The laptop is also a machine on the internet, and scans only through its tunnel.
        probes = {each for each in site.probes if not (position == "laptop" and each.ip in PUBLIC)}
        allowed = {each for each in probes if position in callers[each.target].split()}
        answered, arrived = site.scanner.scan(ns, probes, allowed)
        opened += [f"{position} -> {each}" for each in sorted((answered | arrived) - allowed)]
        closed += [f"{position} -> {each}" for each in sorted(allowed - answered)]
    with promise("nothing is open that the user did not open"):
        assert not opened, "\n".join(opened)
    assert not closed, "\n".join(closed)


@pytest.mark.parametrize("br_netfilter", [False, pytest.param(True, marks=pytest.mark.long)])
def test_only_the_opened_ports_answer_with_the_rules_loaded_and_flushed(site, br_netfilter):
    host = site.lab.hosts[0]
    set_br_netfilter(site.lab, br_netfilter)
    scan(site, flushed=False)
    host.stop()
    try:
        assert host.run("nft", "flush", "ruleset").returncode == 0
        scan(site, flushed=True)
    finally:
        host.start()
        host.wait_in_sync()


@pytest.mark.parametrize("br_netfilter", [False, pytest.param(True, marks=pytest.mark.long)])
def test_firewall_that_drops_by_default_closes_the_published_ports(site, br_netfilter):
    host = site.lab.hosts[0]
    set_br_netfilter(site.lab, br_netfilter)
    sh(host.ns, f"nft -f - <<EOF\n{FIREWALL}\nEOF")
    try:
        wait_for("the gate", SETTLE_S, lambda: "meshd_gate" in host.run("nft", "list", "tables").stdout)
        host.wait_in_sync()
        scan(site, flushed=False, exceptions=BEHIND_FIREWALL)
    finally:
        sh(host.ns, "nft delete table inet site")
