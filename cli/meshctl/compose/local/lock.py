"""Makes the commands that change one project on this host take turns."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from meshctl.compose.local.waiting import Waiter

FOLDER = Path("/run/meshd-compose")


@contextlib.contextmanager
def hold(project: str, timeout: float) -> Iterator[bool]:
    """Hold a project's lock, and yield whether another command had it. Raises Failed."""
    FOLDER.mkdir(mode=0o700, exist_ok=True)
    path = FOLDER / f"{project}.lock"
    waiter = Waiter(timeout, "nothing was changed; repeat this command when the other one has ended")
    has_waited = False
    with path.open("a") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                has_waited = True
                waiter.pause([f"waiting for another deployment of {project} (process {path.read_text()})"])
        path.write_text(str(os.getpid()))
        yield has_waited
