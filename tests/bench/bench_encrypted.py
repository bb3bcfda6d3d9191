"""Containers on an encrypted network of two hosts, beside what the same WireGuard devices carry between the hosts themselves.

    python tests/bench/bench_encrypted.py

Both take turns in short rounds. On a busy machine only what is measured by processor time means anything: that of iperf3 and of
wireguard-go, to which the kernel's share of the work is charged. Prints; asserts nothing.

Each side is one TCP stream, and both pass meshd's firewall on the hosts, which have br_netfilter on. The
manual has the medians of 15 rounds.
"""

import argparse
import ipaddress
import resource
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from benchlib import cpu_s
from pairs import MESHD, Pair, compare, set_netfilter

from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised
from meshd.core.plan import names, tunnel
from tests.lab import wireguard

TO_REACH = 0.9  # VXLAN takes 5 % of each packet


def main() -> None:
    """Measure TCP and pings."""
    options = argparse.ArgumentParser()
    options.add_argument("--rounds", type=int, default=15)
    rounds = options.parse_args().rounds
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as made:
        lab = Lab.up(2, Path(made) / "lab")
        try:
            with wireguard.on_hosts(*lab.hosts) as running:
                measure(lab, running.pids, rounds)
        finally:
            lab.down()


def by_processor(pair: Pair, encrypting: Sequence[int]) -> float:
    """Return the Gbit that arrive for each second of processor time. ``encrypting``: the processes that do it."""

    def used() -> float:
        client = resource.getrusage(resource.RUSAGE_CHILDREN)
        return client.ru_utime + client.ru_stime + sum(map(cpu_s, (pair.server.pid, *encrypting)))

    before = used()
    received = pair.iperf("-C", "reno", "-t", "2")["sum_received"]["bytes"]
    return received * 8 / 1e9 / (used() - before)


def attach_pair(lab: Lab, network: str, *flags: str) -> tuple[str, str, str]:
    """Create a network with a container on each host. Return both namespaces, and the second one's address."""
    lab.hosts[0].json("network", "create", network, *flags)
    lab.hosts[1].wait_network(network)
    spaces = [lab.container(f"{network}-{host.name}") for host in lab.hosts]
    ends = [host.json("attach", network, "--netns", ns) for host, ns in zip(lab.hosts, spaces, strict=True)]
    return spaces[0], spaces[1], ends[1]["ips"][0].partition("/")[0]


def measure(lab: Lab, encrypting: Sequence[int], rounds: int) -> None:
    """Attach a container on each host, and compare."""
    set_netfilter(lab, on=True)
    first, second = lab.hosts
    blue = attach_pair(lab, "blue", "--encrypted")
    cluster = bytes.fromhex(second.status()["cluster"]["id"])
    there = tunnel.address(names.cluster_alias_mark(cluster), bytes.fromhex(second.status()["host"]["id"]))
    pairs = {
        MESHD: Pair(*blue),
        "WireGuard alone": Pair(first.ns, second.ns, str(ipaddress.ip_address(there))),
    }
    try:
        if encrypting:
            worth = partial(by_processor, encrypting=encrypting)
            compare("TCP", "Gbit/CPU s", pairs, worth, rounds, to_reach=TO_REACH)
        compare("TCP, 1 stream", "Gbit/s", pairs, lambda pair: pair.tcp(1), rounds, to_reach=TO_REACH)
        compare("ping", "us", pairs, Pair.ping, rounds, less_is_better=True, to_reach=TO_REACH)
        # This comes last, because it also changes the MTU of the hosts' own streams in the tunnel.
        pairs.pop("WireGuard alone").close()
        later = attach_pair(lab, "later")
        first.json("network", "update", "later", "--encrypted")
        pairs["encrypted while in use"] = Pair(*later)
        compare("TCP, 1 stream", "Gbit/s", pairs, lambda pair: pair.tcp(1), rounds, to_reach=TO_REACH)
    finally:
        for pair in pairs.values():
            pair.close()


if __name__ == "__main__":
    with signals_raised():
        main()
