"""Other programs' rules never change whom meshd takes a client for, and meshd leaves their traffic alone.

Every call is made over IPv4 and IPv6, with TCP and UDP. The hosts have strict reverse-path filters.
"""

import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import pytest

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.core.plan import marks
from meshd.core.plan.reserved_numbers import GATE_COPY
from meshd.features.diagnose.doctor.collisions import MARKS, TABLES
from tests.lab.labtools import Attached
from tests.real.rigs import conda, neighbours
from tests.real.rigs.neighbours import LAN, NODE_PORTS, PORT, PROTOCOLS, VPN, Backend, Call, Client, Site
from tests.real.rigs.realkubernetes import addresses
from tests.support import tailscale
from tests.support.lab_services import set_br_netfilter
from tests.support.safety import promise
from tests.support.sockets import Server, ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 300)]

PROGRAMS = {
    "docker20": partial(neighbours.docker, version=20),
    "docker28": partial(neighbours.docker, version=28),
    "podman": neighbours.podman,
    "portmap": neighbours.portmap,
    "kube-proxy-iptables": partial(neighbours.kube_proxy, mode="iptables"),
    "kube-proxy-nftables": partial(neighbours.kube_proxy, mode="nftables"),
    "tailscale": neighbours.tailnet,
    "wg-quick": neighbours.wg_quick,
}
NETWORKS = {"plain": (), "access": ("--host-access",), "secret": ("--encrypted",)}
KNOWN = (*LAN, *VPN, *tailscale.addresses(tailscale.PEER))
SELECTORS = {
    "all": (),  # not isolated
    "known": tuple(f"{ip}/{128 if ':' in ip else 32}" for ip in KNOWN),
    "outside": ("outside",),
    "host": ("host",),
}
STRICT_IPV6 = """table ip6 strict {
    chain prerouting {
        type filter hook prerouting priority filter + 10
        fib saddr type local accept
        iifname "mo*" meta l4proto { tcp, udp } ct original zone != 0 fib saddr . mark . iif oif missing drop
    }
}"""
"""firewalld's reverse-path rule, for the clients that another host forwards.

It spares the sources that this host has too, for which docs/internals/firewalls.md states a limit.
"""
START_S, ANSWER_S, SILENCE_S = 180, 8, 1.5


def add_backend(site, network, admits):
    host, name, port = site.lab.hosts[1], f"{network}-{admits}", 8100 + len(site.backends)
    ns = site.lab.container(name)

    def both(flag):
        return [f"{flag}:{PORT}/{each}" for each in PROTOCOLS]

    flags = ("--netns", f"/run/netns/{ns}", "--name", name, *both(f"--publish={port}"))
    endpoint = Attached(host, ns, host.json("attach", network, *flags))
    site.stack.enter_context(closing(Server(ns, name, PORT)))
    host.json("service", "create", network, name, *both(f"--port={PORT}"), *both(f"--publish={port + 100}"))
    for selector in SELECTORS[admits]:
        host.json("policy", "allow", network, "--from", selector, "--to", f"name:{name}")
    if SELECTORS[admits]:
        host.json("policy", "isolate", network, "--select", f"name:{name}")
    site.backends.append(Backend(name, admits, (endpoint.v4, endpoint.v6), port, port + 100))


@pytest.fixture(scope="module", params=PROGRAMS)
def started(request, tmp_path_factory, image):
    """A site whose ports work, and a program that has started on it afterwards."""
    folder = tmp_path_factory.mktemp("beside")
    with ExitStack() as stack:
        lab = Lab.up(2, folder / "lab")
        stack.callback(lab.down)
        site = Site(lab, [], stack, folder, image)
        site.serve(lab.lan)
        for host in lab.hosts:
            wires.set_sysctls(host.ns, {"ipv4/conf/all/rp_filter": "1"})
            wires.nft(host.ns, STRICT_IPV6)
        lab.provide_wireguard(*lab.hosts)
        for network, flags in NETWORKS.items():
            lab.hosts[1].json("network", "create", network, "--ipv6", *flags)
            for admits in SELECTORS:
                add_backend(site, network, admits)
        wait_until_answered([*calls(site, lan_clients(site), "all")])
        neighbour = PROGRAMS[request.param](site)
        wait_until_answered(neighbour.own_calls)
        for host in lab.hosts:
            host.wait_in_sync()
        yield site, neighbour


@pytest.fixture(params=["bridged", "br_netfilter"])
def site(request, started):
    set_br_netfilter(started[0].lab, request.param == "br_netfilter")
    return started[0]


@pytest.fixture
def neighbour(started):
    return started[1]


@pytest.fixture
def clients(site, neighbour):
    return [*lan_clients(site), *neighbour.clients]


def lan_clients(site):
    return [Client(site.lab.lan, host, addresses(host), LAN) for host in site.lab.hosts]


