"""Sends structured log entries to journald, using its native protocol (systemd-journald.service(8)).

Each value becomes a field, so ``journalctl MESHD_EVENT=audit MESHD_VERB=attach`` finds the entry. The
readable message repeats the values. This module knows nothing about specific events.
"""

import contextlib
import os
import re
import socket
import sys
from collections.abc import Mapping
from typing import Any

SOCKET = "/run/systemd/journal/socket"
IDENTIFIER = "meshd"
PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "exception": 3, "critical": 2}
"""The syslog(3) priority of each log level."""


class JournaldEntry(bytes):
    """One log entry, encoded as a datagram for journald. ``line`` is the entry's readable message."""

    line: str


def connect(environment: Mapping[str, str]) -> socket.socket | None:
    """Return a socket to journald, or None if stderr does not go to journald ($JOURNAL_STREAM).

    See systemd.exec(5).
    """
    if not environment.get("JOURNAL_STREAM"):
        return None
    status = os.fstat(sys.stderr.fileno())
    if environment["JOURNAL_STREAM"] != f"{status.st_dev}:{status.st_ino}":
        return None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    try:
        sock.connect(SOCKET)
    except OSError:
        sock.close()
        return None
    return sock


def entry_from_event(event: Mapping[str, Any]) -> JournaldEntry:
    """Convert a structlog event to a journal entry. The journal adds the timestamp."""
    values = {key: value for key, value in event.items() if key not in ("event", "level", "timestamp")}
    said = str(event.get("event", ""))
    line = " ".join(
        [
            said,
            *(f"{key}={_quote_if_needed(value)}" for key, value in values.items() if value not in ("", None)),
        ]
    )
    if said == "audit":  # shorten runtimes' ids as `docker ps` does; MESHD_OBJECT has them in full
        line = re.sub(r"\b([0-9a-f]{12})[0-9a-f]{52}\b", r"\1", line)
    fields = {
        "MESSAGE": line,
        "PRIORITY": str(PRIORITIES.get(str(event.get("level")), PRIORITIES["info"])),
        "SYSLOG_IDENTIFIER": IDENTIFIER,
        "MESHD_EVENT": said,
        **{f"MESHD_{_journal_field_name(key)}": str(value) for key, value in values.items()},
    }
    made = JournaldEntry(
        b"".join(_encode_field(name, value.encode(errors="replace")) for name, value in fields.items())
    )
    made.line = line
    return made


def send(sock: socket.socket, made: JournaldEntry) -> None:
    """Send a log entry to journald. If it is too large or journald's queue is full, print it to stderr."""
    try:
        sock.send(made, socket.MSG_DONTWAIT)
    except OSError:
        with contextlib.suppress(OSError):
            print(made.line, file=sys.stderr, flush=True)


def _quote_if_needed(value: object) -> str:
    text = str(value)
    return repr(text) if not text or re.search(r"\s", text) else text


def _journal_field_name(key: str) -> str:
    return re.sub(r"[^A-Z0-9_]", "_", key.upper())


def _encode_field(name: str, value: bytes) -> bytes:
    if b"\n" in value:
        return b"%s\n%s%s\n" % (name.encode(), len(value).to_bytes(8, "little"), value)
    return b"%s=%s\n" % (name.encode(), value)
