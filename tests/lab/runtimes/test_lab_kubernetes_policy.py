"""meshd's own policy on a pod network, through ClusterIPs and NodePorts.

host1 runs the pods ``client`` and ``near``, and host2 runs ``far``, which is the NodePort's backend.
"""

import errno
import socket
import subprocess

import pytest

from meshctl.lab import wires
from meshd.system.kernel.host import brnetfilter
from tests.lab.podtools import NODE_PORT, PORT, QUIET_S, open_socket, passes, pod_network, settle
from tests.support.foreignmarks import MULLVAD
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.skipif(not brnetfilter.is_loaded(), reason="needs br_netfilter")]

KINDS = (socket.SOCK_STREAM, socket.SOCK_DGRAM)
NODE_SERVICE = "10.96.0.99"  # leads to host2 itself, as the API server's Service does


@pytest.fixture(scope="module")
def pods(lab2):
    one, two = lab2.hosts
    made = pod_network(lab2, {"client": one, "near": one, "far": two})
    rule = f"add rule inet proxy services ip daddr {NODE_SERVICE} dnat ip to {wires.address(two.number, 4)}"
    subprocess.run(one.argv("nft", rule), check=True)
    return made


@pytest.fixture
def policy(lab2, pods):
    """Return a function that runs a policy command. The policy is removed after the test."""
    one = lab2.hosts[0]

    def run(verb, *args):
        one.json("policy", verb, "pods", *args)
        settle(lab2)

    yield run
    for each in one.get("policy"):
        one.json("policy", "rm", each["id"])


def through_services(client, *servers, **wait):
    return {
        passes(client.ns, ip, each.ns, kind=kind, **wait)
        for each in servers
        for ip in each.service_ips
        for kind in KINDS
    }


def test_a_cluster_ip_is_judged_by_its_backend(lab2, pods, policy):
    client, near, far = pods.values()
    policy("isolate", "--select", "client.shop.pod", "--ingress", "--egress")
    with promise("the policy lets no forbidden packet through"):
        assert through_services(client, far, wait_s=QUIET_S) == {False}
    assert {each["to"] for each in lab2.hosts[0].get("policy", "denied")["flows"]} == {"far.shop.pod"}
    policy("allow", "--from", "client.shop.pod", "--to", "io.kubernetes.pod.namespace=shop")
    assert through_services(client, near, far, client) == {True}
    with promise("the policy lets no forbidden packet through"):
        assert not passes(far.ns, client.service_ips[0], client.ns, kind=socket.SOCK_DGRAM, wait_s=QUIET_S)


def test_another_programs_mark_does_not_replace_the_verdict(lab2, pods, policy, stack):
    client, near, far = pods.values()
    for host in lab2.hosts:
        chain = f"chain c {{ type filter hook prerouting priority mangle; meta mark set {MULLVAD}; }}"
        wires.nft(host.ns, f"table inet other {{ {chain}; }}")
        stack.callback(wires.nft, host.ns, "delete table inet other")
    policy("isolate", "--select", "client.shop.pod", "--ingress", "--egress")
    with promise("the policy lets no forbidden packet through"):
        assert not passes(
            client.ns, wires.address(1, 4), lab2.hosts[0].ns, kind=socket.SOCK_DGRAM, wait_s=QUIET_S
        )
        assert through_services(client, near, far, wait_s=QUIET_S) == {False}
        for other in (near, far):
            assert through_services(other, client, wait_s=QUIET_S) == {False}
            assert not any(passes(other.ns, ip, client.ns, wait_s=QUIET_S) for ip in client.ips)
    policy("allow", "--from", "client.shop.pod", "--to", "io.kubernetes.pod.namespace=shop")
    assert through_services(client, near, far, client) == {True}


@pytest.mark.parametrize("allowed", [NODE_SERVICE, wires.address(2, 4)])
def test_a_service_with_a_backend_on_a_node_needs_a_rule_for_either_address(lab2, pods, policy, allowed):
    policy("isolate", "--select", "client.shop.pod", "--ingress", "--egress", "--reject")
    for ip in (NODE_SERVICE, wires.address(1, 4)):
        with open_socket(pods["client"].ns, ip, socket.SOCK_STREAM) as sock:
            error = sock.connect_ex((ip, PORT))
        with promise("the policy lets no forbidden packet through"):
            assert error
        assert error == errno.ECONNREFUSED
    policy("allow", "--from", "client.shop.pod", "--to", allowed)
    assert all(passes(pods["client"].ns, NODE_SERVICE, lab2.hosts[1].ns, kind=kind) for kind in KINDS)


def test_the_clients_of_a_node_port_count_as_outside_and_not_as_hosts(lab2, pods, policy):
    far = pods["far"]
    entries = [wires.address(host.number, version) for host in lab2.hosts for version in (4, 6)]
    policy("isolate", "--select", "far.shop.pod", "--ingress", "--egress")
    policy("allow", "--from", "host", "--to", "*")
    assert all(passes(host.ns, ip, far.ns) for host in lab2.hosts for ip in (*far.ips, *far.service_ips))
    with promise("the policy lets no forbidden packet through"):
        assert not any(passes(lab2.lan, ip, far.ns, via=NODE_PORT, wait_s=QUIET_S) for ip in entries)
    assert {
        each["from_selector"]
        for each in lab2.hosts[0].get("policy", "denied")["flows"]
        if each["to"] == "far.shop.pod" and each["direction"] == "ingress"
    } == {"outside"}
    policy("allow", "--from", "outside", "--to", "far.shop.pod", "--port", str(PORT))
    assert all(passes(lab2.lan, ip, far.ns, via=NODE_PORT) for ip in entries)
