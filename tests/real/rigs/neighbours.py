"""Starts other programs that use packet marks or masquerade, on both hosts of a lab."""

import json
import secrets
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from tests.real.rigs.realdocker import Engine
from tests.real.rigs.realkubernetes import Kubernetes, addresses, check
from tests.real.rigs.realpodman import podman_host
from tests.real.rigs.realtools import NAME as IMAGE
from tests.real.rigs.realtools import Image
from tests.support import tailscale
from tests.support.laptop import laptop_on
from tests.support.published import LAN_V4, LAN_V6
from tests.support.sockets import Server

LAN = (LAN_V4, LAN_V6)  # like all addresses here, a pair of IPv4 and IPv6
VPN = ("10.99.0.254", "fd99::254")
SUBNETS = ("172.30.0.0/24", "fd30::/64")  # of a runtime's own bridge
GATEWAY, CONTAINER = ("172.30.0.1", "fd30::1"), ("172.30.0.2", "fd30::2")
PORT = 8000  # of every server
OWN_PORT = 30999  # the host port that the other program publishes
NODE_PORTS = 22000  # added to a backend's published port
PROTOCOLS = ("tcp", "udp")


class Backend(NamedTuple):
    """A server on one of meshd's networks, on the lab's second host."""

    name: str
    admits: str  # the kind of caller that the policy allows
    ips: tuple[str, str]
    port: int  # published by the endpoint
    service_port: int  # published by a service


class Site(NamedTuple):
    """A lab with backends. ``stack`` stops everything that is started on it."""

    lab: Lab
    backends: list[Backend]
    stack: ExitStack
    folder: Path
    image: Image

    def serve(self, ns):
        self.stack.enter_context(closing(Server(ns, "other", PORT)))


class Client(NamedTuple):
    """A caller of the ports that meshd publishes on ``host``, which it knows by the addresses ``to``."""

    ns: str
    host: Host
    to: tuple[str, str]
    ips: tuple[str, str] | None = None  # None if the other program masquerades it


class Call(NamedTuple):
    ns: str
    to: tuple[str, str]
    port: int
    seen_as: tuple[str, str] | None = None  # None for any address


class Neighbour(NamedTuple):
    """A running program."""

    clients: list[Client]
    own_calls: list[Call]  # its traffic that has nothing to do with meshd
    marks: set[int]  # the marks that it gives that traffic
    node_ports: bool = False  # it forwards a port of its own to each backend


def docker(site, version):
    def start(host):
        engine = Engine(host, site.folder / host.name, version)
        site.stack.callback(engine.down)
        engine.up(*(("--experimental", "--ip6tables") if version < 27 else ()))
        engine.well("network", "create", "--ipv6", *(f"--subnet={each}" for each in SUBNETS), "own")
        engine.run("own", "own", *(f"--publish={OWN_PORT}:{PORT}/{each}" for each in PROTOCOLS))
        return _name_namespace(host, engine.well("inspect", "-f", "{{.State.Pid}}", "own"))

    return _runtime(site, start, set())


def podman(site):
    def start(host):
        on = site.stack.enter_context(podman_host(host, site.image))
        on(f"podman network create --disable-dns --subnet {SUBNETS[0]} --subnet {SUBNETS[1]} own")
        ports = " ".join(f"-p {OWN_PORT}:{PORT}/{each}" for each in PROTOCOLS)
        command = f"sleep {10**6 + secrets.randbelow(10**8)}"  # podman's pids are from another namespace
        on(f"podman run -d --network own {ports} {IMAGE} {command}")
        on("bridge link set dev veth0 hairpin on")  # under br_netfilter, a call to its own port needs it
        return _name_namespace(host, check(["pgrep", "-xf", command]).strip())

    return _runtime(site, start, {0x2000})


def portmap(site):
    def start(host):
        ns = site.lab.container(f"own{host.number}")
        ports = [{"hostPort": OWN_PORT, "containerPort": PORT, "protocol": each} for each in PROTOCOLS]
        _cni(host, ns, "portmap", runtimeConfig={"portMappings": ports}, prevResult=_cni_bridge(host, ns))
        return ns

    return _runtime(site, start, {0x2000})


def kube_proxy(site, mode):
    """Run kube-proxy with NodePorts for a container on another bridge, and for meshd's backends."""
    cluster = Kubernetes(site.lab, site.folder, site.stack)
    cluster.nodes = site.lab.hosts
    cluster.start_control_plane()
    for host in cluster.nodes:
        status = {"addresses": [{"type": "InternalIP", "address": ip} for ip in addresses(host)]}
        cluster.call("POST", "/api/v1/nodes", {"metadata": {"name": host.name}, "status": status})
        ns = site.lab.container(f"own{host.number}")
        _cni_bridge(host, ns)
        site.serve(ns)
    _node_port(cluster, OWN_PORT, CONTAINER)
    for backend in site.backends:
        _node_port(cluster, NODE_PORTS + backend.port, backend.ips)
    site.stack.enter_context(cluster.proxy(mode, cluster_cidr=True))
    calls = [Call(site.lab.lan, addresses(host), OWN_PORT, GATEWAY) for host in cluster.nodes]
    return Neighbour([], calls, {0x4000}, node_ports=True)


