"""Detects whether the standard streams are terminals, and reads key presses."""

import os
import sys
import time
from typing import TextIO

USUAL_WIDTH = 80


def is_terminal(stream: TextIO | None) -> bool:
    """Return whether ``stream`` is a terminal."""
    return stream is not None and stream.isatty()


def interactive() -> bool:
    """Return whether we can prompt the user: no stream is redirected, and we are not a background job."""
    return all(map(is_terminal, (sys.stdin, sys.stdout, sys.stderr))) and _in_foreground(sys.stdin.fileno())


def width() -> int:
    """Return the terminal's width, or 0 (no limit) if standard output is not a terminal."""
    if not is_terminal(sys.stdout):
        return 0
    said = os.environ.get("COLUMNS", "")
    if said.isdecimal() and int(said):
        return int(said)
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns or USUAL_WIDTH
    except OSError:
        return USUAL_WIDTH


def supports_colour() -> bool:
    """Return whether standard output supports colours and the user has not disabled them (no-color.org)."""
    return is_terminal(sys.stdout) and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def wait_for_key(key: str, *, within_s: float) -> bool:
    """Wait for a key press, and return False on timeout. Without a terminal, just sleep."""
    import select
    import termios
    import tty

    deadline = time.monotonic() + within_s
    if is_terminal(sys.stdin) and _in_foreground(fd := sys.stdin.fileno()):
        before = termios.tcgetattr(fd)
        tty.setcbreak(fd, termios.TCSANOW)
        try:
            while select.select([fd], [], [], max(0, deadline - time.monotonic()))[0]:
                typed = os.read(fd, 64)
                if not typed or key.encode() in typed:  # an empty read means that the terminal was closed
                    return True
        finally:
            termios.tcsetattr(fd, termios.TCSANOW, before)
    time.sleep(max(0, deadline - time.monotonic()))
    return False


def _in_foreground(fd: int) -> bool:
    """Return whether this process may use the terminal. A background job would be stopped by SIGTTOU."""
    try:
        return os.tcgetpgrp(fd) == os.getpgrp()
    except OSError:  # not this process's controlling terminal, so there is no job control
        return True
