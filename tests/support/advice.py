"""Reads the advice that `status` and `doctor` print on a lab's hosts, and follows it."""

import re
import shutil
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from tests.lab.advice.site import Site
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


@contextmanager
def new_site(folder, hosts=2):
    """Bring up a lab with a site, for a test that changes the hosts for good."""
    lab = Lab.up(hosts, folder / "lab")
    try:
        site = Site(lab)
        wait_for("the path works", NOTICED_S, lambda: site.flows("web db"))
        yield site
    finally:
        lab.down()


def run(host, line):
    """Run a shell line on a host and return its output. The lab does what `systemctl VERB meshd` would."""
    output = ""
    for number, part in enumerate(re.split(r"(?:^|; )systemctl (\w+) meshd(?:; |$)", line)):
        if number % 2:
            for step in {"stop": [host.stop], "start": [host.start], "restart": [host.stop, host.start]}[
                part
            ]:
                step()
        elif part:
            done = host.run("sh", "-ec", part, timeout=300)
            # A lab host's state directory is a mount point, which `rm -r` can only empty.
            emptied = re.fullmatch(r"rm: .*/var/lib/meshd.: Device or resource busy\n", done.stderr)
            assert emptied or not done.returncode, f"{part}: {done.stdout}{done.stderr}"
            output += done.stdout
    return output


def shown(host, line):
    """Return the output of a command that inspects, and so may fail when it finds a fault."""
    return host.run("sh", "-c", line).stdout


def findings(host, says):
    return [
        each
        for each in host.get("doctor")
        if each["state"] in ("warn", "fail") and re.search(says, each["detail"])
    ]


def found(host, says):
    """Wait until `meshctl doctor` reports a problem that matches, and return the finding."""
    seen = []
    wait_for(f"doctor says {says}", NOTICED_S, lambda: seen.extend(findings(host, says)) or seen)
    return seen[0]


def printed(host, pattern, seconds=NOTICED_S):
    """Wait until `meshctl status` prints a line that matches, and return the match, or its group or groups."""
    match = _status(host, lambda text: re.search(pattern, text), seconds)
    return match.groups() if match.re.groups > 1 else match[match.re.groups]


def all_is_well(site, *hosts):
    """Wait until traffic flows, and `status` has no warning on these hosts (by default, on all that run)."""
    wait_for("traffic flows", NOTICED_S, lambda: site.flows("web db"))
    for host in hosts or [each for each in site.lab.hosts if each.alive]:
        _status(host, lambda text: text.startswith("all is well"), 2 * NOTICED_S)


def _status(host, test, seconds):
    texts = []

    def passes():
        texts.append(host.meshctl("status").stdout)
        return test(texts[-1])

    try:
        wait_for(f"status on {host.name}", seconds, passes, poll_max_s=3)
    except Exception as error:
        error.add_note("".join(texts[-1:]))
        raise
    return test(texts[-1])


def recreate_as_advised(host, advice, edit=None):
    """Follow the advice to recreate a network, detaching its endpoints on all hosts. Return the new network.

    ``edit`` changes the text of the network's table, if the advice gives no keys to set or delete.
    """
    export, *keys, replace = re.findall("`(.*?)`", advice[advice.index("recreate the network: ") :])
    name = re.search(r"network rm (\S+)", replace)[1]
    with tempfile.TemporaryDirectory(dir=host.dir) as folder:
        run(host, f"cd {folder}; {export}")
        (file,) = Path(folder).iterdir()
        before, heading, rest = file.read_text().partition(f"[network.{name}]\n")
        table, gap, after = rest.partition("\n\n")
        for text in keys:
            key, _, value = text.partition(" = ")
            table = re.sub(f"(?m)^{key} = .*\n?", "", table)
            if value:
                table = f"{text}\n{table}"
        file.write_text(before + heading + (edit(table) if edit else table) + gap + after)
        hosts = {each.name: each for each in host.lab.hosts}
        for endpoint in host.get("endpoints", network=name):
            hosts[endpoint["host"]].json("detach", name, "--endpoint", endpoint["id"])
        wait_for(f"{name} has no endpoints", 60, lambda: not host.get("endpoints", network=name))
        run(host, f"cd {folder}; {replace}")
    new = host.get("networks", name)
    for other in (each for each in hosts.values() if each.alive):
        wait_for(
            f"{other.name} knows the new {name}",
            60,
            lambda other=other: new["id"] in [each["id"] for each in other.get("networks")],
        )
    return new
