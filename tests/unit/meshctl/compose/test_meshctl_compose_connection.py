"""A connection to a real worker process, with shell scripts in place of ssh and sudo."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.compose.deploy import steps
from meshctl.compose.model.placement import Placement
from meshctl.compose.remote import hosts, session, ssh
from meshctl.compose.remote.connection import Connection, Terminal, WorkerError, check_on_each
from meshctl.errors import Failed, Unreachable

pytestmark = pytest.mark.slow

LOGIN = f"echo {ssh.LOGGED_IN} >&2"
WORKER = """
import pathlib, sys, types
from meshctl.compose import commands
from meshctl.compose.local import lock
from meshctl.compose.remote import session
from meshctl.compose.remote import worker
lock.FOLDER = pathlib.Path(sys.argv[1])
worker.SILENCE_S = float(sys.argv[2])
session.Session.project = types.SimpleNamespace(name="shop")
try:
    worker.serve({"status": {"host": {"name": "host2", "id": "22"}}})
except KeyboardInterrupt:
    pass
"""


@pytest.fixture
def connect(tmp_path):
    started = []

    def start(script=LOGIN, terminal=None, silence_s=60, prelude=""):
        worker = [sys.executable, "-c", prelude + WORKER, str(tmp_path), str(silence_s)]
        command = ["sh", "-c", f'{script}; exec "$@"', "sh", *worker]
        started.append(connection := Connection("host2", command, terminal or Terminal(), "try ssh"))
        connection.wait_for_login()
        connection.wait_for_worker()
        return connection

    yield start
    for each in started:
        each.stop()
        each.wait_until_stopped()


def test_the_output_of_login_scripts_does_not_disturb_calls(connect, capsys):
    connection = connect(f"printf 'hello\\nno newline'; printf 'banner\\033[2J\\n' >&2; {LOGIN}")
    assert connection.call(hosts.identify) == ("host2", "22")
    said = capsys.readouterr().err
    assert said.startswith("host2 | banner")
    assert "\033" not in said


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("exit 255", "cannot be reached by ssh"),
        (f"{LOGIN}; echo 'deploy is not in the sudoers file' >&2; exit 1", "cannot run meshctl as root"),
        (f"{LOGIN}; echo 'error: no such command: meshctl compose worker' >&2; exit 2", "too old"),
        (f"{LOGIN}; echo {session.GREETING}99 >&2; exit", "incompatible"),
    ],
)
def test_a_worker_that_does_not_start_is_refused_with_the_cause(connect, script, error):
    with pytest.raises(Failed, match=f"host2.* {error}.*nothing was changed"):
        connect(script)


def test_a_stopped_daemon_is_reported_as_unreachable(connect):
    with pytest.raises(Unreachable, match="meshd does not answer on host2"):
        connect(f"{LOGIN}; exit 3")


def test_a_wrong_sudo_password_is_asked_again_and_the_right_one_is_reused(connect, monkeypatch):
    typed = ["wrong", "right"]
    monkeypatch.setattr("meshctl.compose.remote.connection.TERMINAL", os.devnull)
    monkeypatch.setattr("getpass.getpass", lambda _: typed.pop(0))
    ask = f'printf {ssh.PASSWORD_PROMPT} >&2; read word; [ "$word" = right ]'
    terminal = Terminal()
    for _ in range(2):
        connection = connect(f"{LOGIN}; ({ask}) || ({ask}) || exit 1", terminal)
        assert connection.call(hosts.identify) == ("host2", "22")
    assert not typed


def test_a_sudo_password_without_a_terminal_is_refused(connect, monkeypatch, tmp_path):
    monkeypatch.setattr("meshctl.compose.remote.connection.TERMINAL", tmp_path / "missing")
    with pytest.raises(Failed, match="sudo on host2 needs a password"):
        connect(f"{LOGIN}; printf {ssh.PASSWORD_PROMPT} >&2; read word; exit 1")


def test_the_lock_passes_to_the_next_worker_when_the_first_stops(connect):
    first = connect()
    second = connect()
    first.call(steps.take_lock, 0)
    with pytest.raises(Failed, match=r"host2: .*another deployment of shop"):
        second.call(steps.take_lock, 0)
    first.stop()
    second.call(steps.take_lock, 60)


def test_a_worker_releases_its_lock_when_the_origin_falls_silent(connect, monkeypatch, tmp_path):
    monkeypatch.setattr(session, "HEARTBEAT_S", 999)
    connection = connect(silence_s=3)
    connection.call(steps.take_lock, 0)
    with Path(tmp_path, "shop.lock").open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
    with pytest.raises(Failed, match="connection to host2 was lost"):
        connection.call(hosts.identify)


def test_a_containers_state_is_printed_only_when_it_changes(capsys):
    terminal = Terminal()
    for state in ("Stopped", "Stopping", "Stopped", "Started", "Stopped"):
        for host in ("host1", "host2"):
            terminal.show(host, f"Container shop-db-1  {state}")
    assert capsys.readouterr().err.count("Stopped") == 4


# The sender's own thread takes the signal, so the main thread sleeps on, as if it had come a moment early.
MISSED_SIGNAL = """
import signal, threading
signal.pthread_kill = lambda _, number, send=signal.pthread_kill: send(threading.get_ident(), number)
"""
DISCARDED_SIGNAL = "import signal; signal.pthread_kill = lambda *_: None"


@pytest.mark.parametrize("prelude", [MISSED_SIGNAL, DISCARDED_SIGNAL], ids=["missed", "discarded"])
def test_an_idle_worker_releases_its_lock_even_if_its_signal_is_lost(connect, prelude):
    first = connect(prelude=prelude)
    first.call(steps.take_lock, 0)
    first.stop()
    connect().call(steps.take_lock, 30)


@pytest.mark.parametrize("wait", ["queue.SimpleQueue().get()", "select.select([], [], [])", "os.read(0, 1)"])
def test_a_signal_that_another_thread_takes_ends_any_wait(wait):
    program = f"""