def tailnet(site):
    router, ips = site.lab.hosts[1], tailscale.addresses(tailscale.PEER)
    peer = tailscale.connect(site.lab, router)
    site.serve(peer)
    clients = [Client(peer, host, tailscale.addresses(host.number), ips) for host in site.lab.hosts]
    calls = [Call(each.host.ns, ips, PORT, each.to) for each in clients]
    return Neighbour(clients, [*calls, Call(peer, LAN, PORT, addresses(router))], {tailscale.FORWARDED})


def wg_quick(site):
    """Give both hosts a full tunnel to one peer."""
    peer = site.stack.enter_context(laptop_on(site.lab.id, site.folder))
    peer_key, peer_public = _key_pair()
    config, clients = f"[Interface]\nPrivateKey={peer_key}\nAddress={','.join(VPN)}\n", []
    for host in site.lab.hosts:
        (key, public), ips = _key_pair(), (f"10.99.0.{host.number}", f"fd99::{host.number}")
        own = f"[Interface]\nPrivateKey={key}\nAddress={','.join(ips)}\nListenPort=51820\n"
        own += f"[Peer]\nPublicKey={peer_public}\nAllowedIPs=0.0.0.0/0,::/0\n"
        # wireguard-go outlives wg-quick, and would keep a pipe open.
        script = "cat >/run/wg0.conf; wg-quick up /run/wg0.conf >/run/wg0.log 2>&1 || ! cat /run/wg0.log"
        check(host.argv("sh", "-c", script), own, host)
        config += f"[Peer]\nPublicKey={public}\nAllowedIPs={','.join(ips)}\n"
        config += f"Endpoint={host.address}:51820\nPersistentKeepalive=5\n"
        clients.append(Client(peer.ns, host, ips, VPN))
    peer.up(config)
    site.serve(peer.ns)
    return Neighbour(clients, [Call(each.host.ns, VPN, PORT, each.to) for each in clients], {51820})


def _key_pair():
    key = check(["wg", "genkey"]).strip()
    return key, check(["wg", "pubkey"], key).strip()


def _runtime(site, start, marks):
    """Describe a container runtime. ``start`` runs a container on a host, and returns its namespace."""
    clients, calls = [], []
    for host in site.lab.hosts:
        ns = start(host)
        site.serve(ns)
        clients += [Client(ns, each, addresses(each)) for each in site.lab.hosts]
        calls += [Call(ns, LAN, PORT, addresses(host)), Call(site.lab.lan, addresses(host), OWN_PORT, LAN)]
        if marks:  # they masquerade a container that calls its own port
            calls.append(Call(ns, addresses(host), OWN_PORT, GATEWAY))
    return Neighbour(clients, calls, marks)


def _name_namespace(host, pid):
    name = wires.container_namespace(host.lab.id, f"own{host.number}")
    wires.ip("netns", "attach", name, pid)
    return name


def _cni(host, ns, plugin, **settings):
    call = (
        f"CNI_COMMAND=ADD CNI_CONTAINERID=own CNI_NETNS=/run/netns/{ns} CNI_IFNAME=eth0 CNI_PATH=/usr/lib/cni"
    )
    config = json.dumps({"cniVersion": "1.0.0", "name": "own", "type": plugin, **settings})
    return json.loads(check(host.argv("env", *call.split(), f"/usr/lib/cni/{plugin}"), config, host))


def _cni_bridge(host, ns):
    ipam = {"type": "host-local", "dataDir": "/run/ipam", "ranges": [[{"subnet": each}] for each in SUBNETS]}
    return _cni(host, ns, "bridge", isDefaultGateway=True, ipMasq=True, hairpinMode=True, ipam=ipam)


def _node_port(cluster, port, ips):
    name, ports = (
        f"port{port}",
        [{"name": each, "protocol": each.upper(), "port": PORT} for each in PROTOCOLS],
    )
    spec = {"type": "NodePort", "ipFamilyPolicy": "RequireDualStack"}
    spec["ports"] = [each | {"nodePort": port} for each in ports]
    cluster.call("POST", "/api/v1/namespaces/default/services", {"metadata": {"name": name}, "spec": spec})
    for kind, ip in zip(("IPv4", "IPv6"), ips, strict=True):
        metadata = {"generateName": name, "labels": {"kubernetes.io/service-name": name}}
        body = {"metadata": metadata, "addressType": kind, "ports": ports, "endpoints": [{"addresses": [ip]}]}
        cluster.call("POST", "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", body)
