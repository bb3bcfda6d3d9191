"""What the network guard costs a packet, beside release 0.2.2314, which has none.

    python tests/bench/bench_guard.py

Any other change to the packets' path since that release counts too.

The figures are medians of 101 rounds.
"""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

from pairs import MESHD, netfilter_modes, processor, use_ordinary_path

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised
from tests.lab.labtools import released_package

UNGUARDED = "0.2.2314"
ROUNDS = 101


def paths(lab: Lab) -> Iterator[tuple[str, str]]:
    """Set up each path, and yield its name and its argument for trips.c."""
    one, two = lab.hosts
    one.json("network", "create", "blue")
    two.wait_network("blue")

    def attach(host, name, *flags):
        ns = lab.container(name)
        ips = host.json("attach", "blue", "--netns", ns, "--name", name, *flags)["ips"]
        return ns, ips[0].partition("/")[0]

    (client, _), (server, address) = attach(one, "client"), attach(two, "server")
    yield "direct, between hosts", f"{client},{server},{address}"
    yield "to the outside", f"{client},{lab.lan},{wires.address(wires.GATEWAY_NUMBER)}"
    web, web_address = attach(one, "web", "--publish", "7777:7777")
    yield "published port", f"{lab.lan},{web},{web_address},{one.address}"
    service = one.json("service", "create", "blue", "server", "--port", "7777")
    for host in lab.hosts:
        host.wait_in_sync()
    yield "service, between hosts", f"{client},{server},{address},{service['ips'][0]}"


def main() -> None:
    """Measure both releases in turns. Each path's rules are loaded only after the simpler paths' turn."""
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as made, ExitStack() as stack:
        labs = {}
        for name in (MESHD, UNGUARDED):
            labs[name] = Lab.up(2, Path(made) / name)
            stack.callback(labs[name].down)
            use_ordinary_path(labs[name])
        old = stack.enter_context(released_package(labs[UNGUARDED], UNGUARDED))
        for host in labs[UNGUARDED].hosts:
            host.stop()
            host.start(old)
        for (what, new), (_, former) in zip(*map(paths, labs.values()), strict=True):
            pairs = {MESHD: SimpleNamespace(text=new), UNGUARDED: SimpleNamespace(text=former)}
            for mode in netfilter_modes(*labs.values()):
                processor("rr", pairs, Path(made), ROUNDS, f"{what}, br_netfilter {mode}")


if __name__ == "__main__":
    with signals_raised():
        main()
