"""What `meshctl bridge` asks of the daemon, and what it prints."""

import json

import pytest

BR0 = {"name": "br0", "id": "aa" * 16, "state": "up", "mac": "02:00:00:00:00:01", "mtu": 1500, "ports": [],
       "others": ["tap0"], "created": 1.5}  # fmt: skip
UNCONFIRMED = {**BR0, "ports": [{"name": "eth0", "state": "unconfirmed", "seconds_left": 59.6}]}
CONFIRMED = {**BR0, "ports": [{"name": "eth0", "state": "up", "seconds_left": None},
                              {"name": "eth1", "state": "missing", "seconds_left": None}]}  # fmt: skip


def test_bridges_are_a_table(daemon, meshctl):
    daemon.answers["GET /v1/bridges"] = (200, [UNCONFIRMED, {**CONFIRMED, "name": "lan", "others": []}])
    assert meshctl("bridge", "ls", "-o", "wide").stdout.splitlines() == [
        "NAME  STATE  MAC                MTU   PORTS                                 OTHERS",
        "br0   up     02:00:00:00:00:01  1500  eth0 (unconfirmed, rollback in 60 s)  tap0",
        "lan   up     02:00:00:00:00:01  1500  eth0,eth1 (missing)                   -",
    ]


@pytest.mark.parametrize(
    "flags, seconds",
    [
        ([], 60),
        (["--confirm-within", "5m"], 300),
        (["--confirm-within=1.5s"], 1.5),
        (["--confirm-within", "90"], 90),
    ],
)
def test_port_add_sends_seconds_and_says_what_happens_without_confirmation(daemon, meshctl, flags, seconds):
    daemon.answers["POST /v1/bridges/ports"] = (
        201,
        {**UNCONFIRMED, "warnings": ["mind the gap", "and the step"]},
    )
    result = meshctl("-o", "json", "bridge", "port", "add", "br0", "eth0", *flags)
    assert (result.exit_code, json.loads(result.stdout)["ports"][0]["state"]) == (0, "unconfirmed")
    (asked,) = daemon.requests
    assert asked.body == {"bridge": "br0", "interface": "eth0", "confirm_within_s": seconds}
    assert result.stderr.splitlines() == [
        "warning: mind the gap",
        "warning: and the step",
        f"warning: the change to eth0 is rolled back in {seconds:g} s unless you run `meshctl bridge confirm`",
    ]


@pytest.mark.parametrize("time", ["", "soon", "-5s", "1w", "5 s", "1e3"])
def test_what_is_no_time_is_wrong_usage(daemon, meshctl, time):
    result = meshctl("bridge", "port", "add", "br0", "eth0", f"--confirm-within={time}")
    assert (result.exit_code, daemon.requests) == (2, [])
    assert "is not a duration, e.g. 60s, 5m or 1h" in result.stderr


def test_the_rest_asks_for_what_it_says(daemon, meshctl):
    daemon.answers |= {
        "GET /v1/bridges": (200, [BR0]),
        "POST /v1/bridges": (201, BR0), "POST /v1/bridges/confirm": (200, CONFIRMED),
        "DELETE /v1/bridges/br0": (200, {"removed": True}),
        "DELETE /v1/bridges/ports/eth0?bridge=br0": (200, {"removed": True}),
    }  # fmt: skip
    for command in (("create", "br0"), ("confirm",), ("port", "rm", "br0", "eth0"), ("rm", "br0")):
        result = meshctl("-o", "json", "bridge", *command)
        assert (result.exit_code, json.loads(result.stdout)) == (0, daemon.answers[daemon.asked()[-1]][1])
        assert bool(result.stderr) == (command == ("confirm",))
    assert daemon.requests[0].body == {"name": "br0"}
    assert len(daemon.requests) == 5


def test_lines_for_a_file_are_a_hint_each(daemon, meshctl):
    said = {
        "error": "networkd looks after eth0",
        "hint": "do:",
        "lines": [r"printf 'a\nb' >c", "x"],
        "code": "conflict",
    }
    daemon.answers["POST /v1/bridges/ports"] = (409, said)
    result = meshctl("bridge", "port", "add", "br0", "eth0")
    told = ["error: networkd looks after eth0", "hint: do:", r"hint: printf 'a\nb' >c", "hint: x"]
    assert result.stderr.splitlines() == told


def test_what_is_as_asked_already_is_said_and_no_error(daemon, meshctl):
    gone = (
        404,
        {"error": "eth0 is no port of br0", "hint": "meshctl bridge ls lists them", "code": "not-found"},
    )
    daemon.answers |= {
        "POST /v1/bridges": (200, BR0),
        "POST /v1/bridges/ports": (200, {**UNCONFIRMED, "warnings": []}),
        "DELETE /v1/bridges/ports/eth0?bridge=br0": gone,
    }
    assert meshctl("bridge", "create", "br0").stderr == "note: bridge br0 already exists\n"
    assert meshctl("bridge", "port", "add", "br0", "eth0", "--confirm-within", "5m").stderr.splitlines() == [
        "note: eth0 is already a port of br0",
        "warning: the change to eth0 is rolled back in 60 s unless you run `meshctl bridge confirm`",
    ]
    daemon.answers["POST /v1/bridges/ports"] = (200, {**CONFIRMED, "warnings": []})
    assert meshctl("bridge", "port", "add", "br0", "eth0").stderr == "note: eth0 is already a port of br0\n"
    removed = meshctl("bridge", "port", "rm", "br0", "eth0")
    assert (removed.exit_code, removed.stderr) == (0, "note: eth0 is no port of br0: nothing was removed\n")


@pytest.mark.parametrize(
    ("ports", "said"),
    [(CONFIRMED, "note: no port is waiting for confirmation; existing ports are kept\n"), (UNCONFIRMED, "")],
)
def test_to_confirm_again_is_no_error(daemon, meshctl, ports, said):
    daemon.answers |= {
        "GET /v1/bridges": (200, [CONFIRMED, ports]),
        "POST /v1/bridges/confirm": (200, CONFIRMED),
    }
    result = meshctl("-o", "json", "bridge", "confirm")
    assert (result.exit_code, json.loads(result.stdout), result.stderr) == (0, CONFIRMED, said)


def test_the_port_that_waits_is_found_among_the_others_of_its_bridge(daemon, meshctl):
    one, other = CONFIRMED["ports"]
    bridge = BR0 | {"ports": [one, {"name": "eth2", "state": "unconfirmed", "seconds_left": 7}, other]}
    daemon.answers |= {
        "GET /v1/bridges": (200, [bridge, BR0]),
        "POST /v1/bridges/ports": (200, bridge),
        "POST /v1/bridges/confirm": (200, bridge),
    }
    assert "eth2 is rolled back in 7 s" in meshctl("bridge", "port", "add", "br0", "eth2").stderr
    bridge["ports"][1]["seconds_left"] = 0
    result = meshctl("bridge", "confirm")
    assert (result.stderr, "eth2 (unconfirmed, rollback in 0 s)" in result.stdout) == ("", True)


def test_bridges_that_are_gone_already_are_no_error(daemon, meshctl):
    assert meshctl("bridge", "rm", "a", "b").exit_code == 0
    assert daemon.asked() == ["DELETE /v1/bridges/a", "DELETE /v1/bridges/b"]
