"""Makes containers that dockerd starts together request their addresses one at a time. Runs in the helper.

starts.py sees which containers are starting, but not which of them has sent a request. So while a container
with a former address is stopped, this module holds a lease (fcntl(2), F_SETLEASE) on the last of the
container's files that dockerd opens before it requests an address. The kernel suspends that open() until the
lease is released, which happens at once unless another container has its turn.

No file is read or written through a lease. The kernel ends all leases if the helper exits, and a lease that
delays an open() for 45 seconds (fs.lease-break-time) if the helper hangs.
"""

import contextlib
import fcntl
import math
import os
import signal
from collections.abc import Iterable
from typing import NoReturn

import trio

from meshd.docker.datadir import ContainerFiles

# The kernel reports an open() with SIGIO by default, which would end a process that no longer handles it.
SIGNAL = signal.SIGURG
POLL_S = 0.001
TURN_S = 5.0  # the longest turn; the usual one ends within 0.1 s, when the container has its addresses
# How soon a start must leave a trace. Before version 28, `docker inspect` opens the file too, without one.
TRACE_S = 0.03
RUSH_TRACE_S = 0.5  # the same at boot and while starts are queued, when the host is busy
BOOT_S = 30.0  # how long after dockerd's boot the first container may start
STOPPING_S = 10.0  # how long dockerd may call a container running after it has deleted one of its endpoints
REVIEW_S = 30.0  # how often to drop the leases of containers that were removed


class _Lease:
    """A lease on one container's file. Raises OSError."""

    def __init__(self, files: ContainerFiles) -> None:
        self.files = files
        path, opened_for_writing = files.last_opened()
        # A read lease delays only writers.
        self._kind = fcntl.F_RDLCK if opened_for_writing else fcntl.F_WRLCK
        self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
        self.is_held = False
        self.released_at = trio.current_time()
        self.stopped_by = math.inf  # when dockerd should at the latest call the container stopped
        self.had_turn = False

    def take(self) -> None:
        """Take the lease, unless dockerd has the file open. Raises OSError if leases are unsupported."""
        with contextlib.suppress(BlockingIOError):
            fcntl.fcntl(self._fd, fcntl.F_SETSIG, SIGNAL)
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, self._kind)
            self.is_held = True

    def is_awaited(self) -> bool:
        """Return whether an open() is waiting for the lease's release."""
        return self.is_held and fcntl.fcntl(self._fd, fcntl.F_GETLEASE) != self._kind

    def release(self) -> None:
        """Let a waiting open() proceed."""
        self.is_held, self.released_at = False, trio.current_time()
        with contextlib.suppress(OSError):  # the kernel has already ended the lease
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)

    def close(self) -> None:
        """Release the lease for good."""
        os.close(self._fd)


class Turns:
    """Holds the leases, and gives starting containers their turns. ``run`` must be running."""

    def __init__(self) -> None:
        self._leases: dict[str, _Lease] = {}
        self._queue: dict[str, None] = {}  # the containers that wait for a turn, in order of arrival
        self._current = ""  # the container that has its turn
        self._rush_until = -math.inf  # until when RUSH_TRACE_S applies
        self._wake = trio.Event()

    def hold(self, containers: Iterable[ContainerFiles], *, booting: bool = False) -> None:
        """Make these containers wait for their turn when they start, if their files allow leases."""
        if booting:
            self._rush_until = trio.current_time() + BOOT_S
        for files in containers:
            with contextlib.suppress(OSError):
                if not files.saved().automatic_networks() or files.id in (self._current, *self._queue):
                    continue
                if files.id not in self._leases:
                    self._leases[files.id] = _Lease(files)
                lease = self._leases[files.id]
                lease.stopped_by, lease.had_turn = trio.current_time() + STOPPING_S, False
                if not lease.is_held:
                    lease.take()
        self._wake.set()

    def held(self) -> set[str]:
        """Return the containers that should not have sent a request, because they have not had a turn."""
        return {id_ for id_, lease in self._leases.items() if not lease.had_turn or id_ in self._queue}

    def finish(self, container: str) -> None:
        """End a container's turn, because it has requested all its addresses."""
        self._drop(container)
        if self._queue:
            self._rush_until = trio.current_time() + TURN_S
        self._wake.set()

    def _drop(self, container: str) -> None:
        self._queue.pop(container, None)
        self._current = "" if container == self._current else self._current
        if (lease := self._leases.pop(container, None)) is not None:
            lease.close()

    async def run(self) -> None:
        """Give turns until cancelled."""
        try:
            with trio.open_signal_receiver(SIGNAL) as signals:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._work)
                    async for _ in signals:
                        self._wake.set()
        finally:
            for container in [*self._leases]:
                self._drop(container)

    async def _work(self) -> NoReturn:
        while True:
            self._wake = trio.Event()
            for container, lease in [*self._leases.items()]:
                try:
                    if container != self._current and container not in self._queue:
                        self._handle_lease(container, lease)
                except OSError:
                    self._drop(container)
            self._advance()
            is_busy = self._current or not all(lease.is_held for lease in self._leases.values())
            with trio.move_on_after(POLL_S if is_busy else REVIEW_S if self._leases else math.inf) as scope:
                await self._wake.wait()
            if scope.cancelled_caught and not is_busy:
                for container in [id_ for id_, lease in self._leases.items() if not lease.files.saved_ns()]:
                    self._drop(container)

    def _handle_lease(self, container: str, lease: _Lease) -> None:
        """Queue a container that is starting. Let every other open() proceed, and take the lease again."""
        if not lease.is_held:
            lease.take()
            if not lease.is_held and trio.current_time() > lease.released_at + TURN_S:
                self._drop(container)  # another program keeps the file open
        elif not lease.is_awaited():
            pass
        elif lease.files.may_request_next():
            self._queue[container] = None
        elif lease.files.is_running() and trio.current_time() > lease.stopped_by:
            self._drop(container)
        else:
            lease.release()

    def _advance(self) -> None:
        """End the current turn if it is over, and begin the next."""
        if self._current:
            lease = self._leases[self._current]
            files, age = lease.files, trio.current_time() - lease.released_at
            patience_s = RUSH_TRACE_S if lease.released_at < self._rush_until else TRACE_S
            if age > TURN_S or files.is_running():
                self._drop(self._current)
            elif age > patience_s and not files.traced_ns():
                self._current = ""  # it was no start, or the start has failed
        if not self._current and self._queue:
            self._current = next(iter(self._queue))
            del self._queue[self._current]
            self._leases[self._current].had_turn = True
            self._leases[self._current].release()
