"""Structured logging to stderr: console format on a terminal, native fields under journald, else JSON."""

import contextlib
import logging
import os
import socket
import sys
import time

import structlog
from structlog.typing import EventDict, Processor, ProcessorReturnValue, WrappedLogger

from meshd.config import LogSettings
from meshd.system.process import journald
from meshd.text import escaped

SELDOM_S = 3600.0  # a log line marked ``seldom=True`` is repeated at most once in this interval
_LEVELS = logging.getLevelNamesMapping()


class _LogWriter:
    """Filters, formats and writes every log line.

    The level and format are kept here so that a reload also affects loggers that already exist.
    """

    def __init__(self) -> None:
        self.level = logging.INFO
        self.render: Processor = structlog.processors.JSONRenderer()
        self.journal: socket.socket | None = None
        self._last_logged: dict[str, float] = {}  # when each log line with ``seldom=True`` was last written

    def use(self, settings: LogSettings) -> None:
        """Apply the level and format in ``settings``."""
        self.level = _LEVELS[settings.level.upper()]
        terminal = sys.stderr.isatty()
        if settings.format == "auto" and self.journal is None:
            self.journal = journald.connect(os.environ)
        console = settings.format == "console" or (settings.format == "auto" and terminal)
        if console:
            render = structlog.dev.ConsoleRenderer(colors=terminal)
            self.render = lambda logger, method, line: render(logger, method, _escape_unprintable(line))
        elif settings.format == "auto" and self.journal is not None:
            self.render = lambda _logger, _method, line: ((journald.entry_from_event(line),), {})
        else:
            self.render = structlog.processors.JSONRenderer()

    def drop(self, logger: WrappedLogger, method: str, line: EventDict) -> EventDict:
        """Drop lines below the configured level."""
        if _LEVELS.get(method.upper(), logging.CRITICAL) < self.level:
            raise structlog.DropEvent
        return line

    def rate_limit_line(self, logger: WrappedLogger, method: str, line: EventDict) -> EventDict:
        """Write a line marked ``seldom=True`` at most once per SELDOM_S.

        Such lines come from operations that are retried every few seconds and keep failing in the same way.
        """
        if line.pop("seldom", False):
            now = time.monotonic()
            text = repr(line)
            self._last_logged = {said: at for said, at in self._last_logged.items() if now - at < SELDOM_S}
            if text in self._last_logged:
                raise structlog.DropEvent
            self._last_logged[text] = now
        return line

    def write(self, logger: WrappedLogger, method: str, line: EventDict) -> ProcessorReturnValue:
        """Render a line in the configured format."""
        return self.render(logger, method, line)

    def msg(self, made: str | journald.JournaldEntry) -> None:
        """Output a rendered line. structlog uses this object as its underlying logger.

        If the write fails (full disk, closed pipe), the line is lost: logging must not interrupt the caller.
        """
        if isinstance(made, journald.JournaldEntry) and self.journal is not None:
            journald.send(self.journal, made)
        else:
            with contextlib.suppress(OSError):
                print(made, file=sys.stderr, flush=True)

    debug = info = warning = error = exception = critical = msg


def _escape_unprintable(line: EventDict) -> EventDict:
    """Escape unprintable characters, so that names from clients and peers cannot control a terminal.

    Tracebacks keep their line breaks.
    """
    return {
        key: "\n".join(map(escaped, value.split("\n") if key == "exception" else [value]))
        if isinstance(value, str)
        else value
        for key, value in line.items()
    }


_output = _LogWriter()


def configure(settings: LogSettings) -> None:
    """Set up structlog for this process. Later calls apply changed settings."""
    _output.use(settings)
    if structlog.is_configured():
        return
    structlog.configure(
        processors=[
            _output.drop,
            _output.rate_limit_line,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            _output.write,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.NOTSET),
        logger_factory=lambda *_: _output,
        cache_logger_on_first_use=True,
    )
