"""CPU time of accelerated traffic between containers on two hosts, against flannel's layouts and Docker Swarm.

Every contestant has two hosts of its own. flannel's layouts are built by hand, with flannel's rules. They and
meshd's hosts also have kube-proxy's standing rules. Swarm is Docker's own, and is also compared with meshd
under Docker. A ratio is the median over rounds in which all contestants take turns. Lower is better. Prints;
asserts nothing.

    python tests/bench/bench_acceleration.py [--rounds 41] [--commit COMMIT] [--no-docker]
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "real"))

from bench_docker import swarm
from bench_kubernetes import FLANNEL, KUBE_PROXY, add_rules, routed_by_hand
from bench_overlay import Site, hosts_beside
from bench_swarm import by_docker
from pairs import Pair, br_netfilter
from realdocker import Engine

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised
from tests.lab.labtools import released_package
from tests.support.acceleration import WITHOUT_ACCELERATION, accelerate

PORT = 7777  # the port of trips.c
# For each kind of trips.c: the column's title, and the trips in a round.
TRAFFIC = {"udp": ("UDP trip", 300), "rr": ("TCP trip", 300), "tcp": ("bulk", 30), "crr": ("new TCP", 30)}
FAST, PLAIN, EARLIER, DOCKER = "accelerated", "not accelerated", "earlier commit", "accelerated, under Docker"
VXLAN, HOST_GW, SWARM = "flannel's VXLAN", "flannel's host-gw", "Docker Swarm"
DIRECT_ROWS = [
    (FAST, VXLAN),
    (FAST, SWARM),
    (DOCKER, SWARM),
    (FAST, HOST_GW),
    (FAST, PLAIN),
    (PLAIN, EARLIER),
]
SERVICE_ROWS = [(FAST, VXLAN), (FAST, SWARM), (FAST, HOST_GW), (FAST, PLAIN), (PLAIN, EARLIER)]


class Course:
    """The contestants' hosts, and their pairs of containers as trips.c takes them."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder = stack, folder
        self.hosts: list[str] = []
        self.pairs: dict[str, str] = {}
        self.program = folder / "trips"
        subprocess.run(["cc", "-O2", "-o", self.program, Path(__file__).with_name("trips.c")], check=True)

    def lab(self, *, bare: bool = False) -> Lab:
        lab = Lab.up(2, self.folder / f"lab{len(self.hosts)}", bare=bare)
        self.stack.callback(lab.down)
        self.hosts += [host.ns for host in lab.hosts]
        br_netfilter([lab.lan], on=False)  # a switch, whose work would dilute the ratios
        if not bare:
            lab.hosts[0].json("network", "create", "blue")
            lab.hosts[1].wait_network("blue")
        return lab

    def add(self, name: str, pair: Pair) -> None:
        pair.close()  # its iperf3 server is not needed
        self.pairs[name] = pair.text

    def engines(self, lab: Lab) -> list[Engine]:
        engines = [Engine(host, self.folder / "docker" / host.ns) for host in lab.hosts]
        for engine in engines:
            self.stack.callback(engine.down)
            engine.up()
        return engines

    def times(self, kind: str, rounds: int) -> dict[str, list[int]]:
        """Return each pair's nanoseconds per trip, by round."""
        command = [self.program, kind, str(TRAFFIC[kind][1]), str(rounds), *self.pairs.values()]
        lines = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
        return {name: [*map(int, line.split())] for name, line in zip(self.pairs, lines, strict=True)}

    def report(self, title: str, rows: list[tuple[str, str]], rounds: int) -> None:
        for on in (True, False):
            br_netfilter(self.hosts, on=on)
            columns = [self.times(kind, rounds) for kind in TRAFFIC]
            heads = "".join(f"{head:>10}" for head, _ in TRAFFIC.values())
            print(f"\n{title + ', br_netfilter ' + ('on' if on else 'off'):<52}{heads}")
            for ours, theirs in (row for row in rows if self.pairs.keys() >= {*row}):
                cells = "".join(f"{ratio(each, ours, theirs):10.2f}" for each in columns)
                print(f"{ours + ', against ' + theirs:<52}{cells}")
            cells = "".join(f"{statistics.median(each[FAST]) / 1000:10.1f}" for each in columns)
            print(f"{FAST + ', in us':<52}{cells}", flush=True)


