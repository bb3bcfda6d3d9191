"""Prefetches the FDB entries of all devices on a separate thread.

The kernel's time to dump the FDB is quadratic in the number of entries: 3 s at 100,000 endpoints. This thread
only receives the dump, while the rest of the reconciliation runs. Subscribe to kernel events (Watch) first,
so that changes during the dump are not missed.
"""

import queue
import threading
from collections.abc import Iterator
from contextlib import closing

from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import mmsg, netlink
from meshd.system.kernel.rtnetlink import neighbours

READING = "reading the FDB entries of bridges and VXLAN devices"
BROKE_OFF = "the dump ended early"


class BackgroundFdbDump:
    """An FDB dump that starts on construction, in the current namespace."""

    def __init__(self) -> None:
        self._read: queue.SimpleQueue[bytes | KernelError | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="rows ahead", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        end: KernelError | None = KernelError(READING, words=BROKE_OFF)
        try:
            for chunk in _dump_fdb():
                self._read.put(chunk)
            end = None
        except (OSError, KernelError) as error:
            end = failures.with_context(READING, error)
        finally:
            self._read.put(end)

    def chunks(self) -> Iterator[bytes]:
        """Yield the buffers as they arrive. Raises KernelError if the dump is incomplete."""
        while isinstance(chunk := self._read.get(), bytes):
            yield chunk
        self._thread.join()
        if chunk is not None:
            raise chunk


def _dump_fdb() -> Iterator[bytes]:
    """Yield the buffers of a full FDB dump. Raises OSError, KernelError."""
    with closing(netlink.Netlink()) as link:
        link.begin_dump(neighbours.dump_request(neighbours.AF_BRIDGE))
        for chunk in mmsg.BatchReceiver(link.fileno()).queued():
            piece = netlink.parse_dump_buffer(chunk)
            if piece.interrupted:
                raise KernelError(READING, words="interrupted by changes")
            yield piece.messages
            if piece.last:
                return
    raise KernelError(READING, words=BROKE_OFF)
