"""Makes containers that dockerd starts together request their addresses one at a time. Runs in the helper.

dockerd's files show which containers are starting, but not which of them has sent a request. So each start
waits just before its first request (fanotify.py), until the start before it has sent its last.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable

import structlog
import trio

from meshd.runtimes.docker.helper.datadir import ContainerFiles, DockerdInfo
from meshd.runtimes.docker.helper.fanotify import FileOpenInterceptor

log = structlog.get_logger("meshd.docker")

POLL_S = 0.003
TURN_S = 30.0  # the longest turn; the usual one ends within 0.1 s
STOPPING_S = 30.0  # how long dockerd may call a container running after it has deleted one of its endpoints


class ContainerStartQueue:
    """Gives starting containers their turns, while ``run`` is running.

    ``lacks_address`` says whether a container's start has yet to request an address from meshd.
    ``unlocked`` returns once dockerd has finished what it is doing with a container.
    """

    _watch: FileOpenInterceptor
    _nursery: trio.Nursery

    def __init__(
        self,
        installation: DockerdInfo,
        lacks_address: Callable[[ContainerFiles], Awaitable[bool]],
        unlocked: Callable[[str], Awaitable[None]],
    ) -> None:
        self.installation = installation
        self._lacks_address = lacks_address
        self._unlocked = unlocked
        self.overdue: set[str] = set()  # containers whose turn ran out, as it does during a `docker cp`
        self._passed: set[str] = set()  # watched containers that may be sending a request
        self._queued: dict[str, list[int]] = {}  # each waiting container's suspended calls of open()
        self._stopped_by: dict[str, float] = {}
        self._lock = trio.StrictFIFOLock()
        self._current, self._scope = "", trio.CancelScope()  # the container that has its turn, and that turn
        self._reopened = False  # dockerd has opened the current container's file again

    async def run(self, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        """Give turns until the reported scope is cancelled. Raises OSError if fanotify is not available."""
        with contextlib.ExitStack() as stack:
            self._watch = watch = FileOpenInterceptor(self.installation, stack)
            async with trio.open_nursery() as self._nursery:
                await self._nursery.start(
                    watch.run,
                    lambda *args: self._nursery.start_soon(self._on_file_opened, *args),
                    self._prune_watched_containers,
                )
                task_status.started(self._nursery.cancel_scope)

    def _prune_watched_containers(self) -> None:
        """Stop watching the containers that run or were removed."""
        for container, path in self._watch.watched.copy().items():
            runs = ContainerFiles(self.installation, container).is_running()
            is_stopping = trio.current_time() < self._stopped_by.get(container, -math.inf)
            if (runs and not is_stopping) or not path.parent.exists():
                self.finish(container)

    def hold(self, stopped: Iterable[ContainerFiles], stopping: Iterable[str]) -> None:
        """Make these containers wait for their turn when they start."""
        for container in stopping:
            self._watch.add(container)
            self._passed.discard(container)
            self._stopped_by[container] = trio.current_time() + STOPPING_S
        for files in stopped:
            if files.id not in self._watch.watched:
                self._watch.add(files.id)
                if files.is_starting():  # it is too late to hold this container, so the others must wait
                    self._passed.add(files.id)
                    self._enqueue(files)

    def is_awaiting_turn(self, container: str) -> bool:
        """Return whether a container cannot have sent a request, because it has not had its turn."""
        return container in self._watch.watched and container not in self._passed

    def finish(self, container: str) -> None:
        """End a container's turn and stop watching it, because it will send no further request."""
        self._watch.remove(container)
        self._passed.discard(container)
        self.overdue.discard(container)
        self._stopped_by.pop(container, None)
        if container == self._current:
            self._scope.cancel()

    async def _will_request_address(self, files: ContainerFiles) -> bool:
        return files.may_request_address_next() and await self._lacks_address(files)

    async def _on_file_opened(self, container: str, fd: int) -> None:
        files = ContainerFiles(self.installation, container)
        if await self._will_request_address(files) and container != self._current:
            self._passed.discard(container)
            self._enqueue(files).append(fd)
        else:
            self._reopened |= container == self._current
            self._watch.resume(fd)

    def _enqueue(self, files: ContainerFiles) -> list[int]:
        if files.id not in self._queued:
            self._nursery.start_soon(self._resume_start_in_turn, files)
        return self._queued.setdefault(files.id, [])

    async def _resume_start_in_turn(self, files: ContainerFiles) -> None:
        async with self._lock:
            self._current = files.id
            self._passed.add(files.id)
            self.overdue.discard(files.id)
            for fd in self._queued.pop(files.id):
                self._watch.resume(fd)
            with trio.move_on_after(TURN_S) as limit, trio.CancelScope() as self._scope:
                while await self._will_request_address(files) and not await self._was_only_inspection(files):
                    pass
                self._passed.discard(files.id)
            if limit.cancelled_caught:
                log.warning("a container has not requested its address in time", container=files.name())
                self.overdue.add(files.id)
            self._current = ""

    async def _was_only_inspection(self, files: ContainerFiles) -> bool:
        """Wait, and return whether the open() was no start. Before Docker 28, inspections do it too."""
        await trio.sleep(POLL_S)
        if self.installation.is_at_least(28) or files.is_starting():
            return False
        self._reopened = False
        await self._unlocked(files.id)
        return not self._reopened and not files.is_starting()
