"""Suspends dockerd when it opens a stopped container's file on its way to an address request (fanotify(7)).

No file is kept open or locked, and no open() is refused. A thread lets all other files and programs pass at
once, including this process. The kernel resumes dockerd if this process exits, and kills it if it hangs.
"""

import contextlib
import ctypes
import os
import select
import signal
import struct
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from meshd.runtimes.docker.helper.datadir import CONTAINER_ID, ContainerFiles, DockerdInfo

FAN_CLOEXEC, FAN_NONBLOCK, FAN_CLASS_CONTENT = 1, 2, 4
FAN_MARK_ADD, FAN_MARK_REMOVE, FAN_ALLOW = 1, 2, 1
OPENS_IN_FOLDER = ctypes.c_uint64(0x10000 | 0x8000000)  # FAN_OPEN_PERM | FAN_EVENT_ON_CHILD
IN_CREATE, AT_FDCWD = 0x100, -100
EVENT = struct.Struct("16xii")  # the fields fd and pid of fanotify_event_metadata
HANG_S = 20
REVIEW_S = HANG_S / 4

_libc = ctypes.CDLL(None, use_errno=True)


def _call_libc(function: str, *arguments: object) -> int:
    if (result := int(getattr(_libc, function)(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
    return result


class FileOpenInterceptor:
    """Watches the containers given to ``add``, and new ones. ``stack`` ends the watch. Raises OSError."""

    def __init__(self, installation: DockerdInfo, stack: contextlib.ExitStack) -> None:
        def owned(fd: int) -> int:
            stack.callback(os.close, fd)
            return fd

        self.installation = installation
        self.watched: dict[str, Path] = {}  # by container id: the last file that a start opens
        self._suspended: set[int] = set()
        stack.callback(lambda: [*map(os.close, self._suspended)])
        flags = FAN_CLOEXEC | FAN_NONBLOCK | FAN_CLASS_CONTENT
        self._opens = owned(_call_libc("fanotify_init", flags, os.O_NONBLOCK | os.O_CLOEXEC | os.O_LARGEFILE))
        self._created = owned(_call_libc("inotify_init1", os.O_CLOEXEC))
        self._stop = owned(os.eventfd(0))
        folder = bytes(Path(installation.DockerRootDir, "containers"))
        for action in (FAN_MARK_ADD, FAN_MARK_REMOVE):  # fails if the kernel has no permission events
            _call_libc("fanotify_mark", self._opens, action, OPENS_IN_FOLDER, AT_FDCWD, folder)
        _call_libc("inotify_add_watch", self._created, folder, IN_CREATE)
        self._timer = ctypes.c_void_p()
        kill = struct.pack("Pi56x", 0, signal.SIGKILL)
        _call_libc("timer_create", time.CLOCK_MONOTONIC, kill, ctypes.byref(self._timer))
        stack.callback(_call_libc, "timer_delete", self._timer)
        self._wake: Callable[[], None] | None = None  # set while ``run`` sleeps, with the timer stopped

    def add(self, container: str) -> None:
        """Watch a container, unless its start opens no suitable file."""
        with contextlib.suppress(OSError):
            self.watched[container] = path = ContainerFiles(
                self.installation, container
            ).last_file_before_ipam()
            if (wake := self._wake) is not None:
                self._wake = None
                self._kill_after(HANG_S)
                wake()
            _call_libc(
                "fanotify_mark", self._opens, FAN_MARK_ADD, OPENS_IN_FOLDER, AT_FDCWD, bytes(path.parent)
            )
            return
        self.watched.pop(container, None)

    def remove(self, container: str) -> None:
        """Stop watching a container."""
        with contextlib.suppress(OSError, KeyError):
            folder = bytes(self.watched.pop(container).parent)
            _call_libc("fanotify_mark", self._opens, FAN_MARK_REMOVE, OPENS_IN_FOLDER, AT_FDCWD, folder)

    def resume(self, fd: int) -> None:
        """Let a suspended open() proceed."""
        with contextlib.suppress(OSError):  # its process was killed
            os.write(self._opens, struct.pack("iI", fd, FAN_ALLOW))
        self._suspended.discard(fd)
        os.close(fd)

    async def run(
        self,
        on_open: Callable[[str, int], None],
        review: Callable[[], None],
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Call ``on_open`` with a container's id and the argument for ``resume``, until cancelled.

        ``review`` is called every REVIEW_S while any container is watched.
        """
        async with trio.open_nursery() as nursery:
            token = trio.lowlevel.current_trio_token()
            reading = trio.Event()
            nursery.start_soon(trio.to_thread.run_sync, self._read, token, on_open, reading)
            try:
                await reading.wait()  # until then, this process must not open a file of a watched container
                task_status.started()
                while True:
                    self._kill_after(HANG_S)
                    await trio.sleep(REVIEW_S)
                    if self.watched or self._suspended:
                        review()
                    else:
                        await self._sleep_until_watching()
            finally:
                for container in [*self.watched]:  # without the thread, this process's own open() would hang
                    self.remove(container)
                os.eventfd_write(self._stop, 1)

    async def _sleep_until_watching(self) -> None:
        """Sleep without the timer, because a hang blocks nobody while no container is watched."""
        added = trio.Event()
        self._wake = partial(trio.lowlevel.current_trio_token().run_sync_soon, added.set)
        self._kill_after(0)
        if not self.watched:  # the thread may have added one meanwhile
            await added.wait()
        self._wake = None

    def _kill_after(self, seconds: int) -> None:
        """Restart the timer that kills this process, or stop it if ``seconds`` is 0."""
        _call_libc("timer_settime", self._timer, 0, struct.pack("4l", 0, 0, seconds, 0), None)

    def _read(
        self, token: trio.lowlevel.TrioToken, on_open: Callable[[str, int], None], reading: trio.Event
    ) -> None:
        token.run_sync_soon(reading.set)
        poll = select.poll()
        for fd in (self._stop, self._created, self._opens):
            poll.register(fd, select.POLLIN)
        while self._stop not in (ready := dict(poll.poll())):
            if self._created in ready:
                for container in CONTAINER_ID.findall(os.read(self._created, 1 << 16).decode("latin-1")):
                    self.add(container)
            with contextlib.suppress(OSError):  # there is no event
                fd, pid = EVENT.unpack(os.read(self._opens, EVENT.size))
                if container := self._container_for_open_event(fd, pid):
                    self._suspended.add(fd)
                    token.run_sync_soon(on_open, container, fd)
                else:
                    self.resume(fd)

    def _container_for_open_event(self, fd: int, pid: int) -> str:
        """Return the container whose watched file dockerd is opening, or "" for any other open()."""
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_bytes().startswith(b"dockerd"):
                opened = Path(f"/proc/self/fd/{fd}").readlink().parts[-2:]
                return next(
                    (id_ for id_, path in self.watched.copy().items() if path.parts[-2:] == opened), ""
                )
        return ""
