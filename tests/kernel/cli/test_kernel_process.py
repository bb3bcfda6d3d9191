"""A child in its own namespaces, and the signals around it. As a command: tests/unit/meshctl/commands/test_meshctl_run.py."""

import concurrent.futures
import ctypes
import os
import signal

import pytest

from meshctl.errors import Failed
from meshctl.namespaces import netns as namespaces
from meshctl.namespaces import resolver
from meshctl.namespaces.process import FORWARDED, Child, signals_held, signals_raised

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")

CLONE_NEWNS, MS_REC, MS_PRIVATE, MS_SHARED = 0x20000, 0x4000, 0x40000, 0x100000


def blocked():
    return signal.pthread_sigmask(signal.SIG_BLOCK, ())


def on_a_thread(function):
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


@pytest.fixture
def nothing_left():
    """No descriptor and no child stays."""

    def held():
        with open("/proc/thread-self/children") as children:
            return {f"child {pid}" for pid in children.read().split()} | set(os.listdir("/proc/self/fd"))

    before = held()
    yield
    assert held() <= before


@pytest.mark.namespaces
def test_a_child_that_is_abandoned_runs_nothing(nothing_left, tmp_path):
    child = Child(["touch", str(tmp_path / "ran")])
    assert os.readlink(child.namespace) != os.readlink("/proc/self/ns/net")
    child.abandon()
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("program", "said", "status"),
    [("/no/such", "command not found: /no/such", 127), ("/dev/null", "/dev/null cannot be executed", 126)],
)
def test_a_child_that_cannot_become_its_command_is_reaped(nothing_left, program, said, status):
    with pytest.raises(Failed, match=said) as caught:
        Child([program, "/no/argument"], fresh=False).run()
    assert caught.value.exit_status == status


@pytest.mark.parametrize(("code", "user", "hint"), [(1, 1000, "run it as root"), (1, 0, ""), (28, 1000, "")])
def test_a_namespace_that_cannot_be_made_is_said_at_once(nothing_left, monkeypatch, code, user, hint):
    def refuse():
        raise OSError(code, "no")

    monkeypatch.setattr(namespaces, "unshare", refuse)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    with pytest.raises(Failed, match="a network namespace cannot be created: ") as caught:
        Child(["true"])
    assert caught.value.hint == hint


def test_the_first_signal_acts_when_it_is_deferred_no_more_and_the_handlers_come_back():
    before, reached = signal.getsignal(signal.SIGTERM), []
    with signals_raised() as outer, signals_raised() as inner:
        assert inner is outer
        with pytest.raises(SystemExit, match="143"), inner.deferred():
            reached += map(signal.raise_signal, (signal.SIGTERM, signal.SIGINT))
    assert (len(reached), signal.getsignal(signal.SIGTERM)) == (2, before)


def test_held_signals_are_dropped_and_a_child_is_heard_of_even_where_that_was_ignored():
    mask, handler = blocked(), signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        with signals_raised(), signals_held():
            assert (signal.getsignal(signal.SIGCHLD), signal.SIGCHLD in blocked()) == (signal.SIG_DFL, True)
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGHUP)
        assert (blocked(), signal.getsignal(signal.SIGCHLD)) == (mask, signal.SIG_IGN)
    finally:
        signal.signal(signal.SIGCHLD, handler)


def test_the_thread_inside_a_namespace_takes_no_signal(netns):
    with namespaces.open_namespace(f"/run/netns/{netns.name}") as there:
        assert namespaces.call_in_namespace(there.fd, there.path, blocked) >= {signal.SIGTERM, signal.SIGCHLD}


@pytest.mark.namespaces
def test_every_user_reads_the_commands_resolv_conf_and_a_host_with_shared_mounts_keeps_its_own(
    monkeypatch, tmp_path
):
    file = tmp_path / "resolv.conf"
    monkeypatch.setattr(resolver, "RESOLV_CONF", file)

    def command():
        resolver.mount_resolv_conf("the command's")
        return file.read_text(), file.stat().st_mode & 0o777

    def host():
        assert namespaces.libc.unshare(CLONE_NEWNS) == 0
        for target, flags in ((b"/", MS_REC | MS_PRIVATE), (bytes(tmp_path), 0), (b"/", MS_REC | MS_SHARED)):
            assert namespaces.libc.mount(b"none", target, b"tmpfs", ctypes.c_ulong(flags), None) == 0
        file.write_text("the host's")
        return on_a_thread(command), file.read_text()

    assert on_a_thread(host) == (("the command's", 0o644), "the host's")


def test_a_signal_that_the_caller_ignores_stays_ignored_and_the_others_share_one_handler():
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with signals_raised() as outer, signals_raised() as inner:
            assert (inner, signal.getsignal(signal.SIGINT)) == (outer, signal.SIG_IGN)
    finally:
        signal.signal(signal.SIGINT, before)


def test_a_waiting_child_has_none_of_its_parents_handlers(nothing_left):
    with signals_raised():
        child = Child(["true"], fresh=False)
    with open(f"/proc/{child.pid}/status") as status:
        caught = next(int(line.split()[1], 16) for line in status if line.startswith("SigCgt:"))
    child.abandon()
    assert [number for number in FORWARDED if caught >> (number - 1) & 1] == []
