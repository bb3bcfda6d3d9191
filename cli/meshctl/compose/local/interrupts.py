"""Decides where Ctrl-C and similar signals may end a command."""

import contextlib
import signal
import threading
from collections.abc import Iterator


def treat_signals_as_ctrl_c() -> None:
    """Make SIGHUP and SIGTERM raise KeyboardInterrupt, so that they leave no replica drained."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Delay SIGINT until the block has ended."""
    if threading.current_thread() is not threading.main_thread():  # only that thread is interrupted
        yield
        return
    received = []
    previous = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)
        if received:
            signal.raise_signal(signal.SIGINT)
