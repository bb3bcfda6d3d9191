"""The work of an idle daemon with one peer in a simulated minute. Raise a number only with a good reason.

An idle daemon's CPU time is mostly cache misses after each sleep, so these counts predict it.
"""

import json
import sys

import pytest

from meshctl.lab.cluster import Lab
from tests.lab import virtualtime

# Failure detection needs 120 wake-ups: for this host's pings and for the peer's. An ack arrives in no time.
WITHOUT_ENDPOINTS = {
    "wake-ups": 138,
    "task steps": 360,
    "periodic jobs": 150,
    "thread jobs": 15,
    "programs": 0,
}
# Acceleration needs 30 thread jobs and 60 task steps to read the settings that change without an event.
WITH_AN_ENDPOINT = {
    "wake-ups": 138,
    "task steps": 575,
    "periodic jobs": 160,
    "thread jobs": 77,
    "programs": 0,
}


@pytest.fixture
def lab(tmp_path_factory):
    made = Lab.up(2, tmp_path_factory.mktemp("idle") / "lab")
    yield made
    made.down()


@pytest.mark.parametrize("budget", [WITHOUT_ENDPOINTS, WITH_AN_ENDPOINT], ids=["empty", "endpoints"])
def test_an_idle_minute_stays_within_its_budget(lab, budget):
    first, arguments = lab.hosts[0], []
    first.json("network", "create", "blue")
    for host in lab.hosts if budget is WITH_AN_ENDPOINT else ():
        host.wait_network("blue")
        host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(host.name + 'c')}")
    for host in lab.hosts:
        host.stop()
        arguments += [f"/proc/{host.keeper}/ns/net", str(host.dir)]
    done = first.run(sys.executable, "-P", virtualtime.__file__, *arguments, timeout=300)
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert sum(counts["wake-ups"].values()) >= 60, f"the daemon does not probe its peer: {done.stderr}"
    grown = [
        f"{kind} grew to {total}, above the budget of {budget[kind]}: {by_name}"
        for kind, by_name in counts.items()
        if (total := sum(by_name.values())) > budget[kind]
    ]
    assert not grown, "\n".join([*grown, done.stderr])
