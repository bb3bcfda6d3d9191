"""Reads the advice that `status` and `doctor` print on a lab's hosts, and follows it."""

import re
from contextlib import contextmanager

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.commands.site import Site

NOTICED_S = 90  # some checks run only every 30 seconds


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
    """Wait until `meshctl status` prints a line that matches, and return the pattern's group or groups."""
    groups = _status(host, lambda text: re.search(pattern, text), seconds).groups()
    return groups[0] if len(groups) == 1 else groups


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
