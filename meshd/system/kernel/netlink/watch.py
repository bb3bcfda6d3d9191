"""An asynchronous stream of the kernel's change events in our namespace. Each says if meshd caused it.

The stream omits:

* FDB entries, neighbour entries and routes, unless they are on one of our devices (judging by its name) or on
  a port of one of our bridges,
* routes without our protocol number, unless a process deletes one with the kernel's,
* IPv4 routing rules that come after ours,
* neighbours that the kernel learns, and the FDB entry for a device's own MAC,
* changes to other programs' NAT tables and sets,
* changes to device properties that meshd does not manage, except the carrier of an endpoint's veth.
"""

import collections
import contextlib
import errno
import functools
import select
import socket
from collections.abc import Iterable
from typing import Literal, Self

import msgspec
import trio

from meshd.core.plan import names
from meshd.core.plan.changes.rowevents import FdbNeighEvent, RowKey
from meshd.core.plan.objects import FdbTarget, Link, NeighKey
from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL, RULE_PRIORITY
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.firewall import nftelements, nftsocket, tcfilters
from meshd.system.kernel.netlink import eventfilter, frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.rtnetlink import addresses, hostroutes, neighbours, rules

NETLINK_RCVBUF_BYTES = 64 * 1024 * 1024  # the event socket's receive buffer; holds 100,000 events
# While meshd is changing the kernel, wait this long before each read, so that the resulting events are read
# in batches. The wait outlasts an attach, whose ten link events take 2 ms to parse.
EVENT_GATHER_S = 0.02
EVENTS_PER_READ = 256  # events read before yielding to the event loop; each takes 6 us

What = Literal[
    "link", "carrier", "fdb", "neighbour", "address", "route", "sysctl", "firewall", "other firewall"
]

RTNLGRP_LINK, RTNLGRP_NEIGH, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR = 1, 3, 5, 9
RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV6_RULE = 7, 8, 11, 19
RTNLGRP_TC, RTNLGRP_IPV4_NETCONF, NFNLGRP_NFTABLES = 4, 24, 7
RTM_NEWNETCONF, NETCONFA_IFINDEX, NETCONFA_RP_FILTER = 80, 1, 3
_GROUPS = (
    RTNLGRP_LINK, RTNLGRP_NEIGH, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_RULE, RTNLGRP_TC, RTNLGRP_IPV4_NETCONF,
)  # fmt: skip
# The number of the attribute that names the table, which is the same in all nftables events:
# NFTA_{TABLE_NAME,CHAIN_TABLE,RULE_TABLE,SET_TABLE,SET_ELEM_LIST_TABLE,OBJ_TABLE}.
_TABLE_NAME = 1
_RULE_CHANGES = (3, 5, 6, 8)  # NFT_MSG_NEWCHAIN, NFT_MSG_DELCHAIN, NFT_MSG_NEWRULE, NFT_MSG_DELRULE
_LOOSE = 2  # the value of rp_filter that meshd sets
_RECEIVE_BYTES = 1 << 16


class KernelEvent(msgspec.Struct, frozen=True):
    """A change to one kernel object."""

    what: What
    # The ifindex and name of the affected device, if any. If an FDB entry is on another program's port of one
    # of our bridges, the affected device is the bridge.
    index: int = 0
    name: str = ""
    gone: bool = False  # the object was deleted
    mine: bool = False  # this daemon made the change
    row: RowKey | None = None  # for an FDB or neighbour event, the entry's key
    entry: FdbNeighEvent | None = None  # for an FDB or neighbour event, the entry's new value
    of_tap: bool = False  # the event is about a tap or veth itself, or about its link-local address


class EventBufferOverrun(msgspec.Struct, frozen=True):
    """The kernel dropped events because its buffer was full: anything may have changed."""


