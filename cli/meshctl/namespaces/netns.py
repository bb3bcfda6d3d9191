"""Opens network namespaces safely, and runs functions inside them.

The daemon never enters a container's namespace. It identifies a namespace by its cookie, which is unique
until the next boot.

setns(2) affects only the calling thread, so a short-lived thread enters the namespace while the rest of the
process stays outside. setns is called through ctypes, because os.setns needs Python 3.12.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

from meshctl.errors import Failed, NotFound, os_error_text

T = TypeVar("T")

NAMED = "/run/netns"  # where ip-netns(8) keeps its names
CLONE_NEWNET = 0x40000000
OWN = "/proc/self/ns/net"
NS_GET_NSTYPE = 0xB703  # linux/nsfs.h: ioctl that returns the kind of a namespace
SO_NETNS_COOKIE = 71  # asm-generic/socket.h, Linux 5.14

libc = ctypes.CDLL(None, use_errno=True)


class Namespace(NamedTuple):
    """An open network namespace. ``path`` is absolute."""

    fd: int
    path: str
    cookie: int

    def run(self, work: Callable[[], T]) -> T:
        """Call ``work`` in a thread inside the namespace, and return its result."""
        return call_in_namespace(self.fd, self.path, work)


def namespace_path(netns: str | None, pid: int | None) -> str:
    """Return the absolute path of a namespace, given a path, a name in /run/netns or a pid.

    The path must be absolute because the daemon stores it. Raises Failed if the path is relative and the
    working directory no longer exists.
    """
    if pid is not None:
        return f"/proc/{pid}/ns/net"
    assert netns is not None  # noqa: S101  # callers require either --netns or --pid
    if "/" not in netns:
        return f"{NAMED}/{netns}"
    try:
        return netns if netns.startswith("/") else f"{Path.cwd()}/{netns.removeprefix('./')}"
    except FileNotFoundError:
        raise _not_found_error(netns) from None


@contextlib.contextmanager
def open_namespace(path: str) -> Iterator[Namespace]:
    """Open the network namespace at ``path``.

    Raises NotFound if the path does not exist, and Failed if it is not a network namespace, is our own
    namespace, or may not be entered.
    """
    fd = _open(path)
    try:
        if os.path.samestat(os.fstat(fd), os.stat(OWN)):
            what = f"{path} is this host's own namespace"
            raise Failed(
                what, "specify a container's namespace, or attach the host itself with --host", unchanged=True
            )
        yield Namespace(fd, path, call_in_namespace(fd, path, _current_netns_cookie))
    finally:
        os.close(fd)


def call_in_namespace(fd: int, path: str, work: Callable[[], T]) -> T:
    """Call ``work`` in a thread inside the namespace ``fd``. Raises Failed if it cannot be entered."""
    results: list[T] = []
    errors: list[Exception] = []

    def enter_and_work() -> None:
        # Block signals in this thread, so that the main thread gets them. Otherwise the kernel could deliver
        # a signal to this thread just as it exits.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            check(libc.setns(fd, CLONE_NEWNET))
            results.append(work())
        except Exception as error:  # raised below, in the caller's thread
            errors.append(error)

    thread = threading.Thread(target=enter_and_work)
    thread.start()
    thread.join()
    if not errors:
        return results[0]
    if isinstance(errors[0], OSError):
        raise syscall_error(f"{path} cannot be entered", errors[0]) from None
    raise errors[0]


def create() -> Namespace:
    """Create a network namespace, which lasts until the caller closes its descriptor. Raises Failed."""

    def unshare_and_open() -> tuple[int, int]:
        unshare()  # affects only this thread
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC), _current_netns_cookie()

    with open(OWN, "rb") as own:
        fd, cookie = call_in_namespace(own.fileno(), "a new network namespace", unshare_and_open)
    return Namespace(fd, f"/proc/{os.getpid()}/fd/{fd}", cookie)


def unshare() -> None:
    """Put this process into a fresh network namespace. Raises OSError."""
    check(libc.unshare(CLONE_NEWNET))


def syscall_error(what: str, error: OSError) -> Failed:
    """Build the error for a failed system call, with a hint if running as root would help."""
    hint = "run it as root" if isinstance(error, PermissionError) and os.geteuid() != 0 else ""
    return Failed(f"{what}: {os_error_text(error)}", hint)


def _open(path: str) -> int:
    """Open ``path`` if it is a network namespace.

    The type is checked first, because opening a device or a FIFO can have side effects or block for ever.
    """
    try:
        looked = os.open(path, os.O_PATH | os.O_CLOEXEC)
    except (FileNotFoundError, ProcessLookupError):
        raise _not_found_error(path) from None
    except OSError as error:
        raise syscall_error(f"{path} cannot be opened", error) from None
    try:
        if os.fstat(looked).st_dev != os.stat(OWN).st_dev:  # all namespaces are on one file system, nsfs
            raise Failed(
                f"{path} is not a network namespace", f"see {NAMED}, or specify a process with --pid"
            )
        fd = os.open(f"/proc/self/fd/{looked}", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(looked)
    if fcntl.ioctl(fd, NS_GET_NSTYPE) != CLONE_NEWNET:
        os.close(fd)
        raise Failed(f"{path} is a namespace of another kind, not a network namespace")
    return fd


def _not_found_error(path: str) -> NotFound:
    if path.startswith("/proc/") and path.endswith("/ns/net"):
        return NotFound(f"no process has the id {path.split('/')[2]}")
    return NotFound(f"no such network namespace: {path}", "ip netns lists the named namespaces")


def _current_netns_cookie() -> int:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as anyone:
        return int.from_bytes(anyone.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8), "little")


def check(result: int) -> None:
    """Raise OSError if a libc call failed."""
    if result != 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
