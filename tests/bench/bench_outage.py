"""Measures the cost of listing names in the kernel for the daemon's outages. Prints; asserts nothing.

    python tests/bench/bench_outage.py [--names 10000] [--rounds 3]

One host has a search domain, one container, and so many names on the container's network. Its daemon alternates
between this checkout and a copy in which no container needs the list.

The manual has the medians of five rounds, with nft 1.0.6.
"""

import argparse
import compileall
import shutil
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from bench_scale import give_endpoints
from benchlib import Unix, cpu_s, resident_mb

import meshd
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from tests.lab import dnssite

SETTLE_S = 6.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def copy_without_list(folder: Path) -> Path:
    """Copy the package, and make its blocklist find no clients."""
    package = Path(shutil.copytree(meshd.__path__[0], folder / "meshd"))
    with (package / "features/dns/blocklist.py").open("a") as file:
        file.write("OutageBlocklist._is_client = lambda *_: False\n")
    compileall.compile_dir(package, quiet=1)
    return package


def measure(host: Host, package: Path | None) -> dict[str, float]:
    """Start the daemon twice, so that the second one finds its own tables, and return the figures."""
    figures = {}
    for _ in range(2):
        host.kill()
        begun = time.perf_counter()
        host.start(package)
        figures["restart, until ready (s)"] = time.perf_counter() - begun
        time.sleep(SETTLE_S)
        figures["restart, CPU time (s)"] = cpu_s(host.pid, children=True)
    figures["resident memory (MB)"] = resident_mb(host.pid)
    api, took = Unix(host.socket), []
    for number in range(30):
        netns = {"cookie": 3_000_000 + number, "boot_id": BOOT_ID, "path": f"/bench-{number}"}
        begun = time.perf_counter()
        made = api.call("POST", "/v1/endpoints", {"network": "big", "ifname": "eth0", "netns": netns})
        took.append(1000 * (time.perf_counter() - begun))
        api.call("DELETE", f"/v1/endpoints/{made['id']}")
    figures["attach (ms)"] = statistics.median(took)
    for command in ("nft list ruleset", "iptables-nft -S"):
        begun = time.perf_counter()
        host.run("sh", "-c", command)
        figures[f"{command} (s)"] = time.perf_counter() - begun
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--names", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    compileall.compile_dir(meshd.__path__[0], quiet=1)  # the daemon's user cannot write the bytecode
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="meshd-bench-")))
        lab = Lab.up(1, folder / "lab")
        stack.callback(lab.down)
        beside = stack.enter_context(tempfile.TemporaryDirectory(dir=Path(meshd.__path__[0]).parent))
        Path(beside).chmod(0o755)
        without = copy_without_list(Path(beside))
        (host,) = lab.hosts
        dnssite.use_resolv_conf(host, "search corp.example\nnameserver 192.0.2.101\n", until="192.0.2.101")
        network = host.json("network", "create", "big", "--subnet", "100.64.0.0/12")["id"]
        host.json("attach", "big", "--netns", lab.container("c1"))
        host.stop()
        give_endpoints(host, options.names, bytes.fromhex(network))
        rows = defaultdict(list)
        for _ in range(options.rounds):
            before, after = measure(host, without), measure(host, None)
            for what in before:
                rows[what].append((before[what], after[what], after[what] / before[what]))
        for what, values in rows.items():
            medians = map(statistics.median, zip(*values, strict=True))
            print("{:<32} without {:8.2f}  with {:8.2f}  ratio {:6.2f}".format(what, *medians))


if __name__ == "__main__":
    with signals_raised():
        main()