import os, queue, select, signal, threading
from meshctl.compose.local import interrupts
interrupts.treat_signals_as_ctrl_c()
try:
    threading.Timer(0.5, signal.raise_signal, [signal.SIGTERM]).start()
    {wait}
except KeyboardInterrupt:
    os._exit(7)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        try:
            assert process.wait(30) == 7
        finally:
            process.kill()


def test_a_warning_of_compose_is_printed_once(capsys):
    terminal = Terminal()
    terminal.show("host1", 'warning: Compose says: The "TAG" variable is not set.')
    for second, message in enumerate([r"The \"TAG\" variable is not set.", "obsolete", "obsolete"]):
        terminal.show("host2", f'time="2026-01-01T00:00:0{second}Z" level=warning msg="{message}"')
    assert capsys.readouterr().err.splitlines() == [
        'host1 | warning: Compose says: The "TAG" variable is not set.',
        "host2 | warning: Compose says: obsolete",
    ]


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [
        (["the data is on host1"] * 3, "the data is on host1"),
        (["", "Compose is old", "Compose is old"], "host2: Compose is old"),
        (["one", "two", "three"], "host1: one"),
    ],
)
def test_a_refusal_names_the_first_host_unless_all_give_it(reasons, expected):
    def check(host):
        if host.reason:
            raise WorkerError(host.name, host.reason, "")

    connections = [SimpleNamespace(name=f"host{n}", reason=each) for n, each in enumerate(reasons, 1)]
    with pytest.raises(Failed, match=f"^{expected}$"):
        check_on_each(reversed(connections), check)


@pytest.mark.parametrize(
    ("services", "said"),
    [
        ({"copy": ("./caddy",)}, "move the setting copy to the top"),
        ({"copy": "./caddy"}, "move the setting copy to the top"),
        ({"data": "hots1"}, "did you mean host1"),  # this project has a service with a setting's name
    ],
)
def test_setting_below_services_is_not_taken_for_a_host(monkeypatch, services, said):
    monkeypatch.setattr(hosts.survey, "query_hosts", lambda *_: SimpleNamespace(hosts={"host1": {}}))
    project = SimpleNamespace(name="shop", services={"data": {}})
    origin = SimpleNamespace(client=None, project=project, placement=Placement("host1", services=services))
    with pytest.raises(Failed) as refused:
        hosts.find_other_hosts(origin)
    assert said in refused.value.hint
