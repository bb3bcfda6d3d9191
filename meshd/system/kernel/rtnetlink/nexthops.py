"""Finds and deletes the FDB nexthops that earlier versions used instead of destination addresses.

They are no longer created, because the kernel does a route lookup (0.33 us) for every packet whose FDB entry
uses a nexthop. Layout: struct nhmsg of linux/nexthop.h.
"""

import errno
import struct
from collections.abc import Iterable

from meshd.config import VXLAN_PORT
from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL
from meshd.system.kernel.netlink import frames, netlink

# The base of the nexthop ids that earlier versions created. An id was this base plus 23 bits of hash(host
# id), plus 0x800000 if the nexthop was a group.
NEXTHOP_BASE = 0x6D000000
# The base of the nexthop ids that earlier versions created in a cluster with a non-default VXLAN port. An id
# was this base plus the port's 16 bits and 14 bits of hash(host id).
NEXTHOP_BASE_OTHERS = 0x80000000

RTM_NEWNEXTHOP, RTM_DELNEXTHOP, RTM_GETNEXTHOP = 104, 105, 106
NHA_ID, NHA_FDB = 1, 11

NHMSG = struct.Struct("=BBBBI")  # family, scope, protocol, reserved, flags
# the errors of kernels before 5.3, which have no nexthop objects
_UNSUPPORTED = {errno.EOPNOTSUPP, errno.EINVAL, errno.EPROTONOSUPPORT}
# The bit that is set in the id of a nexthop group. The group's only member has the same id without this bit.
_GROUP = 1 << 23
# Where the VXLAN port number is stored in a nexthop id. The port's low 9 bits start at bit 14 of the id, and
# the port's other bits at bit 24.
_PORT_HIGH_SHIFT, _PORT_LOW_BITS, _PORT_LOW_SHIFT = 24, 9, 14


def is_ours(number: int, vxlan_port: int) -> bool:
    """Return whether a nexthop id is in the range of the cluster that uses ``vxlan_port``."""
    single = number & ~_GROUP
    if vxlan_port == VXLAN_PORT:
        return single & ~(_GROUP - 1) == NEXTHOP_BASE
    low = vxlan_port & (1 << _PORT_LOW_BITS) - 1
    base = NEXTHOP_BASE_OTHERS | vxlan_port >> _PORT_LOW_BITS << _PORT_HIGH_SHIFT | low << _PORT_LOW_SHIFT
    return single & ~((1 << _PORT_LOW_SHIFT) - 1) == base


def delete(numbers: Iterable[int], _: object = None) -> list[bytes]:
    """Pack delete requests. The kernel also deletes the FDB entries that use these nexthops."""
    bodies = (NHMSG.pack(0, 0, 0, 0, 0) + frames.pack_u32(NHA_ID, number) for number in numbers)
    return [frames.pack_request(RTM_DELNEXTHOP, 0, body) for body in bodies]


def read(link: netlink.Netlink, vxlan_port: int) -> set[int]:
    """Return the ids of this cluster's nexthops. Raises KernelError."""
    chunks = netlink.dump_or_empty(
        link, frames.pack_request(RTM_GETNEXTHOP, 0, bytes(NHMSG.size)), _UNSUPPORTED
    )
    ids = (
        frames.parse_uint(attrs[NHA_ID])
        for (_, _, protocol, _, _), attrs in frames.parse(chunks, RTM_NEWNEXTHOP, NHMSG)
        if protocol == ROUTE_PROTOCOL and NHA_FDB in attrs
    )
    return {number for number in ids if is_ours(number, vxlan_port)}
