"""`meshctl events`: one event a line, and on over a daemon's restart."""

import json
import time

import pytest

from meshctl.commands import events


def ndjson(*documents: object) -> bytes:
    body = "".join(json.dumps(document) + "\n" for document in documents).encode()
    chunk = b"%x\r\n%s\r\n" % (len(body), body) if body else b""
    return b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + chunk + b"0\r\n\r\n"


EVENTS = [
    {"time": 1767225600.25, "kind": "member-alive", "host": "host2", "address": "192.0.2.2"},
    {
        "time": 1767225601.9996,
        "kind": "endpoint-added",
        "id": "e" * 32,
        "name": "e8b9a43242b1",
        "container": "shop-db-1",
        "ips": ["10.1.0.2/20"],
        "new": True,
    },
]


def test_events_are_one_json_document_a_line(daemon, meshctl):
    daemon.answers["GET /v1/events?follow=0"] = ndjson(*EVENTS)
    result = meshctl("events", "-o", "json")
    assert (result.exit_code, result.stderr) == (0, "")
    assert [json.loads(line) for line in result.stdout.splitlines()] == EVENTS


def test_events_are_one_line_each_for_people(daemon, meshctl):
    daemon.answers["GET /v1/events?follow=0"] = ndjson(*EVENTS)
    assert meshctl("events").stdout.splitlines() == [
        "2026-01-01T00:00:00.250Z  member-alive  host=host2 address=192.0.2.2",
        "2026-01-01T00:00:02.000Z  endpoint-added  name=shop-db-1 ips=10.1.0.2/20 new=yes",
    ]


def test_events_are_chosen_as_rows_of_a_list(daemon, meshctl):
    daemon.answers["GET /v1/events?follow=0"] = ndjson(*EVENTS)
    assert (
        meshctl("events", "--filter", "host=host2", "--format", "{{.Kind}} {{.Host}}").stdout
        == "member-alive host2\n"
    )
    assert meshctl("events", "-q", "--sort", "kind").stdout == "endpoint-added\nmember-alive\n"
    assert meshctl("events", "--follow", "--sort", "kind").exit_code == 2


def test_to_follow_no_daemon_is_status_3_at_once(meshctl):
    result = meshctl("events", "--follow")
    assert (result.exit_code, result.stderr.count("\n")) == (3, 2)


def test_following_goes_on_over_a_restart_and_neither_loses_nor_repeats(daemon, meshctl, monkeypatch):
    """The stream breaks, the same daemon answers again, then one that is starting and begins anew."""
    monkeypatch.setattr(events, "AGAIN_S", 0)
    later = {"time": 1767225610.5, "kind": "network-created", "network": "blue"}
    anew = {**later, "time": 1767225620.0}
    answers = iter([
        ndjson(EVENTS[0]), ndjson(*EVENTS, later), (503, {"error": "starting"}), ndjson(anew), (403, {"error": "no more"}),
    ])  # fmt: skip
    daemon.answers |= {
        "GET /v1/version": (200, {}),
        "GET /v1/events?follow=1": lambda _request: next(answers),
    }
    result = meshctl("-o", "json", "events", "--follow")
    assert [json.loads(line) for line in result.stdout.splitlines()] == [*EVENTS, later, anew]
    assert result.stderr.splitlines() == [
        *[f"note: meshd at {daemon.path} has stopped: waiting for it"] * 3,
        "error: no more",
    ]


def test_following_a_daemon_that_does_not_come_back_is_status_3_after_the_events(
    daemon, meshctl, monkeypatch
):
    monkeypatch.setattr(events, "AGAIN_S", 0)
    monkeypatch.setattr(events, "RESTART_S", 0)
    daemon.answers |= {"GET /v1/version": (200, {}), "GET /v1/events?follow=1": ndjson(EVENTS[0])}
    result = meshctl("-o", "json", "events", "--follow")
    assert result.exit_code == 3
    assert json.loads(result.stdout) == EVENTS[0]
    assert result.stderr.splitlines()[1] == f"error: meshd at {daemon.path} ended the event stream"


@pytest.mark.parametrize(("away", "status"), [(b"", 3), ((503, {"error": "starting"}), 1)])
def test_a_daemon_is_waited_for_a_minute_from_when_it_stopped(
    daemon, meshctl, clock, monkeypatch, away, status
):
    def stream(_request):
        if clock.slept:
            return away
        clock.sleep(600)
        return ndjson()

    monkeypatch.setattr(events, "time", clock)
    monkeypatch.setattr(events, "AGAIN_S", 7)
    daemon.answers |= {"GET /v1/version": (200, {}), "GET /v1/events?follow=1": stream}
    assert (meshctl("events", "-f").exit_code, clock.slept) == (status, 663)


def test_all_events_that_a_daemon_keeps_are_known_when_it_tells_them_again(daemon, meshctl, monkeypatch):
    monkeypatch.setattr(events, "AGAIN_S", 0)
    answers = iter([ndjson(*({"kind": number} for number in range(512)))] * 2)
    daemon.answers |= {
        "GET /v1/version": (200, {}),
        "GET /v1/events?follow=1": lambda _: next(answers, (400, {})),
    }
    assert meshctl("-o", "json", "events", "-f").stdout.count("\n") == 512


def test_on_a_terminal_times_are_local_and_only_ids_are_cut(daemon, meshctl, on_terminal):
    event = {"time": 1767225600, "kind": "added", "id": "ab" * 16, "key": "c" * 33}
    daemon.answers["GET /v1/events?follow=0"] = ndjson(event, {"kind": "lost"})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EAST-2")
        time.tzset()
        shown = meshctl("events").stdout
    time.tzset()
    assert shown == f"2026-01-01 02:00:00  added  id=abababab key={'c' * 33}\n-  lost\n"


def test_each_column_has_its_field_and_an_event_that_is_not_wanted_ends_nothing(daemon, meshctl):
    daemon.answers["GET /v1/events?follow=0"] = ndjson(
        *EVENTS, {"time": 0, "network": "blue", "name": "web", "id": "e5"}
    )
    template = "{{.Time}} {{.Network}} {{.Name}} {{.Id}} {{.Details}}"
    assert meshctl("events", "--filter", "name=web", "--format", template).stdout == (
        "1970-01-01T00:00:00.000Z blue web e5 network=blue name=web id=e5\n"
    )


def test_two_equal_events_of_one_stream_are_both_shown(daemon, meshctl, clock, monkeypatch):
    monkeypatch.setattr(events, "time", clock)
    answers = iter([ndjson(EVENTS[0], EVENTS[0])])
    daemon.answers |= {
        "GET /v1/version": (200, {}),
        "GET /v1/events?follow=1": lambda _: next(answers, (400, {})),
    }
    assert meshctl("events", "-f", "-q").stdout == "member-alive\n" * 2


def test_following_remembers_no_more_events_than_a_daemon_keeps(daemon, meshctl, clock, monkeypatch):
    monkeypatch.setattr(events, "time", clock)
    monkeypatch.setattr(events, "REPEATED", 1)
    answers = iter([ndjson(*EVENTS)] * 2)
    daemon.answers |= {
        "GET /v1/version": (200, {}),
        "GET /v1/events?follow=1": lambda _: next(answers, (400, {})),
    }
    assert meshctl("events", "-f", "-q").stdout.split() == ["member-alive", "endpoint-added", "member-alive"]
