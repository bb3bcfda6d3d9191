"""The networks that bench_apps.py compares. Each has two hosts and a LAN of its own."""

import json
import shlex
import sys
from contextlib import ExitStack
from ipaddress import ip_interface
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from bench_docker import swarm
from bench_kubernetes import FLANNEL_PODS, KUBE_PROXY, add_rules, build_flannel
from pairs import set_netfilter

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.real.rigs.realdocker import Engine
from tests.support.acceleration import accelerate, fast_packets, state

WAIT_S = 60.0
# With one port for all, calls would collide with the TIME_WAIT sockets that earlier ones leave.
DIRECT_PORT, SERVICE_PORT, OUTSIDE_PORT, PUBLISHED_PORT = 8000, 8001, 8002, 8003
CLUSTER_IP = "10.96.0.100"
KUBE_SERVICE = """
*nat
:KUBE-MARK-MASQ - [0:0]
:KUBE-SVC-APP - [0:0]
:KUBE-SEP-APP - [0:0]
-A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000
-A KUBE-SERVICES -d {ip} -p tcp --dport {port} -j KUBE-SVC-APP
-A KUBE-SVC-APP -d {ip} -p tcp --dport {port} ! -s {pods} -j KUBE-MARK-MASQ
-A KUBE-SVC-APP -j KUBE-SEP-APP
-A KUBE-SEP-APP -s {backend} -j KUBE-MARK-MASQ
-A KUBE-SEP-APP -p tcp -j DNAT --to-destination {backend}:{port}
COMMIT
"""
"""The rules of kube-proxy's iptables mode for a ClusterIP service with one backend."""


class Call(NamedTuple):
    """Where a client and a server run, and what the client connects to."""

    client: str  # a network namespace
    server: str  # a network namespace
    address: str
    port: int  # the server listens on it too


class Network:
    """A client's container on one host, and a server's on another."""

    direct: Call  # from the one container to the other's own address

    def __init__(self, name: str, stack: ExitStack, folder: Path, *, meshd: bool) -> None:
        self.name = name
        self.folder = folder
        self.lab = Lab.up(2, folder / "lab", bare=not meshd)
        stack.callback(self.lab.down)

    def set_netfilter(self, *, on: bool) -> None:
        """Set br_netfilter in every namespace of the hosts that has a bridge."""
        set_netfilter(self.lab, on=on)


class DockerNetwork(Network):
    """A network whose containers Docker creates."""

    docker_network: str

    def start_engines(self, stack: ExitStack) -> None:
        self.engines = [Engine(host, self.folder / "docker" / host.name) for host in self.lab.hosts]
        for engine in self.engines:
            stack.callback(engine.down)
            engine.up()

    def run_container(self, engine: Engine, name: str, network: str, *flags: str) -> str:
        """Start an idle container, and return a name for its network namespace."""
        engine.run(name, network, *flags)
        namespace = wires.container_namespace(self.lab.id, name)
        wires.ip("netns", "attach", namespace, engine.well("inspect", "-f", "{{.State.Pid}}", name))
        return namespace

    def outbound(self) -> Call:
        """Return a call from the client's container to a machine on the LAN."""
        return Call(self.direct.client, self.lab.lan, wires.address(wires.GATEWAY_NUMBER), OUTSIDE_PORT)

    def add_published_port(self, stack: ExitStack) -> Call:
        """Run a container with a published port until ``stack`` closes. Return a call to it from the LAN."""
        engine = self.engines[1]
        publish = f"--publish={PUBLISHED_PORT}:{PUBLISHED_PORT}"
        server = self.run_container(engine, "web", self.docker_network, publish)
        stack.callback(engine.well, "rm", "--force", "web")
        return Call(self.lab.lan, server, engine.host.address, PUBLISHED_PORT)


