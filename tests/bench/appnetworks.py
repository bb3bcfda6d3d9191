"""The networks that bench_apps.py compares. Each has two hosts and a LAN of its own."""

import sys
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from bench_docker import swarm
from bench_kubernetes import FLANNEL_PODS, KUBE_PROXY, add_rules, build_flannel
from pairs import set_netfilter

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.real.rigs.realdocker import Engine
from tests.support.acceleration import accelerate, fast_packets

WAIT_S = 60.0
# With one port for both, service calls would collide with the TIME_WAIT sockets that direct calls leave.
DIRECT_PORT, SERVICE_PORT = 8000, 8001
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


class Network:
    """A client's container on one host, and a server's on another."""

    client: str  # the namespace of the client's container
    server: str  # the namespace of the server's container
    address: str  # the address that the client calls: the server's, or its service's once there is one

    def __init__(self, name: str, stack: ExitStack, folder: Path, *, meshd: bool) -> None:
        self.name = name
        self.folder = folder
        self.port = DIRECT_PORT
        self.lab = Lab.up(2, folder / "lab", bare=not meshd)
        stack.callback(self.lab.down)

    def set_netfilter(self, *, on: bool) -> None:
        """Set br_netfilter in every namespace of the hosts that has a bridge."""
        set_netfilter(self.lab, on=on)


class DockerNetwork(Network):
    """A network whose containers Docker creates."""

    def start_engines(self, stack: ExitStack) -> None:
        self.engines = [Engine(host, self.folder / "docker" / host.name) for host in self.lab.hosts]
        for engine in self.engines:
            stack.callback(engine.down)
            engine.up()

    def run_container(self, engine: Engine, name: str, network: str) -> str:
        """Start an idle container, and return a name for its network namespace."""
        engine.run(name, network)
        namespace = wires.container_namespace(self.lab.id, name)
        wires.ip("netns", "attach", namespace, engine.well("inspect", "-f", "{{.State.Pid}}", name))
        return namespace


class Swarm(DockerNetwork):
    """An attachable overlay of Docker Swarm."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__("Swarm", stack, folder, meshd=False)
        self.start_engines(stack)
        first, second = self.engines
        if not swarm(first, second):
            raise RuntimeError("this benchmark needs Docker Swarm")
        self.client = self.run_container(first, "client", "swarm")
        self.server = self.run_container(second, "server", "swarm")
        self.address = second.ip("server", "swarm")

    def set_netfilter(self, *, on: bool) -> None:
        """Include Docker's own namespaces, because Swarm keeps each overlay's bridge in one of them."""
        super().set_netfilter(on=on)
        sysctl = (
            f"sysctl net.bridge.bridge-nf-call-iptables={on:d} net.bridge.bridge-nf-call-ip6tables={on:d}"
        )
        script = f"printf '%s\\n' /run/docker/netns/* | xargs -I PATH nsenter --net=PATH {sysctl}"
        for engine in self.engines:
            if engine.inside("sh", "-c", script) != 0:
                raise RuntimeError(f"cannot set br_netfilter in Docker's namespaces on {engine.host.name}")


class Meshd(DockerNetwork):
    """An overlay of meshd, whose daemons keep running."""

    def __init__(self, stack: ExitStack, folder: Path, *, accelerated: bool, tracking: str) -> None:
        name = "meshd"
        if accelerated:
            name += ", accelerated"
        if tracking != "all":
            name += ", less tracking"
        super().__init__(name, stack, folder, meshd=True)
        self.accelerated = accelerated
        self.tracking = tracking
        for host in self.lab.hosts:
            host.configure(firewall={"tracking": tracking})
            host.json("reload")
        self.start_engines(stack)
        first, second = self.engines
        first.host.json("network", "create", "blue")
        for engine in self.engines:
            engine.host.wait_network("blue")
            engine.join("blue")
            if accelerated:
                accelerate(engine.host)
        self.client = self.run_container(first, "client", "blue")
        self.server = self.run_container(second, "server", "name=blue,driver-opt=name=app")
        self.address = second.ip("server", "blue")
        for host in self.lab.hosts:
            host.wait_in_sync()

    def add_service(self) -> None:
        """Put the server behind a service, and let the client call that."""
        service = self.lab.hosts[0].json("service", "create", "blue", "app", f"--port={SERVICE_PORT}")
        self.address, self.port = service["ips"][0], SERVICE_PORT
        wait_for("both hosts know the backend", WAIT_S, lambda: all(map(has_backend, self.lab.hosts)))
        for host in self.lab.hosts:
            host.wait_in_sync()

    def fast_packets(self) -> list[int]:
        """Return how many packets each host has accelerated."""
        return [fast_packets(host) for host in self.lab.hosts]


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
        self.client, self.server, self.address = build_flannel(self.lab)
        rules = wires.ip("netns", "exec", docker_container, "iptables-save")
        if "DNAT" not in rules:
            raise RuntimeError("Docker's container has no NAT rules to copy")
        for container in (self.client, self.server):
            add_rules(container, rules)

    def add_service(self) -> None:
        """Put the server behind a ClusterIP, and let the client call that."""
        rules = KUBE_SERVICE.format(ip=CLUSTER_IP, port=SERVICE_PORT, pods=FLANNEL_PODS, backend=self.address)
        for host in self.lab.hosts:
            add_rules(host.ns, rules)
        self.address, self.port = CLUSTER_IP, SERVICE_PORT
