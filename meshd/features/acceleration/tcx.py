"""Attaches the programs to devices by tcx, the hook that Linux 6.6 runs before a device's tc filters.

tcx needs no qdisc, so the device loses no packet, and other programs can still add an ``ingress`` qdisc.
A program stays attached until its link's file descriptor is closed. Layouts: linux/bpf.h.
"""

import ctypes
import errno
import functools
import os

from meshd.errors import KernelError
from meshd.features.acceleration.libbpf import load_libbpf

INGRESS, EGRESS = 46, 47  # BPF_TCX_INGRESS, BPF_TCX_EGRESS
_LOOPBACK = 1


@functools.cache
def is_supported() -> bool:
    """Return whether the kernel has tcx. Raises Unsupported without libbpf."""
    return _query(_LOOPBACK, INGRESS) >= 0


def attach(program: int, device: int) -> int | None:
    """Attach a program after a device's other ingress programs, and return the link's descriptor.

    Return None if the device no longer exists. Raises KernelError.
    """
    link: int = load_libbpf().bpf_link_create(program, device, INGRESS, None)
    if link == -errno.ENODEV:
        return None
    if link < 0:
        raise KernelError("the tcx link for acceleration", errno=-link, words=os.strerror(-link))
    return link


def count_programs(device: int, hook: int) -> int:
    """Return how many programs are attached to one hook of a device."""
    return max(0, _query(device, hook))


def _query(device: int, hook: int) -> int:
    """Return the number of programs at a hook, or a negative errno."""
    count = ctypes.c_uint32()
    return load_libbpf().bpf_prog_query(device, hook, 0, None, None, ctypes.byref(count)) or count.value
