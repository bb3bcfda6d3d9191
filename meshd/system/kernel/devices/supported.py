"""Detects which kinds of devices this kernel supports."""

import errno

from meshd.core.plan.kerneloptions import OPTIONS
from meshd.system.kernel.devices.linkwrite import pack_new_device
from meshd.system.kernel.netlink.netlink import Netlink

KINDS = {option.link_kind: option.needed_for for option in OPTIONS if option.link_kind}
"""Maps each device kind to the feature that needs it."""

IMPOSSIBLE_MTU = 2**32 - 1
"""An invalid MTU, used in a trial request that tests for a device kind without creating a device.

The kernel checks the MTU only after looking up the kind and loading the kind's module (net/core/rtnetlink.c,
rtnl_newlink, rtnl_create_link).
"""


def supports_device_kind(netlink: Netlink, kind: str) -> bool:
    """Return whether this kernel has a device kind. Raises KernelError."""
    (error,) = netlink.transact([pack_new_device("mtasked", kind, mtu=IMPOSSIBLE_MTU)])
    return error is None or error.errno != errno.EOPNOTSUPP


def unsupported_device_kinds(netlink: Netlink) -> dict[str, str]:
    """Map each device kind that this kernel lacks to the feature that needs it. Raises KernelError."""
    return {kind: feature for kind, feature in KINDS.items() if not supports_device_kind(netlink, kind)}
