"""Hosts with `enabled = true` or `firewall.tracking`, which had other effects in releases up to 0.2.2587."""

import re

import pytest

from meshctl.lab.host import SETTLE_S, START_S, wait_for
from meshd.features.acceleration import loader
from tests.lab.labtools import released_package
from tests.support.acceleration import (
    assert_closes,
    filters,
    firewall,
    is_fast,
    is_silent,
    ok,
    open_between,
    passes,
    programs,
    state,
    wait_fast,
)
from tests.support.lab_services import set_br_netfilter
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask, connect

pytestmark = pytest.mark.lab

FORCED = {"acceleration": {"enabled": True}}
UNTRACKED = {"firewall": {"tracking": "isolated"}}
NOTES = ("true now means", "no longer has any effect")


def start_forced(host, package):
    host.start(package)
    wait_for("forced acceleration", START_S, lambda: state(host)["active"])
    assert not state(host).get("automatic")


def leftovers(host, endpoint):
    """Return acceleration's tables, its filters, and the NIC's qdisc for them."""
    tables = ok(host, "nft", "list", "tables")
    found = {name for name in ("meshd_closing", "meshd_acceleration") if name in tables}
    (vxlan,) = re.findall(r"(?m)^mv\w+", ok(host, "ip", "-br", "link"))
    devices = {"NIC": "eth0", "port": endpoint.port, "VXLAN": vxlan}
    found |= {name for name, device in devices.items() if "meshd-acceleration" in filters(host, device)}
    if "clsact" in ok(host, "tc", "qdisc", "show", "dev", "eth0"):
        found.add("qdisc")
    return found


def logged_notes(host):
    return [host.log.read_text().count(note) for note in NOTES]


@pytest.mark.guest
def test_old_settings_behave_like_the_defaults_and_are_reported_once(operator, stack):
    one, two = operator.hosts(2)
    set_br_netfilter(operator.lab, True)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    two.configure(**FORCED, **UNTRACKED)
    printed = two.meshctl("reload").stdout
    assert [printed.count(note) for note in NOTES] == [1, 1]
    assert two.json("reload")["notes"] == []
    assert logged_notes(two) == [1, 1]
    two.stop()
    two.start()
    two.json("reload")
    assert (logged_notes(one), logged_notes(two)) == ([0, 0], [2, 2])

    if missing := loader.missing_requirement():
        wait_for("the reason", SETTLE_S, lambda: state(two)["problem"] == missing)
        assert (programs(two), leftovers(two, db)) == (0, set())
    else:
        wait_fast(two)
    flow = stack.enter_context(connect(web.ns, db.v4, 8000, "udp"))
    assert is_fast(two, flow) == (not missing)
    open_between(stack, db, web, 443)
    assert [row["open"] for row in two.json("flows")["flows"] if row["port"] == "443/tcp"] == [1]
    with firewall(two, "forward", "udp dport 8000 drop"):
        wait_for("the ordinary path", SETTLE_S, lambda: not state(two)["active"])
        with promise("the host's firewall applies"):
            assert is_silent(flow)
            assert is_silent(flow)  # the first datagram would be a sample
    assert (two.status()["health"], two.status()["tracking"]) == ([], "all")


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "end"),
    [("0.2.2587", "stop"), pytest.param("0.2.2587", "kill", marks=pytest.mark.guest), ("0.2.2314", "kill")],
)
def test_an_upgrade_removes_the_forced_mode_and_idle_connections_still_close(operator, stack, release, end):
    one, two = operator.hosts(2, "--ipv6")
    set_br_netfilter(operator.lab, True)
    package = stack.enter_context(released_package(operator.lab, release))
    two.stop()
    two.configure(**FORCED)
    start_forced(two, package)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    wait_for("the table for closes", START_S, lambda: "meshd_closing" in leftovers(two, db))

    with firewall(two, "forward", "ct state invalid drop"):  # like firewalld, it stops the new daemon's proof
        idle = open_between(stack, web, db, 5432)
        assert "dport=5432" not in ok(two, "cat", "/proc/net/nf_conntrack")
        getattr(two, end)()
        expected = {"meshd_closing", "port"}
        if release == "0.2.2314" or loader.missing_requirement():
            expected |= {"NIC", "qdisc", "VXLAN"}
        assert leftovers(two, db) >= expected
        two.start()
        wait_for("the leftovers are gone", SETTLE_S, lambda: not leftovers(two, db))
        for client, server in idle:
            assert_closes(client, server)
    two.wait_in_sync()
    assert (two.status()["health"], logged_notes(two)) == ([], [1, 0])
    assert not (two.dir / "run" / "accelerated").exists()
    if not loader.missing_requirement():
        wait_fast(two)
    assert ask(web.ns, db.v4, 8000)[0] == "db"


@pytest.mark.long
@pytest.mark.parametrize("has_policy", [False, True], ids=["reduced table", "full table"])
def test_untracked_connections_fail_closed_after_an_upgrade_and_a_rollback(operator, stack, has_policy):
    one, two = operator.hosts(2, "--ipv6")
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    if has_policy:
        operator.attach(two, "other")
        two.json("policy", "isolate", "blue", "--select", "other")
    package = stack.enter_context(released_package(operator.lab, "0.2.2587"))
    two.stop()
    two.configure(**FORCED, **UNTRACKED)
    start_forced(two, package)
    forbidden, allowed = open_between(stack, web, db, 22), open_between(stack, web, db, 5432)

    two.stop()
    two.start()
    assert all(passes(*each) for each in forbidden)
    known = open_between(stack, db, web, 443)
    two.json("policy", "allow", "blue", "--from", "web", "--to", "db", "--port", "5432")
    two.json("policy", "isolate", "blue", "--select", "db")
    assert all(passes(server, client) and passes(client, server) for client, server in known + allowed)
    with promise("no data is delivered on a guess"):
        assert not passes(*forbidden[0], SILENCE_S)
        assert not passes(*forbidden[1][::-1], SILENCE_S)

    two.stop()
    start_forced(two, package)
    two.wait_in_sync()
    assert all(passes(server, client) for client, server in known + allowed)
    with promise("the policy drops what it does not allow"):
        assert ask(web.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.long
@pytest.mark.parametrize("old", [0, 1], ids=["old caller", "old server"])
def test_an_isolation_holds_beside_a_host_that_is_forced_and_untracked(operator, stack, old):
    hosts = operator.hosts(2, "--ipv6")
    web, db = operator.attach(hosts[0], "web"), operator.attach(hosts[1], "db")
    hosts[old].stop()
    hosts[old].configure(**FORCED, **UNTRACKED)
    start_forced(hosts[old], stack.enter_context(released_package(operator.lab, "0.2.2587")))
    for host in hosts:
        host.wait_alive(2)
    forbidden = open_between(stack, web, db, 22)

    hosts[1].json("policy", "allow", "blue", "--from", "web", "--to", "db", "--port", "8000")
    hosts[0].json("policy", "isolate", "blue", "--select", "db")
    assert ask(web.ns, db.v4, 8000)[0] == "db"
    with promise("the policy drops what it does not allow"):
        assert not passes(*forbidden[0], SILENCE_S)
        assert not passes(*forbidden[1][::-1], SILENCE_S)
        assert ask(web.ns, db.v4, 23, seconds=SILENCE_S) == "TimeoutError"
    for host in hosts:
        assert "23/tcp" in {row["port"] for row in host.json("flows")["flows"]}
        assert "23/tcp" in str(host.get("policy", "denied")["flows"])
