"""Routing rules that let the host route packets from an internal network's bridge back into that bridge.

The host does that when a container connects to a service on its own network. The route into an internal
network is only in the table claims.NAME_TABLE, so the host needs the rule ``iif BRIDGE lookup NAME_TABLE``.
"""

import errno
import socket
from collections.abc import Set

from meshd.kernel import failures
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import rules
from meshd.plan.claims import NAME_TABLE, RULE_PRIORITY
from meshd.plan.names import BRIDGE

_IGNORED = (errno.EEXIST, errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)


def ensure(link: netlink.Netlink, wanted: Set[str], ours: Set[str]) -> None:
    """Add the routing rules for the bridges in ``wanted``. Raises KernelError.

    ``ours`` names bridges that are known to be this cluster's. The rule of a bridge that is not in ``wanted``
    is deleted if the bridge is in ``ours`` or no longer exists. Any other rule is kept, because it belongs to
    another cluster on this host.
    """
    found = _read(link)
    missing = {(family, name) for family in (socket.AF_INET, socket.AF_INET6) for name in wanted} - {*found}
    requests = [_pack(rules.RTM_NEWRULE, *rule) for rule in missing]
    requests += [
        _pack(rules.RTM_DELRULE, family, name)
        for (family, name), detached in found.items()
        if name not in wanted and (detached or name in ours)
    ]
    failures.check("routing rule of an internal network", link.transact(requests), _IGNORED)


def _read(link: netlink.Netlink) -> dict[tuple[int, str], bool]:
    """Read the routing rules for meshd's bridges. Map each (family, bridge) to True if the bridge is gone."""
    found = {}
    for (family, *_, flags), rule in rules.read(link):
        name = frames.text(rule.get(rules.FRA_IIFNAME))
        if name.startswith(BRIDGE) and frames.number(rule.get(rules.FRA_TABLE)) == NAME_TABLE:
            found[family, name] = bool(flags & rules.FIB_RULE_IIF_DETACHED)
    return found


def _pack(kind: int, family: int, bridge: str) -> bytes:
    match = frames.string(rules.FRA_IIFNAME, bridge) + rules.AS_KERNEL
    return rules.request(kind, family, RULE_PRIORITY, NAME_TABLE, match)
