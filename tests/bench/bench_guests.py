"""Bulk TCP between two guests, beside that between two containers of the same two hosts and network.

    python tests/bench/bench_guests.py

A namespace behind a veth stands for each guest and its tap, so a hypervisor's own cost is left out.

The hosts have br_netfilter on. The manual has the medians of 21 rounds.
"""

import resource
import tempfile
from pathlib import Path

from benchlib import cpu_s
from pairs import MESHD, Pair, compare, set_netfilter, use_ordinary_path

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised

ROUNDS = 21


def container(lab: Lab, host: Host) -> tuple[str, str]:
    """Attach a container, and return its namespace and address."""
    ns = lab.container(host.name)
    return ns, host.json("attach", "blue", "--netns", ns)["ips"][0]


def guest(lab: Lab, host: Host) -> tuple[str, str]:
    """Attach a guest, and return its namespace and address."""
    ns, mac = lab.container(f"vm{host.number}"), f"52:54:00:00:00:0{host.number}"
    wires.batch(host.ns, [f"link add tap0 type veth peer name eth0 address {mac} netns {ns}"])
    made = host.json("attach", "blue", "--tap", "tap0", "--mac", mac)
    wires.batch(ns, [f"link set eth0 mtu {made['mtu']} up", f"address add {made['ips'][0]} dev eth0"])
    return ns, made["ips"][0]


def cost(pair: Pair) -> float:
    """Return the processor time for each Gbit, in ms. The kernel's work is charged to iperf3."""

    def used() -> float:
        client = resource.getrusage(resource.RUSAGE_CHILDREN)
        return client.ru_utime + client.ru_stime + cpu_s(pair.server.pid)

    before = used()
    received = pair.iperf("-C", "reno", "-t", "1")["sum_received"]["bytes"]
    return (used() - before) * 1000 / (received * 8 / 1e9)


def main() -> None:
    """Measure both pairs in turns."""
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as made:
        lab = Lab.up(2, Path(made) / "lab")
        pairs = {}
        try:
            use_ordinary_path(lab)
            set_netfilter(lab, on=True)
            lab.hosts[0].json("network", "create", "blue")
            lab.hosts[1].wait_network("blue")
            for name, attach in ((MESHD, guest), ("containers", container)):
                (client, _), (server, address) = (attach(lab, host) for host in lab.hosts)
                pairs[name] = Pair(client, server, address.partition("/")[0])
            compare("guests, bulk TCP", "CPU ms/Gbit", pairs, cost, ROUNDS, less_is_better=True)
            compare("guests, bulk TCP", "Gbit/s", pairs, lambda pair: pair.tcp(1), ROUNDS)
        finally:
            for pair in pairs.values():
                pair.close()
            lab.down()


if __name__ == "__main__":
    with signals_raised():
        main()
