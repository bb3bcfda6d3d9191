"""How soon each side of a partition notices it: figures of docs/internals/scale.md. Asserts nothing.

    python tests/bench/bench_partition.py [measured|simulated]...

measured    Two of ten real hosts lose their uplink. Every host has a backend of one service, which a client on
            each side keeps calling. A slowdown above 1 means that a busy machine has lengthened the times.
simulated   A few hosts are cut off in virtual time, until both sides have declared each other failed.
"""

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

from bench_limits import lab_of, line
from benchlib import Unix, show

sys.path.insert(0, str(Path(__file__).parents[2]))

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshd.core.swim.events import MemberFailed
from tests.sim.world import preloaded
from tests.support.sockets import Server, answers

SPLITS = ((2, 10), (3, 30), (3, 100))  # the hosts on the small side, and in the cluster
SEEDS = range(1, 6)
SETTLE_S = 25.0  # for the daemons to recover from the load of the set-up
CALL_EVERY_S = 0.1
RECOVERED_S = 15.0  # the calls end once none has failed for this long
LIMIT_S = 900.0


def attach(lab: Lab, host: Host, role: str) -> str:
    """Attach a container with the label app=ROLE, and return its namespace."""
    namespace = lab.container(f"{role}-{host.name}")
    wait_for("the network to arrive", 30, lambda: host.get("networks"))
    host.json("attach", "blue", "--netns", f"/run/netns/{namespace}", "--label", f"app={role}")
    return namespace


def slowdown(host: Host) -> float:
    """Return the factor by which overload slows a host's failure detection."""
    with closing(Unix(host.socket)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    return float(text.partition("\nmeshd_overload_slowdown ")[2].split()[0])


def last_failure_s(client: str, address: str) -> float:
    """Keep calling a service, and return after how many seconds the last failed call began."""
    began = time.monotonic()
    failed = [0.0]

    def call(at: float) -> None:
        if not answers(client, address, 80):
            failed.append(at)

    with ThreadPoolExecutor(20) as pool:
        while (at := time.monotonic() - began) < min(LIMIT_S, max(failed) + RECOVERED_S):
            pool.submit(call, at)
            time.sleep(CALL_EVERY_S)
    return max(failed)


def measured() -> None:
    """Print for how long service calls fail on each side."""
    with lab_of(10) as lab, ExitStack() as stack:
        sides = {"large": lab.hosts[0], "small": lab.hosts[-1]}
        lab.hosts[0].json("network", "create", "blue")
        for host in lab.hosts:
            stack.enter_context(closing(Server(attach(lab, host, "web"), host.name, 80)))
        clients = [attach(lab, host, "client") for host in sides.values()]
        service = lab.hosts[0].json("service", "create", "blue", "web", "--select", "app=web", "--port", "80")
        address = service["ips"][0].partition("/")[0]
        wait_for("the service to answer", 60, lambda: all(answers(each, address, 80) for each in clients))
        time.sleep(SETTLE_S)
        line("highest slowdown before the cut", max(map(slowdown, lab.hosts)), "")
        cut = ["link add office up type bridge", "link set p9 master office", "link set p10 master office"]
        wires.batch(wires.lan_namespace(lab.id), cut)
        with ThreadPoolExecutor() as pool:
            times = pool.map(lambda client: last_failure_s(client, address), clients)
        for side, seconds in zip(sides, times, strict=True):
            line(f"calls fail on the {side} side for", seconds, "s")


def simulate(seed: int, few: int, count: int) -> tuple[float, float, float]:
    """Return the seconds that the small and the large side need, and the kB per host of their reunion."""
    world = preloaded(seed, count)
    world.run(3)
    sides = world.hosts[:few], world.hosts[few:]
    cut_at = world.now
    world.split(*sides)

    def noticed() -> bool:
        return all(
            len(host.node.swim.alive_and_suspect_ids()) == len(side) for side in sides for host in side
        )

    world.run_until(noticed, LIMIT_S, 0.5)
    small_s = max(at for at, n, _ in world.happened(MemberFailed) if n < few) - cut_at
    large_s = max(at for at, n, _ in world.happened(MemberFailed) if n >= few) - cut_at
    world.carried.clear()
    world.heal()
    world.run_until(lambda: world.all_alive() and world.converged(), LIMIT_S, 0.5)
    return small_s, large_s, world.carried["bytes"] / count / 1000


def simulated() -> None:
    """Print how soon each side knows all the hosts that it has lost."""
    for few, count in SPLITS:
        small, large, traffic = zip(*(simulate(seed, few, count) for seed in SEEDS), strict=True)
        show(f"{few} of {count} hosts: the small side knows after", small, "s")
        show(f"{few} of {count} hosts: the large side knows after", large, "s")
        show(f"{few} of {count} hosts: gossip per host to reunite", traffic, "kB")


PARTS = {part.__name__: part for part in (measured, simulated)}


def main() -> None:
    """Run the chosen parts, or all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []])
    for part in parser.parse_args().parts or PARTS:
        PARTS[part]()


if __name__ == "__main__":
    with signals_raised():  # remove the lab after a signal too
        main()
