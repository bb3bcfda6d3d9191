"""Stands in for a netlink socket, for answers that this machine's kernel does not give."""

import errno
import os
from pathlib import Path

from meshd.errors import KernelError
from meshd.system.kernel.netlink import frames, netlink


def refusal(number):
    return KernelError("the kernel refused", errno=number, words=errno.errorcode[number])


def raising(error):
    """Return a function that raises ``error``, whatever it is called with."""

    def fail(*_, **__):
        raise error

    return fail


def no_sockets(monkeypatch, number):
    """Have every netlink socket fail to open."""
    monkeypatch.setattr(netlink, "open_socket", raising(OSError(number, os.strerror(number))))


def several_buffers(monkeypatch):
    """Have every dump begin with a buffer, and each buffer with a message, that is of no interest."""
    dump, noop = netlink.Netlink.dump, frames.pack_request(1, 0, bytes(16))

    def padded(*args, **more):
        return [noop + chunk for chunk in (b"", *dump(*args, **more))]

    monkeypatch.setattr(netlink.Netlink, "dump", padded)


def netlink_sockets(netns):
    """Count the netlink sockets that processes have in a namespace."""
    _, *lines = netns.call(Path("/proc/thread-self/net/netlink").read_text).splitlines()
    return sum(line.split()[2] != "0" for line in lines)


class Scripted:
    """``listed``: the buffers of every dump, or its error. ``got``: the answer to every single question.
    ``refused``: the answer to every change. ``dumps`` and ``changes``: the requests so far."""

    port_id = 7

    def __init__(self, listed=(), got=None, refused=None):
        self.listed, self.got, self.refused = listed, got or refusal(errno.EOPNOTSUPP), refused
        self.dumps, self.changes = [], []

    def opened_by_all(self, monkeypatch):
        monkeypatch.setattr(netlink, "Netlink", lambda *_: self)
        return self

    def dump(self, message, **_):
        self.dumps.append(message)
        if isinstance(self.listed, KernelError):
            raise self.listed
        return self.listed

    def get(self, messages):
        return [self.got] * len(messages)

    def transact(self, messages):
        self.changes += messages
        return [self.refused] * len(messages)
