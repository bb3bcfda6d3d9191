"""recvmmsg(2), which Python lacks. After each system call a thread waits for the interpreter's lock, a millisecond while
another one computes. So a thread that only receives asks for many buffers in one call."""

import ctypes
import errno
import os
import socket
from collections.abc import Iterator

AT_ONCE = 16
BUFFER_BYTES = 32 * 1024  # the most that the kernel fills of a dump of rows (net/netlink/af_netlink.c)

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


def queued(fd: int) -> Iterator[bytes]:
    """Yield a socket's datagrams until it has no more. Raises OSError, also for one above BUFFER_BYTES."""
    buffers = [ctypes.create_string_buffer(BUFFER_BYTES) for _ in range(AT_ONCE)]
    messages = (_Mmsghdr * AT_ONCE)()
    for message, buffer in zip(messages, buffers, strict=True):
        message.hdr.iov = ctypes.pointer(_Iovec(ctypes.addressof(buffer), BUFFER_BYTES))
        message.hdr.iovlen = 1
    while (count := _libc.recvmmsg(fd, messages, AT_ONCE, socket.MSG_DONTWAIT, None)) > 0:
        for message, buffer in zip(messages[:count], buffers, strict=False):
            if message.hdr.flags & socket.MSG_TRUNC:
                raise OSError(errno.EMSGSIZE, "answer larger than the receive buffer")
            yield ctypes.string_at(buffer, message.len)
    if (code := ctypes.get_errno()) != errno.EAGAIN:
        raise OSError(code, os.strerror(code))
