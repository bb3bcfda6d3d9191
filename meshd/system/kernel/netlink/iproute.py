"""Opens pyroute2's IPRoute, for netlink work that an operator asks for, such as a diagnosis.

Importing pyroute2 costs time and memory that the process never gets back (docs/reference/performance.md).
Start-up, periodic jobs and attach must therefore not call this module.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from meshd.errors import KernelError


@contextmanager
def connect() -> Iterator[Any]:
    """Yield a pyroute2.IPRoute in the calling thread's namespace. Its errors are raised as KernelError.

    IPRoute blocks while it runs an asyncio loop of its own, so use it only on the worker thread for kernel
    calls.
    """
    import pyroute2  # noqa: PLC0415

    try:
        with pyroute2.IPRoute(ext_ack=True, groups=0) as ip:
            yield ip
    except pyroute2.NetlinkError as error:
        raise KernelError("the kernel refused", errno=error.code, words=error.args[1]) from None
    except OSError as error:
        raise KernelError("talking to the kernel", errno=error.errno or 0, words=str(error)) from None
