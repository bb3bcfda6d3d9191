"""Makes this host's name server reachable from containers.

Adds the server's addresses, and accept rules in other firewalls. Calls block; use one thread at a time.
meshd/features/dns/redirect.py redirects the queries to the server.
"""

from collections.abc import Set
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.names import BRIDGE, NAME_SERVERS, is_ours
from meshd.core.plan.objects import Addr
from meshd.errors import KernelError
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.firewall import blockers, foreign
from meshd.system.kernel.firewall.openings import Openings
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.rows import addresses

LOOPBACK = {"lo": 1}
"""The name server's addresses are on lo, because a network manager would remove them from a NIC."""
_ADDRESSES = [Addr("lo", ip.packed, ip.max_prefixlen) for ip in map(ip_address, NAME_SERVERS)]


class OtherPort(NamedTuple):
    """The host end of a container's veth on another program's bridge."""

    name: str
    ifindex: int


class NameServerAccess:
    """Keeps the name server reachable from containers."""

    def __init__(self, openings: Openings, link: Netlink) -> None:
        self._openings = openings
        self._link = link
        self._opened_at: foreign.Firewalls | None = None  # the other firewalls, if they accept the queries

    def open(self, *, opens: bool = True) -> None:
        """Make the name server reachable, and restore any of its addresses or rules that were removed.

        If ``opens`` is true, accept rules may be added to other firewalls.

        Raises KernelError, also if another firewall would drop the queries.
        """
        try:
            self._open_firewalls(opens=opens)
        except KernelError:
            self.clear()
            raise
        if self._opened_at is not (firewalls := self._openings.firewalls()):
            self._link.transact(addresses.put(_ADDRESSES, LOOPBACK))
            self._opened_at = firewalls

    def _open_firewalls(self, *, opens: bool) -> None:
        self._openings.ensure("input", wanted=opens)
        if errors := [*self._openings.blocked["input"].values()]:
            commands = dict.fromkeys(error.remedy for error in errors if error.remedy)
            hint = "" if commands else f"let that program accept input from {BRIDGE}*"
            raise KernelError(errors[-1].problem, hint, remedy=" && ".join(commands))

    def other_ports(self, veths: Set[str]) -> dict[OtherPort, list[str]]:
        """Find out which of our containers are also attached to other programs' bridges.

        ``veths`` names the host ends of our containers' veth pairs. The result maps each port of another
        program's bridge to those ``veths`` that lead into the same container. A bridge is left out if a
        firewall would drop the DNS queries that we redirect from that bridge. The result is empty until
        ``open`` has made the name server reachable. Raises KernelError.
        """
        if self._opened_at is None:
            return {}
        request = linkdump.dump_request("veth")
        devices = [each for each in linkdump.read(self._link, request) if each.nsid >= 0]
        ours: dict[int, list[str]] = {}
        for each in devices:
            if each.name in veths:
                ours.setdefault(each.nsid, []).append(each.name)
        ports = [e for e in devices if e.nsid in ours and e.port is not None and not is_ours(e.name)]
        bridges = self._accepted({each.master for each in ports}, self._opened_at) if ports else set()
        return {OtherPort(e.name, e.ifindex): ours[e.nsid] for e in ports if e.master in bridges}

    def _accepted(self, bridges: Set[int], firewalls: foreign.Firewalls) -> set[int]:
        """Return the ``bridges`` that have an address and from which all firewalls accept DNS queries."""
        held = [each for each in addresses.read(self._link) if each.scope == addresses.SCOPE_GLOBAL]
        found = set()
        for index in bridges:
            bridge = linkdump.get(self._link, "", index)
            ips = [ip_address(each.ip) for each in held if each.ifindex == index]
            if bridge is not None and ips:
                senders = [
                    foreign.Sender(bridge.name, "ip" if ip.version == 4 else "ip6", str(ip)) for ip in ips
                ]
                if blockers.pass_queries(firewalls, senders):
                    found.add(index)
        return found

    def clear(self) -> None:
        """Remove the server's addresses."""
        self._opened_at = None
        self._link.transact(addresses.delete(_ADDRESSES, LOOPBACK))
