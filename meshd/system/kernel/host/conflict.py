"""Probes the LAN for an address conflict before an address is used, as in RFC 5227.

CAP_NET_ADMIN is enough: a neighbour entry with NTF_USE makes the kernel send an ARP request or a neighbour
solicitation.

Probes are sent from the parent interface, not from the endpoint's new macvlan. The macvlan has no address
yet, so its probe would carry the host's address with the macvlan's MAC. Neighbours would then send the host's
traffic to that MAC (net/ipv4/arp.c, arp_process).
"""

import errno
from collections.abc import Sequence

from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import neighbours

NTF_USE = 0x01
NUD_FIXED = neighbours.NUD_NOARP | neighbours.NUD_PERMANENT


def pack_neighbour_probe(index: int, ip: bytes) -> bytes:
    """Pack a request that makes the kernel resolve ``ip`` on a device."""
    return neighbours.neigh_request(neighbours.RTM_NEWNEIGH, index, ip, frames.CREATE, NTF_USE)


def send_address_probes(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
    """Send an ARP or NDP probe for each packed address, from the device ``index``. Raises KernelError.

    Cached neighbour entries are deleted first. An address with a permanent entry is not probed; the result
    maps each such address to its MAC.
    """
    fixed = delete_dynamic_neighbours(link, index, ips)
    probes = [pack_neighbour_probe(index, ip) for ip in ips if ip not in fixed]
    failures.raise_first_error("probing the LAN for an address conflict", link.transact(probes))
    return fixed


def probe_answers(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
    """Map each probed address that has answered ARP or NDP to its 6-byte MAC. Raises KernelError."""
    return _neighbour_macs(link, index, ips, neighbours.NUD_ANSWERED | NUD_FIXED)


def delete_dynamic_neighbours(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
    """Delete these addresses' neighbour entries. Keep permanent entries, and return their MACs by address."""
    fixed = _neighbour_macs(link, index, ips, NUD_FIXED)
    link.transact(
        [neighbours.neigh_request(neighbours.RTM_DELNEIGH, index, ip) for ip in ips if ip not in fixed]
    )
    return fixed


def _neighbour_macs(
    link: netlink.Netlink, index: int, ips: Sequence[bytes], states: int
) -> dict[bytes, bytes]:
    """Return the MACs of those addresses whose neighbour entry is in one of ``states``.

    Each address is looked up individually, because a dump may have 100,000 entries.
    """
    found: dict[bytes, bytes] = {}
    asked = [neighbours.neigh_request(neighbours.RTM_GETNEIGH, index, ip) for ip in ips]
    for ip, answer in zip(ips, link.get(asked), strict=True):
        if isinstance(answer, KernelError):
            failures.raise_first_error("reading neighbours", [answer], {errno.ENOENT})
        elif (row := next(neighbours.parse(answer, {index}), None)) and row.state & states and any(row.mac):
            found[ip] = row.mac
    return found
