"""Link requests by pyroute2's message class."""

import runpy
import struct
import sys

import pyroute2
import pytest

from meshd.kernel.netlink import codec


@pytest.mark.parametrize(("up", "flags", "change"), [(None, 0, 0), (False, 0, 1), (True, 1, 1)])
def test_a_request_changes_whether_a_link_is_up_only_if_told(up, flags, change):
    wanted = struct.pack("=IHH12xiIIHHI", 40, 16, 0x401, 5, flags, change, 8, 4, 1400)
    assert codec.link_message(16, 0x401, [("IFLA_MTU", 1400)], index=5, up=up) == wanted


def test_a_pyroute2_that_was_imported_before_stays():
    runpy.run_path(codec.__file__)
    assert sys.modules["pyroute2"] is pyroute2
