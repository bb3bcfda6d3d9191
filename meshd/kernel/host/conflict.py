"""Probes the LAN for an address conflict before an address is used, as in RFC 5227.

CAP_NET_ADMIN is enough: a neighbour entry with NTF_USE makes the kernel send an ARP request or a neighbour
solicitation.

Probes are sent on the parent interface. The new device has no address, so a probe from it would pair the
host's address with the new device's MAC, and neighbours would then send the host's traffic to that MAC
(net/ipv4/arp.c, arp_process).
"""

import errno
import socket
import struct
from collections.abc import Sequence

from meshd.errors import KernelError
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import rows

NTF_USE = 0x01
NUD_ANSWERED = 0x02 | 0x04 | 0x08 | 0x10  # states of a neighbour that replied: REACHABLE, STALE, DELAY, PROBE
NUD_FIXED = rows.NUD_NOARP | rows.NUD_PERMANENT

_NDMSG = struct.Struct("=BxxxiHBB")


def _message(kind: int, how: int, index: int, ip: bytes, ntf: int) -> bytes:
    family = socket.AF_INET if len(ip) == 4 else socket.AF_INET6
    return frames.request(
        kind, how, _NDMSG.pack(family, index, 0, ntf, 0) + frames.attribute(rows.NDA_DST, ip)
    )


def use(index: int, ip: bytes) -> bytes:
    """Pack a request that makes the kernel resolve ``ip`` on a device."""
    return _message(rows.RTM_NEWNEIGH, frames.CREATE, index, ip, NTF_USE)


def ask(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
    """Send one probe for each packed address on the device ``index``. Raises KernelError.

    Cached neighbour entries are deleted first. Addresses with a permanent entry are not probed, but returned
    in the same form as from ``answers``.
    """
    fixed = _known(link, index, ips, NUD_FIXED)
    asked = [ip for ip in ips if ip not in fixed]
    link.transact([_message(rows.RTM_DELNEIGH, 0, index, ip, 0) for ip in asked])
    messages = [use(index, ip) for ip in asked]
    refused = next((error for error in link.transact(messages) if error is not None), None)
    if refused is not None:
        raise KernelError("probing the LAN for an address conflict", errno=refused.errno, words=refused.words)
    return fixed


def answers(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
    """Map each packed address that has answered to its 6-byte MAC. Raises KernelError."""
    return _known(link, index, ips, NUD_ANSWERED | NUD_FIXED)


def forget(link: netlink.Netlink, index: int, ips: Sequence[bytes]) -> None:
    """Delete the neighbour entries that ``ask`` created, if they still exist."""
    fixed = _known(link, index, ips, NUD_FIXED)
    link.transact([_message(rows.RTM_DELNEIGH, 0, index, ip, 0) for ip in ips if ip not in fixed])


def _known(link: netlink.Netlink, index: int, ips: Sequence[bytes], states: int) -> dict[bytes, bytes]:
    """Return the MACs of those addresses whose neighbour entry is in one of ``states``.

    Each address is looked up individually, because a dump may have 100,000 entries.
    """
    found: dict[bytes, bytes] = {}
    asked = [_message(rows.RTM_GETNEIGH, 0, index, ip, 0) for ip in ips]
    for ip, answer in zip(ips, link.get(asked), strict=True):
        if isinstance(answer, KernelError):
            if answer.errno != errno.ENOENT:
                raise KernelError("reading neighbours", errno=answer.errno, words=answer.words)
            continue
        for row in rows.parse(answer, {index}):
            if row.state & states and any(row.mac):
                found[ip] = row.mac
    return found
