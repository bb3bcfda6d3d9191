"""Notices crashes and tracebacks of the daemons that a test file has started, for tests/retries.py."""

import re
import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

TRACEBACK = "Traceback (most recent call last)"
CRASH = re.compile(rf"{re.escape(TRACEBACK)}|Fatal Python error|code=(dumped|exited, status=1/)|/SEGV")
"""What Python writes to a daemon's log, and systemd to the journal."""
ORDERLY = (0, 2, 10, -signal.SIGKILL, -signal.SIGTERM)
"""The exit statuses of a daemon that was stopped or killed, refused its settings, or left the cluster."""


class Daemons:
    """The logs and processes of daemons."""

    def __init__(self) -> None:
        self._logs: dict[object, tuple[str, Callable[[], str]]] = {}
        self._processes = []
        self._files = ExitStack()

    def watch_log(self, log: Path) -> None:
        """Keep a log open, so that it can still be read after its lab has been removed."""
        log.touch()  # its daemon may not have started yet
        inode = log.stat().st_ino
        if inode in self._logs:
            return
        file = self._files.enter_context(log.open(errors="replace"))

        def read() -> str:
            file.seek(0)
            return file.read()

        self._logs[inode] = (f"{log.parent.name}/{log.name}", read)

    def watch_journal(self, name: str, read: Callable[[], str]) -> None:
        """Also search the text that ``read`` returns."""
        self._logs[read] = (f"the journal of {name}", read)

    def watch_process(self, name: str, process) -> None:
        """Check how a daemon exits. ``process`` is a Popen, or has its method ``poll``."""
        self._processes.append((name, process))

    def crash(self) -> str:
        """Describe the first crash or traceback, or return "" if there is none."""
        for name, read in self._logs.values():
            if found := CRASH.search(text := read()):
                return "\n".join([f"{name} has:", *text[found.start() :].splitlines()[:100]])
        for name, process in self._processes:
            if process.poll() not in (None, *ORDERLY):
                return f"meshd on {name} exited with status {process.poll()}"
        return ""

    def forget(self) -> None:
        """Stop watching all of them."""
        self._logs.clear()
        self._processes.clear()
        self._files.close()


daemons = Daemons()
