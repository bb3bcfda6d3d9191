"""Commands that disconnect running containers list them, and ask only on a terminal."""

import os
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

ENDPOINTS = [{"name": "web", "host": "host1", "network": "blue", "ips": ["10.1.0.2/20"]}]


@pytest.fixture(autouse=True)
def _answers(daemon):
    daemon.answers |= {
        "GET /v1/status": (200, {"host": {"id": "ab"}}),
        "GET /v1/endpoints": (200, ENDPOINTS),
        "POST /v1/leave": (200, {}),
        "POST /v1/forget": (200, {"name": "host1"}),
    }


def on_terminal(daemon, command, typed, **redirected):
    """Run meshctl on a terminal. Return its exit status, the screen, and whether it changed anything."""
    with ExitStack() as stack:
        keyboard, device = os.openpty()
        stack.callback(os.close, keyboard)
        os.write(keyboard, typed.encode())
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), device) | redirected
        argv = [sys.executable, "-m", "meshctl", "--socket", str(daemon.path), *command.split()]
        status = subprocess.run(argv, **streams, timeout=60, check=False).returncode
        os.close(device)
        screen = b""
        with suppress(OSError):  # EIO at the end
            while more := os.read(keyboard, 4096):
                screen += more
    return status, screen.decode(), daemon.asked()[-1].startswith("POST")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "typed", "agreed"),
    [("leave", "Y\n", True), ("leave", "\x04", False), ("forget host1 --fenced", "\n", False)],
)
def test_on_a_terminal_only_yes_continues(daemon, command, typed, agreed):
    status, screen, changed = on_terminal(daemon, command, typed)
    assert (status, changed) == (0 if agreed else 1, agreed)
    assert screen.index("10.1.0.2/20") < screen.index("Continue? [y/N]")
    assert ("nothing was changed" in screen) != agreed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "redirected"),
    [("leave --yes", ()), ("-o json leave", ()), ("leave", ("stdin",)), ("leave", ("stdout",))],
)
def test_a_script_is_not_asked(daemon, command, redirected):
    status, screen, changed = on_terminal(
        daemon, command, "n\n", **dict.fromkeys(redirected, subprocess.DEVNULL)
    )
    assert (status, changed, "Continue?" in screen, "web" in screen) == (0, True, False, True)


@pytest.mark.slow
def test_a_host_without_endpoints_leaves_without_a_question(daemon):
    daemon.answers["GET /v1/endpoints"] = (200, [])
    status, screen, changed = on_terminal(daemon, "leave", "n\n")
    assert (status, changed, "Continue?" in screen) == (0, True, False)
    assert "GET /v1/endpoints?host=ab" in daemon.asked()


def test_a_long_list_is_shortened_and_stays_off_standard_output(daemon, meshctl):
    daemon.answers["GET /v1/endpoints"] = (200, ENDPOINTS * 25)
    result = meshctl("leave")
    assert (result.stderr.count("web"), "web" in result.stdout) == (20, False)
    assert "and 5 more" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("second_server", "asked"), [("failed", True), ("alive", False)])
def test_the_last_relay_between_homes_asks_before_it_leaves(daemon, second_server, asked):
    members = [
        {"name": "host1", "state": "alive", "self": True, "relays_for": ["host3", "host4"]},
        {"name": "host2", "state": second_server},
        *({"name": name, "state": "alive", "behind_nat": True} for name in ("host3", "host4")),
    ]
    daemon.answers |= {"GET /v1/endpoints": (200, []), "GET /v1/members": (200, members)}
    _, screen, changed = on_terminal(daemon, "leave", "n\n")
    assert ("relays for host3, host4" in screen, changed) == (asked, not asked)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "typed", "applied"),
    [("reload", "n\n", False), ("reload", "y\n", True), ("reload -y", "n\n", True)],
)
def test_a_reload_asks_before_it_cuts_off_a_network(daemon, command, typed, applied):
    daemon.answers |= dict.fromkeys(("GET /v1/reload", "POST /v1/reload"), (200, {"warnings": ["cuts blue"]}))
    status, screen, changed = on_terminal(daemon, command, typed)
    assert (status, changed, screen.count("cuts blue")) == (0 if applied else 1, applied, 1)
