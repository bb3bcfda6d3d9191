"""Makes this host's name server reachable from containers.

Adds the server's addresses, and accept rules in other firewalls. Calls block; use one thread at a time.
meshd/features/dns/redirect.py redirects the queries to the server.
"""

import errno
from collections.abc import Iterator, Set
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.changes.findings import WHY_ABSENT
from meshd.core.plan.changes.kinds import ADDR, LINK, Named
from meshd.core.plan.names import BRIDGE, NAME_SERVERS, RESOLVED, RESOLVED_PEER, looks_like_meshd_device
from meshd.core.plan.objects import Addr, Finding
from meshd.errors import KernelError
from meshd.system.kernel.devices import linkdump, linkwrite
from meshd.system.kernel.firewall import blockers, foreign
from meshd.system.kernel.firewall.accept_rules import AcceptRuleManager
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.rtnetlink import addresses

LOOPBACK = {"lo": 1}
"""The name server's addresses are on lo, because a network manager would remove them from a NIC."""
_ADDRESSES = [Addr("lo", ip.packed, ip.max_prefixlen) for ip in map(ip_address, NAME_SERVERS)]
DEVICES = (*LOOPBACK, RESOLVED, RESOLVED_PEER)
_NO_IPV6 = (errno.EACCES, errno.EOPNOTSUPP, errno.EAFNOSUPPORT)

_Repair = tuple[Finding, list[bytes]]  # a missing object, and the netlink requests that restore it


class ForeignBridgePort(NamedTuple):
    """The host end of a container's veth on another program's bridge."""

    name: str
    ifindex: int


class NameServerAccess:
    """Keeps the name server reachable from containers."""

    def __init__(self, openings: AcceptRuleManager, link: Netlink) -> None:
        self._openings = openings
        self._link = link
        self._opened_at: foreign.ForeignTablesSnapshot | None = (
            None  # the other firewalls, if they accept the queries
        )
        self._unsupported: set[Finding] = set()  # the IPv6 address, if the host has turned IPv6 off
        self._serves_resolved = False  # whether `meshctl dns host` has set up its veth pair

    def open(self, *, opens: bool = True) -> list[Named]:
        """Make the name server reachable, and restore any of its addresses or rules that were removed.

        If ``opens`` is true, accept rules may be added to other firewalls. Returns the addresses and
        devices that were repaired.

        Raises KernelError, also if another firewall would drop the queries.
        """
        try:
            self._open_firewalls(opens=opens)
        except KernelError:
            self.clear()
            raise
        repaired = []
        self._unsupported = set()
        for finding, requests in self._needed_repairs():
            for error in self._link.transact(requests):
                if error is None and self._opened_at is not None:
                    repaired.append((finding.object, finding.what))
                elif error is not None and error.errno in _NO_IPV6:
                    self._unsupported.add(finding)
        self._opened_at = self._openings.firewalls()
        return repaired

    def missing(self) -> list[Finding]:
        """List the addresses and devices that the open name server lacks. Raises KernelError."""
        repairs = [] if self._opened_at is None else self._needed_repairs()
        return [finding for finding, _ in repairs if finding not in self._unsupported]

    def _needed_repairs(self) -> list[_Repair]:
        of_lo = [*self._address_repairs(_ADDRESSES, LOOPBACK["lo"])]
        of_pair = [*self._veth_pair_repairs()]
        self._serves_resolved |= not of_pair
        return of_lo + of_pair if self._serves_resolved else of_lo

    def _veth_pair_repairs(self) -> Iterator[_Repair]:
        for name in (RESOLVED, RESOLVED_PEER):
            if (device := linkdump.read_device(self._link, name)) is None:
                # systemd-resolved forgets a deleted device's settings, and only root may set them again.
                remedy = "meshctl dns host"
                yield Finding(*LINK.named(name), f"{WHY_ABSENT}; `{remedy}` recreates it", remedy), []
                return
            if not device.up:
                yield (
                    Finding(*LINK.named(name), "is down"),
                    [linkwrite.pack_change_request(b"", device.ifindex, up=True)],
                )
            if name == RESOLVED:
                yield from self._address_repairs([Addr(name, _ADDRESSES[0].ip, 32)], device.ifindex)

    def _address_repairs(self, wanted: list[Addr], index: int) -> Iterator[_Repair]:
        dump = self._link.dump(addresses.dump_request(ifindex=index), settled=False)
        present = {each.ip for each in addresses.parse(dump) if each.ifindex == index}
        for addr in (each for each in wanted if each.ip not in present):
            yield Finding(*ADDR.named(addr), WHY_ABSENT), addresses.pack_put([addr], {addr.dev: index})

    def _open_firewalls(self, *, opens: bool) -> None:
        self._openings.ensure("input", wanted=opens)
        if errors := [*self._openings.blocked["input"].values()]:
            commands = dict.fromkeys(error.remedy for error in errors if error.remedy)
            hint = "" if commands else f"let that program accept input from {BRIDGE}*"
            raise KernelError(errors[-1].problem, hint, remedy=" && ".join(commands))

    def other_ports(self, veths: Set[str]) -> dict[ForeignBridgePort, list[str]]:
        """Find out which of our containers are also attached to other programs' bridges.

        ``veths`` names the host ends of our containers' veth pairs. The result maps each port of another
        program's bridge to those ``veths`` that lead into the same container. A bridge is left out if a
        firewall would drop the DNS queries that we redirect from that bridge. The result is empty until
        ``open`` has made the name server reachable. Raises KernelError.
        """
        if self._opened_at is None:
            return {}
        request = linkdump.pack_dump_request("veth")
        devices = [each for each in linkdump.read(self._link, request) if each.nsid >= 0]
        ours: dict[int, list[str]] = {}
        for each in devices:
            if each.name in veths:
                ours.setdefault(each.nsid, []).append(each.name)
        ports = [
            e
            for e in devices
            if e.nsid in ours and e.port is not None and not looks_like_meshd_device(e.name)
        ]
        bridges = (
            self._bridges_accepting_dns({each.master for each in ports}, self._opened_at) if ports else set()
        )
        return {ForeignBridgePort(e.name, e.ifindex): ours[e.nsid] for e in ports if e.master in bridges}

    def _bridges_accepting_dns(self, bridges: Set[int], firewalls: foreign.ForeignTablesSnapshot) -> set[int]:
        """Return the ``bridges`` that have an address and from which all firewalls accept DNS queries."""
        held = [each for each in addresses.read(self._link) if each.scope == addresses.SCOPE_GLOBAL]
        found = set()
        for index in bridges:
            bridge = linkdump.read_device(self._link, "", index)
            ips = [ip_address(each.ip) for each in held if each.ifindex == index]
            if bridge is not None and ips:
                senders = [
                    foreign.BridgePacketSource(bridge.name, "ip" if ip.version == 4 else "ip6", str(ip))
                    for ip in ips
                ]
                if blockers.firewalls_accept_dns(firewalls, senders):
                    found.add(index)
        return found

    def clear(self) -> None:
        """Remove the server's addresses."""
        self._opened_at = None
        self._link.transact(addresses.pack_delete(_ADDRESSES, LOOPBACK))
