"""Fixtures with two hosts (overlay.py). The tests of a file share them."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests import bpf_object
from tests.kernel.acceleration.driver import Driver
from tests.kernel.acceleration.overlay import Overlay
from tests.kernel.conftest import Netns

pytest.register_assert_rewrite("tests.kernel.acceleration.comparison")


@pytest.fixture(scope="module")
def overlay(request):
    """An overlay on the wire that the test's parameter names, or on a veth pair with all offloads."""
    if shutil.which("ethtool") is None:
        pytest.skip("needs ethtool")
    if os.environ.get("MESHD_PLATFORM", "")[:1].isdigit():
        subprocess.run(["modprobe", "br_netfilter"], check=True)
    if not Path("/proc/sys/net/bridge").exists():
        pytest.skip("needs br_netfilter")
    wire, _, without = getattr(request, "param", "offloads").partition(" without ")
    with contextlib.ExitStack() as stack:
        # Each CPU has its own queues, so even the kernel reorders the packets of a sender that changes CPUs.
        cpus = os.sched_getaffinity(0)
        stack.callback(os.sched_setaffinity, 0, cpus)
        os.sched_setaffinity(0, {sorted(cpus)[os.getpid() % len(cpus)]})
        yield Overlay(
            stack,
            lambda: stack.enter_context(contextlib.closing(Netns())),
            wire,
            bridge_netfilter=not without,
        )


@pytest.fixture(scope="session")
def driver_object(tmp_path_factory):
    if not (shutil.which(bpf_object.CLANG) and shutil.which(bpf_object.STRIP)):
        pytest.skip("needs Debian 12's clang-14, llvm-14 and libbpf-dev")
    output = tmp_path_factory.mktemp("bpf") / "driver.o"
    bpf_object.build(output, Path(__file__).with_name("driver.c"))
    return output.read_bytes()


@pytest.fixture(scope="module")
def driver(overlay, driver_object):
    """The programs of driver.c. They need all that the overlay needs."""
    with contextlib.closing(Driver(driver_object)) as loaded:
        yield loaded
