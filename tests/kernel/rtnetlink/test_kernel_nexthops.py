"""Which nexthops are those of an earlier version of this cluster."""

import errno
import struct

import pytest

from meshd.errors import KernelError
from meshd.system.kernel.netlink.frames import pack_attribute, pack_request
from meshd.system.kernel.rtnetlink import nexthops
from tests.kernel.scripted import Scripted, refusal


@pytest.mark.parametrize(
    ("port", "first", "last"),
    [(4789, 0x6D000000, 0x6DFFFFFF), (8472, 0x90460000, 0x90C63FFF), (4791, 0x892DC000, 0x89ADFFFF)],
)
def test_each_vxlan_port_has_ids_of_its_own(port, first, last):
    assert [nexthops.is_ours(n, port) for n in (first - 1, first, last, last + 1)] == [
        False,
        True,
        True,
        False,
    ]


def test_ours_has_our_protocol_and_one_of_our_ids_and_serves_the_fdb():
    def listed(n, kind=104, protocol=109, flag=11):
        return pack_request(
            kind, 0, struct.pack("=2xB5xHHI", protocol, 8, 1, 0x6D000000 + n) + pack_attribute(flag, b"")
        )

    link = Scripted([listed(1, kind=105), listed(2, protocol=3) + listed(3, flag=4) + listed(-1) + listed(5)])
    assert nexthops.read(link, 4789) == {0x6D000005}


def test_a_kernel_without_nexthops_has_none_but_a_failed_dump_is_an_error():
    for number in (errno.EOPNOTSUPP, errno.EINVAL, errno.EPROTONOSUPPORT):
        assert nexthops.read(Scripted(refusal(number)), 4789) == set()
    with pytest.raises(KernelError):
        nexthops.read(Scripted(refusal(errno.ENOBUFS)), 4789)
