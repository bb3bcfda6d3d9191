"""Shows a temporary progress line on standard error for operations that take more than a second."""

import contextlib
import sys
import threading
import time
from collections.abc import Iterator

from meshctl import terminal

PATIENCE_S = 1.0
ERASED = "\r\x1b[K"
_telling = threading.Lock()


@contextlib.contextmanager
def progress(what: str) -> Iterator[None]:
    """Show ``what`` and the elapsed time while the block runs, if standard error is a terminal.

    A nested call shows nothing, because the outer message is more informative.
    """
    if not terminal.is_terminal(sys.stderr) or not _telling.acquire(blocking=False):
        yield
        return
    done = threading.Event()
    teller = threading.Thread(target=_show_progress, args=(what, done), daemon=True)
    teller.start()
    try:
        yield
    finally:
        done.set()
        teller.join()
        _telling.release()


def _show_progress(what: str, done: threading.Event) -> None:
    began = time.monotonic()
    shown = False
    while not done.wait(PATIENCE_S):
        sys.stderr.write(f"{ERASED}{what}: {time.monotonic() - began:.0f} s")
        sys.stderr.flush()
        shown = True
    if shown:
        sys.stderr.write(ERASED)
        sys.stderr.flush()
