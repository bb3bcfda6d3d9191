"""For quick tests: the test's own thread enters a nameless namespace, and sockets there fail as they are told to."""

import collections
import contextlib
import ctypes
import json
import os
import socket
import struct
import subprocess
from pathlib import Path

import pytest

from meshd.errors import KernelError
from meshd.system.kernel.netlink import frames, netlink
from tests.privileges import require_namespaces

CLONE_NEWNET = 0x40000000
NEWLINK, DELLINK, GETLINK, NEWADDR, DELADDR, GETADDR = 16, 17, 18, 20, 21, 22
NEWROUTE, DELROUTE, GETROUTE, NEWNEIGH, DELNEIGH, GETNEIGH = 24, 25, 26, 28, 29, 30
_LIBC = ctypes.CDLL(None, use_errno=True)


def kind_of(message):
    return struct.unpack_from("=H", message, 4)[0]


def _libc(name, *args):
    if getattr(_LIBC, name)(*args):
        raise OSError(ctypes.get_errno(), name)


def _current():
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextlib.contextmanager
def _elsewhere(*call):
    home = _current()
    try:
        _libc(*call, CLONE_NEWNET)
        yield
    finally:
        _libc("setns", home, CLONE_NEWNET)
        os.close(home)


class Tapped(netlink.Netlink):
    """A real request socket. ``sent``: each batch of changes. ``asked``: questions and dump requests. ``restless``:
    a change interrupts each dump. ``kinds``: name -> the kind that a device seems to be, since a kernel may lack it."""

    def __init__(self):
        super().__init__()
        self.sent, self.asked, self.kinds, self.restless, self._refusals = [], [], {}, False, []

    def refuse(self, kind, number, holding=b"", *, times=1000, after=0):
        """Answer requests of a kind that hold these bytes with an errno, except the first ``after``."""
        self._refusals.append((kind, holding, iter([0] * after + [number] * times)))

    def _refusal(self, message):
        for kind, holding, numbers in self._refusals:
            if kind_of(message) == kind and holding in message and (number := next(numbers, 0)):
                return KernelError("the kernel refused", errno=number, words="no")
        return None

    def _disguised(self, message):
        if isinstance(message, bytes) and kind_of(message) == NEWLINK and self.kinds:
            name = frames.parse_attributes(message, 32, len(message))[3][:-1].decode()
            if name in self.kinds:
                info = frames.pack_attribute(18, frames.pack_attribute(1, self.kinds[name].encode()))
                return frames.pack_request(NEWLINK, 0, message[16:] + info)
        return message

    def _as_bridge(self, message):
        for kind in filter(None, self.kinds.values()):
            if kind_of(message) == NEWLINK and frames.pack_attribute(1, kind.encode() + b"\0") in message:
                info = frames.pack_attribute(
                    18, frames.pack_attribute(1, b"bridge\0")
                )  # the later attribute counts
                return frames.pack_request(
                    NEWLINK, frames.HEADER.unpack_from(message)[2], message[16:] + info
                )
        return message

    def transact(self, messages):
        self.sent += [list(messages)] if messages else []
        send = super().transact
        return [self._refusal(each) or send([self._as_bridge(each)])[0] for each in messages]

    def get(self, messages):
        self.asked += messages
        ask = super().get
        return [self._refusal(each) or self._disguised(ask([each])[0]) for each in messages]

    def dump_once(self, message, take):
        self.asked.append(message)
        if refusal := self._refusal(message):
            raise refusal

        def disguise(chunk):
            first, *rest = (
                self._disguised(chunk[start:end]) for _, _, start, end in frames.split_messages(chunk)
            )
            take(first)  # in several buffers, as a long dump comes
            take(b"".join(rest))

        return super().dump_once(message, disguise) and not self.restless

    def unfiltered(self):
        """Have dumps answered with everything, as before Linux 4.20."""
        with socket.socket(fileno=os.dup(self.fileno())) as sock:
            sock.setsockopt(270, 12, 0)


