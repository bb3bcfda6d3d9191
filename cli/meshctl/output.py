"""Writes to standard output: text, or JSON with ``-o json`` (one document per line for streams)."""

import json
import os
import shlex
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal

from meshctl.errors import Failed, os_error_text
from meshctl.table import EscapedText, escape_unprintable

if TYPE_CHECKING:
    from meshctl.client import Client

Format = Literal["table", "wide", "json"]  # "wide" shows all columns of a list
FORMATS: tuple[Format, ...] = ("table", "wide", "json")


class Invocation:
    """The global options of a command line. Stored as click's ``ctx.obj``."""

    def __init__(self, socket: str, output: Format = "table") -> None:
        self.socket = socket
        self.output = output

    @property
    def client(self) -> "Client":
        """A client for the daemon's socket."""
        from meshctl.client import Client  # imported late, because --help does not need http.client

        return Client(self.socket)

    def emit(self, document: Any, lines: Callable[[], Iterable[str]]) -> None:
        """With -o json, print ``document``. Otherwise print ``lines()``, with control characters escaped."""
        if self.output == "json":
            text = json.dumps(document)
        else:
            text = "\n".join(
                [line if isinstance(line, EscapedText) else escape_unprintable(line) for line in lines()]
            )
        if text:
            write(text + "\n")


class StdoutClosed(Exception):
    """The reader closed the pipe on standard output, as in `meshctl events | head`. This is not an error."""


def write(text: str) -> None:
    """Write to standard output and flush, escaping characters that its encoding lacks.

    Raises StdoutClosed if the pipe's reader has exited, and Failed if the write fails for another reason.
    """
    if sys.stdout is None:  # closed by the caller: `meshctl members >&-`
        raise Failed("standard output cannot be written: it is closed")
    encoding = sys.stdout.encoding
    try:
        sys.stdout.write(text.encode(encoding, "backslashreplace").decode(encoding))
        sys.stdout.flush()
    except OSError as error:
        # Redirect to /dev/null, or Python would flush its buffer to the broken descriptor at exit.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, sys.stdout.fileno())
        os.close(null)
        if isinstance(error, BrokenPipeError):
            raise StdoutClosed from None
        raise Failed(f"standard output cannot be written: {os_error_text(error)}") from None


def forget_host_command_line(host: str) -> str:
    """Return the command that removes a host that is permanently off, quoted for a shell."""
    return f"meshctl forget {shlex.quote(host)} --fenced"