def backends(site, admits):
    return [each for each in site.backends if each.admits == admits]


def calls(site, clients, admits):
    """Yield the clients' calls to the published ports of some backends. The first host forwards them."""
    for client, backend in itertools.product(clients, backends(site, admits)):
        yield Call(client.ns, client.to, backend.service_port, client.ips)
        if client.host is site.lab.hosts[1]:
            yield Call(client.ns, client.to, backend.port, client.ips)


def outcomes(calls, seconds):
    """Make the calls. Return a description of each, the source that the server saw, and the expected one."""

    def make(call, family, protocol):
        answer = ask(call.ns, call.to[family], call.port, protocol, seconds=seconds)
        text = f"{call.ns} to {call.to[family]} {call.port}/{protocol}: {answer}"
        return text, answer[1] if isinstance(answer, tuple) else None, call.seen_as and call.seen_as[family]

    with ThreadPoolExecutor(64) as pool:
        return list(pool.map(lambda case: make(*case), itertools.product(calls, (0, 1), PROTOCOLS)))


def failed(calls):
    found = outcomes(calls, ANSWER_S)
    return "\n".join(text for text, seen, expected in found if not seen or expected not in (None, seen))


def wait_until_answered(calls):
    with suppress(Failed):
        wait_for("the calls succeed", START_S, lambda: not failed(calls))
    assert not (wrong := failed(calls)), wrong


def answered(calls):
    return "\n".join(text for text, seen, _ in outcomes(calls, SILENCE_S) if seen)


@contextmanager
def marks_seen(lab, match=""):
    """Collect the marks that packets have where other programs' rules run. The set is filled afterwards."""
    places = itertools.product(("prerouting", "input", "forward", "output", "postrouting"), (-149, -99, 99))
    chains = "".join(
        f"chain c{n} {{ type filter hook {hook} priority {priority}; {match} add @seen {{ meta mark }}; }}\n"
        for n, (hook, priority) in enumerate(places)
    )
    for host in lab.hosts:
        wires.nft(host.ns, f"table inet observer {{\nset seen {{ type mark; flags dynamic; }}\n{chains}}}")
    seen = set()
    try:
        yield seen
    finally:
        for host in lab.hosts:
            listed = json.loads(host.run("nft", "-j", "list set inet observer seen").stdout)
            seen.update(listed["nftables"][-1]["set"]["elem"])
            wires.nft(host.ns, "delete table inet observer")


def test_a_backend_sees_the_real_client(site, clients):
    assert not (wrong := failed(calls(site, clients, "all"))), wrong


def test_a_rule_for_an_address_admits_only_that_client(site, clients):
    assert not (wrong := failed(calls(site, [each for each in clients if each.ips], "known"))), wrong
    with promise("a rule for an address admits no other client"):
        assert not (wrong := answered(calls(site, [each for each in clients if not each.ips], "known"))), (
            wrong
        )


def test_every_client_counts_as_outside(site, clients):
    assert not (wrong := failed(calls(site, clients, "outside"))), wrong


def test_only_the_host_counts_as_host(site, neighbour, clients):
    others = list(calls(site, clients, "host"))
    for backend in backends(site, "host"):
        assert not failed([Call(site.lab.hosts[1].ns, backend.ips, PORT)])
        others += {Call(each.ns, backend.ips, PORT) for each in neighbour.clients}
    with promise("a masqueraded client never counts as host"):
        assert not (wrong := answered([*others, *node_port_calls(site, neighbour, "host")])), wrong
    assert not (wrong := failed(node_port_calls(site, neighbour, "outside"))), wrong


def node_port_calls(site, neighbour, admits):
    for backend in backends(site, admits) if neighbour.node_ports else ():
        for host in site.lab.hosts[0 if backend.name.startswith("access") else 1 :]:  # those with a route
            yield Call(site.lab.lan, addresses(host), NODE_PORTS + backend.port)


def test_the_other_program_keeps_its_traffic_and_marks(site, neighbour):
    with marks_seen(site.lab, 'iifname != "mo*" oifname != "mo*"') as seen:
        assert not (wrong := failed(neighbour.own_calls)), wrong
    assert seen == {0, *neighbour.marks}


def test_doctor_finds_no_collision(started):
    for host in started[0].lab.hosts:
        assert [each for each in host.get("doctor") if each["check"] in (MARKS, TABLES)] == []


def test_other_programs_see_only_the_listed_mark_bits(site, neighbour, clients):
    # The kernel leaves an arbitrary mark on its own multicast listener reports.
    with marks_seen(site.lab, "meta l4proto { tcp, udp }") as seen:
        assert answered(calls(site, clients, "outside"))
    assert [hex(mark) for mark in seen if mark & ~marks.ALL not in {0, GATE_COPY, *neighbour.marks}] == []
