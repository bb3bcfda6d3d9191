"""What one host needs in clusters of different sizes: the figures of docs/operation/sizing.md. Asserts nothing.

    python tests/bench/bench_sizing.py [measured|simulated|calculated]... [--hosts N...]

measured    One real daemon starts as after a reboot. Its disk lists the other hosts, each with ten endpoints on one
            network. Those hosts do not run, so this shows the cost of the tables, but not of talking to peers.
simulated   All hosts run the daemon's gossip core in virtual time, with a latency of 0.5 ms. Sizes above 1,000
            are skipped: 1,000 hosts already take ten minutes and 3 GB.
calculated  Figures that follow from the daemon's constants.
"""

import argparse
import math
import random
import statistics
import sys
import time
from pathlib import Path

from bench_limits import command, lab_of, line, peak_mb
from bench_scale import endpoints, give, wait_ready
from benchlib import cpu_s, resident_mb

sys.path.insert(0, str(Path(__file__).parents[1] / "sim"))

from world import preloaded  # the path is set just above

from meshctl.lab.host import Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshd import __version__
from meshd.core.plan import names
from meshd.core.state.capabilities import SUPPORTED
from meshd.core.swim.events import MemberFailed
from meshd.features.monitor.prober import ROUND_S
from meshd.model import HostFacts, Item, Kind, MemberFacts, Rank, Version

SIZES = (10, 100, 1000, 10_000)
SIMULATED_MAX = 1000
ENDPOINTS_PER_HOST = 10
NEW_NETWORKS = 10
SETTLE_S = 10.0
IDLE_S = 10.0
CRASHES = 9


def absent_hosts(count: int, network: bytes) -> list[Item]:
    """Return the records of hosts in 198.18.0.0/15, and of their endpoints on ``network``."""
    rng = random.Random(7)
    ids = [rng.randbytes(16) for _ in range(count)]
    items = endpoints(ENDPOINTS_PER_HOST * count, ids, network)
    for number, id_ in enumerate(ids):
        name = f"absent{number}"
        ip = bytes((198, 18, number // 250, 1 + number % 250))
        keys = {"key": rng.randbytes(32), "signer": rng.randbytes(32)}
        facts = MemberFacts(name, ip, 7947, id_, __version__, features=SUPPORTED, **keys)
        items.append(Item(Kind.MEMBER, id_, Version(1, Rank.ALIVE, id_), facts))
        items.append(Item(Kind.HOST, id_, Version(0, 0, id_), HostFacts(name, ip, 4789, 1500)))
    return items


def state_kb(host: Host) -> float:
    """Return the size of a host's state directory."""
    return sum(path.stat().st_size for path in (host.dir / "state").iterdir() if path.is_file()) / 1000


def compare_with_kernel(host: Host, network: bytes) -> None:
    """Make the daemon repair a device, for which it compares the whole kernel state, as it does periodically."""
    bridge = names.bridge(network)
    host.run("ip", "link", "set", bridge, "mtu", "1300")
    wait_for(
        "the bridge is repaired", 900, lambda: "mtu 1300" not in host.run("ip", "link", "show", bridge).stdout
    )
    time.sleep(SETTLE_S)


def measured(hosts: int) -> None:
    """Print the memory, disk space and kernel entries of a daemon that knows so many hosts."""
    with lab_of(1) as lab:
        (host,) = lab.hosts
        network = host.json("network", "create", "big", "--subnet", "100.64.0.0/12")["id"]
        host.run("ip", "route", "add", "blackhole", "198.18.0.0/15")
        host.stop()
        give(host, absent_hosts(hosts - 1, bytes.fromhex(network)))
        host.begin()
        wait_ready(host)
        line("CPU time of the start", cpu_s(host.pid), "s")
        command(host, "attach", "big", "--netns", f"/run/netns/{lab.container('web')}")
        command(host, "status", may_differ=True)
        time.sleep(SETTLE_S)
        line("memory after an attach and `status`", resident_mb(host.pid), "MB")
        compare_with_kernel(host, bytes.fromhex(network))
        line("memory after a full comparison with the kernel", resident_mb(host.pid), "MB")
        line("peak memory", peak_mb(host), "MB")
        line("state on disk", state_kb(host), "kB")
        fdb = host.run("bridge", "fdb", "show", timeout=300).stdout
        line("FDB entries", len(fdb.splitlines()), "")
        line(
            "neighbour entries",
            host.run("ip", "neigh", "show", "nud", "all").stdout.count("extern_learn"),
            "",
        )
        before = resident_mb(host.pid)
        for number in range(NEW_NETWORKS):
            command(host, "network", "create", f"net{number}", "--subnet", f"10.{16 * number}.0.0/12")
        time.sleep(SETTLE_S)
        line("memory for each further network", (resident_mb(host.pid) - before) / NEW_NETWORKS, "MB")


def simulated(hosts: int) -> None:
    """Print the idle traffic, and the time until all hosts know of a crash."""
    if hosts > SIMULATED_MAX:
        print("  skipped")
        return
    world = preloaded(1, hosts)
    world.run(3)
    before = world.carried["bytes"]
    world.run(IDLE_S)
    line("idle gossip, with IP headers", (world.carried["bytes"] - before) / IDLE_S / hosts, "B/s")
    took = []
    for dead in world.random.sample(world.hosts, CRASHES):
        world.run(world.random.random())
        crashed_at = world.now
        world.log.clear()
        world.crash(dead)
        world.run_until(lambda dead=dead: world.all_see(dead, "failed"), 60, 0.5)
        took.append(max(at for at, _, _ in world.happened(MemberFailed)) - crashed_at)
        world.boot(dead)
        world.run_until(lambda dead=dead: world.all_see(dead, "alive"), 60, 0.5)
    line(
        "until all hosts know of a crash: median", statistics.median(took), "s", f"longest {max(took):.2f} s"
    )


def calculated(hosts: int) -> None:
    """Print the subnet size, the use of the neighbour table, and the time in which the path probes visit every peer."""
    # A new network's creator deals half of the subnet, in blocks whose size is a power of two.
    block = 2 ** math.ceil(math.log2(ENDPOINTS_PER_HOST))
    bits = math.ceil(math.log2(2 * block * hosts))
    print(f"  IPv4 subnet in which each host starts with a block for its endpoints: /{32 - bits}")
    # The host learns each peer on its LAN, and each of its containers learns every other endpoint.
    line("learned neighbour entries, at most", hosts + ENDPOINTS_PER_HOST**2 * hosts, "")
    line("until a broken data path is found, at most", ROUND_S * (hosts - 1), "s")


PARTS = {part.__name__: part for part in (measured, simulated, calculated)}


def main() -> None:
    """Run the chosen parts, or all, for each size."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []])
    parser.add_argument("--hosts", type=int, nargs="+", default=SIZES)
    options = parser.parse_args()
    for part in options.parts or PARTS:
        for hosts in options.hosts:
            print(f"{hosts:,} hosts, {part}", flush=True)
            PARTS[part](hosts)


if __name__ == "__main__":
    with signals_raised():  # remove the lab after a signal too
        main()
