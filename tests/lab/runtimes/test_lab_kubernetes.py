"""Networks created with --kubernetes. A few NAT rules stand in for kube-proxy; tests/real runs the real one.

host1 and host2 run pods. host3 runs none, like a control plane.
"""

import socket
import subprocess
import uuid
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshctl.namespaces import netns
from meshd.housekeeping import REST_AT_MOST_S
from meshd.kernel.host import brnetfilter
from meshd.plan.names import NAME_SERVERS, NAME_TABLE
from tests.lab import dnssite
from tests.lab.cnitools import Runtime
from tests.lab.labtools import lose_state, released_package

pytestmark = pytest.mark.skipif(not brnetfilter.is_loaded(), reason="needs br_netfilter")

SUBNETS = ("--subnet", "10.244.0.0/24", "--subnet", "fd00:244::/64")
PORT, NODE_PORT = 8080, 30080
FAMILIES = pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])


@dataclass
class Pod:
    ns: str
    ips: list[str]
    service_ips: list[str]


def add_pod(lab, host, name, number, namespace="shop"):
    """Attach a namespace with the arguments that containerd passes for kubelet."""
    ns = lab.container(f"pod{number}")
    args = f"IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={uuid.uuid4()}"
    result = Runtime(host, "pods").add(f"pod{number}", f"/run/netns/{ns}", args=args)
    ips = [each["address"].partition("/")[0] for each in result["ips"]]
    return Pod(ns, ips, [f"10.96.0.{number}", f"fd00:96::{number}"])


def proxy_rules(pods, node_port_backend):
    """Translate as kube-proxy does without a cluster CIDR: only hairpins and NodePorts are masqueraded."""
    rules = []
    for family, ip in enumerate(("ip", "ip6")):
        for pod in pods:
            to_service = f"{ip} daddr {pod.service_ips[family]}"
            rules.append(f"{to_service} {ip} saddr {pod.ips[family]} meta mark set 1")
            rules.append(f"{to_service} dnat {ip} to {pod.ips[family]}")
        backend = node_port_backend.ips[family]
        target = f"[{backend}]:{PORT}" if family else f"{backend}:{PORT}"
        rules.append(
            f"meta l4proto {{ tcp, udp }} th dport {NODE_PORT} meta mark set 1 dnat {ip} to {target}"
        )
    return f"""table inet proxy {{
        chain services {{ {"; ".join(rules)}; }}
        chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
        chain output {{ type nat hook output priority -100; jump services; }}
        chain forward {{ type filter hook forward priority 0; ct state invalid drop; }}
        chain snat_marked {{ type nat hook postrouting priority 100; mark 1 mark set 0 masquerade; }}
    }}"""


def own_ips(host, network="pods"):
    """Return a host's own addresses on a network, if it has any."""
    own = (each for each in host.get("endpoints", network=network) if each["name"] == host.name)
    return [ip.partition("/")[0] for each in own for ip in each["ips"]]


def settle(lab):
    for host in lab.hosts:
        wait_for(f"{host.name} has an address", SETTLE_S, lambda host=host: own_ips(host))
    wait_for("the hosts agree", SETTLE_S, lambda: len({host.status()["digest"] for host in lab.hosts}) == 1)
    for host in lab.hosts:
        host.wait_in_sync()


@pytest.fixture(scope="module")
def pods(lab3):
    one, two, _ = lab3.hosts
    one.json("network", "create", "pods", "--kubernetes", *SUBNETS)
    two.wait_network("pods")
    places = {"client": one, "near": one, "far": two}
    made = {name: add_pod(lab3, host, name, number) for number, (name, host) in enumerate(places.items(), 1)}
    rules = proxy_rules(made.values(), made["far"])
    for host in lab3.hosts:
        # The bridge must opt in to br_netfilter by itself.
        wires.set_sysctls(
            host.ns, {f"bridge/bridge-nf-call-{table}": "0" for table in ("iptables", "ip6tables")}
        )
        subprocess.run(host.argv("nft", "-f", "-"), input=rules, text=True, check=True)
    settle(lab3)
    return made


