"""A laptop behind a NAT router on a lab's LAN, which runs the real wg-quick in its own mount namespace."""

import itertools
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab import files, homes, tcp, wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import Ping

CONNECTED_S = 90.0  # after its host has restarted, WireGuard takes 15 s to try a new handshake
REFUSED_S = 1  # how long to wait for an answer that must not come

RESOLVCONF = """#!/bin/sh
if [ "$1" = -a ]; then cat; fi >{file}
"""
"""Stands in for resolvconf(8). Only the laptop has the file mounted on its /etc/resolv.conf."""

_numbers = itertools.count(1)


class Laptop:
    """``ns`` is its network namespace."""

    def __init__(self, ns: str, keeper: int, folder: Path) -> None:
        self.ns = ns
        self._keeper = keeper
        self._folder = folder

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        path = f"{self._folder}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        # wireguard-go outlives wg-quick, and would keep a pipe open.
        with (self._folder / "output").open("w+") as output:
            argv = [*files.inside(self._keeper), *command]
            status = subprocess.call(
                argv, env={"PATH": path}, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=120
            )
            output.seek(0)
            return subprocess.CompletedProcess(argv, status, output.read())

    def up(self, config: str, name: str = "mesh") -> None:
        """Run `wg-quick up` on a file with this text."""
        file = self._folder / f"{name}.conf"
        file.touch(mode=0o600)
        file.write_text(config)
        done = self.run("wg-quick", "up", str(file))
        assert done.returncode == 0, done.stdout

    def down(self, name: str = "mesh") -> None:
        done = self.run("wg-quick", "down", str(self._folder / f"{name}.conf"))
        assert done.returncode == 0, done.stdout

    def resolves(self, name: str) -> set[str]:
        """Return the addresses that the C library finds for a name."""
        done = self.run("getent", "ahosts", name)
        return {line.split()[0] for line in done.stdout.splitlines()}

    def pings(self, address: str) -> bool:
        return Ping(self.ns, address, count=1, within_s=REFUSED_S).result().received > 0

    def calls(self, address: str, port: int, within_s: float = REFUSED_S) -> str:
        """Return the answer of a ``tcp.Server``, or "" if there is none."""
        (answer,) = tcp.call(self.ns, address, port, 1, within_s)
        return "" if answer.startswith("error") else answer

    def reaches(self, *addresses: str) -> None:
        """Wait until these addresses answer pings."""
        for address in addresses:
            wait_for(f"the laptop reaches {address}", CONNECTED_S, lambda to=address: self.pings(to))


@contextmanager
def laptop_on(lab: str, scratch: Path) -> Iterator[Laptop]:
    """Provide a laptop for the lab with this id. Its network namespaces are removed with the lab."""
    if shutil.which("wg-quick") is None:
        pytest.skip("wg-quick is not installed")
    number = next(_numbers)
    home, folder = homes.Home(10 + number, (100 + number,), random_ports=True), scratch / f"laptop{number}"
    homes.make(lab, home, wires.UNDERLAY_MTU)
    for tree in ("etc", "state", "run/plugins", "bin"):
        (folder / tree).mkdir(parents=True)
    resolver = folder / "resolv.conf"
    resolver.touch()
    (folder / "bin/resolvconf").write_text(RESOLVCONF.format(file=resolver))
    (folder / "bin/resolvconf").chmod(0o755)
    ns = wires.host_namespace(lab, home.hosts[0])
    keeper = files.start_keeper(ns, "laptop", folder)
    try:
        files.wait_for_keeper(keeper)
        laptop = Laptop(ns, keeper.pid, folder)
        mount = '[ -e /etc/resolv.conf ] || touch /etc/resolv.conf; mount --bind "$0" /etc/resolv.conf'
        done = laptop.run("sh", "-ec", mount, str(resolver))
        assert done.returncode == 0, done.stdout
        yield laptop
    finally:
        if keeper.poll() is None:
            files.end(keeper.pid)
        keeper.wait()
