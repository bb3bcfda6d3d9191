"""What acceleration costs the daemon: default settings, beside ``[acceleration] enabled = false``.

    python tests/bench/bench_acceleration.py [--idle-seconds 120]

Each setting has a cluster of three hosts, and both clusters run at the same time. host1 and host2 each have a
container on an overlay. host3 has one only on a bridge network, so it can gain nothing. Fails if host1 does
not accelerate with the default settings, or if host3 has loaded the programs.

Prints a Markdown table, whose figures are in docs/reference/performance.md. The daemon's CPU time leaves out
the root helper that loads the programs, which runs once.
"""

import argparse
import ctypes
import json
import random
import re
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import Unix, resident_mb

from meshctl.lab.cluster import Lab
from meshctl.lab.host import START_S, Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshd.features.acceleration import loader
from meshd.features.acceleration.libbpf import load_libbpf
from meshd.features.acceleration.young import LASTING_S
from tests.support.acceleration import ok, state
from tests.support.sockets import both_ends, listen

SETTLE_S = 10.0  # for the work that follows a start, or a burst of connections
CONNECTIONS = 4000
PORT = 8000
ATTACHES = 101


class Cluster:
    """Three hosts with one setting."""

    def __init__(self, stack: ExitStack, folder: Path, *, accelerated: bool) -> None:
        self.lab = Lab.up(3, folder)
        stack.callback(self.lab.down)
        if not accelerated:
            for host in self.lab.hosts:
                host.configure(acceleration={"enabled": False})
        for host in self.lab.hosts:  # both clusters restart, so that their daemons have the same history
            host.stop()
            host.start()
        self.gaining, other, self.not_gaining = self.lab.hosts
        self.gaining.json("network", "create", "blue")
        self.not_gaining.json("network", "create", "local", "--driver", "bridge")
        self.client, _ = self._attach(self.gaining, "blue")
        self.server, self.address = self._attach(other, "blue")
        self._attach(self.not_gaining, "local")
        if accelerated:
            wait_for("host1 accelerates", START_S, lambda: state(self.gaining)["endpoints"] > 0)

    def _attach(self, host: Host, network: str) -> tuple[str, str]:
        """Attach a new container, and return its namespace and address."""
        host.wait_network(network)
        namespace = self.lab.container(host.name)
        address = host.json("attach", network, "--netns", namespace)["ips"][0]
        return namespace, address.partition("/")[0]


def open_maps(pid: int | str) -> list[str]:
    """Return the kernel's description of each BPF map for which a process has a descriptor."""
    descriptions = []
    for path in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            descriptions.append(path.read_text())
    return [each for each in descriptions if "map_type:" in each]


def empty_maps_mb() -> float:
    """Return the kernel memory of all maps. They are created here, because a daemon holds only some open."""
    libbpf = load_libbpf()
    image = loader.OBJECT.read_bytes()
    opened = libbpf.bpf_object__open_mem(image, len(image), None)
    try:
        if libbpf.bpf_object__load(opened):
            raise RuntimeError("the kernel refused the programs")
        return sum(int(re.search(r"memlock:\s+(\d+)", each)[1]) for each in open_maps("self")) / 2**20
    finally:
        libbpf.bpf_object__close(opened)


def daemon_cpu_us(host: Host) -> float:
    """Return a daemon's CPU time. Unlike ``benchlib.cpu_us``, this includes the threads that have ended."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(host.pid, ctypes.byref(clock)):
        raise RuntimeError(f"the daemon of {host.name} has ended")
    return time.clock_gettime_ns(clock.value) / 1000


def idle_ms_per_second(hosts: Sequence[Host], seconds: float) -> list[float]:
    before = [daemon_cpu_us(host) for host in hosts]
    time.sleep(seconds)
    return [(daemon_cpu_us(host) - start) / 1000 / seconds for host, start in zip(hosts, before, strict=True)]


def lasting_connection_us(cluster: Cluster, idle_ms: float) -> float:
    """Return the CPU time of the client's daemon for each connection that stays open, beyond its idle time."""
    with ExitStack() as stack:
        listener = stack.enter_context(listen(cluster.server, PORT))
        start, before = time.monotonic(), daemon_cpu_us(cluster.gaining)
        for _ in range(CONNECTIONS):
            both_ends(stack, listener, cluster.client, cluster.address, PORT)
        time.sleep(LASTING_S + SETTLE_S)
        idle_us = 1000 * idle_ms * (time.monotonic() - start)
        used_us = daemon_cpu_us(cluster.gaining) - before - idle_us
        if tracked_connections(cluster.gaining) < CONNECTIONS:
            raise RuntimeError("network policy does not know all the lasting connections yet")
        return used_us / CONNECTIONS