def open_socket(ns, ip, kind):
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with netns.opened(f"/run/netns/{ns}") as there:
        made = netns.inside(there.fd, there.path, lambda: socket.socket(family, kind))
    made.settimeout(15)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made


def source_seen(client_ns, ip, backend, port=PORT):
    """Exchange data with a pod over TCP and UDP, and return the client address that the pod saw."""
    with (
        open_socket(backend.ns, ip, socket.SOCK_STREAM) as server,
        open_socket(client_ns, ip, server.type) as client,
    ):
        server.bind(("", PORT))
        server.listen()
        client.connect((ip, port))
        accepted, tcp_peer = server.accept()
        with accepted:
            accepted.send(b"tcp")
            assert client.recv(9) == b"tcp"
    with (
        open_socket(backend.ns, ip, socket.SOCK_DGRAM) as server,
        open_socket(client_ns, ip, server.type) as client,
    ):
        server.bind(("", PORT))
        client.connect((ip, port))
        client.send(b"?")
        _, udp_peer = server.recvfrom(9)
        server.sendto(b"udp", udp_peer)
        assert client.recv(9) == b"udp"
    assert tcp_peer[0] == udp_peer[0]
    return tcp_peer[0]


def doctor(host):
    return {each["check"]: each for each in host.get("doctor") if each["check"].startswith("Kubernetes")}


@FAMILIES
@pytest.mark.parametrize("backend", ["near", "far"])
def test_a_backend_sees_the_pod_whether_it_is_called_directly_or_through_a_service(pods, backend, family):
    client, server = pods["client"], pods[backend]
    for ips in (server.service_ips, server.ips, server.service_ips):
        assert source_seen(client.ns, ips[family], server) == client.ips[family]


@FAMILIES
def test_a_pod_reaches_itself_through_a_service(lab3, pods, family):
    client = pods["client"]
    assert source_seen(client.ns, client.service_ips[family], client) == own_ips(lab3.hosts[0])[family]


@FAMILIES
def test_every_node_reaches_a_pod_directly_through_a_service_and_for_a_node_port(lab3, pods, family):
    far = pods["far"]
    for host in lab3.hosts:
        node, lan_address = own_ips(host)[family], wires.address(host.number, 6 if family else 4)
        assert source_seen(host.ns, far.ips[family], far) == node
        assert source_seen(host.ns, far.service_ips[family], far) == node
        assert source_seen(lab3.lan, lan_address, far, NODE_PORT) == node


def test_a_bare_name_is_answered_only_inside_its_namespace(lab3, pods):
    two, client, far = lab3.hosts[1], pods["client"], pods["far"]
    namesake = add_pod(lab3, two, "far", 4, namespace="bank")
    settle(lab3)

    def look_up(pod, name):
        return dnssite.ask(pod.ns, name, server=NAME_SERVERS[0])

    assert look_up(client, "far") == look_up(namesake, "far.shop.pod") == far.ips[:1]
    assert look_up(namesake, "far") == look_up(client, "far.bank.pod.pods.mesh.internal") == namesake.ips[:1]
    assert look_up(client, "near.mesh.internal") == pods["near"].ips[:1]
    assert look_up(namesake, "near.mesh.internal") == ["NXDOMAIN"]
    Runtime(two, "pods").delete("pod4")


def test_a_pod_on_an_ordinary_network_is_reported(lab3):
    one = lab3.hosts[0]
    runtime, args = Runtime(one, "bridge"), "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=1"
    runtime.add("stray", f"/run/netns/{lab3.container('stray')}", args=args)
    warning = "created without --kubernetes"
    assert warning in one.log.read_text()
    assert warning in one.meshctl("doctor").stdout
    runtime.delete("stray")


