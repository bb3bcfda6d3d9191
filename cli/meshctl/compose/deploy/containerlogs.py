"""A worker's operations that read the logs of its host's containers. They need no project files."""

import heapq
import re
import select
import time
from collections.abc import Iterator
from typing import NamedTuple

from meshctl import dockercli
from meshctl.compose.deploy.dockerprocess import DockerProcess
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.report import warn

PIPE_BYTES = 65536
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\S+ ")


class Line(NamedTuple):
    """A line of a container's log. Lines sort by time."""

    time: str  # in UTC, with nanoseconds
    host: str
    service: str
    container: str
    message: str


class _Container(NamedTuple):
    id: str
    service: str
    name: str


class _Reader:
    """One run of `docker logs`. It skips the lines up to the time ``after``."""

    def __init__(self, session: Session, container: _Container, options: list[str], after: str = "") -> None:
        self.last_time = after
        self.has_ended = False
        self._host = session.me
        self._container = container
        self._after = after
        self._rest = b""
        self._process = DockerProcess("logs", "--timestamps", *options, container.id, errors=True)
        session.cleanup.enter_context(self._process)

    def fileno(self) -> int:
        return self._process.output.fileno()

    def read_all(self) -> Iterator[Line]:
        while not self.has_ended:
            yield from self.read_available()

    def read_available(self) -> Iterator[Line]:
        if not (chunk := self._process.output.read1(PIPE_BYTES)):
            self.has_ended = True
            self._process.finish()
        *lines, self._rest = (self._rest + (chunk or b"\n")).split(b"\n")
        for text in (each.decode(errors="replace") for each in lines if each):
            if not (stamp := TIMESTAMP.match(text)):
                warn(f"{self._container.name}: {text}")  # from Docker itself
            elif stamp[0].strip() > self._after:
                self.last_time = stamp[0].strip()
                message = text.replace(stamp[0], "").removesuffix("\r")  # a long line has one every 16 KiB
                yield Line(self.last_time, self._host, self._container.service, self._container.name, message)


@operation
def read_logs(session: Session, services: list[str], options: list[str]) -> Iterator[Line]:
    """Yield the lines of the services, or of all, ordered by time. ``options`` are for `docker logs`."""
    readers = [_Reader(session, each, options) for each in _list_containers(session, services)]
    yield from heapq.merge(*(each.read_all() for each in readers))


@operation
def follow_logs(session: Session, services: list[str], options: list[str]) -> Iterator[Line]:
    """Yield lines as they are written, also those of containers that start or restart later."""
    began = f"{time.time():.6f}"
    filters = ["--filter=event=start", *_project_filters(session)]
    events = DockerProcess("events", f"--since={began}", "--format={{.Actor.ID}}", *filters)
    session.cleanup.enter_context(events)
    readers = {
        each.id: _Reader(session, each, ["--follow", *options])
        for each in _list_containers(session, services)
    }
    started: set[_Container] = set()  # each waits here until its previous reader has ended
    while True:
        active = [each for each in readers.values() if not each.has_ended]
        readable, _, _ = select.select([events.output.fileno(), *map(_Reader.fileno, active)], [], [])
        for reader in active:
            if reader.fileno() in readable:
                yield from reader.read_available()
        if events.output.fileno() in readable:
            if not (ids := events.output.read1(PIPE_BYTES).decode()):
                raise Failed("Docker has stopped")
            started.update(each for each in _list_containers(session, services) if each.id in ids)
        for container in [*started]:
            previous = readers.get(container.id)
            if previous is None or previous.has_ended:
                after = previous.last_time if previous else ""
                readers[container.id] = _Reader(
                    session, container, ["--follow", f"--since={after or began}"], after
                )
                started.remove(container)


def _list_containers(session: Session, services: list[str]) -> list[_Container]:
    template = '{{.ID}} {{.Label "com.docker.compose.service"}} {{.Names}}'
    listed = dockercli.run_for_output(None, "ps", "--all", f"--format={template}", *_project_filters(session))
    containers = (_Container(*line.split(" ", 2)) for line in listed.splitlines())
    return [each for each in containers if each.service in services or not services]


def _project_filters(session: Session) -> list[str]:
    labels = (f"project={session.project.name}", "oneoff=False")
    return [f"--filter=label=com.docker.compose.{each}" for each in labels]
