"""sd_notify(3): sends READY, STATUS, RELOADING, STOPPING and WATCHDOG to the service manager, if any."""

import os
import socket
from collections.abc import Sequence

import trio

NOTIFY_AGAIN_S = 0.5  # retry interval while the service manager's socket is full


def notify(*lines: str, descriptors: Sequence[int] = ()) -> bool:
    """Send ``KEY=VALUE`` lines to systemd without blocking. Return False if its socket is full."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return True
    address = "\0" + path[1:] if path.startswith("@") else path
    kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    try:
        with socket.socket(socket.AF_UNIX, kind) as sock:
            sock.connect(address)
            socket.send_fds(sock, ["\n".join(lines).encode()], descriptors)
    except BlockingIOError:
        return False
    except OSError:
        pass  # only a full socket is worth a retry
    return True


def store_descriptor(name: str, descriptor: int) -> bool:
    """Have systemd pass a descriptor to the next daemon (activation.py). Return False if it cannot."""
    if os.environ.get("FDSTORE", "0") == "0":
        return False
    discard_descriptor(name)
    return notify("FDSTORE=1", f"FDNAME={name}", "FDPOLL=0", descriptors=[descriptor])


def discard_descriptor(name: str) -> None:
    """Undo ``store_descriptor``, also that of an earlier daemon."""
    notify("FDSTOREREMOVE=1", f"FDNAME={name}")


async def notify_reliably(*lines: str) -> None:
    """Send ``KEY=VALUE`` lines that systemd is waiting for, retrying until its socket has room."""
    while not notify(*lines):  # noqa: ASYNC110 - there is no event for the manager reading its socket
        await trio.sleep(NOTIFY_AGAIN_S)