def ratio(times: Mapping[str, list[int]], ours: str, theirs: str) -> float:
    return statistics.median(one / other for one, other in zip(times[ours], times[theirs], strict=True))


def attached(lab: Lab) -> Pair:
    """Attach a client on the first host and a server on the second."""
    inside = [lab.container(name) for name in ("client", "server")]
    ends = [
        host.json("attach", "blue", "--netns", f"/run/netns/{ns}", "--label", f"app={label}")
        for host, ns, label in zip(lab.hosts, inside, ("client", "server"), strict=True)
    ]
    for host in lab.hosts:
        add_rules(host.ns, KUBE_PROXY)
    return Pair(*inside, ends[1]["ips"][0].partition("/")[0])


def serve(lab: Lab) -> str:
    """Make the server a service's backend, and return the service's address."""
    ports = ("--port", str(PORT), "--port", f"{PORT}/udp")
    service = lab.hosts[0].json("service", "create", "blue", "web", "--select", "app=server", *ports)
    for host in lab.hosts:
        host.wait_in_sync()
    return service["ips"][0]


def host_gw_by_hand(lab: Lab, hosts: list[Site]) -> Pair:
    """Give each host a subnet behind a bridge, and route to the other's over the LAN."""
    pods = [lab.container(f"direct{number}") for number in range(2)]
    for number, (host, pod) in enumerate(zip(hosts, pods, strict=True)):
        own, other = f"10.97.{number}", 1 - number
        commands = [
            "link add cni0 up type bridge",
            f"link add pod0 master cni0 up type veth peer name eth0 netns {pod}",
            f"addr add {own}.1/24 dev cni0",
            f"route add 10.97.{other}.0/24 via {hosts[other].address}",
        ]
        wires.batch(host.ns, commands)
        wires.batch(
            pod, ["link set eth0 up", f"addr add {own}.2/24 dev eth0", f"route add default via {own}.1"]
        )
        add_rules(host.ns, FLANNEL.format(pods="10.97.0.0/16", local=f"{own}.0/24"))
    return Pair(*pods, "10.97.1.2")


def add_flannel(course: Course, lab: Lab) -> None:
    for name, build, numbers in ((VXLAN, routed_by_hand, (101, 102)), (HOST_GW, host_gw_by_hand, (103, 104))):
        hosts = hosts_beside(lab, numbers)
        for host in hosts:
            wires.set_sysctls(host.ns, {"ipv4/ip_forward": "1"})
            add_rules(host.ns, KUBE_PROXY)
            course.hosts.append(host.ns)
        course.add(name, build(lab, hosts))


def add_docker(course: Course) -> None:
    lab = course.lab(bare=True)
    engines = course.engines(lab)
    if not swarm(*engines):
        return
    course.add(SWARM, by_docker(course.stack, lab, engines, "swarm"))
    lab = course.lab()
    engines = course.engines(lab)
    for engine in engines:
        accelerate(engine.host)
        engine.join("blue")
    course.add(DOCKER, by_docker(course.stack, lab, engines, "blue"))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=41)
    parser.add_argument("--commit", default=WITHOUT_ACCELERATION, help="the earlier commit")
    parser.add_argument("--no-docker", action="store_true", help="leave out the rows with Docker Swarm")
    options = parser.parse_args()
    if not Path("/proc/sys/net/bridge").exists():
        sys.exit("this benchmark needs br_netfilter: modprobe br_netfilter")
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, ExitStack() as stack:
        Path(folder).chmod(0o755)
        course = Course(stack, Path(folder))
        labs = {name: course.lab() for name in (FAST, PLAIN, EARLIER)}
        package = stack.enter_context(released_package(labs[EARLIER], options.commit))
        for host in labs[EARLIER].hosts:
            host.stop()
            host.start(package)
        for host in labs[FAST].hosts:
            accelerate(host)
        for name, lab in labs.items():
            course.add(name, attached(lab))
        add_flannel(course, labs[PLAIN])
        if not options.no_docker:
            add_docker(course)
        course.report("direct", DIRECT_ROWS, options.rounds)
        course.pairs.pop(DOCKER, None)
        for name, lab in labs.items():
            course.pairs[name] += f",{serve(lab)}"
        print("\nOnly meshd's client calls a service. flannel's and Swarm's still call the server directly.")
        course.report("through a service", SERVICE_ROWS, options.rounds)


if __name__ == "__main__":
    with signals_raised():
        main()
