"""How `meshctl trace` and `meshctl ping` tell a verdict. How it comes about: tests/lab/commands/test_lab_trace.py."""

import contextlib
import os
import threading
from types import SimpleNamespace

import pytest

from meshctl import tracing
from meshctl.namespaces import evidence, lookup, probe

ENDS = {
    "source": {"id": "a1", "ip": "10.1.0.2", "mac": "02:01"},
    "target": {"id": "", "ip": "192.0.2.9"},
    "here": False,
    "local": [],
    "behind": [],
    "mtu": 1450,
}
STEPS = [
    {"step": "from", "state": "ok", "host": "host1", "detail": "web (10.1.0.2) on blue"},
    {"step": "kernel", "state": "wrong", "host": "host1", "detail": "a row is missing"},
    {"step": "reply", "state": "wrong", "host": "host1", "detail": "no answer"},
]
WRONG = {"ok": False, "verdict": "a row is missing", "remedy": "meshctl diff", "steps": STEPS, "rtt_ms": None}


def test_a_trace_ends_at_the_first_wrong_step_with_the_verdict_and_what_to_do(daemon, meshctl):
    daemon.answers |= {"GET /v1/trace": (200, ENDS), "POST /v1/trace": (200, WRONG)}
    result = meshctl("trace", "web", "192.0.2.9", "--port", "80")
    assert (result.exit_code, result.stdout.splitlines()) == (
        1,
        [
            "STEP    STATE  HOST   DETAIL",
            "from    ok     host1  web (10.1.0.2) on blue",
            "kernel  WRONG  host1  -",
            "wrong: a row is missing",
            "do: meshctl diff",
        ],
    )
    assert daemon.asked() == [
        "GET /v1/trace?from=web&to=192.0.2.9",
        "GET /v1/trace?from=web&to=192.0.2.9&port=80",
        "POST /v1/trace",
    ]
    assert daemon.requests[-1].body == {"from": "web", "to": "192.0.2.9", "port": 80}


def test_operator_is_asked_to_connect_once_the_daemon_watches(monkeypatch):
    ends = ENDS | {"watch_s": 15, "target": {"ip": "192.0.2.2", "host_name": "host2"}}
    answers = iter([{"watching": False}, {"watching": True}])
    prompted = threading.Event()
    monkeypatch.setattr(tracing, "WATCH_POLL_S", 0)
    monkeypatch.setattr(tracing.click, "echo", lambda *_, **__: prompted.set())

    def post(*_, **__):
        assert prompted.wait(60)
        assert list(answers) == []
        return 200, WRONG

    client = SimpleNamespace(get=lambda *_, **__: next(answers), post=post)
    assert tracing._trace_outside_client(client, ends, {"from": "a", "to": "b", "port": 80}) == WRONG


@pytest.mark.parametrize(("rtt", "shown"), [(0.42, "0.4"), (0, "0.0")])
def test_a_ping_begins_with_the_round_trip(daemon, meshctl, rtt, shown):
    fine = {"ok": True, "verdict": "both reach each other", "remedy": "", "steps": STEPS[:1], "rtt_ms": rtt}
    daemon.answers["POST /v1/ping"] = (200, fine)
    result = meshctl("ping", "host2")
    assert (result.exit_code, result.stdout.splitlines()[1]) == (0, f"round trip  ok     -      {shown} ms")
    assert result.stdout.endswith("fine: both reach each other\n")
    assert daemon.requests[0].body == {"to": "host2"}


