"""Pods on a network created with --kubernetes. A few NAT rules stand in for kube-proxy."""

import select
import socket
import subprocess
import uuid
from dataclasses import dataclass

from meshctl.lab.host import SETTLE_S, wait_for
from meshctl.namespaces import netns
from tests.lab.cnitools import Runtime
from tests.support.lab_services import set_br_netfilter

SUBNETS = ("--subnet", "10.244.0.0/24", "--subnet", "fd00:244::/64")
PORT, NODE_PORT = 8080, 30080
ARRIVAL_S = 15  # how long to wait for a packet that must arrive
QUIET_S = 0.25  # how long to wait for a packet that must not


@dataclass
class Pod:
    ns: str
    ips: list[str]
    service_ips: list[str]
    uid: str


def add_pod(lab, host, name, number, namespace="shop", uid="", more=""):
    """Attach a namespace with the arguments that containerd passes for kubelet."""
    ns, uid = lab.container(f"pod{number}"), uid or str(uuid.uuid4())
    args = f"IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={uid}"
    result = Runtime(host, "pods").add(f"pod{number}", f"/run/netns/{ns}", args=f"{args};{more}".rstrip(";"))
    ips = [each["address"].partition("/")[0] for each in result["ips"]]
    return Pod(ns, ips, [f"10.96.0.{number}", f"fd00:96::{number}"], uid)


def proxy_rules(pods, node_port_backend):
    """Translate as kube-proxy does without a cluster CIDR: only hairpins and NodePorts are masqueraded."""
    rules = []
    for family, ip in enumerate(("ip", "ip6")):
        for pod in pods:
            to_service = f"{ip} daddr {pod.service_ips[family]}"
            rules.append(f"{to_service} {ip} saddr {pod.ips[family]} meta mark set mark | 1")
            rules.append(f"{to_service} dnat {ip} to {pod.ips[family]}")
        backend = node_port_backend.ips[family]
        target = f"[{backend}]:{PORT}" if family else f"{backend}:{PORT}"
        rules.append(
            f"fib daddr type local meta l4proto {{ tcp, udp }} th dport {NODE_PORT} "
            f"meta mark set mark | 1 dnat {ip} to {target}"
        )
    return f"""table inet proxy {{
        chain services {{ {"; ".join(rules)}; }}
        chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
        chain output {{ type nat hook output priority -100; jump services; }}
        chain forward {{ type filter hook forward priority 0; ct state invalid drop; }}
        chain snat_marked {{ type nat hook postrouting priority 100; mark & 1 == 1 mark set mark ^ 1 masquerade; }}
    }}"""


def own_ips(host, network="pods"):
    """Return a host's own addresses on a network, if it has any."""
    own = (each for each in host.get("endpoints", network=network) if each["name"] == host.name)
    return [ip.partition("/")[0] for each in own for ip in each["ips"]]


def settle(lab):
    for host in lab.hosts:
        host.wait_network("pods")
        wait_for(f"{host.name} has an address", SETTLE_S, lambda host=host: own_ips(host))
    wait_for("the hosts agree", SETTLE_S, lambda: len({host.status()["digest"] for host in lab.hosts}) == 1)
    for host in lab.hosts:
        host.wait_in_sync()


def pod_network(lab, places):
    """Create the network "pods" with a pod on each of ``places``. The NodePort leads to the pod "far"."""
    lab.hosts[0].json("network", "create", "pods", "--kubernetes", *SUBNETS)
    for host in places.values():
        host.wait_network("pods")
    made = {name: add_pod(lab, host, name, number) for number, (name, host) in enumerate(places.items(), 1)}
    rules = proxy_rules(made.values(), made["far"])
    set_br_netfilter(lab, False)  # the bridge must opt in by itself
    for host in lab.hosts:
        subprocess.run(host.argv("nft", "-f", "-"), input=rules, text=True, check=True)
    settle(lab)
    return made


def open_socket(ns, ip, kind):
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with netns.open_namespace(f"/run/netns/{ns}") as there:
        made = netns.call_in_namespace(there.fd, there.path, lambda: socket.socket(family, kind))
    made.settimeout(ARRIVAL_S)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made


def passes(client_ns, ip, server_ns, port=PORT, kind=socket.SOCK_STREAM, via=0, *, wait_s=ARRIVAL_S):
    """Return whether a request reaches ``port`` in a namespace. If it does, the reply must arrive too.

    ``via`` is the port that the client calls, if that is another. Where a drop is expected, or the caller
    polls, pass ``wait_s=QUIET_S``.
    """
    with open_socket(server_ns, ip, kind) as server, open_socket(client_ns, ip, kind) as client:
        ip, _, device = ip.partition("%")
        if device:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        server.bind(("", port))
        if kind == socket.SOCK_STREAM:
            server.listen()
        client.setblocking(False)
        client.connect_ex((ip, via or port))
        client.settimeout(ARRIVAL_S)
        if kind == socket.SOCK_DGRAM:
            client.send(b"?")
        if not select.select([server], [], [], wait_s)[0]:
            return False
        if kind == socket.SOCK_DGRAM:
            server.sendto(b"!", server.recvfrom(9)[1])
        else:
            with server.accept()[0] as accepted:
                accepted.send(b"!")
        assert client.recv(9) == b"!"
        return True
