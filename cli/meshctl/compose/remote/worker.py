"""The process that runs one host's operations for a command such as `up --all`.

When its input ends or falls silent, it stops as if the user had pressed Ctrl-C.
"""

import contextlib
import inspect
import os
import queue
import select
import signal
import threading
from collections.abc import Iterator
from typing import Any, get_type_hints

from meshctl.client import Client
from meshctl.compose.local import interrupts
from meshctl.compose.remote import session
from meshctl.compose.remote.session import Session
from meshctl.errors import CommandError, os_error_text

SILENCE_S = 12 * session.HEARTBEAT_S


def serve(client: Client) -> None:
    """Answer the calls on standard input until it ends, which may raise KeyboardInterrupt."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    interrupts.treat_signals_as_ctrl_c()
    calls = queue.SimpleQueue[tuple[str, Any] | None]()
    requests = os.dup(0)
    with open(os.dup(1), "wb") as replies, _detached_standard_streams(), contextlib.ExitStack() as cleanup:
        state = Session(client, cleanup)
        for descriptor in (replies.fileno(), 2):
            os.write(descriptor, f"\n{session.GREETING}{session.PROTOCOL}\n".encode())
        threading.Thread(target=_read_calls, args=(requests, calls), daemon=True).start()
        while call := calls.get():
            for reply in _run_operation(state, *call):
                replies.write(reply)
                replies.flush()


def _run_operation(state: Session, name: str, values: list[object]) -> Iterator[bytes]:
    function = session.OPERATIONS[name]
    _, *hints, _ = get_type_hints(function).values()
    try:
        result = function(state, *map(session.convert, values, hints))
        if inspect.isgenerator(result):
            state.cleanup.callback(result.close)
            yield from (session.encode(session.ITEM, each) for each in result)
            result = None
        yield session.encode(session.RESULT, result)
    except CommandError as error:
        yield session.encode(session.ERROR, (state.describe(error), error.hint))
    except OSError as error:
        yield session.encode(session.ERROR, (f"{error.filename or name}: {os_error_text(error)}", ""))


def _read_calls(descriptor: int, calls: queue.SimpleQueue[tuple[str, Any] | None]) -> None:
    def read(size: int) -> bytes:
        is_readable, _, _ = select.select([descriptor], [], [], SILENCE_S)
        return os.read(descriptor, size) if is_readable else b""

    with contextlib.suppress(EOFError, OSError, ValueError):
        while True:
            name, values = session.receive(read)
            if name != session.HEARTBEAT:
                calls.put((name, values))
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
    calls.put(None)  # Python discards a KeyboardInterrupt that it raises in a finalizer


@contextlib.contextmanager
def _detached_standard_streams() -> Iterator[None]:
    """Keep child processes off the protocol's streams, and relay their output to standard error.

    If Compose wrote there itself, a lost connection would kill it between the stop of an old container and
    the start of the new one.
    """
    original = os.dup(2)
    reader, writer = os.pipe()

    def relay() -> None:
        while chunk := os.read(reader, 65536):
            with contextlib.suppress(OSError):
                os.write(original, chunk)

    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(writer, 1)
    os.dup2(writer, 2)
    os.close(writer)
    thread = threading.Thread(target=relay, daemon=True)
    thread.start()
    try:
        yield
    finally:
        os.dup2(original, 1)
        os.dup2(original, 2)
        thread.join(1)
