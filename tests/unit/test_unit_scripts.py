"""The scripts in systemd/unit-scripts, run by the units' own command lines with a fake systemctl and nft."""

import json
import os
import re
import signal
import socket
import subprocess
from http.client import HTTPResponse
from pathlib import Path

import pytest

from meshctl.setup import install, systemd
from meshd.__main__ import EXIT_LEFT

SYSTEMD = Path(__file__).parents[2] / "systemd"
SOCKETS = " ".join(unit for unit in systemd.UNITS if unit.endswith(".socket"))
STOP_SOCKETS = [f"systemctl stop --no-block {SOCKETS}", "systemctl start --no-block meshd-docker-down.socket"]
START_SOCKETS = f"systemctl start --no-block {SOCKETS}"
SIGNAL_DAEMON = "systemctl kill --kill-whom=main --signal=USR1 meshd.service"

# Queries are answered from the environment, and other commands are printed. Time is counted in sleeps.
FAKES = """
sleeps=0
sleep() { sleeps=$((sleeps + 1)); echo "sleep $1"; [ -z "$MainPID" ] || command sleep 0.02; }
kill() { echo "kill $*"; }
nft() {
  if [ "$*" = "-t list chains inet" ]; then printf 'table inet %s {\\n}\\n' filter $TABLES
  elif [ "$1" != list ]; then echo "nft $*"
  elif [ $sleeps -lt "${TABLES_LAST:-99}" ]; then printf 'table inet %s\n' filter $TABLES
  fi
}
systemctl() {
  case $* in
  *"SubState meshd.service") [ $sleeps -gt 30 ] && echo running || echo start ;;
  *"ActiveState docker.service") echo "$DOCKER" ;;
  show*meshd.service) printenv "$4" ;;
  *is-active*) [ "$3" = "$ACTIVE" ] ;;
  is-system-running) echo "$SYSTEM" ;;
  list-jobs*) echo "7 meshd.service $JOB running" ;;
  *) echo "systemctl $*" ;;
  esac
}
"""


def command_lines(unit: str, setting: str) -> list[list[str]]:
    """Return the script and arguments of each of a unit's lines with this setting."""
    pattern = rf"(?m)^{setting}=[+-]*/bin/sh /{install.SCRIPT_DIRECTORY}/(\S+)(.*)$"
    lines = re.findall(pattern, (SYSTEMD / "units" / unit).read_text())
    assert lines
    return [[str(SYSTEMD / "unit-scripts" / script), *arguments.split()] for script, arguments in lines]


def run(unit: str, setting: str, **environment: str) -> list[str]:
    """Return the commands that a unit's scripts would run."""
    output = []
    for line in command_lines(unit, setting):
        output += subprocess.check_output(
            ["/bin/sh", "-c", f'{FAKES}. "$0"', *line],
            env={"PATH": "/usr/bin:/bin", **environment}, stderr=subprocess.STDOUT, text=True, timeout=120,
        ).splitlines()  # fmt: skip
    return output


def after_exit(result: str, status: object, *, ready: bool, **environment: str) -> list[str]:
    return run(
        "meshd.service", "ExecStopPost", SERVICE_RESULT=result, EXIT_STATUS=str(status),
        ExecMainStartTimestampMonotonic="900", ActiveEnterTimestampMonotonic="1000" if ready else "80", **environment,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("result", "status", "ready", "commands"),
    [
        ("success", "TERM", True, []),  # an operator's stop, or an upgrade
        ("success", "TERM", False, []),
        ("signal", "KILL", True, []),
        ("exit-code", 2, False, STOP_SOCKETS),  # invalid settings
        ("exit-code", 203, False, STOP_SOCKETS),  # the program is missing
        ("core-dump", "SEGV", False, STOP_SOCKETS),
        ("timeout", "TERM", False, STOP_SOCKETS),
        ("success", EXIT_LEFT, True, STOP_SOCKETS),
    ],
)
def test_sockets_stop_only_after_a_failed_start_or_a_leave(result, status, ready, commands):
    assert after_exit(result, status, ready=ready) == commands


