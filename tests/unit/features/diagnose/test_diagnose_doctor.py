"""Alarms are sorted into checks, worst first, and what can be pasted is found in them."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from meshd import __version__
from meshd.alarms import AlarmKind
from meshd.features.diagnose.doctor import doctor
from meshd.features.diagnose.doctor.doctor import Finding
from meshd.features.hosts.health import DISK
from meshd.model import Rank
from tests.support.world import World
from tests.unit.features.diagnose.asking import connected, ranked

UNANSWERED = ("warn", "host2: no answer to queries over TCP", "meshctl ping host2")


@pytest.fixture(autouse=True)
def _ignore_this_machines_rules(monkeypatch):
    monkeypatch.setattr("meshd.features.diagnose.doctor.collisions.find_rule_collisions", list)


@pytest.mark.parametrize(
    ("off_s", "state", "detail"),
    [
        ((0, -3600), doctor.WARN, "-3600.0 s relative to host3"),
        ((3600, 1), doctor.WARN, "+3600.0 s relative to host2"),
        ((-1, 1.5), doctor.OK, "within 1.5 s of 2 other hosts"),
    ],
)
async def test_the_clock_that_is_most_off_is_named_whether_it_is_ahead_or_behind(
    monkeypatch, off_s, state, detail
):
    here, *others = World(3).hosts
    clocks = {
        host.me: round(here.clock.wall_ms() + 1000 * off) for host, off in zip(others, off_s, strict=True)
    }

    async def ask(cluster, host, query, request):
        return clocks[host]

    monkeypatch.setattr(doctor.queries, "ask", ask)
    found, _ = await doctor.check_clock_and_tcp(here)
    assert (found.state, found.detail) == (state, detail)


@pytest.fixture(autouse=True)
def disk(monkeypatch):
    found = SimpleNamespace(free=64 << 20)
    monkeypatch.setattr(doctor.shutil, "disk_usage", lambda _: found)
    return found


def test_failed_hosts_are_named_in_order_and_the_first_is_to_be_pinged():
    here, *others = World(9).hosts
    ranked(here, others.pop(), Rank.LEFT)
    here.members[others[0].me].suspicion = SimpleNamespace()
    assert doctor.check_failed_hosts(here) == Finding("hosts", "ok", "8 alive")
    for host in reversed(others[1:]):
        ranked(here, host, Rank.FAILED)
    detail = "2 alive; failed: host3, host4, host5, host6, host7 and 1 more"
    assert doctor.check_failed_hosts(here) == Finding("hosts", "warn", detail, "meshctl ping host3")


@pytest.mark.parametrize(
    ("hosts", "ago_s", "line"),
    [
        (1, 900, ("ok", "no other live host to compare with")),
        (2, -2, ("ok", "records matched another host's 0 s ago")),
        (2, 59, ("ok", "records matched another host's 59 s ago")),
        (2, 60, ("warn", "records have not matched any other host's for a minute: TCP to the other hosts may be blocked", "meshctl ping host2")),
    ],
)  # fmt: skip
def test_a_minute_without_agreement_is_a_warning(hosts, ago_s, line):
    here = World(hosts).hosts[0]
    here.world.time += 900
    here.node.anti_entropy.agreed_at = here.clock.now() - ago_s
    assert doctor.check_records_in_sync(here) == Finding("agreement", *line)


def test_a_host_that_has_just_found_a_peer_gets_a_minute_to_agree():
    here, other = World(2).hosts
    here.sees(other, Rank.FAILED)
    here.world.time += 900
    here.sees(other, Rank.ALIVE)
    assert doctor.check_records_in_sync(here).state == "ok"
    here.world.time += 60
    assert doctor.check_records_in_sync(here).state == "warn"


@pytest.mark.parametrize(
    ("theirs", "line"),
    [
        ((__version__, ""), ("ok", __version__)),
        (("9.2", "9.1"), ("warn", f"{__version__} here, 9.1, 9.2 elsewhere; upgrade the older hosts")),
    ],
)  # fmt: skip
def test_the_versions_of_hosts_that_are_alive_are_compared(theirs, line):
    here, *others = World(4).hosts
    for member, software in zip(here.members.values(), [__version__, *theirs, "0.0.1"], strict=True):
        member.facts = replace(member.facts, software=software)
    ranked(here, others[-1], Rank.FAILED)
    for id_ in reversed([*here.members]):
        here.members[id_] = here.members.pop(id_)
    assert doctor.check_same_version(here) == Finding("versions", *line)


def test_a_cluster_without_an_operators_key_is_warned():
    (here,) = World().hosts
    none = Finding("operator's key", "warn", "not set, so no host can be expelled", "meshctl key operator")
    assert doctor.check_operator_key(here) == none
    here.operator = bytes(range(32))
    assert doctor.check_operator_key(here) == Finding("operator's key", "ok", bytes(range(32)).hex())


def test_what_the_kernel_has_wrong_is_counted():
    (here,) = World().hosts
    assert doctor.check_kernel_drift(here) == Finding("kernel", "ok", "matches the desired state")
    here.reconciler.found["stale"] = ["a", "b"]
    assert doctor.check_kernel_drift(here) == Finding(
        "kernel", "warn", "differs from the desired state: 2 stale", "meshctl diff"
    )
    here.reconciler.found["missing"] = ["c"]
    assert doctor.check_kernel_drift(here).detail == "differs from the desired state: 1 missing, 2 stale"


def test_little_room_is_a_warning_and_no_folder_a_failure(disk, monkeypatch, tmp_path):
    (here,) = World().hosts
    at = str(tmp_path / "state")
    here.settings = replace(here.settings, host=replace(here.settings.host, state_dir=at))
    assert doctor.check_disk_space(here) == Finding("room on disk", "ok", f"64 MiB free at {at}")
    disk.free -= 1
    assert doctor.check_disk_space(here) == Finding(
        "room on disk", "warn", f"63 MiB free at {at}", f"df {at}"
    )
    monkeypatch.undo()
    assert doctor.check_disk_space(here) == Finding(
        "room on disk", "fail", f"{at}: No such file or directory"
    )


@pytest.mark.parametrize(("ms", "state"), [(999, "ok"), (1000, "warn")])
def test_a_daemon_that_was_a_second_late_is_a_warning(ms, state):
    (here,) = World().hosts
    here.lag.note(here.clock.now(), ms / 1000)
    found = doctor.check_event_loop_lag(here)
    assert (found.check, found.state, bool(found.remedy)) == ("daemon", state, state == "warn")
    assert found.detail.startswith(f"event loop lag of at most {ms} ms in the last minute")


@pytest.mark.parametrize(
    ("hosts", "silent", "clock", "tcp"),
    [
        (1, 0, "no other host to compare with", ("ok", "0 of 0 queried hosts answered")),
        (2, 1, "no other host to compare with", UNANSWERED),
        (3, 1, "within 0.1 s of 1 other hosts", UNANSWERED),
        (10, 0, "within 0.1 s of 8 other hosts", ("ok", "8 of 8 queried hosts answered")),
    ],
)
async def test_a_host_that_does_not_answer_is_a_fault_of_tcp_and_not_of_the_clock(hosts, silent, clock, tcp):
    here, *others = connected(hosts)
    here.peers.streams.silent = {host.me for host in others[:silent]}
    assert await doctor.check_clock_and_tcp(here) == [Finding("clock", "ok", clock), Finding("TCP", *tcp)]


@pytest.mark.parametrize(
    ("theirs", "detail"),
    [
        (15_900, "within 0.1 s of 1 other hosts"),
        (18_000, "+2.0 s relative to host2"),
        (7_000, "-3.0 s relative to host2"),
    ],
)
async def test_the_time_that_a_query_takes_is_no_clock_offset(theirs, detail):
    here, there = connected(2)
    here.clock.wall_ms, there.clock.wall_ms = iter([10_000, 16_000]).__next__, lambda: theirs
    assert (await doctor.check_clock_and_tcp(here))[0].detail == detail


def test_an_alarm_is_listed_under_its_own_check_with_its_whole_remedy():
    (here,) = World().hosts
    here.alarms.report(
        AlarmKind("new", check="a new check", fatal=True)("broken", remedy="stop; rm 'a b'; start")
    )
    assert [
        each
        for each in doctor.status_warning_findings(here, here.features.hosts.mtu_watch)
        if each.state != "ok"
    ] == [Finding("a new check", "fail", "broken; run: stop; rm 'a b'; start", "stop; rm 'a b'; start")]


async def test_each_check_has_a_line_and_the_worst_come_first():
    (here,) = World().hosts
    for kind in (AlarmKind("other"), AlarmKind("names", check="names"), DISK, AlarmKind("another")):
        here.alarms.report(kind("broken"))
    here.kernel.lacking = lambda: {"ipvlan": "ipvlan networks", "macvlan": "macvlan networks"}
    fine = (
        "hosts", "agreement", "versions", "kernel", "room on disk", "daemon", "clock", "TCP", "address", "peers", "identity", "keys",
        "networks", "bridges", "other firewalls", "other programs", "neighbour tables", "checksums", "settings", "Docker",
        "endpoints", "conntrack",
    )  # fmt: skip
    assert [
        (each.state, each.check) for each in await doctor.run_local_checks(here.features.diagnose.examiner)
    ] == [
        ("fail", "state"),
        *(("warn", check) for check in ("operator's key", "health", "names", "health")),
        *(("ok", check) for check in fine),
        ("absent", "kernel: ipvlan"),
        ("absent", "kernel: macvlan"),
    ]


async def test_hosts_examine_themselves_and_one_that_is_silent_has_failed():
    here, two, three = connected(3)
    two.alarms.report(DISK("full"))
    here.peers.streams.silent = {three.me}
    *lines, last = await doctor.run_checks_on_hosts(here, [two.me, three.me])
    assert lines == [
        replace(each, host="host2") for each in await doctor.run_local_checks(two.features.diagnose.examiner)
    ]
    assert replace(last, detail="") == Finding("daemon", "fail", "", "meshctl ping host3", "host3")
    assert last.detail.startswith("host host3 does not answer")


async def test_neither_records_nor_clock_are_compared_with_a_failed_host():
    here, there = connected(2)
    ranked(here, there, Rank.FAILED)
    assert doctor.check_records_in_sync(here).detail == "no other live host to compare with"
    assert (await doctor.check_clock_and_tcp(here))[0].detail == "no other host to compare with"
