"""Measures how long a daemon takes to start. Prints; asserts nothing.

    python tests/bench/bench_start.py [--rounds 15] [--endpoints 1] [--against COMMIT]

One of two hosts restarts repeatedly: first without a network, then with overlay endpoints, then with these isolated,
and then also with a service.
With --against, the restarts alternate between this checkout and that commit.
A start lasts from the launch until the daemon reports READY=1. Its CPU time includes the next three seconds, and
child processes such as nft. Both include the few commands with which the lab sets up the daemon's sandbox.

The manual has the medians of three runs for a start with one overlay endpoint, of 15 restarts with an
isolation, and of 7 with 250 endpoints.
"""

import argparse
import compileall
import socket
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchlib import cpu_s, resident_mb, show

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import meshd
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import Manager
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from tests.lab.labtools import released_package

FIGURES = (("start", "ms"), ("CPU time", "ms"), ("resident memory", "MB"))
READY_S = 60.0
SETTLE_S = 3.0  # some features read their tables only after READY=1


def restart(host: Host, package: Path | None) -> tuple[float, float, float]:
    """Restart a host's daemon, and return the FIGURES."""
    host.stop()
    path = host.dir / "run" / "notify.sock"
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        path.chmod(0o666)
        manager.settimeout(READY_S)
        host.begin(package, Manager(environment={"NOTIFY_SOCKET": str(path)}))
        begun = time.perf_counter()
        while b"READY=1" not in manager.recv(4096):
            pass
        took = time.perf_counter() - begun
        time.sleep(SETTLE_S)
        used = cpu_s(host.pid, children=True)
    return 1000 * took, 1000 * used, resident_mb(host.pid)


def measure(host: Host, rounds: int, what: str, other: Path | None) -> None:
    """Print the FIGURES of several restarts, and their CPU time relative to the package ``other``."""
    restarts, ratios = [], []
    for _ in range(rounds):
        theirs = restart(host, other) if other else None
        restarts.append(restart(host, None))
        if theirs:
            ratios.append(restarts[-1][1] / theirs[1])
    for number, (figure, unit) in enumerate(FIGURES):
        show(f"{figure}, {what}", [each[number] for each in restarts], unit)
    if ratios:
        show(f"relative CPU time, {what}", ratios, "x")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--endpoints", type=int, default=1, help="on the host that restarts")
    parser.add_argument("--against", metavar="COMMIT")
    options = parser.parse_args()
    compileall.compile_dir(meshd.__path__[0], quiet=1)  # the daemon's user cannot write the bytecode
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder, ExitStack() as stack:
        lab = Lab.up(2, Path(folder) / "lab")
        stack.callback(lab.down)
        peer, host = lab.hosts
        other = None
        if options.against:
            other = stack.enter_context(released_package(lab, options.against))
            compileall.compile_dir(other, quiet=1)
        measure(host, options.rounds, "without a network", other)
        host.json("network", "create", "blue")
        peer.wait_network("blue")
        for number, each in enumerate([peer] + [host] * options.endpoints):
            each.json("attach", "blue", "--netns", f"/run/netns/{lab.container(f'c{number}')}", "--alias=web")
        measure(host, options.rounds, "with endpoints", other)
        host.json("policy", "isolate", "blue")
        measure(host, options.rounds, "with a policy", other)
        host.json("service", "create", "blue", "web", "--port=80")
        measure(host, options.rounds, "with a policy and a service", other)


if __name__ == "__main__":
    with signals_raised():
        main()
