"""Compares a daemon's start with that of an earlier commit. Prints; asserts nothing.

    python tests/bench/bench_start.py [--commit ffeedbf2] [--rounds 15]

Two hosts of one cluster run one version each, and restart in turn: first without a network, then with an
overlay endpoint each. A start lasts from the launch until the daemon reports READY=1. Its CPU time includes
child processes such as nft. Both include the few commands with which the lab sets up the daemon's sandbox.
"""

import argparse
import compileall
import os
import socket
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import resident_mb

import meshd
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import Manager
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from tests.lab.labtools import released_package

FIGURES = ("start, ms", "CPU time, ms", "resident, MB")
READY_S = 60.0
SETTLE_S = 0.5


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
        ticks = Path(f"/proc/{host.pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        time.sleep(SETTLE_S)
    return 1000 * took, 1000 * sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), resident_mb(host.pid)


def compare(lab: Lab, earlier: Path, rounds: int, what: str) -> None:
    """Print the medians of both versions, and their ratios."""
    pairs = [(restart(lab.hosts[0], earlier), restart(lab.hosts[1], None)) for _ in range(rounds)]
    print(f"{f'{what}, medians of {rounds}':<40}{'earlier':>9}{'this':>9}{'ratio':>9}")
    for number, figure in enumerate(FIGURES):
        old, new = (statistics.median(pair[version][number] for pair in pairs) for version in (0, 1))
        print(f"  {figure:<38}{old:9.0f}{new:9.0f}{new / old:9.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--commit", default="ffeedbf2")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    compileall.compile_dir(meshd.__path__[0], quiet=1)  # the daemon's user cannot write the bytecode
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
        lab = Lab.up(2, Path(folder) / "lab")
        try:
            with released_package(lab, options.commit) as earlier:
                restart(lab.hosts[0], earlier)  # the rollback is not measured
                compare(lab, earlier, options.rounds, "without a network")
                lab.hosts[1].json("network", "create", "blue")
                for host in lab.hosts:
                    host.wait_network("blue")
                    host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(host.name + 'c')}")
                compare(lab, earlier, options.rounds, "with an endpoint")
        finally:
            lab.down()


if __name__ == "__main__":
    with signals_raised():
        main()
