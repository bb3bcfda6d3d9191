"""`meshctl status`: one line where all is well, otherwise a line for each thing that is wrong."""

import pytest

from tests.support.answers import ILL, STATUS

REMEDY = "to find the cause, run: meshctl ping host2; if it is permanently off: meshctl forget HOST --fenced"


def test_all_is_well_in_one_line(daemon, meshctl):
    daemon.answers["GET /v1/status"] = (200, STATUS)
    result = meshctl("status")
    assert (result.exit_code, result.stdout) == (
        0, "all is well on host1: 2 hosts alive, 4 networks, 1 endpoint\n",
    )  # fmt: skip
    assert daemon.asked() == ["GET /v1/status", "GET /v1/closed-ports", "GET /v1/stopped?recent=1"]


def test_unhealthy_and_stopped_containers_are_counted_and_named(daemon, meshctl):
    db = {"name": "db", "host": "host2", "finished": False}
    unhealthy = [{"name": name, "host": "h", "state": "failing"} for name in "abcdef"]
    daemon.answers["GET /v1/status"] = (200, {**STATUS, "unhealthy": unhealthy})
    assert "1 endpoint, 6 unhealthy containers (" in meshctl("status").stdout, "although /v1/stopped fails"
    stopped = [db, db, db | {"name": "migrate", "finished": True}]
    daemon.answers["GET /v1/stopped?recent=1"] = (200, {"warnings": [], "containers": stopped})
    result = meshctl("status")
    assert result.exit_code == 0
    assert result.stdout == (
        "all is well on host1: 2 hosts alive, 4 networks, 1 endpoint, 6 unhealthy containers "
        "(a on h, b on h, c on h, d on h, e on h and 1 more), 1 stopped container (db on host2)\n"
    )


def test_paused_containers_and_those_that_fail_dockers_check_are_problems(daemon, meshctl):
    states = {"db": "unhealthy", "job": "paused", "web": "paused"}
    unhealthy = [{"name": name, "host": "h", "state": state} for name, state in states.items()]
    daemon.answers["GET /v1/status"] = (200, {**STATUS, "unhealthy": unhealthy})
    result = meshctl("status")
    headline, *problems = result.stdout.splitlines()
    assert result.exit_code == 0
    assert headline.startswith("host1 has 2 problems; ")
    assert problems == [
        "paused: job on h, web on h: on h, run: docker unpause job",
        (
            "unhealthy: db on h: on h, see why with `docker inspect --format '{{json .State.Health}}' db`, "
            "then fix the cause, or run: docker restart db"
        ),
    ]


def test_a_host_that_drains_is_well_and_says_how_to_end_it(daemon, meshctl):
    daemon.answers["GET /v1/status"] = (200, {**STATUS, "host": {**STATUS["host"], "draining": True}})
    assert (
        "; draining: it accepts no new endpoints until you run meshctl undrain\n" in meshctl("status").stdout
    )


def test_each_thing_that_is_wrong_is_named_with_its_remedy(daemon, meshctl):
    members = [{"name": f"host{n}", "state": "failed"} for n in range(2, 9)]
    daemon.answers["GET /v1/status"] = (200, ILL)
    daemon.answers["GET /v1/members"] = (200, [*members, {"name": "host9", "state": "suspect"}])
    result = meshctl("status")
    assert (result.exit_code, result.stdout.splitlines()) == (
        0,
        [
            "host1 has 5 problems; 2 hosts alive, 4 networks, 1 endpoint",
            "starting: meshd is not ready; if this persists: systemctl status meshd",
            "failed: host2, host3, host4, host5, host6 and 2 more (meshctl members): " + REMEDY,
            "suspect: host9: not responding; check again in a few seconds",
            "kernel: 2 missing, 1 stale: meshd keeps trying, but may need your help; for the cause, run: meshctl diff",
            "health: the disk is full\\x1b[2J: delete something",
        ],
    )


def test_verbose_tells_the_details(daemon, meshctl):
    daemon.answers["GET /v1/status"] = (200, ILL)
    lines = dict(line.split(":", 1) for line in meshctl("status", "--verbose").stdout.splitlines())
    assert lines["loop"].strip() == "0.2 ms late, at worst 31.5 ms within a minute"
    assert lines["checksums"].strip() == "right: eth0 (ixgbe), computed by the card; right at host2"
    assert lines["kernel"].strip() == "2 missing, 1 stale"
    assert lines["cluster"].strip() == "2 alive, 1 suspect, 7 failed; id None"
    assert lines["health"].strip() == "the disk is full\\x1b[2J: delete something"


def test_verbose_has_a_line_for_draining_and_encryption_where_there_is_any(daemon, meshctl):
    nics = [
        {"device": "eth0", "result": "untested"},
        {"device": "eth1", "result": "wrong", "computes": "kernel", "detail": "at host2"},
    ]
    more = {
        "host": {**STATUS["host"], "draining": True},
        "encryption": "the kernel",
        "offload": nics,
        "loop": None,
    }
    daemon.answers["GET /v1/status"] = (200, STATUS | more)
    assert meshctl("status", "-v").stdout.splitlines() == [
        "ready:       yes",
        f"host:        host1 (192.0.2.1), id {'a1' * 16}",
        "draining:    accepts no new endpoints until you run meshctl undrain",
        "cluster:     2 alive, 0 suspect, 0 failed; id c3c3c3c3",
        f"digest:      {'d4' * 16}",
        "networks:    4",
        "endpoints:   1",
        "kernel:      in sync",
        "encryption:  WireGuard provided by the kernel",
        "loop:        - late, at worst - within a minute",
        "checksums:   untested: eth0",
        "checksums:   wrong: eth1, computed by the kernel; at host2",
        "primary key: 1f2e",
    ]
    daemon.answers["GET /v1/status"] = (200, {})
    assert meshctl("status", "-v").stdout.count("\n") == 9
    assert meshctl("status").stdout.startswith("- has 2 problems; 0 hosts alive, 0 networks, 0 endpoints\n")


@pytest.mark.parametrize(("state", "colour"), [("failed", 31), ("suspect", 33)])
def test_either_state_of_hosts_is_a_problem_with_its_colour(daemon, meshctl, on_terminal, state, colour):
    daemon.answers["GET /v1/status"] = (200, STATUS | {"cluster": {state: 5}, "host": {"draining": True}})
    daemon.answers["GET /v1/members"] = (200, [{"name": name, "state": state} for name in "abcde"])
    _, problem, last = meshctl("status").stdout.splitlines()
    assert problem.startswith(f"\x1b[{colour}m{state}\x1b[0m: a, b, c, d, e: ")
    assert last.startswith("draining: ")


@pytest.mark.parametrize("flags", [[], ["-v"]])
def test_each_line_of_health_is_shown(daemon, meshctl, flags):
    daemon.answers["GET /v1/status"] = (200, STATUS | {"health": ["one", "two"]})
    assert meshctl("status", *flags).stdout.split()[-4:] == ["health:", "one", "health:", "two"]


@pytest.mark.parametrize(("other", "named"), [("host1", "host2"), ("host2", "b2b2")])
def test_the_remedy_names_a_single_failed_host_unambiguously(daemon, meshctl, other, named):
    members = [
        {"name": other, "id": "a1a1", "state": "alive"},
        {"name": "host2", "id": "b2b2", "state": "failed"},
    ]
    daemon.answers |= {"GET /v1/status": (200, ILL), "GET /v1/members": (200, members)}
    assert (
        f"ping {named}; if it is permanently off: meshctl forget {named} --fenced" in meshctl("status").stdout
    )
