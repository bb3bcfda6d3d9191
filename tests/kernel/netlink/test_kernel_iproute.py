"""pyroute2 as the daemon uses it."""

import errno
import os
from contextlib import suppress

import pytest
import trio

from meshd.errors import KernelError
from meshd.system.kernel.netlink import iproute
from tests.kernel.iproute2 import ip_batch


def route_to(destination):
    with iproute.connect() as ip:
        return ip.route("get", dst=destination)[0]


async def test_a_worker_thread_beside_trio_looks_routes_up_in_its_own_namespace(netns):
    ip_batch(netns, "link add eth0 index 50 up type bridge", "address add 10.1.0.2/24 dev eth0")
    route = await trio.to_thread.run_sync(netns.call, route_to, "10.1.0.9")
    assert (route.get("oif"), route.get("prefsrc")) == (50, "10.1.0.2")


def test_a_refusal_has_the_kernels_errno_and_words(netns):
    def add_route():
        with iproute.connect() as ip:
            ip.route("add", dst="10.2.0.0/24", gateway="10.9.0.1")

    with pytest.raises(KernelError, match="Nexthop has invalid gateway") as refused:
        netns.call(add_route)
    assert refused.value.errno == errno.ENETUNREACH


def test_no_descriptor_is_left_open(netns):
    before = os.listdir("/proc/self/fd")
    for destination in ("127.0.0.1", "10.9.0.1"):
        with suppress(KernelError):
            netns.call(route_to, destination)
    assert os.listdir("/proc/self/fd") == before
