"""Reading the warnings of `meshctl status` on a lab host, and running the commands that they print."""

import re
import shutil
from contextlib import closing

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import Attached
from tests.support.sockets import Server

NOTICED_S = 150  # a host without peers waits for a minute, and some checks run only every 30 seconds


class Operator:
    """Builds a lab for one test. ``stack`` removes it again."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack

    def hosts(self, count: int, *network: str) -> list[Host]:
        """Start a cluster that has the network blue, created with the options ``network``."""
        self.lab = Lab.up(count, self.folder / "lab")
        self.stack.callback(self.lab.down)
        self.lab.hosts[0].json("network", "create", "blue", *(network or ("--subnet", "10.1.0.0/24")))
        for host in self.lab.hosts:
            host.wait_network("blue")
        return self.lab.hosts

    def attach(self, host: Host, name: str, *flags: str, network: str = "blue") -> Attached:
        """Start a container that answers on port 8000."""
        ns = self.lab.container(name)
        self.stack.enter_context(closing(Server(ns, name)))
        return Attached(host, ns, host.json("attach", network, "--netns", ns, "--name", name, *flags))

    def back_up(self, host: Host):
        return shutil.copytree(host.dir / "state", self.folder / f"backup-{host.name}")


def reattach(old: Attached, *flags: str, network: str = "blue") -> Attached:
    """Detach and attach a container, as its runtime does at a restart. It need not have a record."""
    for each in old.host.get("endpoints", host=old.host.name):
        if each["mac"] == old.mac:
            old.host.json("detach", each["network"], "--endpoint", each["id"])
    made = old.host.json("attach", network, "--netns", old.ns, "--name", old.name, *flags)
    return Attached(old.host, old.ns, made)


def _warned(host: Host, pattern: str) -> bool:
    return any(re.search(pattern, line) for line in host.status()["health"])


def printed(host: Host, pattern: str) -> str:
    """Wait for a warning that matches, and return the pattern's last group as `meshctl status` prints it."""
    wait_for(f"{host.name} warns: {pattern}", NOTICED_S, lambda: _warned(host, pattern))
    output = host.meshctl("status").stdout
    found = re.search(pattern, output)
    assert found, output
    return found[found.lastindex or 0]


def ends(host: Host, pattern: str = "", seconds: float = NOTICED_S) -> None:
    """Wait until no warning matches. By default, wait until there is no warning at all."""
    try:
        wait_for(f"{host.name} stops warning: {pattern}", seconds, lambda: not _warned(host, pattern))
    except Exception as error:
        error.add_note(host.meshctl("status").stdout)
        raise


def flows(source: Attached, destination: Attached) -> None:
    wait_for(
        f"{source.name} reaches {destination.name}", 60, lambda: ping(source.ns, destination.v4).received > 0
    )


def run(host: Host, line: str) -> str:
    """Run a command line and return its output. A lab has no systemd, so the lab starts and stops meshd."""
    output = ""
    for command in line.split("; "):
        if unit := re.fullmatch("systemctl (stop|start|restart) meshd", command):
            if unit[1] != "start":
                host.stop()
            if unit[1] != "stop":
                host.start()
            continue
        done = host.run("sh", "-c", command, timeout=300)
        # On a lab host, state_dir is a mount point, which rm can only empty.
        emptied = done.stderr == "rm: cannot remove '/var/lib/meshd': Device or resource busy\n"
        assert not done.returncode or emptied, f"{command}: {done.stdout}{done.stderr}"
        output += done.stdout
    return output
