"""How wide a terminal is, and whether it wants colours."""

import io
import os
import sys
import termios

import pytest

from meshctl import terminal


@pytest.mark.parametrize(
    ("said", "columns", "width"), [("50", 120, 50), ("0", 120, 120), ("wide", 120, 120), ("", 0, 80)]
)
def test_the_width_is_the_environments_or_the_terminals_or_the_usual_one(monkeypatch, said, columns, width):
    monkeypatch.setenv("COLUMNS", said)
    ours, its = os.openpty()
    with open(ours, "rb"), open(its, "w") as screen, monkeypatch.context() as patch:
        termios.tcsetwinsize(its, (24, columns))
        patch.setattr(sys, "stdout", screen)
        assert terminal.width() == width


@pytest.mark.parametrize("stream", [None, io.StringIO()])
def test_what_is_no_terminal_has_no_width_and_no_colours(monkeypatch, stream):
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr(sys, "stdout", stream)
    assert (terminal.width(), terminal.supports_colour()) == (0, False)


def test_a_dumb_terminal_has_the_usual_width_and_no_colours(monkeypatch, on_terminal):
    monkeypatch.delenv("COLUMNS")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    assert (terminal.width(), terminal.supports_colour()) == (80, False)


@pytest.mark.parametrize(("said", "coloured"), [("", True), ("0", False)])
def test_no_color_counts_unless_it_is_empty(monkeypatch, on_terminal, said, coloured):
    monkeypatch.setenv("NO_COLOR", said)
    assert terminal.supports_colour() is coloured


@pytest.mark.parametrize(("typed", "within_s", "pressed"), [(b"xq", 60, True), (b"x", 0.01, False)])
def test_a_key_needs_no_enter_and_the_terminal_is_restored(monkeypatch, typed, within_s, pressed):
    keyboard, device = os.openpty()
    with open(keyboard, "wb", 0) as keys, open(device) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        before = termios.tcgetattr(device)
        keys.write(typed)
        assert terminal.wait_for_key("q", within_s=within_s) is pressed
        assert termios.tcgetattr(device) == before
