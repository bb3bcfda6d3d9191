"""Watches for other programs' changes that accelerated packets would skip. Functions raise KernelError."""

import socket
from collections.abc import Iterator

import trio

from meshd.core.plan import inventory
from meshd.features.acceleration import filters
from meshd.features.acceleration.ipsec import NETLINK_XFRM, XFRMNLGRP_EXPIRE, XFRMNLGRP_POLICY
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import nftelements, nftsocket
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.watch import NFNLGRP_NFTABLES, RTNLGRP_IPV4_RULE, RTNLGRP_TC

_BUFFER_BYTES = 1 << 20
_DATAGRAM_BYTES = 1 << 16
_DATAGRAMS_MAX = 100  # read before yielding to the event loop
_SHARED_BLOCK = -1  # TCM_IFINDEX_MAGIC_BLOCK: the filter is in a block that several devices may use
_TABLE_NAME = 1  # the attribute that names the table, in all nftables events
# The proof does not depend on the elements of named sets.
_IRRELEVANT = (nftelements.NFT_MSG_NEWSETELEM, nftelements.NFT_MSG_DELSETELEM, nftsocket.NFT_MSG_NEWGEN)


def subscribe_ipsec_policies() -> socket.socket:
    """Return a socket that becomes readable when an IPsec policy changes."""
    with failures.as_kernel_error("watching the IPsec policies, which needs xfrm_user"):
        return _subscribe(NETLINK_XFRM, XFRMNLGRP_POLICY, XFRMNLGRP_EXPIRE)


def subscribe_routing_rules() -> socket.socket:
    """Return a socket that becomes readable when an IPv4 routing rule changes."""
    with failures.as_kernel_error("watching the routing rules"):
        return _subscribe(socket.NETLINK_ROUTE, RTNLGRP_IPV4_RULE)


def subscribe_traffic_control() -> socket.socket:
    """Return a socket for ``wait_for_foreign_tc``."""
    with failures.as_kernel_error("watching the tc filters"):
        return _subscribe(socket.NETLINK_ROUTE, RTNLGRP_TC)


def subscribe_nftables() -> socket.socket:
    """Return a socket for ``wait_for_foreign_rules``."""
    with failures.as_kernel_error("watching nftables"):
        return _subscribe(netlink.NETLINK_NETFILTER, NFNLGRP_NFTABLES)


async def receive(events: socket.socket) -> list[bytes] | None:
    """Wait for events, and return their datagrams. Return None if the kernel has dropped some."""
    await trio.lowlevel.wait_readable(events)
    datagrams: list[bytes] = []
    try:
        while len(datagrams) < _DATAGRAMS_MAX:
            datagrams.append(events.recv(_DATAGRAM_BYTES))
    except BlockingIOError:
        pass
    except OSError:
        return None
    return datagrams


async def wait_for_foreign_rules(events: socket.socket) -> None:
    """Wait until a table that is not meshd's may have changed."""
    while (datagrams := await receive(events)) is not None:
        for kind, body in _messages(datagrams):
            if kind & 0xFF not in _IRRELEVANT:
                table = frames.parse_attributes(body, nftelements.NFGENMSG.size).get(_TABLE_NAME)
                if not inventory.is_meshd_table(frames.parse_string(table)):
                    return


async def wait_for_foreign_tc(events: socket.socket) -> set[int] | None:
    """Return the ifindexes of the next devices that get another program's filter or qdisc, if known."""
    while (datagrams := await receive(events)) is not None:
        if devices := {filters.device_with_foreign_addition(*each) for each in _messages(datagrams)} - {0}:
            return None if _SHARED_BLOCK in devices else devices
    return None


def _messages(datagrams: list[bytes]) -> Iterator[tuple[int, bytes]]:
    for datagram in datagrams:
        for kind, _, start, end in frames.split_messages(datagram):
            yield kind, datagram[start + frames.HEADER_BYTES : end]


def _subscribe(protocol: int, *groups: int) -> socket.socket:
    events = netlink.open_socket(protocol, _BUFFER_BYTES)
    try:
        events.setblocking(False)
        for group in groups:
            events.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, group)
    except OSError:
        events.close()
        raise
    return events
