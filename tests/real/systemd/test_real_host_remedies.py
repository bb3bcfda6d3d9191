"""The commands that ask systemd about a slow start and about the clock are executed on booted hosts."""

import json
import re

import pytest

from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, UNIT_S, VERSION, form, knows, pinged, wait_alive, wait_ready

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

HELD = """#!/bin/sh
for _ in $(seq 50); do [ ! -e /etc/hold ] || sleep 1; done
exec /usr/sbin/nft.real "$@"
"""
# All hosts share this machine's clock, so only the daemon can be given another time.
AHEAD = """
import time
time.time_ns = lambda real=time.time_ns: real() + 3600 * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


@pytest.fixture(scope="module")
def lan(packages):
    made = BootedLan(2)
    try:
        form(made, packages[VERSION])
        wait_for("the network", lambda: knows(made.hosts[1], NETWORK), UNIT_S)
        yield made
    finally:
        made.remove()


def all_is_well(first, second):
    wait_ready(second)
    wait_alive(first, 2)
    with pinged(first, second):
        wait_for("all to be well", lambda: "all is well" in second.sh("meshctl status"), UNIT_S)


def test_the_advice_for_a_slow_start_shows_what_the_daemon_waits_for(lan):
    first, second = lan.hosts
    second.sh("systemctl stop meshd; mv /usr/sbin/nft /usr/sbin/nft.real")
    second.write("/etc/hold", "")
    second.write("/usr/sbin/nft", HELD, 0o755)
    second.sh("systemctl start --no-block meshd")
    wait_for("nft to hang", lambda: "/bin/sh /usr/sbin/nft" in second.sh("ps -e -o args"), UNIT_S)
    command = re.search("starting: .* if this persists: (.*)", second.sh("meshctl status"))[1]
    shown = second.sh(command, check=False)
    assert "reading and adopting the kernel's state" in shown
    assert "/usr/sbin/nft" in shown
    second.sh("rm /etc/hold")
    all_is_well(first, second)


def test_the_advice_for_a_wrong_clock_shows_that_nothing_synchronises_it(lan):
    first, second = lan.hosts

    def clock():
        found = json.loads(second.sh("meshctl -o json doctor", check=False))
        return next(each for each in found if each["check"] == "clock")

    init = "/usr/lib/meshd/meshd/__init__.py"
    right = second.sh(f"cat {init}")
    second.write(init, f"{right}\n{AHEAD}")
    second.sh("systemctl restart meshd")
    wait_for("the finding", lambda: clock()["state"] == "warn", UNIT_S)
    assert re.search("NTP service: (n/a|inactive)", second.sh(clock()["remedy"]))
    second.write(init, right)
    second.sh("systemctl restart meshd")
    wait_for("the finding to end", lambda: clock()["detail"].startswith("within"), UNIT_S)
    all_is_well(first, second)
