"""Makes this host's name server reachable: its addresses, its replies' routing rule and other firewalls.

Blocking; use one thread at a time. The redirect of the queries is a ruleset (meshd/dns/redirect.py).
"""

import functools
from collections.abc import Callable
from ipaddress import ip_address

from meshd.errors import KernelError
from meshd.kernel.devices import inside
from meshd.kernel.firewall import queryaccepts
from meshd.kernel.netlink.netlink import Netlink
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.kernel.rows import addresses
from meshd.plan.names import NAME_SERVERS, NAME_TABLE
from meshd.plan.objects import Addr
from meshd.plan.source_routing import Rule

LOOPBACK = {"lo": 1}
"""The device that has the server's addresses. A network manager would remove them from a NIC."""

BEFORE_OTHERS = 53
"""The priority of the routing rule for replies. A VPN's rules would send them into its tunnel."""


class NameServerAccess:
    """The path to the name server in one namespace. ``generation`` is NftSocket.generation."""

    def __init__(self, generation: Callable[[], int | None], echoes: OwnEvents, link: Netlink) -> None:
        self._generation = generation
        self._echoes = echoes
        self._link = link
        self._checked: tuple[bool, int | None] | None = None  # ``opens`` and the generation at the last check

    def open(self, *, opens: bool = True, reply_rule: bool = True) -> None:
        """Make the server reachable, and repair what somebody has removed.

        ``opens``: whether accept rules may be added to other firewalls. Raises KernelError, also if another
        firewall would drop the queries.

        ``reply_rule``: whether to add the routing rule for replies into networks without a default route.
        It is added on demand, because the first such rule slows every route lookup until the next boot.
        """
        if self._checked != (opens, self._generation()):
            try:
                queryaccepts.allow(self._echoes, write=opens)
            except KernelError:
                self.clear()
                raise
            self._link.transact(addresses.put(_own_addresses(), LOOPBACK))
            self._checked = (opens, self._generation())
        if reply_rule:  # each time, because systemd-networkd deletes other programs' rules
            self._link.transact(_rules(inside.RTM_NEWRULE))

    def clear(self) -> None:
        """Remove the server's addresses and routing rules."""
        self._checked = None
        self._link.transact([*addresses.delete(_own_addresses(), LOOPBACK), *_rules(inside.RTM_DELRULE)])


@functools.cache
def _rules(kind: int) -> list[bytes]:
    return [
        inside.pack_rule(kind, version, Rule(BEFORE_OTHERS, NAME_TABLE, server))
        for version, server in zip((4, 6), NAME_SERVERS, strict=True)
    ]


def _own_addresses() -> list[Addr]:
    return [Addr("lo", ip, 8 * len(ip)) for ip in (ip_address(each).packed for each in NAME_SERVERS)]
