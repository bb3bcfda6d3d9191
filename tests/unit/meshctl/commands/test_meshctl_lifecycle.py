"""leave again: the daemon has ended by then, and its unit knows why."""

import json

import pytest

from meshctl.commands import lifecycle
from meshctl.main import DEFAULT_SOCKET
from meshctl.setup import systemd


@pytest.mark.parametrize(
    ("shown", "ended"),
    [
        ("ExecMainStatus=10\nActiveState=inactive", 0),
        ("ExecMainStatus=0\nActiveState=inactive", 3),
        ("ExecMainStatus=10\nActiveState=activating", 3),
    ],
)
def test_a_host_that_has_left_may_be_told_again(meshctl, tmp_path, monkeypatch, shown, ended):
    program = tmp_path / "systemctl"
    program.write_text(f"#!/bin/sh\necho '{shown}'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(systemd, "BOOTED", tmp_path)
    socket = str(tmp_path / "api.sock")
    assert meshctl("--socket", socket, "leave").exit_code == 3  # not the unit's daemon
    monkeypatch.setattr(lifecycle, "UNITS_SOCKET", socket)
    result = meshctl("--socket", socket, "-o", "json", "leave")
    assert result.exit_code == ended
    if not ended:
        assert json.loads(result.stdout) == {"handed_on": [], "unconfirmed": []}
        assert result.stderr == "note: this host has already left the cluster\n"


def test_leave_waits_until_the_units_daemon_has_ended(tmp_path, monkeypatch):
    """Whoever joins again at once would be answered by it."""
    program, asked = tmp_path / "systemctl", tmp_path / "asked"
    program.write_text(
        f"#!/bin/sh\necho x >>{asked}\n"
        f'[ "$(wc -l <{asked})" -lt 3 ] && echo ActiveState=deactivating || echo ActiveState=inactive\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(systemd, "BOOTED", tmp_path)
    systemd.wait_for_exit_after_leave()
    assert asked.read_text() == "x\n" * 3


@pytest.mark.parametrize(
    ("command", "before", "said"),
    [
        ("drain", False, ""),
        ("drain", True, "note: this host is already draining\n"),
        ("undrain", True, ""),
        ("undrain", False, "note: this host is not draining\n"),
    ],
)
def test_to_drain_again_is_said_and_no_error(daemon, meshctl, command, before, said):
    answer = {"draining": command == "drain", "endpoints": 2}
    daemon.answers |= {
        "GET /v1/status": (200, {"host": {"draining": before}}),
        f"POST /v1/{command}": (200, answer),
    }
    result = meshctl("-o", "json", command)
    assert (result.exit_code, json.loads(result.stdout), result.stderr) == (0, answer, said)


def test_leave_waits_for_the_units_daemon_alone_and_after_it_was_told(daemon, meshctl, monkeypatch):
    waited = []
    daemon.answers["POST /v1/leave"] = (200, {})
    monkeypatch.setattr(
        systemd, "wait_for_exit_after_leave", lambda: waited.append(daemon.asked().count("POST /v1/leave"))
    )
    meshctl("leave")
    monkeypatch.setattr(lifecycle, "UNITS_SOCKET", str(daemon.path))
    meshctl("leave")
    assert waited == [2]


def test_the_units_socket_is_the_default_one():
    assert lifecycle.UNITS_SOCKET == DEFAULT_SOCKET == "/run/meshd/api.sock"


def test_drain_says_how_many_endpoints_are_still_here(daemon, meshctl):
    daemon.answers |= {
        "GET /v1/status": (200, {"host": {"draining": False}}),
        "POST /v1/drain": (200, {"endpoints": 2}),
    }
    assert (
        meshctl("drain").stdout == "this host accepts no new endpoints; 2 still here (meshctl endpoint ls)\n"
    )


def test_each_successor_that_is_away_is_named_once_and_in_order():
    blocks = [{"to": "b", "away": "left"}, {"to": "a", "away": "failed"}, {"to": "b", "away": "left"}]
    lines = lifecycle.block_handover_lines({"blocks": blocks})
    assert [line.partition(":")[0] for line in lines] == [*["transferred"] * 3, "a has failed", "b has left"]
