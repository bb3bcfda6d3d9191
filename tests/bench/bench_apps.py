"""CPU time per request of nginx and Redis between two hosts: meshd against Docker Swarm and flannel.

    python tests/bench/bench_apps.py [--rounds 51] [--loads keepalive short redis large]

Prints Markdown tables, whose ratios are in docs/reference/performance.md. Each figure is the median of the
rounds. The microseconds are the peer's median, multiplied by the ratio. They follow the machine's speed, so
compare them only within one column and br_netfilter setting. Progress goes to stderr.

Fails if a request fails, if more than one in 1,000 meets a TCP timeout, or if a host with acceleration does
not accelerate open connections.
With ``tracking = "isolated"`` ("less tracking"), it must also accelerate short ones.

The loads:

* keepalive: wrk fetches a file of 600 bytes from nginx over 16 connections.
* short: the same, with a new connection for each request.
* redis: redis-benchmark gets a missing key over 16 connections.
* large: wrk fetches a file of 256 KiB over 2 connections.

The networks, each on two hosts of its own:

* Swarm: an overlay of Docker 20.10, beside Docker's firewall rules.
* meshd: an overlay for Docker 20.10, with running daemons and no policy, beside Docker's rules.
* flannel: a hand-made copy of its VXLAN devices, routes and rules, beside a hand-made subset of kube-proxy's
  iptables mode.

No network encrypts, and all have an MTU of 1450. All containers have the NAT rules of Docker's resolver,
which make the kernel track connections there too. br_netfilter is set alike on all hosts and in Swarm's own
namespaces. It is off in the bridge that stands for the LAN's switch.

A service has one backend, on the other host. The caller's host translates and routes every packet of such a
call, so that each passes 13 to 16 base chains there. Swarm's services are not measured, because they need
IPVS, which the measuring machine's kernel lacks.

Client and server share one core, and the networks take turns of about 25 ms in random order. A veth delivers
a packet in the sender's CPU time, so that time includes both hosts. It leaves out kernel threads, dockerd and
meshd's daemons, each of which uses under 1 % of a core.
"""

import argparse
import random
import shutil
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from apploads import LOADS, Load, Traffic
from appnetworks import Flannel, Meshd, Network, Swarm

from meshctl.namespaces.process import signals_raised

PROGRAMS = ("nginx", "wrk", "redis-server", "redis-benchmark", "dockerd")
MODES = {"on": True, "off": False}  # of br_netfilter
SHORT_CONNECTION_PACKETS = 7  # at least: the handshake, the request, the answer with a FIN, a FIN and its ACK


class Cost(NamedTuple):
    """The result of one load on one network."""

    turns: list[float]  # the client's and server's CPU microseconds per request, by round
    requests: int


Costs = dict[Network, Cost]
Table = dict[Load, list[Costs]]  # for each load, the costs in each of the MODES


def measure(networks: Sequence[Network], load: Load, rounds: int) -> Costs:
    """Run a load on all networks, which take turns in random order."""
    with ExitStack() as stack:
        traffic = {network: Traffic(stack, network, load) for network in networks}
        turns: dict[Network, list[float]] = {network: [] for network in networks}
        order = list(networks)
        for _ in range(rounds):
            random.shuffle(order)
            for network in order:
                turns[network].append(traffic[network].take_turn())
        costs = {}
        for network in networks:
            traffic[network].finish()
            costs[network] = Cost(turns[network], traffic[network].server.requests())
        return costs


def measure_table(networks: Sequence[Network], options: argparse.Namespace, *, direct: bool) -> Table:
    """Measure each load in both modes, and check which path the accelerated networks' packets took."""
    accelerated = [network for network in networks if isinstance(network, Meshd) and network.accelerated]
    table: Table = {LOADS[name]: [] for name in options.loads}
    for mode, on in MODES.items():
        for network in networks:
            network.set_netfilter(on=on)
        for load, results in table.items():
            before = {network: network.fast_packets() for network in accelerated}
            costs = measure(networks, load, options.rounds)
            results.append(costs)
            for network in accelerated:
                counts = zip(before[network], network.fast_packets(), strict=True)
                client, server = ((new - old) / costs[network].requests for old, new in counts)
                title = f"{load.title} on {network.name}, br_netfilter {mode}"
                print(
                    f"{title}: accelerated packets per request: "
                    f"{client:.1f} on the client's host, {server:.1f} on the server's",
                    file=sys.stderr,
                )
                fewest = min(client, server) if direct else server  # a caller's host translates service calls
                if fewest < expected_fast_packets(network, load):
                    raise RuntimeError(f"{title}: too few packets were accelerated")
    return table


def expected_fast_packets(network: Meshd, load: Load) -> int:
    """Return how many packets of a request each host must accelerate, at least."""
    if load.keeps_connections:
        return 1
    return SHORT_CONNECTION_PACKETS if network.tracking == "isolated" else 0


def ratio(network: Network, peer: Network, costs: Costs) -> float:
    rounds = zip(costs[network].turns, costs[peer].turns, strict=True)
    return statistics.median(own / theirs for own, theirs in rounds)


def ratio_cell(network: Network, peer: Network, costs: Costs) -> str:
    return f"{ratio(network, peer, costs):.2f}"


def time_cell(network: Network, peer: Network, costs: Costs) -> str:
    """Scale the peer's time. The machine's speed varies, so separate medians would not be comparable."""
    return f"{ratio(network, peer, costs) * statistics.median(costs[peer].turns):.0f}"


def print_table(title: str, networks: Sequence[Network], table: Table) -> None:
    """Print the ratios against the first network, and then the microseconds."""
    peer, *others = networks
    rows = [[f"{title}, br_netfilter {' / '.join(MODES)}", *(load.title for load in table)]]
    rows.append(["---"] * len(rows[0]))

    def add_row(name: str, cell: Callable[[Costs], str]) -> None:
        rows.append([name, *(" / ".join(map(cell, results)) for results in table.values())])

    for network in others:
        add_row(f"**{network.name}**, against {peer.name}", partial(ratio_cell, network, peer))
    for network in networks:
        add_row(f"{network.name}, in us", partial(time_cell, network, peer))
    for row in rows:
        print(f"| {' | '.join(row)} |")
    print(flush=True)


def compare(stack: ExitStack, folder: Path, options: argparse.Namespace) -> None:
    """Measure direct calls first, because a service adds rules to the hosts."""
    swarm = Swarm(stack, folder / "swarm")
    flannel = Flannel(stack, folder / "flannel", swarm.client)
    ours = [
        Meshd(stack, folder / "default", accelerated=False, tracking="all"),
        Meshd(stack, folder / "less", accelerated=False, tracking="isolated"),
        Meshd(stack, folder / "fast", accelerated=True, tracking="all"),
        Meshd(stack, folder / "fastest", accelerated=True, tracking="isolated"),
    ]

    networks = [swarm, flannel, *ours]
    print_table("Direct calls", networks, measure_table(networks, options, direct=True))

    balanced = [flannel, *ours]  # Swarm's services need IPVS, which not every kernel has
    for network in balanced:
        network.add_service()
    print_table("Service calls", balanced, measure_table(balanced, options, direct=False))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=51)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    options = parser.parse_args()
    for program in PROGRAMS:
        if shutil.which(program) is None:
            sys.exit(f"{program} is not installed: .ci/setup bench")
    if not Path("/proc/sys/net/bridge").exists():
        sys.exit("this benchmark needs br_netfilter: modprobe br_netfilter")
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, ExitStack() as stack:
        Path(folder).chmod(0o755)
        compare(stack, Path(folder), options)


if __name__ == "__main__":
    with signals_raised():
        main()