class Swarm(DockerNetwork):
    """An attachable overlay of Docker Swarm."""

    docker_network = "swarm"

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__("Swarm", stack, folder, meshd=False)
        self.start_engines(stack)
        first, second = self.engines
        if not swarm(first, second):
            raise RuntimeError("this benchmark needs Docker Swarm")
        client = self.run_container(first, "client", "swarm")
        server = self.run_container(second, "server", "swarm")
        self.direct = Call(client, server, second.ip("server", "swarm"), DIRECT_PORT)

    def add_service(self) -> Call:
        """Imitate a service without IPVS, which not every kernel has, and return a call to it.

        Swarm balances calls in a namespace on the caller's host, which has an address on the overlay. Here,
        DNAT in that namespace takes the place of IPVS.
        """
        engine = self.engines[0]
        commands = [
            f"iptables -t nat -A PREROUTING -p tcp --dport {SERVICE_PORT} -j DNAT --to {self.direct.address}",
            "iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE",
            "sysctl net.ipv4.ip_forward=1",
            "sysctl net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0",
        ]
        script = f"nsenter --net=$(echo /run/docker/netns/lb_*) sh -ec {shlex.quote('; '.join(commands))}"
        if engine.inside("sh", "-c", script) != 0:
            raise RuntimeError("cannot add NAT rules to the namespace of Swarm's load balancer")
        members = json.loads(engine.well("network", "inspect", "--format={{json .Containers}}", "swarm"))
        balancer = ip_interface(members["lb-swarm"]["IPv4Address"]).ip
        return self.direct._replace(address=str(balancer), port=SERVICE_PORT)

    def set_netfilter(self, *, on: bool) -> None:
        """Include Docker's own namespaces, because Swarm keeps each overlay's bridge in one of them."""
        super().set_netfilter(on=on)
        sysctl = (
            f"sysctl net.bridge.bridge-nf-call-iptables={on:d} net.bridge.bridge-nf-call-ip6tables={on:d}"
        )
        namespaces = "findmnt --list --types nsfs --output TARGET | grep ^/run/docker/netns/"
        script = f"{namespaces} | xargs -I PATH nsenter --net=PATH {sysctl}"
        for engine in self.engines:
            if engine.inside("bash", "-o", "pipefail", "-c", script) != 0:
                raise RuntimeError(f"cannot set br_netfilter in Docker's namespaces on {engine.host.name}")


class Meshd(DockerNetwork):
    """An overlay of meshd, whose daemons keep running. With ``accelerated``, all settings are the defaults."""

    docker_network = "blue"

    def __init__(self, stack: ExitStack, folder: Path, *, accelerated: bool) -> None:
        super().__init__("meshd" if accelerated else "meshd, acceleration off", stack, folder, meshd=True)
        self.accelerated = accelerated
        if not accelerated:
            for host in self.lab.hosts:
                accelerate(host, on=False)
        self.start_engines(stack)
        first, second = self.engines
        first.host.json("network", "create", "blue")
        for engine in self.engines:
            engine.host.wait_network("blue")
            engine.join("blue")
        client = self.run_container(first, "client", "blue")
        server = self.run_container(second, "server", "name=blue,driver-opt=name=app")
        self.direct = Call(client, server, second.ip("server", "blue"), DIRECT_PORT)

    def set_netfilter(self, *, on: bool) -> None:
        """Also wait until the daemons have followed this change, and all earlier ones."""
        super().set_netfilter(on=on)
        for host in self.lab.hosts:
            host.json("reload")
            host.wait_in_sync()
        if self.accelerated:
            wait_for("both hosts accelerate", WAIT_S, lambda: all(map(is_accelerating, self.lab.hosts)))

    def add_service(self) -> Call:
        """Put the server behind a service, and return a call to that."""
        service = self.lab.hosts[0].json("service", "create", "blue", "app", f"--port={SERVICE_PORT}")
        wait_for("both hosts know the backend", WAIT_S, lambda: all(map(has_backend, self.lab.hosts)))
        return self.direct._replace(address=service["ips"][0], port=SERVICE_PORT)

    def fast_packets(self) -> list[int]:
        """Return how many packets each host has accelerated."""
        return [fast_packets(host) for host in self.lab.hosts]


def is_accelerating(host: Host) -> bool:
    """Return whether a host accelerates an endpoint, all the way to the NIC."""
    now = state(host)
    return now["endpoints"] > 0 and not now["kernel_tunnel"]


def has_backend(host: Host) -> bool:
    return any(each["state"] == "ready" for service in host.get("services") for each in service["backends"])


class Flannel(Network):
    """flannel's VXLAN layout, built by hand, with flannel's and kube-proxy's iptables rules.

    The containers get a copy of the rules in the namespace ``docker_container``. Docker's resolver needs NAT
    there, so the other networks' containers also pay for conntrack.
    """

    def __init__(self, stack: ExitStack, folder: Path, docker_container: str) -> None:
        super().__init__("flannel", stack, folder, meshd=False)
        for host in self.lab.hosts:
            add_rules(host.ns, KUBE_PROXY)
        self.direct = Call(*build_flannel(self.lab), DIRECT_PORT)
        rules = wires.ip("netns", "exec", docker_container, "iptables-save")
        if "DNAT" not in rules:
            raise RuntimeError("Docker's container has no NAT rules to copy")
        for container in (self.direct.client, self.direct.server):
            add_rules(container, rules)

    def add_service(self) -> Call:
        """Put the server behind a ClusterIP, and return a call to that."""
        backend = self.direct.address
        rules = KUBE_SERVICE.format(ip=CLUSTER_IP, port=SERVICE_PORT, pods=FLANNEL_PODS, backend=backend)
        for host in self.lab.hosts:
            add_rules(host.ns, rules)
        return self.direct._replace(address=CLUSTER_IP, port=SERVICE_PORT)
