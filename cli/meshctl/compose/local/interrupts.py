"""Decides where Ctrl-C and similar signals may end a command."""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator

WAKE_S = 0.2


def treat_signals_as_ctrl_c() -> None:
    """Make SIGHUP and SIGTERM raise KeyboardInterrupt, so that they leave no replica drained."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    _wake_main_thread_after_signals()


def _wake_main_thread_after_signals() -> None:
    """Make sure that a signal's handler runs, whatever the main thread waits for.

    Python only notes a signal that reaches another thread, or arrives just before a blocking call. So from
    the first signal on, a harmless one keeps interrupting such calls, which runs the pending handlers.
    """

    def wake() -> None:
        os.read(reader, 1)
        while True:
            time.sleep(WAKE_S)
            os.kill(os.getpid(), signal.SIGURG)

    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.signal(signal.SIGURG, lambda *_: None)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    threading.Thread(target=wake, daemon=True).start()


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
