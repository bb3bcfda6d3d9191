"""Measures how long a daemon takes to start. Prints; asserts nothing.

    python tests/bench/bench_start.py [--rounds 15]

One of two hosts restarts repeatedly: first without a network, then with an overlay endpoint on each host.
A start lasts from the launch until the daemon reports READY=1. Its CPU time includes
child processes such as nft. Both include the few commands with which the lab sets up the daemon's sandbox.
"""

import argparse
import compileall
import socket
import tempfile
import time
from pathlib import Path

from benchlib import cpu_s, resident_mb, show

import meshd
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import Manager
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised

FIGURES = (("start", "ms"), ("CPU time", "ms"), ("resident memory", "MB"))
READY_S = 60.0
SETTLE_S = 0.5


def restart(host: Host) -> tuple[float, float, float]:
    """Restart a host's daemon, and return the FIGURES."""
    host.stop()
    path = host.dir / "run" / "notify.sock"
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        path.chmod(0o666)
        manager.settimeout(READY_S)
        host.begin(manager=Manager(environment={"NOTIFY_SOCKET": str(path)}))
        begun = time.perf_counter()
        while b"READY=1" not in manager.recv(4096):
            pass
        took = time.perf_counter() - begun
        used = cpu_s(host.pid, children=True)
        time.sleep(SETTLE_S)
    return 1000 * took, 1000 * used, resident_mb(host.pid)


def measure(host: Host, rounds: int, what: str) -> None:
    """Print the FIGURES of several restarts."""
    restarts = [restart(host) for _ in range(rounds)]
    for number, (figure, unit) in enumerate(FIGURES):
        show(f"{figure}, {what}", [each[number] for each in restarts], unit)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    compileall.compile_dir(meshd.__path__[0], quiet=1)  # the daemon's user cannot write the bytecode
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
        lab = Lab.up(2, Path(folder) / "lab")
        try:
            measure(lab.hosts[1], options.rounds, "without a network")
            lab.hosts[1].json("network", "create", "blue")
            for host in lab.hosts:
                host.wait_network("blue")
                host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(host.name + 'c')}")
            measure(lab.hosts[1], options.rounds, "with an endpoint")
        finally:
            lab.down()


if __name__ == "__main__":
    with signals_raised():
        main()
