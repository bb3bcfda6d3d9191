"""What lasts says so on a terminal, once, and leaves no trace there; elsewhere nothing is written."""

import contextlib
import io
import re
import sys
import threading
import time

import pytest

from meshctl import progress as module
from meshctl.progress import ERASED, progress
from meshctl.setup.token import Token, encode, new_ring_key_text


class Stderr(io.StringIO):
    def __init__(self, terminal):
        super().__init__()
        self.terminal = terminal
        self.shown = ""

    def flush(self):
        self.shown = self.getvalue()

    def isatty(self):
        return self.terminal


@pytest.mark.parametrize("terminal", [True, False])
def test_what_lasts_says_so_on_a_terminal_and_is_erased(monkeypatch, terminal):
    written = Stderr(terminal)
    monkeypatch.setattr(sys, "stderr", written)
    monkeypatch.setattr(module, "PATIENCE_S", 0.001)
    threads = set(threading.enumerate())
    with progress("leaving"), progress("waiting for meshd"):
        assert len(set(threading.enumerate()) - threads) == terminal
        while terminal and "leaving: " not in written.shown:
            time.sleep(0.001)
    assert written.shown.endswith(ERASED) is terminal
    assert bool(re.match(r"\r\x1b\[Kleaving: \d\d? s", written.shown)) is terminal
    assert "meshd" not in written.getvalue()


def test_what_is_done_at_once_says_nothing(monkeypatch):
    written = Stderr(terminal=True)
    monkeypatch.setattr(sys, "stderr", written)
    monkeypatch.setattr(module, "PATIENCE_S", 60)
    with progress("leaving"):
        pass
    assert written.getvalue() == ""


@pytest.mark.parametrize(
    ("where", "command", "said"),
    [
        ("client", ["members"], "waiting for meshd"),
        ("commands.lifecycle", ["leave"], "leaving the cluster"),
        (
            "setup.join",
            ["join", encode(Token(("127.0.0.2:1",), new_ring_key_text(bytes(34))))],
            "waiting for another member",
        ),
        ("setup.systemd", ["dns", "host"], "ip link set moresolved up"),
    ],
)
def test_commands_that_wait_say_what_for(daemon, meshctl, programs, monkeypatch, where, command, said):
    shown = []
    monkeypatch.setattr(f"meshctl.{where}.progress", lambda what: contextlib.nullcontext(shown.append(what)))
    meshctl(*command)
    assert said in shown
