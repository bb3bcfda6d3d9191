"""CPU time per request of nginx and Redis between two hosts: meshd against Docker Swarm and flannel.

    python tests/bench/bench_apps.py [--rounds 151] [--calls direct outbound published service]
                                     [--loads keepalive short redis large] [--br-netfilter on off]

Prints Markdown tables, whose ratios are in docs/reference/performance.md. Each ratio is the median of the
rounds, and is followed by its standard error. Swarm's microseconds follow the machine's speed, so do not
compare them between cells. Progress goes to stderr. A whole run takes about a quarter of an hour.

Fails if a request fails, if more than one in 1,000 meets a TCP timeout, or if meshd's default settings do not
accelerate a direct call on both hosts and a service call on the backend's.

The calls:

* direct: from a container to a container on the other host.
* outbound: from a container to a machine on the LAN.
* published: from a machine on the LAN to a port that a container publishes with ``docker run --publish``.
* service: from a container to a service, whose only backend is on the other host.

The loads:

* keepalive: wrk fetches a file of 600 bytes from nginx over 16 connections.
* short: the same, with a new connection for each request.
* redis: redis-benchmark gets a missing key over 16 connections.
* large: wrk fetches a file of 256 KiB over 2 connections.

The networks, each on two hosts of its own:

* Swarm: an overlay of Docker 20.10, beside Docker's firewall rules.
* meshd: an overlay for Docker 20.10, with running daemons and no policy, beside Docker's rules. One
  cluster has the default settings, and another has ``[acceleration] enabled = false``.
* flannel: a hand-made copy of its VXLAN devices, routes and rules, beside a hand-made subset of kube-proxy's
  iptables mode. It makes only direct and service calls.

No network encrypts, and all have an MTU of 1450. All containers have the NAT rules of Docker's resolver,
which make the kernel track connections there too. br_netfilter is set alike on all hosts and in Swarm's own
namespaces. It is off in the bridge that stands for the LAN's switch.

Swarm's services need IPVS, which the measuring machine's kernel lacks. So DNAT and masquerading in the
namespace of Swarm's load balancer stand in for them.

Client and server share one core, and the networks take turns of about 25 ms in random order. A veth delivers
a packet in the sender's CPU time, so that time includes the hosts. It leaves out kernel threads, dockerd and
meshd's daemons, each of which uses under 1 % of a core.
"""

import argparse
import math
import random
import shutil
import statistics
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from apploads import LOADS, Load, Traffic
from appnetworks import Call, Flannel, Meshd, Network, Swarm

from meshctl.namespaces.process import signals_raised

PROGRAMS = ("nginx", "wrk", "redis-server", "redis-benchmark", "dockerd")
MODES = ("on", "off")  # of br_netfilter
# For each kind of call, the hosts that must accelerate it: 0 is the client's, and 1 the server's.
ACCELERATING_HOSTS = {"direct": (0, 1), "outbound": (), "published": (), "service": (1,)}
ACCELERATED_SHARE_MIN = 0.9  # of a request's packets; a few are samples


class Cost(NamedTuple):
    """The result of one load on one network."""

    turns: list[float]  # the client's and server's CPU microseconds per request, by round
    requests: int


Costs = dict[Network, Cost]
Table = dict[Load, list[Costs]]  # for each load, the costs in each mode of br_netfilter


def measure(calls: Mapping[Network, Call], load: Load, rounds: int) -> Costs:
    """Run a load on all networks, which take turns in random order."""
    with ExitStack() as stack:
        traffic = {network: Traffic(stack, network, call, load) for network, call in calls.items()}
        turns: dict[Network, list[float]] = {network: [] for network in calls}
        order = list(calls)
        for _ in range(rounds):
            random.shuffle(order)
            for network in order:
                turns[network].append(traffic[network].take_turn())
        costs = {}
        for network in calls:
            traffic[network].finish()
            costs[network] = Cost(turns[network], traffic[network].server.requests())
        return costs


def ratio_cell(network: Network, peer: Network, costs: Costs) -> str:
    """Return the median of the rounds' ratios, and its standard error."""
    ratios = [own / theirs for own, theirs in zip(costs[network].turns, costs[peer].turns, strict=True)]
    low, median, high = statistics.quantiles(ratios, n=4)
    error = 0.93 * (high - low) / math.sqrt(len(ratios))  # the factor is that of a normal distribution
    return f"{median:.2f} ({error:.3f})"


