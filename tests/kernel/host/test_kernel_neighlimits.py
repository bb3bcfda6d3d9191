"""The kernel's neighbour limits, read by netlink and compared with what /proc says."""

import socket
import struct
from pathlib import Path

import pytest

from meshd.system.kernel.host import neighlimits
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink import frames


@pytest.mark.parametrize(("family", "tree"), [(socket.AF_INET, "ipv4"), (socket.AF_INET6, "ipv6")])
def test_the_limits_are_what_sysctl_says(family, tree):
    proc = Path(f"/proc/sys/net/{tree}/neigh/default/gc_thresh3")
    if not proc.exists():
        pytest.skip(tree)
    with Namespace() as namespace:
        limit = namespace.neighbour_limits()[family]
    assert limit.maximum == int(proc.read_text())
    assert limit.refused >= 0


def test_both_families_are_told_in_any_namespace(netns):
    assert netns.call(neighlimits.read).keys() == {socket.AF_INET, socket.AF_INET6}


def test_how_often_a_table_was_full_is_its_last_counter_where_the_kernel_has_it():
    def table(family, most, counters, kind=64):
        limits = frames.pack_attribute(3, struct.pack("=I", 1)) + frames.pack_attribute(
            4, struct.pack("=I", most)
        )
        stats = frames.pack_attribute(7, struct.pack(f"={counters}Q", *range(100, 100 + counters)))
        return frames.pack_request(kind, 0, struct.pack("=B3x", family) + limits + stats)

    of_a_device = frames.pack_request(64, 0, struct.pack("=B3x", 2))
    assert neighlimits.parse(table(2, 1024, 11) + of_a_device) == {2: (1024, 110)}
    assert neighlimits.parse(table(10, 4096, 10)) == {10: (4096, 0)}
    assert [*map(neighlimits.parse, (b"", of_a_device, table(7, 1, 11, kind=1)))] == [{}, {}, {}]
