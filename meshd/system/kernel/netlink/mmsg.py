"""Wrappers for recvmmsg(2) and sendmmsg(2), which Python lacks.

After each system call a thread must reacquire the GIL, which takes a millisecond while another thread is
computing. A thread that mostly does I/O should therefore transfer many buffers per call.
"""

import ctypes
import errno
import os
import socket
import struct
from collections.abc import Iterator

AT_ONCE = 16
BUFFER_BYTES = 32 * 1024  # the largest buffer that the kernel fills in an FDB dump (net/netlink/af_netlink.c)

_libc = ctypes.CDLL(None, use_errno=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("len", ctypes.c_size_t))


class _Msghdr(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_void_p),
        ("namelen", ctypes.c_uint),
        ("iov", ctypes.POINTER(_Iovec)),
        ("iovlen", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("controllen", ctypes.c_size_t),
        ("flags", ctypes.c_int),
    )


class _Mmsghdr(ctypes.Structure):
    _fields_ = (("hdr", _Msghdr), ("len", ctypes.c_uint))


# Reads the received length from a struct mmsghdr, without creating a ctypes object for each message.
_LENGTH = struct.Struct(f"={_Mmsghdr.len.offset}xI{ctypes.sizeof(_Mmsghdr) - _Mmsghdr.len.offset - 4}x")


class BatchReceiver:
    """Receives up to ``at_once`` datagrams per system call, each of at most BUFFER_BYTES."""

    def __init__(self, fd: int, at_once: int = AT_ONCE) -> None:
        self._fd = fd
        size = BUFFER_BYTES
        self._buffer = ctypes.create_string_buffer(at_once * size)
        self._messages = (_Mmsghdr * at_once)()
        for number, message in enumerate(self._messages):
            message.hdr.iov = ctypes.pointer(_Iovec(ctypes.addressof(self._buffer) + number * size, size))
            message.hdr.iovlen = 1

    def queued(self) -> Iterator[bytes]:
        """Yield datagrams until the socket's queue is empty.

        Raises OSError if receiving fails, or if a datagram is larger than its buffer.
        """
        messages = self._messages
        size = BUFFER_BYTES
        # With MSG_TRUNC, the kernel reports a datagram's real length even if it was truncated.
        flags = socket.MSG_DONTWAIT | socket.MSG_TRUNC
        while (count := _libc.recvmmsg(self._fd, messages, len(messages), flags, None)) > 0:
            received = ctypes.string_at(self._buffer, count * size)
            for number, (length,) in zip(range(count), _LENGTH.iter_unpack(messages), strict=False):
                if length > size:
                    raise OSError(errno.EMSGSIZE, "answer larger than the receive buffer")
                yield received[number * size : number * size + length]
        if (code := ctypes.get_errno()) != errno.EAGAIN:
            raise OSError(code, os.strerror(code))


def send(fd: int, data: bytearray, size: int) -> None:
    """Send ``data`` as datagrams of ``size`` bytes; the last may be shorter. Raises OSError."""
    buffer = (ctypes.c_char * len(data)).from_buffer(data)
    starts = range(0, len(data), size)
    messages = (_Mmsghdr * len(starts))()
    for start, message in zip(starts, messages, strict=True):
        piece = _Iovec(ctypes.addressof(buffer) + start, min(size, len(data) - start))
        message.hdr.iov = ctypes.pointer(piece)
        message.hdr.iovlen = 1
    sent = 0
    while sent < len(starts):  # sendmmsg may stop early; the next call then reports the error
        count = _libc.sendmmsg(fd, ctypes.byref(messages[sent]), len(starts) - sent, 0)
        if count < 0:
            raise OSError(code := ctypes.get_errno(), os.strerror(code))
        sent += count
