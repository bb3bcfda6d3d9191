"""Causes a fault, reads the verdict and remedy of `meshctl trace` or `ping`, and follows the remedy."""

import json
import re
from typing import NamedTuple

from meshctl.lab.host import wait_for

NOTICED_S = 60


class Case(NamedTuple):
    """A fault. Each line of a script starts with the namespace that it runs in, as in breakages.py."""

    script: str
    command: str  # the arguments of meshctl on host1
    verdict: str  # a regular expression
    remedy: str  # a regular expression, whose groups are the printed commands
    follow: str  # the script that follows the remedy; {0} and {1} stand for the printed commands
    undo: str = ""
    shows: str = ""  # if ``follow`` only inspects: a regular expression for the cause in its output
    repair: str = ""  # the script that then removes this cause
    flows: str = ""  # the path that works afterwards, if it is not the traced one


def run(site, script, *printed, check=True):
    """Run a script and return its output. Lab hosts have no systemd, so this starts and stops their daemons."""
    hosts, output = {host.name: host for host in site.lab.hosts}, ""
    for each in script.format(*printed, **site.words).splitlines():
        where, line = each.split(": ", 1)
        if unit := re.fullmatch("systemctl (start|stop|restart) meshd", line):
            if unit[1] != "start":
                hosts[where].stop()
            if unit[1] != "stop" and not hosts[where].alive:
                hosts[where].start()
            continue
        line = line.replace("PORT", "80")  # the placeholder for the port on which the containers listen
        done = hosts[where].run("sh", "-c", line) if where in hosts else site.shell(where, line)
        assert not (check and done.returncode), f"{line}: {done.stdout}{done.stderr}"
        output += done.stdout + done.stderr
    return output


def diagnosis(site, command):
    done = site.host.meshctl("-o", "json", *command.format(**site.words).split())
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def follow(site, case, works=None, noticed=lambda: True):
    """Test a case. ``works`` tells whether traffic flows, and ``noticed`` whether meshd is ready to be asked."""

    def flows():
        site.words |= {each["name"]: each["ips"][0].partition("/")[0] for each in site.host.get("services")}
        return site.flows(case.flows or case.command.removeprefix("trace "))

    try:
        run(site, case.script)
        wait_for("meshd notices the fault", NOTICED_S, noticed)
        found = diagnosis(site, case.command)
        shown = f"{found['verdict']}\ndo: {found['remedy']}"
        assert not found["ok"], shown
        assert re.search(case.verdict.format(**site.words), found["verdict"]), shown
        printed = re.search(case.remedy.format(**site.words), found["remedy"])
        assert printed, shown
        output = run(site, case.follow, *printed.groups(), check=not case.shows)
        assert re.search(case.shows.format(**site.words), output), f"{shown}\n{output}"
        run(site, case.repair, *printed.groups())
        wait_for(f"traffic flows after: {shown}", NOTICED_S, works or flows)
    finally:
        run(site, case.undo, check=False)


def rule(where, family, hook, text):
    """Return the script that adds a firewall rule, and the script that removes it."""
    chain = f"chain c {{{{ type filter hook {hook} priority 0; {text}; }}}}"
    return (
        f"{where}: nft 'table {family} site {{{{ {chain}; }}}}'",
        f"{where}: nft delete table {family} site",
    )


def lines(*scripts):
    return "\n".join(scripts)
