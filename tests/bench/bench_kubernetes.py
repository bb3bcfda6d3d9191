"""CPU time of pod-to-pod traffic on a --kubernetes network, against a hand-made network with flannel's rules.

The peer is routed like flannel's VXLAN backend: pod, bridge, routing, VXLAN device.
All hosts have br_netfilter on and kube-proxy's standing rules. A ratio is the
peer's time divided by meshd's, so 0.91 means that meshd takes 1.1 times as long. Prints; asserts nothing.

    python tests/bench/bench_kubernetes.py [--rounds 31]

The time is that of both hosts, with a minimal client and server, and each figure is the median of the rounds.
Each base chain of meshd's firewall on the path costs up to 3 %. Up to 2 % more is specific to kernels without
modules, where meshd's check for iptables-legacy rules creates an empty legacy table.
"""

import argparse
import contextlib
import subprocess
import sys
import tempfile
from pathlib import Path

from pairs import MESHD, TRIPS, Pair, print_ruleset, processor, set_netfilter

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised

TO_REACH = 0.91
FLANNEL_PODS = "10.98.0.0/16"

KUBE_PROXY = """
*filter
:KUBE-FORWARD - [0:0]
:KUBE-SERVICES - [0:0]
-A INPUT -m conntrack --ctstate NEW -j KUBE-SERVICES
-A OUTPUT -m conntrack --ctstate NEW -j KUBE-SERVICES
-A FORWARD -j KUBE-FORWARD
-A FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:KUBE-SERVICES - [0:0]
-A PREROUTING -j KUBE-SERVICES
-A OUTPUT -j KUBE-SERVICES
-A POSTROUTING -m mark --mark 0x4000/0x4000 -j MASQUERADE
COMMIT
"""
"""The part of kube-proxy's iptables mode that established connections pass through."""

FLANNEL = """
*filter
:FLANNEL-FWD - [0:0]
-A FORWARD -j FLANNEL-FWD
-A FLANNEL-FWD -s {pods} -j ACCEPT
-A FLANNEL-FWD -d {pods} -j ACCEPT
COMMIT
*nat
:FLANNEL-POSTRTG - [0:0]
-A POSTROUTING -j FLANNEL-POSTRTG
-A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
-A FLANNEL-POSTRTG -s {pods} -d {pods} -j RETURN
-A FLANNEL-POSTRTG ! -s {pods} -d {local} -j RETURN
-A FLANNEL-POSTRTG -s {pods} ! -d 224.0.0.0/4 -j MASQUERADE
-A FLANNEL-POSTRTG ! -s {pods} -d {pods} -j MASQUERADE
COMMIT
"""


def add_rules(namespace: str, rules: str) -> None:
    command = ["ip", "netns", "exec", namespace, "iptables-nft-restore", "--noflush"]
    subprocess.run(command, input=rules, text=True, check=True)


def build_flannel(lab: Lab) -> tuple[str, str, str]:
    """Give each of two hosts a subnet behind a bridge, and route to the other's through a VXLAN device.

    Return the namespaces of a pod on each host, and the second pod's address.
    """
    hosts = lab.hosts
    pods = [lab.container(f"routed{number}") for number in range(2)]
    for number, (host, pod) in enumerate(zip(hosts, pods, strict=True)):
        other = 1 - number
        own_net, other_net = f"10.98.{number}", f"10.98.{other}"
        own_mac, other_mac = f"02:98:00:00:00:0{number}", f"02:98:00:00:00:0{other}"
        commands = [
            (
                f"link add vx0 address {own_mac} mtu 1450 type vxlan id 1 local {host.address} "
                "dstport 4789 nolearning"
            ),
            "link add cni0 mtu 1450 type bridge",
            f"link add pod0 mtu 1450 master cni0 type veth peer name eth0 mtu 1450 netns {pod}",
            *(f"link set {device} up" for device in ("vx0", "cni0", "pod0")),
            f"addr add {own_net}.0/32 dev vx0",
            f"addr add {own_net}.1/24 dev cni0",
            f"neigh add {other_net}.0 lladdr {other_mac} dev vx0 nud permanent",
            f"route add {other_net}.0/24 via {other_net}.0 dev vx0 onlink",
        ]
        wires.batch(host.ns, commands)
        entry = f"{other_mac} dev vx0 self dst {hosts[other].address} permanent"
        wires.ip("netns", "exec", host.ns, "bridge", "fdb", "add", *entry.split())
        wires.batch(
            pod,
            ["link set eth0 up", f"addr add {own_net}.2/24 dev eth0", f"route add default via {own_net}.1"],
        )
        add_rules(host.ns, FLANNEL.format(pods=FLANNEL_PODS, local=f"{own_net}.0/24"))
    return *pods, "10.98.1.2"


def by_meshd(lab: Lab) -> Pair:
    lab.hosts[0].json("network", "create", "pods", "--kubernetes")
    lab.hosts[1].wait_network("pods")
    pods = [lab.container(f"pod{number}") for number in range(2)]
    endpoints = [
        host.json("attach", "pods", "--netns", f"/run/netns/{pod}")
        for host, pod in zip(lab.hosts, pods, strict=True)
    ]
    return Pair(*pods, endpoints[1]["ips"][0].partition("/")[0])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=31)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, contextlib.ExitStack() as stack:
        lab = Lab.up(2, Path(folder) / "lab")
        stack.callback(lab.down)
        peer = Lab.up(2, Path(folder) / "peer", bare=True)
        stack.callback(peer.down)
        if not (set_netfilter(lab, on=True) and set_netfilter(peer, on=True)):
            sys.exit("this benchmark needs br_netfilter: modprobe br_netfilter")
        for host in (*lab.hosts, *peer.hosts):
            add_rules(host.ns, KUBE_PROXY)
        pairs = {MESHD: by_meshd(lab), "flannel": Pair(*build_flannel(peer))}
        for pair in pairs.values():
            stack.callback(pair.close)
        print_ruleset("meshd's hosts", lab.hosts[0].ns)
        print_ruleset("flannel's hosts", peer.hosts[0].ns)
        for kind in TRIPS:
            processor(kind, pairs, Path(folder), rounds, to_reach=TO_REACH)


if __name__ == "__main__":
    with signals_raised():
        main()