@pytest.mark.parametrize(
    ("here", "user", "mac", "target", "flags", "tried"),
    [
        (True, 0, "02:01", "e5", [], ["10.1.0.2", "192.0.2.9", 0, 1450]),
        (True, 0, "02:01", "", ["--port", "80"], ["10.1.0.2", "192.0.2.9", 80, 0]),
        (False, 0, "02:01", "", [], None),
        (True, 1000, "02:01", "", [], None),
        (True, 0, "02:02", "", [], None),
    ],
)
def test_root_on_the_sources_host_tries_the_path_and_goes_on_while_the_daemons_watch(
    daemon, meshctl, monkeypatch, here, user, mac, target, flags, tried
):
    watched = []

    @contextlib.contextmanager
    def going_on(_within, *path, udp):
        assert not udp
        before = len(daemon.requests)
        yield
        watched.extend([*path, *daemon.asked()[before:]])

    namespaces = {mac: lambda work: work()}
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(
        probe, "endpoint_namespace_runner", lambda end: contextlib.nullcontext(namespaces.get(end["mac"]))
    )
    monkeypatch.setattr(probe, "probe_path", lambda *path, udp: {"answer": [*path], "full": None})
    monkeypatch.setattr(probe, "source_address_for", lambda _target: "")
    monkeypatch.setattr(probe, "probe_in_background", going_on)
    monkeypatch.setattr(evidence, "_inspect_containers", lambda *_, udp: {})
    ends = ENDS | {"local": ["a1"] if here else [], "target": {"id": target, "ip": "192.0.2.9"}}
    steps = [{**STEPS[0], "state": "unknown"}, {**STEPS[0], "state": "newer"}]
    daemon.answers |= {"GET /v1/trace": (200, ends), "POST /v1/trace": (200, WRONG | {"steps": steps})}
    lines = meshctl("trace", "web", "db", *flags).stdout.splitlines()
    assert [line.split()[1] for line in lines[1:3]] == ["?", "newer"]
    asked = daemon.requests[-1]
    assert (asked.body["port"], asked.body.get("reply")) == (
        80 if flags else 0,
        tried and {"answer": tried, "full": None},
    )
    assert watched == ([*tried[:3], 0, "POST /v1/trace"] if tried else [])


def test_a_warning_follows_the_verdict_and_does_not_fail_the_trace(daemon, meshctl):
    slow = {"step": "tc", "state": "warn", "host": "", "detail": "a rate limit", "remedy": "remove it"}
    fine = {"ok": True, "verdict": "web reaches db", "remedy": "", "steps": [slow]}
    daemon.answers |= {"GET /v1/trace": (200, ENDS), "POST /v1/trace": (200, fine)}
    result = meshctl("trace", "web", "db")
    assert result.exit_code == 0
    assert result.stdout.endswith(
        "partly: web reaches db, but a tc qdisc may slow the traffic down\nwarning: a rate limit\ndo: remove it\n"
    )


QUESTION = lookup.pack_dns_query("www.example")[12:]
CNAME, A = (
    b"\xc0\x0c\0%c\0\1\0\0\0\5\0%c%s" % (kind, len(data), data)
    for kind, data in ((5, b"\1a\0"), (1, b"\xc0\0\2\x09"))
)


@pytest.mark.parametrize(
    ("code", "count", "records", "expected"),
    [
        (0, 2, CNAME + A, ("answered", ("192.0.2.9",))),
        (0, 2, A + A[:-1] + b"\x0a", ("answered", ("192.0.2.9", "192.0.2.10"))),
        (0, 1, CNAME, ("unknown", ())),
        (3, 0, b"", ("unknown", ())),
        (2, 0, b"", ("failed", ())),
        (0, 2, CNAME, ("failed", ())),
        (0, 1, A[:-1], ("failed", ())),
    ],
)
def test_a_dns_reply_gives_all_its_addresses(code, count, records, expected):
    header = bytes((0, 0, 0x81, 0x80 | code, 0, 1, 0, count, 0, 0, 0, 0))
    assert lookup.parse_dns_reply(header + QUESTION + records, lookup.A) == expected


@pytest.mark.parametrize(("step", "limit"), [("name", "not by that name"), ("IPv6", "not over IPv6")])
def test_a_path_with_a_broken_name_or_family_is_not_called_fine(daemon, meshctl, step, limit):
    steps = [{"step": step, "state": "warn", "host": "", "detail": "it fails", "remedy": "repair it"}]
    found = {"ok": True, "verdict": "web reaches db", "remedy": "", "steps": steps}
    daemon.answers |= {"GET /v1/trace": (200, ENDS), "POST /v1/trace": (200, found)}
    result = meshctl("trace", "web", "db")
    assert (result.exit_code, result.stdout.splitlines()[2]) == (0, f"partly: web reaches db, but {limit}")


def test_a_path_without_a_reply_is_not_called_fine(daemon, meshctl):
    steps = [{"step": "reply", "state": "unknown", "host": "", "detail": "not tried", "remedy": ""}]
    found = {"ok": True, "verdict": "nothing wrong was found", "remedy": "", "steps": steps}
    daemon.answers |= {"GET /v1/trace": (200, ENDS), "POST /v1/trace": (200, found)}
    result = meshctl("trace", "web", "db")
    assert (result.exit_code, result.stdout.splitlines()[2].split()[0]) == (0, "partly:")