class Place:
    """A namespace whose devices make no IPv6 address by themselves. ``path``: what ip(8) calls it."""

    def __init__(self, stack):
        self._stack = stack
        with _elsewhere("unshare"):
            self.fd = _current()
            stack.callback(os.close, self.fd)
            self.link = self.closing(Tapped())
        self.path = f"/proc/{os.getpid()}/fd/{self.fd}"
        self.sysctl("ipv6/conf/default/addr_gen_mode", 1)

    def closing(self, thing):
        self._stack.callback(thing.close)
        return thing

    def another(self):
        return Place(self._stack)

    def entered(self):
        return _elsewhere("setns", self.fd)

    def sysctl(self, knob, value):
        with self.entered():
            Path("/proc/sys/net", knob).write_text(str(value))

    def run(self, *command, script=""):
        """Return a program's lines, without the flag that follows a carrier a moment late."""
        with self.entered():
            done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return [" ".join(line.replace("linkdown", "").split()) for line in done.stdout.splitlines()]

    def ip(self, *lines):
        return self.run("ip", "-batch", "-", script="\n".join(lines))

    def devices(self, what="link"):
        """What iproute2 says of each device but lo, by name."""
        told = json.loads(self.run("ip", "-j", "-d", what)[0])
        return {each["ifname"]: each for each in told if each["ifname"] != "lo"}

    def addresses(self):
        """The addresses of those that have some, sorted."""
        told = {name: each["addr_info"] for name, each in self.devices("addr").items() if each["addr_info"]}
        return {name: sorted(f"{a['local']}/{a['prefixlen']}" for a in held) for name, held in told.items()}


def nic(name, index, more=""):
    """The lines that make a card with a carrier."""
    return f"link add {name} index {index} {more} up type veth peer name far{index} index {index + 100}\nlink set far{index} up"


@pytest.fixture
def here():
    require_namespaces()
    with contextlib.ExitStack() as stack:
        place = Place(stack)
        with place.entered():
            yield place


@pytest.fixture
def sockets(here, monkeypatch):
    """The class of all sockets made from now on."""

    class Faulty(socket.socket):
        """``opened``: all netlink sockets. ``refused``: protocol, or (level, option) -> errno. ``script``: bytes and
        errors that are received before what the kernel says. ``waited``: the last receive was one that blocks."""

        def __init__(self, family=-1, kind=-1, protocol=-1, fileno=None):
            if family == socket.AF_NETLINK:
                self._check(protocol)
                self.opened.append(here.closing(self))
            super().__init__(family, kind, protocol, fileno)
            self.sends = []

        def _check(self, what):
            if what in self.refused:
                raise OSError(self.refused[what], os.strerror(self.refused[what]))

        def setsockopt(self, level, option, value):
            self._check((level, option))
            super().setsockopt(level, option, value)

        def sendto(self, data, to):
            self.sends.append(bytes(data))
            return super().sendto(data, to)

        def recv_into(self, buffer, size=0, flags=0):
            self.waited = not flags & socket.MSG_DONTWAIT
            if not self.script:
                return super().recv_into(
                    buffer, size, flags | socket.MSG_DONTWAIT
                )  # it answers during the send
            said = self.script.popleft()
            if isinstance(said, Exception):
                raise said
            buffer[: len(said)] = said[: len(buffer)]
            return len(said) if flags & socket.MSG_TRUNC else min(len(said), len(buffer))

        @classmethod
        def left_open(cls):
            return [sock for sock in cls.opened if sock.fileno() >= 0]

    Faulty.opened, Faulty.refused, Faulty.script = [], {}, collections.deque()
    monkeypatch.setattr(socket, "socket", Faulty)
    return Faulty


def refusal(function, *args, **more):
    """Return the errno and text of the KernelError that a call raises."""
    with pytest.raises(KernelError) as caught:
        function(*args, **more)
    return caught.value.errno, caught.value.what
