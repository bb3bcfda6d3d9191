"""Packs and reads policy routing rules. Layout: linux/fib_rules.h, whose header is like struct rtmsg."""

from collections.abc import Iterator

from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink.hostroutes import RTMSG, pack_rtmsg

RTM_NEWRULE, RTM_DELRULE, RTM_GETRULE = 32, 33, 34
FRA_DST, FRA_SRC, FRA_IIFNAME, FRA_PRIORITY, FRA_SUPPRESS_PREFIXLEN, FRA_TABLE = 1, 2, 3, 6, 14, 15
FRA_PROTOCOL, FRA_IP_PROTO, FRA_SPORT_RANGE, FRA_DPORT_RANGE = 21, 22, 23, 24
FIB_RULE_INVERT, FIB_RULE_FIND_SADDR = 0x2, 0x10000
FR_ACT_TO_TBL = 1


def request(kind: int, family: int, priority: int, table: int, match: bytes, **fields: int) -> bytes:
    """Pack a request that adds (RTM_NEWRULE) or deletes (RTM_DELRULE) a routing rule that looks up ``table``.

    ``match`` holds the rule's other attributes, and ``fields`` the arguments of hostroutes.pack_rtmsg.
    """
    body = pack_rtmsg(family, kind=FR_ACT_TO_TBL, **fields)
    body += frames.pack_u32(FRA_PRIORITY, priority) + frames.pack_u32(FRA_TABLE, table) + match
    return frames.pack_request(
        kind, frames.ACK | (frames.CREATE | frames.EXCL if kind == RTM_NEWRULE else 0), body
    )


def parse_event(chunk: bytes, start: int, end: int) -> tuple[int, int]:
    """Return the address family and the priority of the rule in an event."""
    at = start + frames.HEADER_BYTES
    return chunk[at], frames.parse_uint(
        frames.parse_attributes(chunk, at + RTMSG.size, end).get(FRA_PRIORITY)
    )


def read(link: netlink.Netlink, family: int = 0) -> Iterator[frames.Parsed]:
    """Read the routing rules of one address family, or of all families. Raises KernelError."""
    return frames.parse(
        link.dump(frames.pack_request(RTM_GETRULE, 0, pack_rtmsg(family))), RTM_NEWRULE, RTMSG
    )