def tracked_connections(host: Host) -> int:
    """Return how many open outgoing connections the nftables sets of network policy have."""
    listing = ok(host, "nft", "--json", "list", "set", "bridge", "meshd_policy", "m_open_out4")
    return len(json.loads(listing)["nftables"][-1]["set"].get("elem", ()))


def attach_and_detach_ms(host: Host, number: int) -> tuple[float, float]:
    """Return how long it takes to create an endpoint through the API, and to delete it again."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    netns = {"cookie": 3_000_000 + number, "boot_id": boot_id, "path": f"/bench-{number}"}
    with closing(Unix(host.socket)) as api:
        request = {"network": "blue", "ifname": "eth0", "netns": netns}
        endpoint, attach_ms = api.timed("POST", "/v1/endpoints", request)
        start = time.perf_counter()
        api.call("DELETE", f"/v1/endpoints/{endpoint['id']}")
        return attach_ms, 1000 * (time.perf_counter() - start)


def print_row(name: str, figures: Sequence[float]) -> None:
    print(f"| {name} | {' | '.join(f'{each:.1f}' for each in figures)} |", flush=True)


def compare(default: Cluster, ordinary: Cluster, idle_s: float) -> None:
    gaining = [default.gaining, ordinary.gaining]
    not_gaining = [default.not_gaining, ordinary.not_gaining]
    time.sleep(SETTLE_S)
    idle = idle_ms_per_second([*gaining, *not_gaining], idle_s)
    if not open_maps(default.gaining.pid) or open_maps(default.not_gaining.pid):
        raise RuntimeError("host1 must have loaded the programs, and host3 must not")

    print("| Cost | Default settings | Acceleration off |\n| --- | --- | --- |")
    print_row("idle CPU time, ms per second", idle[:2])
    print_row("the same on a host that can gain nothing", idle[2:])
    print_row("memory without mapped files, MB", [resident_mb(host.pid, "RssAnon") for host in gaining])
    print_row(
        "the same on a host that can gain nothing", [resident_mb(host.pid, "RssAnon") for host in not_gaining]
    )
    print_row("kernel memory of the empty maps, MB", [empty_maps_mb(), 0])
    print_row(
        "CPU time for a lasting connection, us", [*map(lasting_connection_us, (default, ordinary), idle)]
    )

    attaches: dict[Host, list[float]] = {host: [] for host in gaining}
    detaches: dict[Host, list[float]] = {host: [] for host in gaining}
    for number in range(ATTACHES):
        for host in random.sample(gaining, len(gaining)):
            attach_ms, detach_ms = attach_and_detach_ms(host, number)
            attaches[host].append(attach_ms)
            detaches[host].append(detach_ms)
    print_row("attach, ms", [*map(statistics.median, attaches.values())])
    print_row("detach, ms", [*map(statistics.median, detaches.values())])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--idle-seconds", type=float, default=120)
    options = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, ExitStack() as stack:
        Path(folder).chmod(0o755)
        default = Cluster(stack, Path(folder) / "default", accelerated=True)
        ordinary = Cluster(stack, Path(folder) / "ordinary", accelerated=False)
        compare(default, ordinary, options.idle_seconds)


if __name__ == "__main__":
    with signals_raised():
        main()
