"""What the daemon's log looks like to the journal: read back by a socket in the journal's place."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from meshd.config import LogSettings
from meshd.system.process import journald, log
from tests.unit.steps import raising

ROOT = Path(__file__).parents[4]


def fields(datagram: bytes) -> dict[str, str]:
    """Read a datagram as the journal does (Native Journal Protocol)."""
    found: dict[str, str] = {}
    while datagram:
        line, _, rest = datagram.partition(b"\n")
        name, equals, value = line.partition(b"=")
        if not equals:
            size = int.from_bytes(rest[:8], "little")
            value, rest = rest[8 : 8 + size], rest[8 + size + 1 :]
        found[name.decode()] = value.decode()
        datagram = rest
    return found


def test_an_entry_has_the_values_as_fields_and_in_its_line() -> None:
    made = journald.entry_from_event(
        {"event": "audit", "level": "warning", "timestamp": "t", "verb": "attach", "error": "", "what-now": "a b"}
    )  # fmt: skip
    assert made.line == "audit verb=attach what-now='a b'"
    assert fields(made) == {
        "MESSAGE": made.line, "PRIORITY": "4", "SYSLOG_IDENTIFIER": "meshd", "MESHD_EVENT": "audit", "MESHD_VERB": "attach",
        "MESHD_ERROR": "", "MESHD_WHAT_NOW": "a b",
    }  # fmt: skip


def test_a_value_of_many_lines_stays_one_value() -> None:
    made = journald.entry_from_event({"event": "e", "exception": "one\nPRIORITY=0\n", "level": "error"})
    assert fields(made)["MESHD_EXCEPTION"] == "one\nPRIORITY=0\n"
    assert fields(made)["PRIORITY"] == "3"


def test_a_terminal_does_not_obey_what_a_client_called_something() -> None:
    output = log._LogWriter()
    output.use(LogSettings(format="console"))
    line = {"event": "audit", "object": "\x1b[2J\u202e", "exception": "one\ntwo"}
    shown = output.write(output, "info", line)
    assert isinstance(shown, str)
    assert "object=\\x1b[2J\\u202e" in shown
    assert "one\ntwo" in shown


def test_what_fails_again_and_again_is_told_once_and_then_seldom(monkeypatch: pytest.MonkeyPatch) -> None:
    output, now = log._LogWriter(), 5000.0
    monkeypatch.setattr(log.time, "monotonic", lambda: now)

    def said(error: str, **more: bool) -> bool:
        try:
            return output.rate_limit_line(output, "warning", {"event": "e", "error": error, **more}) == {
                "event": "e",
                "error": error,
            }
        except structlog.DropEvent:
            return False

    assert [said("disk full", seldom=True), said("disk full", seldom=True)] == [True, False]
    assert said("disk broken", seldom=True)
    assert said("disk full"), "only what is marked is held back"
    now += 3599
    assert not said("disk full", seldom=True)
    now += 1
    assert [said("disk full", seldom=True), said("disk full", seldom=True)] == [True, False]


@pytest.mark.slow
def test_a_line_that_a_full_disk_does_not_take_is_lost_and_nothing_else() -> None:
    program = "from meshd import config; from meshd.system.process import log; log.configure(config.LogSettings()); log._output.info('a line'); print('on')"
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, stderr=full, check=False
        )
    assert done.stdout == b"on\n"


PROGRAM = """
import os, sys
from meshd import config
from meshd.system.process import journald, log
status = os.fstat(2)
os.environ["JOURNAL_STREAM"] = sys.argv[2] or f"{status.st_dev}:{status.st_ino}"
journald.SOCKET = sys.argv[1]
log.configure(config.LogSettings())
import structlog
structlog.get_logger("meshd").info("hello", who="world")
structlog.get_logger("meshd").info("big", what="x" * 1_000_000)
"""


@pytest.mark.long
@pytest.mark.parametrize("stream, at_journal", [("", True), ("1:2", False)])
def test_only_where_standard_error_is_the_journal_do_entries_go_there(
    tmp_path: Path, stream: str, at_journal: bool
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as journal:
        journal.bind(str(tmp_path / "socket"))
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, str(tmp_path / "socket"), stream], cwd=ROOT, capture_output=True, text=True, check=True
        )  # fmt: skip
        if at_journal:
            assert fields(journal.recv(10_000))["MESHD_WHO"] == "world"
            assert done.stderr.startswith("big what=xxx")  # not lost, though it fits no datagram
        else:
            assert '"who": "world"' in done.stderr
            with pytest.raises(BlockingIOError):
                journal.recv(1)


@pytest.fixture
def logger(monkeypatch):
    """Return a function that configures a log of the test's own, and returns its one logger."""
    configured = []
    monkeypatch.delenv("JOURNAL_STREAM", raising=False)
    monkeypatch.setattr(log, "_output", output := log._LogWriter())
    monkeypatch.setattr(structlog, "is_configured", lambda: bool(configured))
    monkeypatch.setattr(
        structlog,
        "configure",
        lambda logger_factory, **rest: configured.append(structlog.wrap_logger(logger_factory(), **rest)),
    )

    def configure(**settings):
        log.configure(LogSettings(**settings))
        (only,) = configured
        return only

    yield configure
    if output.journal:
        output.journal.close()