@pytest.mark.parametrize(("result", "seconds"), [("signal", 8), ("timeout", 8), ("exit-code", 0)])
def test_restart_after_a_hung_start_waits_for_docker(result, seconds):
    assert after_exit(result, 1, ready=False, DOCKER="activating") == STOP_SOCKETS + ["sleep 1"] * seconds


@pytest.mark.parametrize(("result", "status"), [("exit-code", 1), ("success", EXIT_LEFT)])
def test_stopped_sockets_start_again_if_a_restart_is_under_way(result, status):
    assert after_exit(result, status, ready=False, JOB="restart") == [*STOP_SOCKETS, START_SOCKETS]


def test_dns_redirect_is_extended_only_while_the_socket_listens():
    assert after_exit("success", 0, ready=True, TABLES="meshd_names") == []
    assert after_exit("success", 0, ready=True, TABLES="meshd meshd_names", ACTIVE="meshd-dns.socket") == [
        "nft delete element inet meshd_names m_alive { 53 }; add element inet meshd_names m_alive { 53 timeout 30s }"
    ]


def test_dns_redirect_ends_with_the_socket_unless_the_daemon_runs():
    assert run("meshd-dns.socket", "ExecStopPost", TABLES="meshd_names", ACTIVE="meshd.service") == []
    assert run("meshd-dns.socket", "ExecStopPost", TABLES="meshd-7000_names") == [
        "nft flush set inet meshd-7000_names m_alive"
    ]


@pytest.mark.parametrize(
    ("system", "pid", "commands"),
    [("stopping", "42", ["kill -USR1 42"]), ("stopping", "", []), ("running", "42", [])],
)
def test_running_daemon_is_signalled_only_at_shutdown(system, pid, commands):
    assert run("meshd.service", "ExecStop", SYSTEM=system, MAINPID=pid) == commands


@pytest.mark.parametrize(("held_for", "sleeps"), [("3", 3), ("99", 50)])
def test_shutdown_waits_up_to_five_seconds_for_lan_addresses_to_move(held_for, sleeps):
    commands = run(
        "meshd-shutdown.service", "ExecStop", SYSTEM="stopping", TABLES="meshd_lan", TABLES_LAST=held_for
    )
    assert commands == [SIGNAL_DAEMON] + ["sleep 0.1"] * sleeps


@pytest.mark.parametrize(("system", "tables"), [("running", "meshd_lan"), ("stopping", "meshd")])
def test_hand_over_needs_both_a_shutdown_and_a_lan_address(system, tables):
    assert run("meshd-shutdown.service", "ExecStop", SYSTEM=system, TABLES=tables) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "docker", "killed"),
    [
        ("exec sleep 600", "activating", True),
        ("exec sleep 600", "active", False),
        ("while ((SECONDS < 600)); do :; done", "activating", False),
        ("(while ((SECONDS < 600)); do :; done); true", "activating", False),  # it waits for nft
    ],
)
def test_starting_daemon_is_killed_only_if_it_is_idle_and_docker_waits(program, docker, killed):
    with subprocess.Popen(["bash", "-c", program], start_new_session=True) as daemon:
        try:
            commands = run("meshd-start-watch.service", "ExecStart", MainPID=str(daemon.pid), DOCKER=docker)
        finally:
            os.killpg(daemon.pid, signal.SIGKILL)
    assert commands.count("systemctl kill --signal=KILL meshd.service") == killed


def test_docker_gets_a_503_while_the_daemon_is_down():
    (line,) = command_lines("meshd-docker-down@.service", "ExecStart")
    client, server = socket.socketpair()
    with client, server:
        client.sendall(b"POST /Plugin.Activate HTTP/1.1\r\nHost: m\r\nContent-Length: 0\r\n\r\n")
        subprocess.run(["/bin/sh", *line], stdin=server, stdout=server, check=True, timeout=60)
        response = HTTPResponse(client)
        response.begin()
        assert response.status == 503
        assert json.loads(response.read()) == {"Err": "meshd does not run on this host: journalctl -u meshd"}
