"""Runs a command in a new network namespace.

A child process creates the namespace, waits until the parent has configured it, and then executes the
command. The parent forwards signals and the exit status, so it behaves like the command itself.
"""

import contextlib
import errno
import os
import signal
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import NoReturn

from meshctl.errors import Failed, os_error_text
from meshctl.namespaces import netns, resolver

FORWARDED = (
    signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip
STOPPING = (signal.SIGINT, signal.SIGTERM)
# Python ignores these signals. The child restores their defaults, or the command would ignore them too.
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)
# The si_code of terminal signals such as Ctrl-C. The command gets these directly, so they are not forwarded.
SI_KERNEL = 0x80
EXIT_NOT_FOUND = 127  # as in shells
EXIT_NOT_EXECUTABLE = 126
EXIT_SIGNAL = 128  # a command killed by signal N exits with 128 + N, as in shells
# The parent writes this to a pipe to make the child execute the command. The text of a resolv.conf may
# follow.
GO = "!"
ERRNO = struct.Struct("=i")


class NotExecuted(Failed):
    """The command cannot be executed, because of the error number ``code``."""

    def __init__(self, program: str, code: int) -> None:
        if code in (errno.ENOENT, errno.ENOTDIR):
            super().__init__(f"command not found: {program}")
            self.exit_status = EXIT_NOT_FOUND
        else:
            super().__init__(
                f"{program} cannot be executed: {os_error_text(OSError(code, os.strerror(code)))}"
            )
            self.exit_status = EXIT_NOT_EXECUTABLE


class Child:
    """The forked child process. The constructor raises Failed if it cannot create the namespace."""

    def __init__(self, argv: Sequence[str], *, fresh: bool = True) -> None:
        """Fork the child. It creates a new namespace if ``fresh`` is true, and otherwise stays in ours."""
        self.argv = list(argv)
        result_read, result_write = os.pipe()
        go_read, go_write = os.pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(result_read)
            os.close(go_write)  # so that the child reads EOF if the parent is killed
            _run_child(self.argv, result_write, go_read, fresh=fresh)
        os.close(result_write)
        os.close(go_read)
        self._result = result_read
        self._go = go_write
        if code := self._read_child_errno():
            self.abandon()
            error = OSError(code, os.strerror(code))
            raise netns.syscall_error("a network namespace cannot be created", error)

    @property
    def namespace(self) -> str:
        """The path of the child's namespace."""
        return f"/proc/{self.pid}/ns/net"

    def abandon(self) -> None:
        """Make the child exit without executing the command."""
        os.close(self._result)
        os.close(self._go)
        os.waitpid(self.pid, 0)

    def run(self, resolv_conf: str | None = None, before_stop: Callable[[], None] | None = None) -> int:
        """Let the child execute the command, and return its exit status.

        ``resolv_conf`` replaces the host's resolv.conf for the command. ``before_stop`` is called before the
        first SIGTERM or SIGINT is forwarded. Must be called within ``signals_held``. Raises NotExecuted.
        """
        with os.fdopen(self._go, "w") as go:
            go.write(GO + (resolv_conf or ""))
        code = self._read_child_errno()
        os.close(self._result)
        if code:
            os.waitpid(self.pid, 0)
            raise NotExecuted(self.argv[0], code)
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else EXIT_SIGNAL - code
            caught = signal.sigwaitinfo((*forwarded_signals(), signal.SIGCHLD))
            if caught.si_signo != signal.SIGCHLD and caught.si_code != SI_KERNEL:
                if before_stop is not None and caught.si_signo in STOPPING:
                    before_stop()
                    before_stop = None
                os.kill(self.pid, caught.si_signo)

    def _read_child_errno(self) -> int:
        """Read the errno that the child reports. Returns 0 on success, including a successful exec."""
        raw = os.read(self._result, ERRNO.size)
        return int(ERRNO.unpack(raw)[0]) if raw else 0


class Interrupts:
    """A signal handler that raises SystemExit at the first signal, so that clean-up code runs.

    Later signals are ignored so that they cannot interrupt the clean-up. For example, timeout(1) sends its
    signal twice. Python runs the handler in the main thread.
    """

    def __init__(self) -> None:
        self.caught = 0
        self.deferring = False

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        """Handle a signal."""
        if self.caught:
            return
        self.caught = number
        if not self.deferring:
            raise SystemExit(EXIT_SIGNAL + number)

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        """Postpone the effect of a signal until the end of the block."""
        self.deferring = True
        try:
            yield
        finally:
            self.deferring = False
            if self.caught:
                raise SystemExit(EXIT_SIGNAL + self.caught)


@contextlib.contextmanager
def signals_raised() -> Iterator[Interrupts]:
    """Turn the first terminating signal within the block into SystemExit.

    A nested call reuses the outer call's handler, so that a second signal cannot interrupt the outer block's
    clean-up either.
    """
    for handler in map(signal.getsignal, FORWARDED):
        if isinstance(handler, Interrupts):
            yield handler
            return
    interrupts = Interrupts()
    before = {number: signal.signal(number, interrupts) for number in forwarded_signals()}
    try:
        yield interrupts
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals in FORWARDED, except those inherited as ignored (like SIGHUP under nohup)."""
    return [number for number in FORWARDED if signal.getsignal(number) not in (signal.SIG_IGN, None)]


@contextlib.contextmanager
def signals_held() -> Iterator[None]:
    """Block signals so that Child.run can wait for them. Signals still pending at the end are discarded."""
    held = (*forwarded_signals(), signal.SIGCHLD)
    # If we inherited SIGCHLD as ignored, the kernel would reap the child before we get its exit status.
    child_handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, held)
    try:
        yield
    finally:
        while signal.sigtimedwait(held, 0):
            pass
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        signal.signal(signal.SIGCHLD, child_handler)


def _run_child(argv: list[str], result: int, go: int, *, fresh: bool) -> NoReturn:
    """In the forked child, set up the namespace, wait for the parent, and execute the command."""
    try:
        for number in forwarded_signals():
            signal.signal(number, signal.SIG_DFL)
        if fresh:
            netns.unshare()
        os.write(result, ERRNO.pack(0))
        with os.fdopen(go) as told:
            said = told.read()
        if said:  # the parent writes nothing if the child must exit without executing the command
            if resolv_conf := said.removeprefix(GO):
                resolver.mount_resolv_conf(resolv_conf)
            for number in IGNORED_BY_PYTHON:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            os.execvp(argv[0], argv)  # noqa: S606  # the operator's own command
    except OSError as error:
        os.write(result, ERRNO.pack(error.errno or 0))
    finally:
        os._exit(EXIT_NOT_FOUND)
