"""This version beside a released one (by default commit 564cdd5), by turns on one host with 100,000 endpoints of others: start,
attach, ``endpoint ls``, ``diff``, memory.

    python tests/bench/bench_released.py [--size N] [--rounds N] [--commit COMMIT]

Prints; asserts nothing. Processor time is the daemon's, and means more than time where other work runs beside.
"""

import argparse
import compileall
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from bench_limits import attach, command, kernels_list, peak_mb, timed
from bench_scale import give_endpoints, resident_mb, wait_ready
from benchlib import Unix, cpu_s

from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from tests.lab.labtools import RELEASED

ATTACHES = 50
Figures = dict[str, list[float]]


def measure(host: Host, package: Path | None, size: int, found: Figures) -> None:
    """Have one version of the daemon do the same things on what the other left on disk and in the kernel."""
    begun = time.perf_counter()
    host.begin(package)
    wait_ready(host)
    found["start, s"].append(time.perf_counter() - begun)
    found["start, CPU s"].append(cpu_s(host.pid))
    time.sleep(2)
    found["memory at rest, MB"].append(resident_mb(host.pid))
    api, made, took = Unix(host.socket), [], []
    for number, network in enumerate(["big", *["small"] * ATTACHES]):
        used, begun = cpu_s(host.pid), time.perf_counter()
        made.append(attach(api, network, number))
        took.append(time.perf_counter() - begun)
        if network == "big":
            found[f"first endpoint among {size:,}, s"].append(took.pop())
            found[f"first endpoint among {size:,}, CPU s"].append(cpu_s(host.pid) - used)
    found["attach, ms"].append(1000 * statistics.median(took))
    found["meshctl endpoint ls, s"].append(command(host, "endpoint", "ls"))
    found["meshctl diff, s"].append(command(host, "diff", may_differ=True))  # the other version's leftovers
    found["bridge fdb show, s"].append(timed(kernels_list, host))
    found["memory, MB"].append(resident_mb(host.pid))
    found["memory at most, MB"].append(peak_mb(host))
    for endpoint in made:
        api.call("DELETE", f"/v1/endpoints/{endpoint}")
    host.stop()


def main() -> None:
    """Take turns."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--commit", default=RELEASED)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="meshd-released-", dir=ROOT) as folder,
        tempfile.TemporaryDirectory() as made,
    ):
        Path(folder).chmod(0o755)
        archive = subprocess.run(
            ["git", "archive", options.commit, "meshd"], capture_output=True, check=True
        ).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        compileall.compile_dir(folder, quiet=1)  # the daemon's user cannot write the bytecode
        lab = Lab.up(1, Path(made) / "lab")
        try:
            (host,) = lab.hosts
            host.json("network", "create", "big", "--subnet", "100.64.0.0/12")
            host.json("network", "create", "small", "--subnet", "10.9.0.0/16")
            network = host.json("network", "inspect", "big")["id"]
            host.stop()
            give_endpoints(host, options.size, bytes.fromhex(network))
            found: dict[str, Figures] = {"released": defaultdict(list), "this": defaultdict(list)}
            for _ in range(options.rounds):
                measure(host, Path(folder) / "meshd", options.size, found["released"])
                measure(host, None, options.size, found["this"])
        finally:
            lab.down()
    print(f"{'medians of ' + str(options.rounds):<44}{'released':>10}{'this':>10}")
    for what, values in found["released"].items():
        print(f"{what:<44}{statistics.median(values):>10.2f}{statistics.median(found['this'][what]):>10.2f}")


if __name__ == "__main__":
    with signals_raised():
        main()