def test_a_node_has_no_routing_rule_that_would_slow_its_route_lookups_down(lab3, pods):
    assert str(NAME_TABLE) not in lab3.hosts[0].run("ip", "rule").stdout


def test_services_work_while_meshd_is_down_and_a_node_that_lost_its_state_keeps_its_address(lab3, pods):
    third, far = lab3.hosts[2], pods["far"]
    before = own_ips(third)
    third.kill()
    assert source_seen(third.ns, far.service_ips[0], far) == before[0]
    lose_state(third)
    third.start()
    third.wait_network("pods")
    settle(lab3)
    assert own_ips(third) == before


@contextmanager
def br_netfilter_hidden(host):
    """Make the host's daemon believe that the module is not loaded."""
    enter, folder = ("nsenter", f"--target={host.pid}", "--mount", "--net"), Path(brnetfilter.SYSCTL).parent
    subprocess.run([*enter, "mount", "-t", "tmpfs", "hidden", folder], check=True)
    try:
        yield
    finally:
        subprocess.run([*enter, "umount", folder], check=True)


@pytest.mark.long
def test_without_br_netfilter_services_are_masqueraded_until_it_is_loaded(lab3, pods):
    one, client, far = lab3.hosts[0], pods["client"], pods["far"]
    bridge = "mo" + one.get("networks", "pods")["id"][:8]

    def wait_for_doctor(state):
        limit = REST_AT_MOST_S + SETTLE_S
        wait_for("meshd notices", limit, lambda: doctor(one)["Kubernetes br_netfilter"]["state"] == state)
        one.wait_in_sync()

    with br_netfilter_hidden(one):
        wait_for_doctor("warn")
        off = ("nf_call_iptables", "0", "nf_call_ip6tables", "0")
        wires.ip("-n", one.ns, "link", "set", bridge, "type", "bridge", *off)
        for family in (0, 1):
            assert source_seen(client.ns, far.service_ips[family], far) == own_ips(one)[family]
    wait_for_doctor("ok")
    assert source_seen(client.ns, far.service_ips[0], far) == client.ips[0]


@pytest.mark.long
def test_a_host_of_the_released_version_refuses_the_network_and_joins_it_after_an_upgrade(lab3, pods):
    one, _, third = lab3.hosts
    third.stop()
    with released_package(lab3) as package:
        third.start(package)
        one.json("network", "create", "later", "--kubernetes")
        wait_for("the hosts agree", SETTLE_S, lambda: one.status()["digest"] == third.status()["digest"])
        refused = third.meshctl("attach", "later", "--netns", f"/run/netns/{lab3.container('refused')}")
        assert "unknown option 'kubernetes'" in refused.stderr
        warnings = [each["detail"] for each in one.get("doctor") if each["state"] == "warn"]
        assert any("no address on later" in text and third.name in text for text in warnings)
        third.stop()
    third.start()
    wait_for("it joins", SETTLE_S, lambda: own_ips(third, "later"))
    one.json("network", "rm", "later")
    settle(lab3)
    assert source_seen(third.ns, pods["far"].service_ips[0], pods["far"]) == own_ips(third)[0]


def test_removal_waits_for_pods_but_not_for_a_node_that_is_down(lab3, pods):
    one, two, third = lab3.hosts
    assert "has 3 endpoints" in one.meshctl("network", "rm", "pods").stderr
    for host, name in ((one, "pod1"), (one, "pod2"), (two, "pod3")):
        Runtime(host, "pods").delete(name)
    wait_for("the pods are gone", SETTLE_S, lambda: len(one.get("endpoints")) == len(lab3.hosts))
    devices = one.get("networks", "pods")["id"][:8]
    third.stop()
    one.json("network", "rm", "pods")
    third.start()
    for host in lab3.hosts:
        wait_for("no endpoint is left", SETTLE_S, lambda host=host: not host.get("endpoints"))
        wait_for(
            "no device is left", SETTLE_S, lambda host=host: devices not in host.run("ip", "link").stdout
        )
