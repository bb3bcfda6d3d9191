"""The clean-up of tracked connections on real Kubernetes, where every call to a Service leaves entries behind."""

import itertools
import socket
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.real.rigs import conda
from tests.real.rigs.ninepods import runnable
from tests.real.rigs.podprobes import RESET_AT_CLOSE, inside
from tests.real.rigs.realkubernetes import START_S, addresses, running
from tests.support import tracked
from tests.support.netpolicies import Party
from tests.support.policy_bridge import TCP_REPAIR
from tests.support.sockets import ANSWER_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 4 * START_S)]

IDLE_PORT, DEAD_PORT = 81, 82
WAIT_S = 120
API = "/api/v1/namespaces/default"
ENDED_STATES = ("time_wait", "close", "close_wait", "fin_wait", "unacknowledged")


def close_normally(client, server):
    server.close()
    client.recv(1)
    client.close()


def reset(_client, server):
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
    server.close()


def never_close(_client, server):
    server.close()


def vanish(client, server):
    """Let the server give up on a client that does not acknowledge its last message."""
    client.setsockopt(socket.IPPROTO_IP, 21, 255)  # IP_MINTTL: drop all routed packets
    if client.family == socket.AF_INET6:
        client.setsockopt(socket.IPPROTO_IPV6, 73, 255)  # IPV6_MINHOPCOUNT
    server.send(b"last")
    server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # closes without a packet
    server.close()


def exchange(client, server):
    for sender, receiver in ((server, client), (client, server)):
        sender.send(b"!")
        assert receiver.recv(1) == b"!"


def start_pod(cluster, name, node):
    """Start a pod, and return the path of its network namespace."""
    cluster.create(runnable(Party(name, [], node.name, namespace="default", labels={"pod": name})))
    cluster.kubectl("wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={START_S}s")
    return cluster.network_namespace(cluster.call("GET", f"{API}/pods/{name}"))


def create_service(cluster, pod, traffic_policy):
    spec = {
        "type": "NodePort",
        "externalTrafficPolicy": traffic_policy,
        "ipFamilyPolicy": "RequireDualStack",
        "selector": {"pod": pod},
        "ports": [{"name": f"p{port}", "port": port} for port in (IDLE_PORT, DEAD_PORT)],
    }
    return cluster.call("POST", f"{API}/services", {"metadata": {"name": pod}, "spec": spec})["spec"]


def test_dead_connections_of_pods_are_deleted_and_idle_ones_keep_working(real_lab, image, tmp_path):
    with running(real_lab, image, tmp_path) as cluster, ExitStack() as stack:
        near, far = nodes = cluster.nodes
        homes = {"client": near, "db": near, "web": far}
        places = {pod: start_pod(cluster, pod, node) for pod, node in homes.items()}
        places["outside"] = f"/run/netns/{real_lab.lan}"
        services = {pod: create_service(cluster, pod, "Local" if pod == "db" else "Cluster") for pod in homes}
        listeners = {}
        for pod, port in itertools.product(homes, (IDLE_PORT, DEAD_PORT)):
            with inside(places[pod]):
                listener = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
            listeners[pod, port] = stack.enter_context(listener)
        near.json("policy", "allow", "pods", "--from", "*", "--to", "*", "--port", f"{IDLE_PORT}-{DEAD_PORT}")
        near.json("policy", "isolate", "pods", "--ingress", "--egress")

        def proxy_is_ready():
            saved = (node.run(f"{tool}-save").stdout for node in nodes for tool in ("iptables", "ip6tables"))
            return all(f"default/{pod}:p{DEAD_PORT} ->" in rules for rules in saved for pod in homes)

        stack.enter_context(cluster.proxy("iptables", cluster_cidr=True))
        wait_for("kube-proxy's rules", WAIT_S, proxy_is_ready)
        for node in nodes:
            timeouts = {f"netfilter/nf_conntrack_tcp_timeout_{state}": "5" for state in ENDED_STATES}
            wires.set_sysctls(node.ns, timeouts)

        def call(caller, pod, port, target):
            with inside(places[caller]):
                client = stack.enter_context(socket.create_connection(target, ANSWER_S))
            server = stack.enter_context(listeners[pod, port].accept()[0])
            server.settimeout(ANSWER_S)
            exchange(client, server)
            return client, server

        def call_cluster_ips(port):
            for pod in homes:
                for ip in services[pod]["clusterIPs"]:
                    yield call("client", pod, port, (ip, port))

        def call_node_ports(port):
            for pod, node in (("web", near), ("web", far), ("db", near)):
                (node_port,) = (each["nodePort"] for each in services[pod]["ports"] if each["port"] == port)
                for ip in addresses(node):
                    yield call("outside", pod, port, (ip, node_port))

        def entries(port):
            found = ((node.name, each) for node in nodes for each in tracked.entries(node.ns))
            return {(name, each) for name, each in found if port in tracked.ports_of(each)}

        def conntrack_has_forgotten():
            tables = (node.run("cat", "/proc/net/nf_conntrack").stdout for node in nodes)
            return not any(f" sport={DEAD_PORT} " in table for table in tables)

        idle = [*call_cluster_ips(IDLE_PORT), *call_node_ports(IDLE_PORT)]
        for end in (close_normally, reset):
            for sockets in call_cluster_ips(DEAD_PORT):
                end(*sockets)
        for end in (close_normally, reset, never_close, vanish):
            for sockets in call_node_ports(DEAD_PORT):
                end(*sockets)
        wait_for("conntrack to forget", WAIT_S, conntrack_has_forgotten)
        alive = entries(IDLE_PORT)
        assert len(alive) >= len(idle)
        assert entries(DEAD_PORT)

        for node in nodes:
            node.stop()
            tracked.age(node.ns, 3600)
            node.start()
        wait_for("the clean-up", WAIT_S, lambda: not entries(DEAD_PORT))
        assert entries(IDLE_PORT) == alive
        for sockets in idle:
            exchange(*sockets)
