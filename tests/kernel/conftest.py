"""Namespaces for the kernel tests: fresh ones, with random names, gone afterwards whatever happened."""

import concurrent.futures
import contextlib
import ctypes
import fcntl
import functools
import json
import os
import secrets
import shutil
import signal
import socket
import struct
import subprocess
from pathlib import Path

import pytest

from tests.kernel.onehost import Site
from tests.privileges import require_namespaces

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
MS_BIND, MNT_DETACH = 0x1000, 2
SIOCSIFFLAGS, IFF_UP = 0x8914, 1

NETLINK_TOOLS = ("ip", "bridge", "nft", "ping", "sysctl", "tc", "ethtool", "iptables-nft", "ip6tables-nft")
"""Programs that need no private /sys, and so no `ip netns exec`, which would double their cost."""

pytestmark = pytest.mark.kernel


def pytest_collection_modifyitems(items):
    """Everything in this folder needs a kernel to talk to."""
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.kernel)


def checked(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@functools.cache
def namespace_folder():
    """Return the folder of named namespaces, after `ip` has made it a shared mount."""
    name = "mt-" + secrets.token_hex(8)
    subprocess.run(["ip", "netns", "add", name], check=True)
    subprocess.run(["ip", "netns", "del", name], check=True)
    return Path("/run/netns")


class Netns:
    """A network namespace. ``call`` runs a function on a thread that lives in it; ``run`` a command.

    It is created and deleted by the system calls of `ip netns`, which saves four processes per namespace.
    """

    def __init__(self):
        require_namespaces()
        self.name = "mt-" + secrets.token_hex(8)
        self._path = namespace_folder() / self.name
        self._path.touch(0, exist_ok=False)
        self._thread = concurrent.futures.ThreadPoolExecutor(1, initializer=self._enter)
        try:
            # Not on ``_thread``, which would keep the namespace alive after a test has deleted it.
            with concurrent.futures.ThreadPoolExecutor(1) as thread:
                thread.submit(self._create).result()
        except BaseException:
            self.close()
            raise

    def _create(self):
        checked(LIBC.unshare(CLONE_NEWNET))
        checked(
            LIBC.mount(b"/proc/thread-self/ns/net", bytes(self._path), None, ctypes.c_ulong(MS_BIND), None)
        )
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            fcntl.ioctl(sock, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))

    def _enter(self):
        fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            checked(LIBC.setns(fd, CLONE_NEWNET))
        finally:
            os.close(fd)

    def call(self, function, *args):
        return self._thread.submit(function, *args).result()

    def run(self, *command, check=True, **more):
        options = {"capture_output": True, "text": True, "check": False, **more}
        if command[0] in NETLINK_TOOLS and command[1:2] != ("netns",):
            with concurrent.futures.ThreadPoolExecutor(1, initializer=self._enter) as thread:
                done = thread.submit(subprocess.run, command, **options).result()
        else:
            done = subprocess.run(["ip", "netns", "exec", self.name, *command], **options)
        assert not check or done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done

    def json(self, *command):
        """The independent reader: what iproute2 says."""
        return json.loads(self.run(*command).stdout or "[]")

    def close(self):
        """Kill the processes in the namespace and delete it, unless the test has deleted it."""
        self._thread.shutdown()
        if not self._path.exists():
            return
        own = self._path.stat()
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # the process has exited
                if os.path.samestat(own, os.stat(f"/proc/{pid}/ns/net")):
                    os.kill(int(pid), signal.SIGKILL)
        LIBC.umount2(bytes(self._path), MNT_DETACH)
        self._path.unlink()


@pytest.fixture
def make_netns():
    """Return a function that makes namespaces."""
    require_namespaces()
    for program in ("ip", "bridge"):
        if shutil.which(program) is None:
            pytest.skip(f"needs {program} (iproute2)")
    made = []

    def make():
        made.append(Netns())
        return made[-1]

    yield make
    for netns in made:
        netns.close()


@pytest.fixture
def netns(make_netns):
    return make_netns()


@pytest.fixture
def vxlan_bridge(netns):
    """A bridge br0 with the ports vx0 (vxlan) and v0 (veth), made by iproute2, not by us."""
    script = """
        link add br0 type bridge
        link set br0 up
        link add vx0 type vxlan id 5 dstport 4789 local 127.0.0.1 nolearning
        link set vx0 master br0 up
        link add v0 type veth peer name v1
        link set v0 master br0 up
    """
    done = netns.run("ip", "-batch", "-", input=script, check=False)
    if done.returncode:
        pytest.skip("vxlan, bridge or veth")
    return netns


@pytest.fixture
def unprivileged(opened):
    """Make a command of our Python as nobody with CAP_NET_ADMIN alone: ``unprivileged(*args)``."""
    caps = "-all,+net_admin"
    become = [
        *("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", "--no-new-privs"),
        *("--inh-caps=" + caps, "--ambient-caps=" + caps, "--bounding-set=" + caps),
    ]
    return lambda *args: opened.argv(become, *args)


@pytest.fixture
def site(make_netns):
    """Return a function that makes a host with two containers: onehost.py."""
    with contextlib.ExitStack() as stack:

        def build(family=4, **more):
            made = Site(make_netns, family, **more)
            stack.callback(made.close)
            return made

        yield build
