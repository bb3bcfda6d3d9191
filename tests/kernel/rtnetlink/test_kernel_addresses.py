"""How dumped addresses are read."""

import struct
from types import SimpleNamespace

from meshd.system.kernel.netlink.frames import pack_attribute, pack_request
from meshd.system.kernel.rtnetlink import addresses
from meshd.system.kernel.rtnetlink.addresses import AddressInfo
from tests.kernel.layout import ip

OWN, PEER = ip("192.0.2.1"), ip("192.0.2.2")


def listed(*fields, kind=20):
    return pack_request(
        kind,
        0,
        struct.pack("=BBBBi", 2, 24, 0x80, 253, 5) + b"".join(pack_attribute(*each) for each in fields),
    )


def test_the_local_address_goes_before_the_peers_and_the_long_flags_before_the_short():
    full = listed((1, PEER), (2, OWN), (8, struct.pack("=I", 0x280)), (11, b"\7"))
    assert addresses.parse([listed((1, OWN)) + full, listed((1, OWN), kind=21) + listed()]) == [
        AddressInfo(5, OWN, 24, 253, 0x80, None),
        AddressInfo(5, OWN, 24, 253, 0x280, 7),
        AddressInfo(5, b"", 24, 253, 0x80, None),
    ]


def test_a_dump_that_changes_keep_interrupting_gives_each_address_once():
    def dump(message, settled=True):
        assert not settled
        return [listed((1, PEER)), listed((1, OWN))] * 4

    assert [seen.ip for seen in addresses.read(SimpleNamespace(dump=dump))] == [PEER, OWN]
