"""Traffic between containers on two Docker hosts: meshd as installed, against Swarm and a hand-made VXLAN network.

The peers run on two Docker hosts of their own, so their packets pass none of meshd's chains, and meshd's pass none
of Swarm's. With --same-hosts all networks share two hosts, as during a migration. A ratio above 1 means that meshd is
faster. Prints; asserts nothing.

    python tests/bench/bench_swarm.py [--rounds 15] [--same-hosts]
"""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "real"))

from bench_docker import SUBNETS, swarm
from bench_overlay import Site, build_by_hand
from pairs import MESHD, ROUNDS, TRIPS, Pair, br_netfilter, compare, print_ruleset, processor
from realdocker import Engine

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised

TO_REACH = {True: 0.80, False: 1.00}
"""The target for throughput against Swarm, with br_netfilter on and off."""


def docker_hosts(stack: contextlib.ExitStack, folder: Path, *, meshd: bool) -> tuple[Lab, list[Engine]]:
    """Start Docker on two new hosts."""
    lab = Lab.up(2, folder / "lab", bare=not meshd)
    stack.callback(lab.down)
    br_netfilter([lab.lan], on=False)  # a switch, whose work would dilute the ratios
    engines = [Engine(host, folder / "docker" / host.name) for host in lab.hosts]
    for engine in engines:
        stack.callback(engine.down)
        engine.up()
    return lab, engines


def by_docker(stack: contextlib.ExitStack, lab: Lab, engines: list[Engine], network: str) -> Pair:
    """Run a container on each engine, and name their network namespaces."""
    found = []
    for number, engine in enumerate(engines):
        engine.run(f"{network}{number}", network)
        name = f"{lab.hosts[0].ns}-{network}{number}"
        wires.ip(
            "netns", "attach", name, engine.well("inspect", "-f", "{{.State.Pid}}", f"{network}{number}")
        )
        stack.callback(wires.ip, "netns", "del", name)
        found.append(name)
    return Pair(*found, engines[1].ip(f"{network}1", network))


def by_attach(lab: Lab, network: str) -> Pair:
    """Attach a network namespace on each host."""
    inside = [lab.container(f"mesh{number}") for number in range(2)]
    ends = [
        host.json("attach", network, "--netns", f"/run/netns/{name}")
        for host, name in zip(lab.hosts, inside, strict=True)
    ]
    return Pair(*inside, ends[1]["ips"][0].partition("/")[0])


def by_hand(lab: Lab) -> Pair:
    """Build a bridge and a VXLAN device on each host, and let their frames pass Docker's default drop."""
    for host in lab.hosts:
        wires.ip("netns", "exec", host.ns, "iptables", "-A", "FORWARD", "-i", "hb0", "-j", "ACCEPT")
    return build_by_hand(lab, [Site(host.ns, host.address) for host in lab.hosts], "hand")


def measure(pairs: dict[str, Pair], folder: Path, rounds: int, to_reach: float) -> None:
    """Print the CPU time of each kind of traffic and, unless ``rounds`` is 0, throughput and latency."""
    for kind in TRIPS:
        processor(kind, pairs, folder, to_reach=to_reach)
    if not rounds:
        return
    for what, unit, run in (
        ("TCP, 1 stream", "Gbit/s", lambda pair: pair.tcp(1)),
        ("TCP, 4 streams", "Gbit/s", lambda pair: pair.tcp(4)),
        ("UDP, 64 bytes", "kpps", Pair.udp),
        ("ping, mean round trip", "us", Pair.ping),
    ):
        compare(what, unit, pairs, run, rounds, less_is_better=unit == "us", to_reach=to_reach)


def main() -> None:
    """Take turns and print medians and ratios."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="of iperf3 and ping; 0 for CPU time only")
    parser.add_argument("--same-hosts", action="store_true", help="run the peers on meshd's hosts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-swarm-") as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        folder.chmod(0o755)
        lab, engines = other, other_engines = docker_hosts(stack, folder / "a", meshd=True)
        if not options.same_hosts:
            other, other_engines = docker_hosts(stack, folder / "b", meshd=False)
        lab.hosts[0].json("network", "create", "meshd", "--subnet", SUBNETS["meshd"])
        lab.hosts[1].wait_network("meshd")
        for engine in engines:
            engine.join("meshd")
        pairs: dict[str, Pair] = {}
        stack.callback(lambda: [pair.close() for pair in pairs.values()])
        pairs[MESHD] = by_attach(lab, "meshd")
        pairs[f"{MESHD}, by Docker"] = by_docker(stack, lab, engines, "meshd")
        if swarm(*other_engines):
            pairs["Swarm"] = by_docker(stack, other, other_engines, "swarm")
        pairs["by hand"] = by_hand(other)
        print_ruleset("meshd's hosts", lab.hosts[0].ns)
        print_ruleset("the peers' hosts", other.hosts[0].ns)
        for on in (True, False):
            if br_netfilter([host.ns for host in (*lab.hosts, *other.hosts)], on=on) or not on:
                print(f"br_netfilter {'on' if on else 'off'}")
                measure(pairs, folder, options.rounds, TO_REACH[on])


if __name__ == "__main__":
    with signals_raised():  # what was made goes, also when it is ended
        main()
