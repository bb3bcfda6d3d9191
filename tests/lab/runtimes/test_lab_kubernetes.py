"""Networks created with --kubernetes. A few NAT rules stand in for kube-proxy; tests/real runs the real one.

host1 and host2 run pods. host3 runs none, like a control plane.
"""

import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.system.agent.housekeeping import REST_AT_MOST_S
from meshd.system.kernel.host import brnetfilter
from tests.lab import dnssite
from tests.lab.cnitools import Runtime
from tests.lab.labtools import lose_state, released_package
from tests.lab.podtools import NODE_PORT, PORT, add_pod, open_socket, own_ips, pod_network, settle

pytestmark = [pytest.mark.long, pytest.mark.skipif(not brnetfilter.is_loaded(), reason="needs br_netfilter")]

FAMILIES = pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])


@pytest.fixture(scope="module")
def pods(lab3):
    one, two, _ = lab3.hosts
    return pod_network(lab3, {"client": one, "near": one, "far": two})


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


def test_a_node_has_its_addresses_again_after_a_power_cut(lab3, pods, tmp_path):
    node, far, boot_id = lab3.hosts[2], pods["far"], tmp_path / "boot_id"
    before = own_ips(node)
    node.kill()
    node.run(
        "sh", "-c", "for each in $(ip -br link | grep -o '^m[^ @]*'); do ip link del $each || true; done"
    )
    boot_id.write_text("99999999-8888-7777-6666-555555555555\n")
    boot_id.chmod(0o644)
    lab3.mounts[boot_id] = Path("/proc/sys/kernel/random/boot_id")
    try:
        node.start()
    finally:
        del lab3.mounts[boot_id]
    settle(lab3)
    assert [source_seen(node.ns, ip, far) for ip in far.ips] == before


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
