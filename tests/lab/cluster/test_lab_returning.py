"""Hosts that return from a partition."""

from contextlib import ExitStack

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.support.faults import dropping

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

NOTICED_S = 180


def failed(host):
    return {member["name"] for member in host.get("members") if member["state"] == "failed"}


def names(hosts):
    return {host.name for host in hosts}


def test_hosts_that_stayed_together_do_not_report_each_other_when_a_group_returns(tmp_path):
    with ExitStack() as stack:
        lab = Lab.up(6, tmp_path / "lab")
        stack.callback(lab.down)
        rest, group = lab.hosts[:3], lab.hosts[3:]
        for host in lab.hosts:
            host.wait_alive(6)

        with ExitStack() as partition:
            for side, other in ((rest, group), (group, rest)):
                addresses = ", ".join(host.address for host in other)
                for host in side:
                    partition.enter_context(dropping(f"ip saddr {{ {addresses} }} drop")(host))
            wait_for("the group is cut off", NOTICED_S, lambda: failed(rest[0]) == names(group))
            wait_for("the group has its verdicts", NOTICED_S, lambda: failed(group[0]) == names(rest))
        for host in lab.hosts:
            host.wait_alive(6)
        wait_for("all digests match", NOTICED_S, lambda: len({h.status()["digest"] for h in lab.hosts}) == 1)

        for side, other in ((rest, group), (group, rest)):
            for host in side:
                reported = {event["host"] for event in host.events() if event["kind"] == "member-failed"}
                assert reported <= names(other), host.name
