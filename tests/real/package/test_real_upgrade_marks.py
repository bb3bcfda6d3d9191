"""Services and policy lose no packet in an upgrade, and neither that nor a rollback leaves a stray routing rule."""

import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import podtools
from tests.lab.labtools import released_package
from tests.support import releases
from tests.support.lab_services import set_br_netfilter
from tests.support.sockets import Server, ask
from tests.support.uplinks import sh

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

NOTICED_S = 75.0
STRICT_FIREWALL = """table inet site {
    chain reverse_path {
        type filter hook prerouting priority 10
        meta l4proto { tcp, udp } fib saddr . mark . iif oif missing drop
    }
    chain outgoing {
        type filter hook output priority 0; policy drop
        oifname { "lo", "eth0" } accept; meta l4proto ipv6-icmp accept; udp sport 7953 accept
    }
}"""


# The kernel pauses a device while it gets the network guard's qdisc, which can lose a packet.
ADD_QDISCS = "for dev in $(ip -o link | grep -oE ' mox?[0-9a-f]{8}'); do tc qdisc add dev $dev clsact; done"

OTHER_MARKS = "0.2.1559"  # the last release with other packet marks
OTHER_MASKS = ("/0x800ffff", "/0x89001fff")  # of its routing rules


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


@pytest.fixture
def stack(lab):
    with ExitStack() as made:
        yield made


@contextmanager
def no_datagram_is_lost(calls):
    """Make the calls, each (namespace, address, port), again and again during the block."""

    def failures(seconds):
        return [each for each in calls if isinstance(ask(*each, "udp", seconds=seconds), str)]

    def call():
        while not done.wait(0.005):
            rounds.append(failures(5))

    wait_for("the first answers", NOTICED_S, lambda: not failures(1))
    done, rounds, thread = threading.Event(), [], threading.Thread(target=call)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert rounds
    assert [each for each in rounds if each] == []


def rules(host):
    """Return the host's routing rules, default routes, nftables tables, and meshd's rules in its firewall."""
    script = "ip rule; ip -6 rule; ip route show table all | grep default; nft list tables; nft -s list table inet site"
    return sorted(host.run("sh", "-c", script).stdout.splitlines())


def swap(host, package, calls, is_done):
    host.run("sh", "-c", ADD_QDISCS)
    # An earlier release loads its rules a moment before it deletes the network guard's filters.
    with nullcontext() if package else no_datagram_is_lost(calls):
        host.stop()
        host.start(package)
        host.wait_in_sync()
        wait_for("the other version's rules to be replaced", NOTICED_S, is_done)
    assert [each for each in calls if isinstance(ask(*each, "udp"), str)] == []


@pytest.fixture(params=[OTHER_MARKS, releases.PREVIOUS])
def versions(lab, stack, request):
    """Start all hosts with a release. Return the packages to run next, in which None is this version."""
    package = stack.enter_context(released_package(lab, request.param))
    for host in lab.hosts:
        host.stop()
        host.start(package)
    for host in lab.hosts:
        host.wait_alive(2)
    return [None, package, None] if request.param == releases.PREVIOUS else [None, None]


def isolate(host, network):
    """Isolate a network in both directions by the API, because an old daemon refuses this version's command."""
    body = {"network": network, "select": "*", "ingress": True, "egress": True}
    Client(str(host.socket), timeout_s=60).post("policy", "isolations", body=body)


def test_forwarded_clients_and_host_access_behind_a_strict_firewall(lab, stack, versions):
    host, lan, calls = lab.hosts[1], wires.lan_namespace(lab.id), []
    set_br_netfilter(lab, False)
    sh(host.ns, f"nft '{STRICT_FIREWALL}'")
    for port, flags in enumerate(([], ["--host-access"], ["--host-access"]), 8080):
        network, ns = f"net{port}", lab.container(f"web{port}")
        host.json("network", "create", network, "--ipv6", *flags)
        host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", "web")
        stack.enter_context(closing(Server(ns, "web")))
        service = {
            "network": network,
            "name": "web",
            "ports": ["80:8000/udp"],
            "published": [f"{port}:80/udp"],
        }
        Client(str(host.socket), timeout_s=60).post("services", body=service)  # the command is too new
        host.json("policy", "allow", network, "--from", "outside", "--to", "web")
        isolate(host, network)
        calls += [(lan, wires.address(number, version), port) for number in (1, 2) for version in (4, 6)]

    def has_only_current_rules():
        text = str(rules(host))
        return text.count("fwmark") == 20 and not any(mask in text for mask in OTHER_MASKS)

    for package in versions:
        swap(host, package, calls, has_only_current_rules)


def test_an_isolated_pods_calls_to_a_cluster_ip(lab, stack, versions):
    set_br_netfilter(lab, True)
    host = lab.hosts[0]
    pods = podtools.pod_network(lab, {"client": host, "near": host, "far": lab.hosts[1]})
    host.json("policy", "allow", "pods", "--from", "*", "--to", "*", "--port", "8000/udp")
    isolate(host, "pods")
    podtools.settle(lab)
    calls = []
    for name in ("near", "far"):
        stack.enter_context(closing(Server(pods[name].ns, name)))
        calls += [(pods["client"].ns, ip, 8000) for ip in pods[name].service_ips]
    for package in versions:
        swap(host, package, calls, lambda: "table bridge meshd_kubeproxy" in rules(host))
