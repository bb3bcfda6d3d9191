"""A host's network card goes down and comes up again: what its operator and the others' see, and that nothing is lost but
what was on its way meanwhile."""

import itertools

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import Ping
from tests.lab.labtools import Attach, Attached, no_ping_is_lost, nothing_is_deleted

VERDICT_S, SOON_S = 60.0, 25.0
DOWN = "peers cannot reach this host: eth0 is down or has no carrier; check the cable, or run: ip link set eth0 up"


def told(host: Host, kind: str, other: Host | None = None) -> int:
    events = [event for event in host.events() if event["kind"] == kind]
    return len([event for event in events if other is None or event.get("host") == other.name])


def states(host: Host) -> dict[str, str]:
    return {member["name"]: member["state"] for member in host.get("members")}


@pytest.mark.long
def test_a_card_that_goes_down_and_up_is_told_on_both_sides_and_costs_no_row_no_address_and_no_endpoint(
    lab3: Lab, trio_of_endpoints: list[Attached], overlay: str, attach: Attach
) -> None:
    first, second, third = lab3.hosts
    here, there, elsewhere = trio_of_endpoints
    beside = attach(second, overlay)
    for host in (first, third):
        host.wait_rows(beside.mac)
    rows = {host.name: host.rows().splitlines() for host in lab3.hosts}
    before = {kind: told(first, kind, second) for kind in ("member-suspect", "member-failed", "member-alive")}
    running = Ping(here.ns, there.v4, every_ms=10)

    with nothing_is_deleted(*lab3.hosts):
        second.run("ip", "link", "set", "eth0", "down")
        wait_for("its own status to say so", SOON_S, lambda: DOWN in second.status()["health"])
        wait_for("the others to see it failed", VERDICT_S, lambda: "failed" in states(first)[second.name])
        wait_for("it to see one of them failed", VERDICT_S, lambda: "failed" in states(second).values())
        assert told(first, "member-suspect", second) > before["member-suspect"]
        assert told(first, "member-failed", second) == before["member-failed"] + 1
        stale = {e["id"]: e["state"] for e in first.get("endpoints", network=overlay)}
        assert stale[there.endpoint["id"]] == stale[beside.endpoint["id"]] == "stale"
        assert stale[here.endpoint["id"]] == "up"
        no_ping_is_lost([(there, beside), (beside, there)])  # what is on that host goes on
        no_ping_is_lost([(here, elsewhere), (elsewhere, here)])  # and so do the others
        second.wait_in_sync()
        late = attach(second, overlay)  # with addresses of its own

        second.run("ip", "link", "set", "eth0", "up")
        second.run("ip", "route", "replace", "default", "via", "192.0.2.254")
        for host in lab3.hosts:
            host.wait_alive(3)
        wait_for("its status to be as before", SOON_S, lambda: DOWN not in second.status()["health"])
        for host in (first, third):
            host.wait_rows(late.mac)
        no_ping_is_lost([*itertools.permutations([*trio_of_endpoints, beside, late], 2)])

    again = running.result()
    assert 0 < again.lost < again.sent  # the one that was under way found the host again
    wait_for("all to know the same", SOON_S, lambda: len({h.status()["digest"] for h in lab3.hosts}) == 1)
    suspected, back = (
        told(first, kind, second) - before[kind] for kind in ("member-suspect", "member-alive")
    )
    assert back == suspected  # once, but where a busy machine kept a daemon waiting
    ups = {e["id"]: e["state"] for e in first.get("endpoints", network=overlay)}
    assert {*ups.values()} == {"up"}
    for host in (first, third):
        assert {*rows[host.name]} - {*host.rows().splitlines()} == set()
    assert told(first, "conflict") == 0
