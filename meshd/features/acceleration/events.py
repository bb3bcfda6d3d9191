"""Waits for changes to the host's IPsec policies and routing rules, which decide who may encapsulate."""

import socket
from contextlib import suppress

import trio

from meshd.features.acceleration.ipsec import NETLINK_XFRM, XFRMNLGRP_EXPIRE, XFRMNLGRP_POLICY
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.netlink.watch import RTNLGRP_IPV4_RULE

_BUFFER_BYTES = 1 << 16


def subscribe_ipsec_policies() -> socket.socket:
    """Return a socket that becomes readable when an IPsec policy changes. Raises KernelError."""
    with failures.as_kernel_error("watching the IPsec policies, which needs xfrm_user"):
        return _subscribe(NETLINK_XFRM, XFRMNLGRP_POLICY, XFRMNLGRP_EXPIRE)


def subscribe_routing_rules() -> socket.socket:
    """Return a socket that becomes readable when an IPv4 routing rule changes. Raises KernelError."""
    with failures.as_kernel_error("watching the routing rules"):
        return _subscribe(socket.NETLINK_ROUTE, RTNLGRP_IPV4_RULE)


async def wait_and_drain_events(*sockets: socket.socket) -> list[socket.socket]:
    """Wait for events, discard them, and return the sockets that had some."""
    changed = []

    async def drain(events: socket.socket) -> None:
        await trio.lowlevel.wait_readable(events)
        with suppress(OSError):  # no more events, or an overrun, which is a change too
            for _ in range(1000):
                events.recv(_BUFFER_BYTES)
        changed.append(events)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for each in sockets:
            nursery.start_soon(drain, each)
    return changed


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
