"""Counts how often Docker's containers keep all their addresses when they start together. Prints; asserts nothing.

MESHD_DOCKER=26 python tests/bench/bench_restarts.py [CONTAINERS [NETWORKS [ROUNDS]]] [--bridge]

The manual's figures are from Docker's storage driver overlay2.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.namespaces.process import signals_raised
from tests.real.rigs.realdocker import Engine


def measure(engine: Engine, count: int, networks: list[str], rounds: int) -> None:
    names = [f"c{number}" for number in range(count)]
    for name in names:
        engine.run(name, networks[0], "--init", "--restart", "always")
        for network in networks[1:]:
            engine.well("network", "connect", network, name)

    def addresses() -> list[str]:
        wait_for("all run", 60, lambda: len(engine.well("ps", "-q").split()) == count)
        time.sleep(1)
        form = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}"
        return engine.well("inspect", "-f", form, *names).splitlines()

    def restart_containers() -> None:
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(lambda name: engine.well("restart", name), names))

    def restart_dockerd() -> None:
        engine.stop()
        engine.start()

    for restart in (restart_containers, restart_dockerd):
        kept, before = 0, addresses()
        for _ in range(rounds):
            restart()
            after = addresses()
            kept, before = kept + sum(map(str.__eq__, before, after)), after
        print(f"Docker {engine.version}, {restart.__name__}: {kept} of {count * rounds} kept", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, default in (("containers", 4), ("networks", 2), ("rounds", 5)):
        parser.add_argument(name, type=int, nargs="?", default=default)
    parser.add_argument("--bridge", action="store_true", help="use Docker's own bridge networks")
    args = parser.parse_args()
    networks = [f"net{number}" for number in range(args.networks)]
    with signals_raised(), tempfile.TemporaryDirectory() as folder:
        lab = Lab.up(1, Path(folder, "lab"))
        engine = Engine(lab.hosts[0], Path(folder, "docker"))
        try:
            engine.up()
            for network in networks:
                if args.bridge:
                    engine.well("network", "create", network)
                else:
                    engine.host.json("network", "create", network)
                    engine.join(network)
            with engine.names_are_read():
                measure(engine, args.containers, networks, args.rounds)
        finally:
            engine.down()
            lab.down()


if __name__ == "__main__":
    main()
