"""Routing rules that let the host route packets from an internal network's bridge back into that bridge.

The route into an internal network is only in the table names.NAME_TABLE, so the network's services need the
rule ``iif BRIDGE lookup NAME_TABLE``. Layouts: linux/fib_rules.h.
"""

import errno
import socket
from collections.abc import Set

from meshd.errors import KernelError
from meshd.kernel.devices import linkdump
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows.hostroutes import RTMSG
from meshd.plan.names import BRIDGE, NAME_TABLE

RTM_NEWRULE, RTM_DELRULE, RTM_GETRULE = 32, 33, 34
FRA_IIFNAME, FRA_PRIORITY, FRA_TABLE, FRA_PROTOCOL = 3, 6, 15, 21
FR_ACT_TO_TBL = 1
FIB_RULE_IIF_DETACHED = 0x8
PRIORITY = 53  # the priority of our routing rules: ahead of those that VPNs add
RTPROT_KERNEL = 2  # systemd-networkd deletes other programs' rules unless they have this protocol

_IGNORED = (errno.EEXIST, errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)


def ensure(link: netlink.Netlink, wanted: Set[str], ours: Set[str]) -> None:
    """Add the routing rules for the bridges in ``wanted``. Raises KernelError.

    The rules of other bridges are deleted if the bridge is in ``ours`` or does not exist. The rest belong to
    another cluster on this host.
    """
    found = _read(link)
    families = (socket.AF_INET, socket.AF_INET6)
    requests = [
        _pack(RTM_NEWRULE, *rule) for rule in {(f, name) for f in families for name in wanted} - {*found}
    ]
    requests += [
        _pack(RTM_DELRULE, family, name)
        for (family, name), detached in found.items()
        if name not in wanted and (detached or name in ours)
    ]
    for error in link.transact(requests):
        if error is not None and error.errno not in _IGNORED:
            raise KernelError("routing rule of an internal network", errno=error.errno, words=error.words)


def _read(link: netlink.Netlink) -> dict[tuple[int, str], bool]:
    """Map the family and bridge of each meshd bridge's rule to whether the bridge is missing."""
    found = {}
    chunks = link.dump(frames.request(RTM_GETRULE, 0, bytes(RTMSG.size)))
    for (family, *_, flags), rule in frames.parse(chunks, RTM_NEWRULE, RTMSG):
        name = rule.get(FRA_IIFNAME, b"").rstrip(b"\0").decode(errors="replace")
        if name.startswith(BRIDGE) and linkdump.number(rule.get(FRA_TABLE)) == NAME_TABLE:
            found[family, name] = bool(flags & FIB_RULE_IIF_DETACHED)
    return found


def _pack(kind: int, family: int, bridge: str) -> bytes:
    body = RTMSG.pack(family, 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0)
    body += frames.u32(FRA_PRIORITY, PRIORITY) + frames.u32(FRA_TABLE, NAME_TABLE)
    body += frames.attribute(FRA_IIFNAME, bridge.encode() + b"\0")
    body += frames.attribute(FRA_PROTOCOL, bytes((RTPROT_KERNEL,)))
    return frames.request(kind, frames.CREATE | frames.EXCL if kind == RTM_NEWRULE else 0, body)
