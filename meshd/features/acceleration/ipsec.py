"""Finds out whether the host has IPsec policies. Layout: linux/xfrm.h.

The programs' own VXLAN packets skip the kernel's IPsec checks. Any policy counts, because one that does not
match today may do so once a host joins or a NAT rule is added.
"""

import errno

from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, netlink

NETLINK_XFRM, XFRMNLGRP_EXPIRE, XFRMNLGRP_POLICY = 6, 2, 4
XFRM_MSG_GETSPDINFO, XFRM_MSG_GETDEFAULT = 37, 40
XFRMA_SPD_INFO = 1
XFRM_USERPOLICY_BLOCK = 1
_COUNTS_BYTES = 12  # the numbers of policies for incoming, outgoing and forwarded packets


def has_policies() -> bool:
    """Return whether this namespace has a policy, or blocks packets by default. Raises KernelError."""
    with netlink.connect("reading the IPsec policies", NETLINK_XFRM) as link:
        requests = [
            frames.pack_request(kind, frames.ACK, bytes(4))
            for kind in (XFRM_MSG_GETSPDINFO, XFRM_MSG_GETDEFAULT)
        ]
        counts, defaults = link.get(requests)
    if not isinstance(counts, bytes):
        raise failures.with_context("reading the IPsec policies", counts)
    if not isinstance(defaults, bytes):
        if defaults.errno != errno.EINVAL:  # kernels before 5.16 have no default policies
            raise failures.with_context("reading the default IPsec policy", defaults)
    elif XFRM_USERPOLICY_BLOCK in defaults[frames.HEADER_BYTES :][:3]:
        return True
    return any(frames.parse_attributes(counts, frames.HEADER_BYTES + 4)[XFRMA_SPD_INFO][:_COUNTS_BYTES])
