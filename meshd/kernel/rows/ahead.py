"""Reads the FDB rows of all devices on a thread of its own. Watch first: events tell what changes meanwhile.

The time that the kernel takes to list them grows with their square: 3 s at 100,000 endpoints. All else of a comparison is
done in that time, so this thread does little but receive."""

import queue
import threading
from collections.abc import Iterator, Set
from contextlib import closing

from meshd.errors import KernelError
from meshd.kernel.netlink import mmsg, netlink
from meshd.kernel.rows import bymac, rows

READING = "reading the rows of bridges and VXLAN devices"
BROKE_OFF = "the list broke off"


class Ahead:
    """Begins to read when it is made, in the namespace it is made in. ``by_mac``: VXLAN devices that are asked for their
    rows instead, which is faster (bymac.py)."""

    def __init__(self, by_mac: Set[str] = frozenset()) -> None:
        self._read: queue.SimpleQueue[bytes | KernelError | None] = queue.SimpleQueue()
        source = bymac.read(by_mac) if by_mac else _listed()
        self._thread = threading.Thread(target=self._run, args=(source,), name="rows ahead", daemon=True)
        self._thread.start()

    def _run(self, source: Iterator[bytes]) -> None:
        end: KernelError | None = KernelError(READING, words=BROKE_OFF)
        try:
            for chunk in source:
                self._read.put(chunk)
            end = None
        except OSError as error:
            end = KernelError(READING, errno=error.errno or 0, words=error.strerror or str(error))
        except KernelError as error:
            end = KernelError(READING, errno=error.errno, words=error.words)
        finally:
            self._read.put(end)

    def chunks(self) -> Iterator[bytes]:
        """Yield the received buffers as they come. Raises KernelError if not all do."""
        while isinstance(chunk := self._read.get(), bytes):
            yield chunk
        self._thread.join()
        if chunk is not None:
            raise chunk


def _listed() -> Iterator[bytes]:
    """Yield the buffers of the kernel's list. Raises OSError, KernelError."""
    with closing(netlink.Netlink()) as link:
        link.begin_dump(rows.dump_request(rows.AF_BRIDGE))
        for chunk in mmsg.Receiver(link.fileno()).queued():
            piece = netlink.dump_piece(chunk)
            if piece.interrupted:
                raise KernelError(READING, words="interrupted by changes")
            yield piece.messages
            if piece.last:
                return
    raise KernelError(READING, words=BROKE_OFF)
