"""What `make check` says where something is gone that a released version offered (tests/offered)."""

import shutil
from typing import NamedTuple

import click
import msgspec
import pytest

from meshctl.commands.cluster import members
from meshctl.compose.deploy import steps
from meshctl.compose.remote import hosts, session
from meshd.api.routes import ALL_ROUTES
from tests.offered import commands, daemon, lists, worker


class Silent(msgspec.Struct):
    """An answer without any key."""


def test_a_flag_that_is_gone_is_named(monkeypatch):
    monkeypatch.setattr(members, "params", [each for each in members.params if each.name != "all_"])
    assert lists.gone("commands", commands.commands()) == ["meshctl members --all", "meshctl members -a"]


def test_a_command_that_needs_more_than_before_is_named(monkeypatch):
    monkeypatch.setattr(members, "params", [*members.params, click.Option(["--colour"], required=True)])
    assert "meshctl members" in lists.gone("commands", commands.commands())


def test_a_flag_that_takes_more_than_before_breaks_nothing(monkeypatch):
    pid = next(each for each in commands.main.cli.get_command(None, "attach").params if each.name == "pid")
    monkeypatch.setattr(pid, "type", click.STRING)
    assert lists.gone("commands", commands.commands()) == []


def test_a_route_that_is_gone_is_named(monkeypatch):
    monkeypatch.setattr(daemon, "ALL_ROUTES", [each for each in ALL_ROUTES if each.path != "/v1/version"])
    assert lists.gone("http", daemon.http()) == [
        "GET /v1/version answers version: string",
        "GET /v1/version: for group meshd",
    ]


def test_a_key_of_an_answer_that_is_gone_is_named(monkeypatch):
    async def silent(call) -> Silent: ...

    changed = [each._replace(handler=silent) if each.path == "/v1/version" else each for each in ALL_ROUTES]
    monkeypatch.setattr(daemon, "ALL_ROUTES", changed)
    assert lists.gone("http", daemon.http()) == ["GET /v1/version answers version: string"]


def test_a_list_only_grows(monkeypatch, tmp_path):
    monkeypatch.setattr(lists, "HERE", tmp_path)
    lists.add("some", ["b", "a"])
    lists.add("some", ["c"])
    assert (tmp_path / "some.txt").read_text() == "a\nb\nc\n"
    assert lists.gone("some", ["a", "c", "d"]) == ["b"]


def test_a_key_that_a_real_document_lacks_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(lists, "HERE", tmp_path)
    lists.add("documents", ["members: [].name", "members: [].rtt.ms"])
    for good in ([], [{"name": "a", "rtt": None}], [{"name": "a", "rtt": {"ms": 1, "more": 2}}]):
        lists.hold("members", good)
    with pytest.raises(AssertionError, match=r"members has no \[\].name, \[\].rtt.ms"):
        lists.hold("members", [{"name": "a", "rtt": {"ms": 1}}, {"rtt": {}}])


class Placement(NamedTuple):
    """A namesake of the real type, with other fields."""

    default: int


def longer_lock(state: session.Session, timeout: float, force: bool) -> None: ...


@pytest.mark.parametrize(
    ("change", "shown"),
    [
        (lambda patch: patch.setitem(session.OPERATIONS, "take_lock", longer_lock), "+operation take_lock("),
        (lambda patch: patch.setitem(session.OPERATIONS, "added", steps.take_lock), "+operation added("),
        (lambda patch: patch.delitem(session.OPERATIONS, "take_lock"), "-operation take_lock("),
        (
            lambda patch: patch.setitem(hosts.Source.__annotations__, "placement", Placement),
            "-Struct Placement(",
        ),
    ],
    ids=["parameter", "added operation", "removed operation", "nested type"],
)
def test_a_change_of_the_workers_protocol_fails_until_its_number_is_raised(
    monkeypatch, tmp_path, change, shown
):
    shutil.copy(lists.HERE / "worker.txt", tmp_path)
    monkeypatch.setattr(lists, "HERE", tmp_path)
    assert worker.find_problem() == ""
    change(monkeypatch)
    worker.record()
    assert shown in worker.find_problem()
    assert worker.RAISE in worker.find_problem()

    monkeypatch.setattr(session, "PROTOCOL", str(int(session.PROTOCOL) + 1))
    assert worker.RECORD in worker.find_problem()
    worker.record()
    assert worker.find_problem() == ""