def print_row(name: str, *cells: str) -> None:
    print(f"| {' | '.join((name, *cells))} |")


class Comparison:
    """The networks, and the measurements of them that the options ask for."""

    def __init__(self, stack: ExitStack, folder: Path, options: argparse.Namespace) -> None:
        self._options = options
        self._swarm = Swarm(stack, folder / "swarm")
        self._flannel = Flannel(stack, folder / "flannel", self._swarm.direct.client)
        self._default = Meshd(stack, folder / "default", accelerated=True)
        self._ordinary = Meshd(stack, folder / "ordinary", accelerated=False)

    def run(self) -> None:
        """Print a table for each kind of call. Services come last, because their rules stay on the hosts."""
        with_docker = (self._swarm, self._default, self._ordinary)
        networks = (*with_docker, self._flannel)
        if "direct" in self._options.calls:
            self._compare("direct", {each: each.direct for each in networks})
        if "outbound" in self._options.calls:
            self._compare("outbound", {each: each.outbound() for each in with_docker})
        if "published" in self._options.calls:
            with ExitStack() as stack:
                self._compare("published", {each: each.add_published_port(stack) for each in with_docker})
        if "service" in self._options.calls:
            self._compare("service", {each: each.add_service() for each in networks})

    def _compare(self, kind: str, calls: Mapping[Network, Call]) -> None:
        table: Table = {LOADS[name]: [] for name in self._options.loads}
        for mode in self._options.br_netfilter:
            for network in calls:
                network.set_netfilter(on=mode == "on")
            for load, results in table.items():
                print(f"{kind} calls, br_netfilter {mode}: {load.title}", file=sys.stderr)
                results.append(self._measure_and_check(kind, calls, load))

        pairs = [(network, self._swarm) for network in calls if network is not self._swarm]
        pairs.append((self._default, self._ordinary))
        title = f"{kind.capitalize()} calls, br_netfilter {' / '.join(self._options.br_netfilter)}"
        print_row(title, *(load.title for load in table))
        print_row("---", *["---"] * len(table))
        for network, peer in pairs:
            cells = (
                " / ".join(ratio_cell(network, peer, costs) for costs in each) for each in table.values()
            )
            print_row(f"**{network.name}**, against {peer.name}", *cells)
        print_row("Swarm, in us", *(" / ".join(map(self._swarm_time, each)) for each in table.values()))
        print(flush=True)

    def _swarm_time(self, costs: Costs) -> str:
        return f"{statistics.median(costs[self._swarm].turns):.0f}"

    def _measure_and_check(self, kind: str, calls: Mapping[Network, Call], load: Load) -> Costs:
        """Measure a load. Raises RuntimeError if the default settings have not accelerated it."""
        before = self._default.fast_packets()
        costs = measure(calls, load, self._options.rounds)
        after = self._default.fast_packets()
        for host in ACCELERATING_HOSTS[kind]:
            packets = (after[host] - before[host]) / costs[self._default].requests
            summary = f"host{host + 1} accelerated {packets:.1f} packets per request"
            print(f"  {summary}", file=sys.stderr)
            if packets < ACCELERATED_SHARE_MIN * load.packets:
                raise RuntimeError(f"{load.title}: {summary}, but a request has at least {load.packets}")
        return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=151)
    parser.add_argument("--calls", nargs="+", choices=ACCELERATING_HOSTS, default=list(ACCELERATING_HOSTS))
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--br-netfilter", nargs="+", choices=MODES, default=MODES)
    options = parser.parse_args()
    for program in PROGRAMS:
        if shutil.which(program) is None:
            sys.exit(f"{program} is not installed: .ci/setup bench")
    if not Path("/proc/sys/net/bridge").exists():
        sys.exit("this benchmark needs br_netfilter: modprobe br_netfilter")
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, ExitStack() as stack:
        Path(folder).chmod(0o755)
        Comparison(stack, Path(folder), options).run()


if __name__ == "__main__":
    with signals_raised():
        main()
