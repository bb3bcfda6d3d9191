"""`meshctl flows`: the table and its notes."""

import json
import sys

import msgspec
import pytest

from meshd.features.diagnose.stopped import StoppedContainer
from meshd.features.flows.shapes import Flows, FlowTotal, Party
from meshd.features.flows.tracked import LOOK_BACK

APP = Party("compose", "wiki/worker", hosts=("host1",))
DB = Party("compose", "wiki/db", hosts=("host2",), stopped=True)
FAILING = FlowTotal(
    "wiki_default", APP, DB, "5432/tcp", "", "unanswered", 0, 1, 4, 0, "meshctl trace a b", "host1"
)
WORKING = FlowTotal("wiki_default", APP, Party("service", "web"), "80/tcp", open=2)
STOPPED = StoppedContainer("wiki-db-1", [], "wiki", "db", "host2", "wiki_default", [])


@pytest.fixture(autouse=True)
def _answers(daemon):
    found = msgspec.to_builtins(
        Flows(0, LOOK_BACK, False, ["host3 is missing"], [FAILING, WORKING], [STOPPED])
    )
    daemon.answers["GET /v1/flows?expand=0"] = daemon.answers["GET /v1/flows?expand=1"] = (200, found)


def test_a_narrow_terminal_shows_whole_names_and_what_is_missing(meshctl, monkeypatch):
    monkeypatch.setattr("meshctl.terminal.width", lambda: 80)
    result = meshctl("flows")
    assert result.stdout.splitlines() == [
        "FROM         TO                 PORT      OPEN  CLOSED  FAILED  STATE",
        "wiki/worker  wiki/db (stopped)  5432/tcp  0     1       4       unanswered",
        "wiki/worker  web (service)      80/tcp    2     0       0       ok",
    ]
    for text in ("host3 is missing", "wiki-db-1 on host2", "the last 10 s", "on host1: meshctl trace a b"):
        assert text in result.stderr


def test_expanded_flows_show_their_hosts(meshctl):
    row = meshctl("flows", "--expand").stdout.splitlines()[1].split()
    assert [row[0], *row[-2:]] == ["wiki_default", "host1", "host2"]


def test_json_honours_the_filter_and_keeps_the_warnings(meshctl):
    found = json.loads(meshctl("flows", "--json", "--filter", "state=ok").stdout)
    assert ([each["to"]["name"] for each in found["flows"]], found["warnings"]) == (
        ["web"],
        ["host3 is missing"],
    )


@pytest.mark.parametrize(
    ("wanted", "ports"),
    [("to=db", "5432/tcp"), ("to=wiki/db", "5432/tcp"), ("port=80", "80/tcp"), ("port=8", "")],
)
def test_a_filter_matches_whole_words(meshctl, wanted, ports):
    assert meshctl("flows", "--filter", wanted, "--format", "{{.Port}}").stdout.strip() == ports


def test_following_keeps_the_failing_flows_on_a_short_screen(meshctl, monkeypatch):
    monkeypatch.setattr("meshctl.terminal.width", lambda: 80)
    monkeypatch.setenv("LINES", "13")
    monkeypatch.setattr("meshctl.commands.flows._wait_for_next_flows", lambda _: sys.exit())
    result = meshctl("flows", "--follow")
    assert result.stdout.splitlines()[-1].endswith("unanswered")
    assert "only 1 of 2 flows" in result.stderr
