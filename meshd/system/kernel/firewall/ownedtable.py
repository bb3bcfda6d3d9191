"""Loads an nftables table that the kernel deletes when this process exits.

A table with the flag ``owner`` belongs to the netlink socket that created it. The program nft would take such
a table with it when it exits, so this module calls nft's library instead. No other thread may open files
meanwhile.
"""

import ctypes
import errno
import functools
import os
import socket
from collections.abc import Callable

import trio

LIBRARY = "libnftables.so.1"
_DELETING = trio.CapacityLimiter(1)


@functools.cache
def load_libnftables() -> ctypes.CDLL:
    """Load libnftables. Raises OSError."""
    nft = ctypes.CDLL(LIBRARY)
    nft.nft_ctx_new.restype = ctypes.c_void_p
    nft.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    return nft


def load(script: str) -> socket.socket:
    """Run an nft script in the current network namespace. Raises OSError.

    Returns the netlink socket that owns the script's ``owner`` tables. Closing it deletes them.
    """
    nft = load_libnftables()
    # The library does not reveal its socket, but a new socket always gets the lowest free descriptor.
    descriptor = os.open("/", os.O_PATH)
    os.close(descriptor)
    context = ctypes.c_void_p(nft.nft_ctx_new(0))
    try:
        nft.nft_ctx_buffer_error(context)
        if nft.nft_run_cmd_from_buffer(context, script.encode()):
            words = (nft.nft_ctx_get_error_buffer(context) or b"").decode(errors="replace").strip()
            raise OSError(errno.EINVAL, f"nftables: {words.partition(chr(10))[0]}")
        return socket.socket(fileno=os.dup(descriptor))
    finally:
        nft.nft_ctx_free(context)


async def close_table_socket(close: Callable[[], None]) -> None:
    """Close a table's socket in a thread, even if cancelled. The deletion blocks for tens of milliseconds."""
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(close, limiter=_DELETING)
