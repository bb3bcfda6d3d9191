"""A host whose clock is years off, and jumps: nothing rests on the wall clock but what people read.

This machine's own clock is everybody's, and a time namespace has none of its own. So the host's daemon runs from a copy of
the package in which the two functions by which meshd asks for the time add what a file says.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab import daemon
from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, undisturbed

OFF = """
import time

_time_ns = time.time_ns


def _days_off() -> int:
    with open({file!r}) as file:
        return int(file.read())


time.time_ns = lambda: _time_ns() + _days_off() * 86_400 * 10**9
time.time = lambda: time.time_ns() / 1e9
"""
SEEN_S = 3600.0  # rounds of probing take seconds; the clock is years off


class Clock(NamedTuple):
    """The second host's clock. ``put``: set it so many days off, while its daemon runs or not."""

    package: Path
    put: Callable[[int], None]


@pytest.fixture
def clock(lab2: Lab) -> Iterator[Clock]:
    host = lab2.hosts[1]
    file = host.dir / "run" / "clock"
    folder = ROOT / f"clock-{lab2.id}"
    installed = Path(__file__).parents[3] / "meshd"
    shutil.copytree(installed, folder / "meshd", ignore=shutil.ignore_patterns("*.pyc.*"))
    init = folder / "meshd" / "__init__.py"
    init.write_text(init.read_text() + OFF.format(file=str(file)))

    def put(days: int) -> None:
        draft = file.with_name("clock.new")
        draft.write_text(f"{days}\n")
        daemon.chown_to_daemon(draft)
        os.replace(draft, file)

    yield Clock(folder / "meshd", put)
    host.stop()
    file.unlink()
    host.start()
    host.wait_alive(2)
    shutil.rmtree(folder)


def kinds(host: Host) -> set[object]:
    return {event["kind"] for event in host.events()}


def failures(lab: Lab) -> list[dict[str, object]]:
    return [event for host in lab.hosts for event in host.events() if event["kind"] == "member-failed"]


def says_of_now(host: Host) -> float:
    """Return the time that a daemon gives to what happens now."""
    name = f"timed-{host.name}"  # of its own: another host may not have heard yet that the last one's is gone
    host.json("network", "create", name)
    host.json("network", "rm", name)
    return float(host.events()[-1]["time"])


@pytest.mark.long
@pytest.mark.parametrize("days", [3650, -3650])
def test_a_clock_years_off_that_jumps_is_nobodys_trouble(
    lab2: Lab, pair_of_endpoints: list[Attached], clock: Clock, days: int
) -> None:
    first, second = lab2.hosts
    before = failures(lab2)
    with undisturbed(lab2.hosts, *pair_of_endpoints):
        clock.put(days)
        second.stop()
        second.start(clock.package)
        for host in lab2.hosts:
            host.wait_alive(2)
            host.wait_in_sync()
        assert abs(says_of_now(second) - says_of_now(first)) > abs(days) * 80_000  # it believes it

        for jump in (-days, 0):  # under the running daemon
            clock.put(jump)
            if jump:  # a machine that was put back to an earlier state looks like this, too
                wait_for("its session is renewed", 25, lambda: "session-renewed" in kinds(second))
            seen = [member["last_seen_s"] for member in first.get("members") if member["name"] == "host2"]
            assert seen[0] < SEEN_S
            network = f"made-at-{jump}".replace("-", "x")
            second.json("network", "create", network)
            first.wait_network(network)
            first.json("network", "rm", network)
            wait_for("all agree", 25, lambda: len({host.status()["digest"] for host in lab2.hosts}) == 1)
        clock.put(-days)  # back by twice as much: its newest record is from years ahead
        assert [event for event in failures(lab2) if event not in before] == []
        second.kill()
        second.start(clock.package)
        for host in lab2.hosts:
            host.wait_alive(2)
        before = failures(lab2)  # a killed daemon that starts slowly has really failed
        for host in lab2.hosts:
            host.wait_in_sync()
        wait_for("all agree", 25, lambda: len({host.status()["digest"] for host in lab2.hosts}) == 1)
    told = [event for event in failures(lab2) if event not in before]
    assert told == []
