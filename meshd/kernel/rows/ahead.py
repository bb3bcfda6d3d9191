"""Reads the FDB rows of all devices on a thread of its own. Watch first: events tell what changes meanwhile.

For each buffer the kernel walks a bridge's rows from the first (net/core/rtnetlink.c, rtnl_fdb_dump), which takes over 2 s
at 100,000 endpoints. All else of a comparison is done in that time, so this thread does nothing but receive.
Asking for each row by its MAC would not show rows that nobody wants, and before Linux 6.16 walks one of only 256 chains."""

import queue
import threading
from collections.abc import Iterator
from contextlib import closing

from meshd.errors import KernelError
from meshd.kernel.netlink import netlink, recvmmsg
from meshd.kernel.rows import rows

READING = "reading the rows of bridges and VXLAN devices"


class Ahead:
    """Begins to read when it is made, in the namespace it is made in."""

    def __init__(self) -> None:
        self._read: queue.SimpleQueue[bytes | KernelError] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="rows ahead", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        end = KernelError(READING, words="the list broke off")  # not looked at after a whole dump
        try:
            with closing(netlink.Netlink()) as link:
                link.begin_dump(rows.dump_request(rows.AF_BRIDGE))
                for chunk in recvmmsg.queued(link.fileno()):
                    self._read.put(chunk)
        except OSError as error:
            end = KernelError(READING, errno=error.errno or 0, words=error.strerror or str(error))
        finally:
            self._read.put(end)

    def chunks(self) -> Iterator[bytes]:
        """Yield the received buffers as they come. Raises KernelError if not all do."""
        while isinstance(chunk := self._read.get(), bytes):
            piece = netlink.dump_piece(chunk)
            if piece.interrupted:
                raise KernelError(READING, words="interrupted by changes")
            yield piece.messages
            if piece.last:
                self._thread.join()
                return
        raise chunk