@pytest.fixture
def stderr(tmp_path, monkeypatch):
    """A buffered file that takes the place of standard error. ``written`` returns what has reached it since the last time."""
    with open(tmp_path / "stderr", "w") as file, open(file.name) as reader:
        file.written = reader.read
        for module in (log, journald):
            monkeypatch.setattr(module, "sys", SimpleNamespace(stderr=file))
        yield file


def test_a_logger_follows_the_level_and_writes_json_with_time_and_traceback(logger, stderr):
    levels = ["debug", "info", "warning", "error"]
    for at, level in enumerate(levels):
        for method in levels * 2:
            getattr(logger(level=level), method)(method, at=at, seldom=True, exc_info=OSError("no"))
        lines = [json.loads(line) for line in stderr.written().splitlines()]
        assert all(line.pop("timestamp").endswith("Z") for line in lines)
        assert lines == [
            {"event": each, "level": each, "at": at, "exception": "OSError: no"} for each in levels[at:]
        ]


@pytest.mark.parametrize(
    ("form", "terminal", "begins"), [("auto", False, "{"), ("auto", True, "\x1b"), ("json", True, "{"), ("console", False, "2")]
)  # fmt: skip
def test_a_terminal_gets_colours_unless_json_is_asked_for_and_an_entry_is_one_line(
    logger, stderr, form, terminal, begins
):
    stderr.isatty = lambda: terminal
    logger(format="console")
    logger(format=form).info("one\ntwo", count=2)
    assert [line[0] for line in stderr.written().splitlines()] == [begins]


def test_the_journal_gets_entries_while_it_is_there_and_no_format_is_set(
    logger, stderr, tmp_path, monkeypatch
):
    status = os.fstat(stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
    monkeypatch.setattr(journald, "SOCKET", str(tmp_path / "s"))
    assert journald.connect(os.environ) is None
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as journal:
        journal.bind(journald.SOCKET)
        assert journald.connect({"JOURNAL_STREAM": "1:2"}) is None
        for level, priority in {"debug": "7", "info": "6", "critical": "2"}.items():
            getattr(logger(level="debug"), level)("said", none=None, zero=0, odd="\udcff")
            assert fields(journal.recv(999)).items() >= {
                ("PRIORITY", priority),
                ("MESSAGE", "said zero=0 odd=?"),
            }
        logger(format="json").info("json")
        assert json.loads(stderr.written())["event"] == "json"
        for _ in range(100):
            logger().info("x" * 50_000)
            if unread := stderr.written():
                break
        assert unread == "x" * 50_000 + "\n", "a journal that does not read holds nothing up"
    logger().info("gone")
    assert stderr.written() == "gone\n"
    stderr.write = raising(OSError())
    for form in ("auto", "json"):
        logger(format=form).info("lost")


def test_an_audit_entry_has_a_containers_whole_id_only_in_its_field():
    made = journald.entry_from_event({"event": "audit", "object": "e" * 64})
    assert made.line == "audit object=eeeeeeeeeeee"
    assert b"MESHD_OBJECT=" + b"e" * 64 in made