class KernelEventStream:
    """A subscription to kernel events. Open it with ``with``, and read it with ``async for``.

    The subscription starts on construction, in the namespace that is current then. Events for meshd's own
    changes are omitted unless ``own`` is true. ``port_id`` is the netlink port id of our request socket, by
    which a socket filter drops some of those events early. ``table`` is the name of our nftables tables.
    Raises KernelError.
    """

    def __init__(
        self,
        own_events: OwnEvents,
        *,
        own: bool = False,
        receive_bytes: int = NETLINK_RCVBUF_BYTES,
        port_id: int | None = None,
        table: str = names.MARK,
    ) -> None:
        self._table = table
        self._own_events = own_events
        self._own = own
        self._queue: collections.deque[KernelEvent | EventBufferOverrun] = collections.deque()
        self._sockets: list[socket.socket] = []
        self._buffer = bytearray(_RECEIVE_BYTES)
        self._has_backlog = False  # whether the last read left events in the sockets
        self._events_lost = False  # whether events were lost, so that the list of devices may be stale
        self._epoll = select.epoll()
        try:
            self._subscribe_to_groups(netlink.NETLINK_ROUTE, _GROUPS, receive_bytes, None if own else port_id)
            try:
                self._subscribe_to_groups(netlink.NETLINK_NETFILTER, (NFNLGRP_NFTABLES,), receive_bytes, None)
            except OSError as error:
                if error.errno != errno.EPROTONOSUPPORT:
                    raise
            self._set_devices(_read_devices(netlink.Netlink()))
        except OSError as error:
            self.close()
            raise failures.with_context("watching the kernel", error) from None
        except KernelError:
            self.close()
            raise
        own_events.has_listener = True

    def _subscribe_to_groups(
        self, protocol: int, groups: tuple[int, ...], receive_bytes: int, port_id: int | None
    ) -> None:
        sock = netlink.open_socket(protocol, receive_bytes)
        self._sockets.append(sock)
        sock.setblocking(False)
        if port_id is not None:
            eventfilter.attach(sock, port_id)
            self._own_events.fill = functools.partial(eventfilter.attach, sock, port_id)
        for group in groups:
            sock.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, group)
        self._epoll.register(sock, select.EPOLLIN)

    def _set_devices(self, devices: Iterable[linkdump.LinkInfo]) -> None:
        self._devices = {seen.ifindex: seen for seen in devices}
        self._ours = {
            index for index, seen in self._devices.items() if names.looks_like_meshd_device(seen.name)
        }

    async def _reload_devices(self) -> None:
        """Reload the list of devices after events were lost.

        Reading 1,000 devices takes 50 ms, so a helper thread does the reading. The socket is opened on the
        calling thread, because a helper thread may be in another network namespace.
        """
        with contextlib.suppress(OSError, KernelError):  # retried when the next events arrive
            self._set_devices(await trio.to_thread.run_sync(_read_devices, netlink.Netlink()))
            self._events_lost = False

    def close(self) -> None:
        """Close the sockets."""
        self._own_events.has_listener = False
        self._own_events.fill = None
        self._epoll.close()
        for sock in self._sockets:
            sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KernelEvent | EventBufferOverrun:
        while not self._queue:
            if self._events_lost and not self._has_backlog:
                await self._reload_devices()
            await trio.lowlevel.wait_readable(self._epoll.fileno())
            if not self._has_backlog and self._own_events.expected():
                await trio.sleep(EVENT_GATHER_S)
            self._read()
        return self._queue.popleft()

    def _read(self) -> None:
        """Queue the pending events, reading about EVENTS_PER_READ of them from each socket."""
        self._has_backlog = False
        for sock, parse in zip(
            self._sockets, (self._parse_rtnetlink_event, self._nftables_event), strict=False
        ):
            left = EVENTS_PER_READ
            while left > 0:
                left -= 1
                try:
                    size = sock.recv_into(self._buffer)
                except BlockingIOError:
                    break
                except OSError as error:
                    if error.errno != errno.ENOBUFS:
                        raise
                    self._own_events.forget()
                    self._events_lost = True
                    self._queue.append(EventBufferOverrun())
                    continue
                if parse == self._nftables_event and not self._own and self._is_from_us(self._buffer):
                    # Skip the events of our own nftables transaction without parsing them. The kernel sends
                    # an event for each set element, and a container may publish thousands of ports.
                    continue
                chunk = bytes(memoryview(self._buffer)[:size])
                messages = [*frames.split_messages(chunk)]
                left -= len(messages) - 1  # nftables puts dozens of events into one datagram
                for kind, _, start, end in messages:
                    event = parse(kind, chunk, start, end)
                    if event is not None and (self._own or not event.mine):
                        self._queue.append(event)
            else:
                self._has_backlog = True

    def _is_from_us(self, chunk: bytes | bytearray, start: int = 0) -> bool:
        return self._own_events.is_own_port_id(frames.HEADER.unpack_from(chunk, start)[4])

    def _parse_rtnetlink_event(self, kind: int, chunk: bytes, start: int, end: int) -> KernelEvent | None:
        if kind in (neighbours.RTM_NEWNEIGH, neighbours.RTM_DELNEIGH):
            return self._parse_fdb_or_neigh_event(chunk if end - start == len(chunk) else chunk[start:end])
        mine = self._is_from_us(chunk, start)
        if kind in (linkdump.RTM_NEWLINK, linkdump.RTM_DELLINK):
            return self._link_event(kind == linkdump.RTM_DELLINK, mine, chunk, start, end)
        if kind in (hostroutes.RTM_NEWROUTE, hostroutes.RTM_DELROUTE):
            return self._route_event(kind == hostroutes.RTM_DELROUTE, mine, chunk, start, end)
        if kind in (rules.RTM_NEWRULE, rules.RTM_DELRULE):
            family, priority = rules.parse_event(chunk, start, end)
            matters = priority <= RULE_PRIORITY or family == socket.AF_INET6  # that may bypass WireGuard
            return KernelEvent("route", gone=kind == rules.RTM_DELRULE, mine=mine) if matters else None
        if kind in (tcfilters.RTM_DELQDISC, tcfilters.RTM_DELTFILTER):
            index = tcfilters.deleted_filter_ifindex(kind, chunk[start + frames.HEADER_BYTES : end])
            return (
                KernelEvent("firewall", index, name, True, mine)
                if (name := self._device_name(index))
                else None
            )
        if kind in (addresses.RTM_NEWADDR, addresses.RTM_DELADDR):
            address = addresses.parse_one(chunk[start + frames.HEADER_BYTES : end])
            put = kind == addresses.RTM_NEWADDR
            note = ("addr", put, address.ifindex, address.ip, address.prefix)
            name = self._device_name(address.ifindex)
            mine = (
                self._own_events.consume_entry_event(note)
                or mine
                or (not put and self._own_events.is_deleting(name))
            )
            seen = self._devices.get(address.ifindex)
            of_tap = address.ip.startswith(b"\xfe\x80") and bool(seen and seen.kind in linkdump.TAP_KINDS)
            return KernelEvent("address", address.ifindex, name, not put, mine, of_tap=of_tap)
        return self._sysctl_event(chunk, start, end) if kind == RTM_NEWNETCONF else None

    def _sysctl_event(self, chunk: bytes, start: int, end: int) -> KernelEvent | None:
        """Report an rp_filter that is no longer loose. meshd's other sysctls cause no event."""
        attrs = frames.parse_attributes(chunk, start + frames.HEADER_BYTES + 4, end)
        index = frames.parse_uint(attrs.pop(NETCONFA_IFINDEX, None))
        is_set_by_us = index in self._ours and self._device_name(index).startswith((names.BRIDGE, names.SHIM))
        changed = attrs.keys() == {NETCONFA_RP_FILTER}  # the event for a new device lists all settings
        changed = changed and frames.parse_uint(attrs[NETCONFA_RP_FILTER]) != _LOOSE
        return KernelEvent("sysctl", index, self._device_name(index)) if is_set_by_us and changed else None

    def _route_event(self, gone: bool, mine: bool, chunk: bytes, start: int, end: int) -> KernelEvent | None:
        protocol, index = hostroutes.parse_event(chunk, start, end)
        if protocol == hostroutes.RTPROT_KERNEL:  # for a subnet, a narrow path or an encrypted network
            by_process = bool(frames.HEADER.unpack_from(chunk, start)[4])
            kind = hostroutes.RTMSG.unpack_from(chunk, start + frames.HEADER_BYTES)[7]
            matters = gone and by_process and (index in self._ours or kind == hostroutes.RTN_UNREACHABLE)
        else:
            matters = protocol == ROUTE_PROTOCOL and bool(index)
        name = self._device_name(index)
        mine = mine or (gone and self._own_events.is_deleting(name))
        return KernelEvent("route", index, name, gone, mine) if matters else None

    def _parse_fdb_or_neigh_event(self, message: bytes) -> KernelEvent | None:
        may_be_a_bridges = message[frames.HEADER_BYTES] == neighbours.AF_BRIDGE
        row = next(neighbours.parse(message, None if may_be_a_bridges else self._ours), None)
        if row is None or (row.ifindex not in self._ours and row.master not in self._ours):
            return None
        put = row.kind == neighbours.RTM_NEWNEIGH
        fdb = row.family == neighbours.AF_BRIDGE
        if fdb and not (row.master or row.dst or row.nhid):
            # Before Linux 6.13, a change to a VXLAN device's FDB causes a second event, without destination
            # or flags. Ignore that event, because it would look like another program's change.
            return None
        lasting = (
            row.state & (neighbours.NUD_NOARP | neighbours.NUD_PERMANENT)
            or row.flags & neighbours.NTF_EXT_LEARNED
        )
        # Our VXLAN devices have MAC learning off, so an FDB entry with a remote address must have been
        # written by a program.
        lasting = lasting or (fdb and row.dst is not None)
        port_id = frames.HEADER.unpack_from(message)[4]
        # Ignore entries that the kernel learned or added itself. There are two exceptions, both for neighbour
        # entries. A change that a process made (``port_id`` is set) is reported. So is a deletion, because
        # its event does not show whether the entry was ours.
        if self._is_kernel_added_entry(row) or not (lasting or (not fdb and (port_id or not put))):
            return None
        if fdb:
            where = "master" if row.master else "self"
            target = (row.nhid or row.dst) if put else None
            noted = self._own_events.consume_entry_event((where, put, row.ifindex, row.mac, target))
        else:
            noted = self._own_events.consume_entry_event(("neigh", put, row.ifindex, row.dst or b"", None))
        name = self._device_name(row.ifindex)
        mine = (
            noted
            or self._own_events.is_own_port_id(port_id)
            or (not put and self._own_events.is_deleting(name))
        )
        key = neighbours.fdb_key(row, name) if fdb else NeighKey(name, row.dst or b"")
        told = (
            FdbNeighEvent(self._fdb_target_or_mac(row), bridge=self._device_name(row.master))
            if put
            else FdbNeighEvent(gone=True)
        )
        index = row.ifindex if row.ifindex in self._ours else row.master
        return KernelEvent(
            "fdb" if fdb else "neighbour", index, self._device_name(index), not put, mine, key, told
        )

    def _is_kernel_added_entry(self, row: neighbours.NeighbourOrFdbEntry) -> bool:
        """Return whether the kernel added an entry itself, for a multicast MAC or a device's own MAC."""
        if row.mac[:1] and row.mac[0] & 1 and not row.dst:
            return True
        own = (
            row.master and row.state & neighbours.NUD_PERMANENT and not row.flags & neighbours.NTF_EXT_LEARNED
        )
        seen = self._devices.get(row.ifindex)
        return bool(own) and (seen is None or row.mac == seen.mac)

    def _fdb_target_or_mac(self, row: neighbours.NeighbourOrFdbEntry) -> FdbTarget | bytes | None:
        if row.family != neighbours.AF_BRIDGE:
            return neighbours.neigh_mac(row)
        return (
            neighbours.fdb_target(row, self._devices[row.ifindex].kind) if row.ifindex in self._ours else None
        )

    def _link_event(self, gone: bool, mine: bool, chunk: bytes, start: int, end: int) -> KernelEvent | None:
        """Update our cached copy of a device.

        Return an event only if a property that we manage has changed.
        """
        if chunk[start + frames.HEADER_BYTES] == neighbours.AF_BRIDGE:
            index, port = linkdump.parse_bridge_port_event(chunk, start, end)
            known = self._devices.get(index)
            if gone or known is None or known.port is None:
                return None  # joining or leaving a bridge causes a separate link event
            seen = known._replace(port=port)
        else:
            seen = linkdump.parse_body(chunk[start + frames.HEADER_BYTES : end])
        if not gone and seen == self._devices.get(seen.ifindex):
            return None  # nothing changed, as in half of the events that an attach causes
        before = self._devices.pop(seen.ifindex, None)
        self._ours.discard(seen.ifindex)
        if gone:
            self._own_events.device_deleted(seen.ifindex)
        else:
            self._devices[seen.ifindex] = seen
            if names.looks_like_meshd_device(seen.name):
                self._ours.add(seen.ifindex)
            toggled = before is not None and (before.flags ^ seen.flags) & linkdump.IFF_LOWER_UP
            is_port = seen.name.startswith(names.VETH) and seen.ifindex in self._ours
            may_be_tap = seen.kind in linkdump.TAP_KINDS and seen.ifindex not in self._ours
            if toggled and (is_port or may_be_tap):
                # This is a separate event, so that it also arrives if meshd itself has set the port up.
                self._queue.append(KernelEvent("carrier", seen.ifindex, seen.name))
            if before is not None and self._watched_link_fields(before) == self._watched_link_fields(seen):
                return None
        if before is not None and _has_foreign_rename(before.name, seen.name):
            return KernelEvent("link", seen.ifindex, before.name, gone=True)
        if seen.name.startswith(names.PEER) and names.looks_like_meshd_device(seen.name):
            return None  # a veth's container end, about to be moved; only the host end matters
        state = None if gone else self._link_of(seen)
        noted = self._own_events.consume_device_event(seen.name, state)
        return KernelEvent(
            "link", seen.ifindex, seen.name, gone, noted or mine, of_tap=seen.kind in linkdump.TAP_KINDS
        )

    def _watched_link_fields(self, seen: linkdump.LinkInfo) -> object:
        return seen.name, seen.up, seen.mtu, seen.mac, seen.master, self._link_of(seen)

    def _link_of(self, seen: linkdump.LinkInfo) -> Link | None:
        return linkdump.to_link(
            seen, self._device_name(seen.master) or None, self._device_name(seen.peer) or None
        )

    def _nftables_event(self, kind: int, chunk: bytes, start: int, end: int) -> KernelEvent | None:
        if kind >> 8 != nftelements.SUBSYSTEM or kind & 0xFF == nftsocket.NFT_MSG_NEWGEN:
            return None
        attrs = frames.parse_attributes(chunk, start + frames.HEADER_BYTES + 4, end)
        table = frames.parse_string(attrs.get(_TABLE_NAME))
        # The nftables table of a feature has our main table's name, followed by "_" and a suffix.
        if table.partition("_")[0] == self._table:
            return KernelEvent("firewall", mine=self._is_from_us(chunk, start))
        if kind & 0xFF in _RULE_CHANGES and table != "nat" and not names.is_our_table(table):
            return KernelEvent("other firewall", mine=self._is_from_us(chunk, start))
        return None

    def _device_name(self, index: int) -> str:
        seen = self._devices.get(index)
        return seen.name if seen else ""


def _read_devices(link: netlink.Netlink) -> list[linkdump.LinkInfo]:
    with contextlib.closing(link):
        return linkdump.read(link)


def _has_foreign_rename(before: str, now: str) -> bool:
    """Return whether one of our devices was renamed to a name that does not follow meshd's naming scheme.

    The container ends of veth pairs do not count, because they are renamed when they move into a container.
    """
    return (
        names.looks_like_meshd_device(before)
        and not before.startswith(names.PEER)
        and not names.looks_like_meshd_device(now)
    )
