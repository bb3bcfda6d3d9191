"""Decides which conntrack entries are outdated after nftables set elements have changed.

The kernel does not evaluate NAT rules again for a tracked connection. So packets from the same source port
would keep going to an endpoint that no longer exists. The outdated connections are:

* those of addresses that a local endpoint has released;
* UDP flows and unanswered connection attempts to a published port that now has another destination;
* UDP flows to a port that is no longer published, which never end while the client keeps sending;
* outgoing ones that started while meshd's tables were missing, and so are not masqueraded.

A translated connection does not survive the deletion of its entry, so an entry stays unless it is certainly
wrong. Flushing nftables leaves all entries valid.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Set
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.elements import (
    PROTOCOLS,
    SetElementKey,
    device_name_in_key,
    unpack_key_fields,
    unpack_value_fields,
    virtual_ip_element,
)

NAMED, EVERYWHERE = ("publish4", "publish6"), ("everywhere4", "everywhere6")
PORT_ADDRESSES = ("targets4", "targets6")
BRIDGES = "bridges"
ROUTED = ("routed4", "routed6")
IPV4_BYTES = 4
LOOPBACK_V4 = 127
LOOPBACK_V6 = (1).to_bytes(16)
_NAME_SERVERS = {ip_address(each).packed for each in names.NAME_SERVERS}

Subnet = tuple[bytes, int]
"""Any packed address of a subnet, and the length of its prefix."""


class ConntrackEntry(NamedTuple):
    """A conntrack entry. Addresses are packed."""

    protocol: int  # the IP protocol number
    src: bytes  # ``src``, ``dst`` and ``dport`` describe the client's packets before any NAT
    dst: bytes
    dport: int
    reply_src: bytes  # the source of replies; for a published port, the endpoint
    from_port: int
    reply_dst: bytes = b""  # the destination of replies; for a masqueraded connection, this host
    replied: bool = False  # whether conntrack has seen a reply

    @property
    def is_dnat_applied(self) -> bool:
        """Whether DNAT has changed the destination address."""
        return self.dst != self.reply_src

    @property
    def survives_nat_change(self) -> bool:
        """Whether the flow can continue with other NAT: it is connectionless, or has had no reply."""
        return not self.replied or self.protocol not in (PROTOCOLS["tcp"], PROTOCOLS["sctp"])


class TcpConnection(NamedTuple):
    """The conntrack entry of a TCP connection."""

    tracked: ConntrackEntry
    sport: int  # the client's port
    answered: bool  # whether the server has answered the SYN, and neither end has reset the connection
    is_open: bool  # whether it was answered, and the server has not finished sending
    name: bytes = b""  # identifies the entry in a request to delete it


class PublishedPort(NamedTuple):
    """A port that is published on this host."""

    address: bytes | None  # None for all host addresses of the family
    protocol: int
    dport: int  # the port on the host
    ip: bytes  # the endpoint's address
    port: int  # the port in the container


class FlowInvalidatingChanges(NamedTuple):
    """The changes that may have made conntrack entries outdated."""

    published: tuple[PublishedPort, ...] = ()  # newly published ports
    released_ips: frozenset[bytes] = frozenset()  # addresses that no local endpoint has any more
    # The addresses whose packets may have left without masquerading, because the tables were missing.
    unmasqueraded_ips: frozenset[bytes] = frozenset()
    subnets: tuple[Subnet, ...] = ()  # those of meshd's bridges; given only if the tables were missing


def flow_changes_for_elements(
    puts: Mapping[SetElementKey, bytes], gone: Collection[SetElementKey], have: Container[SetElementKey] = ()
) -> FlowInvalidatingChanges:
    """Return the changes that matter to conntrack when nftables set elements are added and deleted.

    ``puts`` holds the added elements, ``gone`` the deleted ones, and ``have`` all current ones. A virtual
    address (``--opt vip=``) never counts as released, because another endpoint may be using it. Nor does
    a guest's, because it may be migrating (endpoints/staleflows.py).
    """
    guests = {device_name_in_key(of) for of in gone if of.set == "guests"}
    given_up = _endpoint_addresses(of for of in gone if not (guests and device_name_in_key(of) in guests))
    if given_up:
        given_up -= {ip for ip in given_up if virtual_ip_element(ip) in have} | _endpoint_addresses(puts)
    return FlowInvalidatingChanges(tuple(_published_ports(puts)), frozenset(given_up))


def unpublished_udp_ports(deleted: Mapping[SetElementKey, bytes]) -> set[tuple[int, bytes, int]]:
    """Return the UDP ports that deleting these elements unpublishes while their endpoint keeps its address.

    Each is (the host's port, the endpoint's address, the container's port).
    """
    given_up = _endpoint_addresses(deleted)
    udp = (one for one in _published_ports(deleted) if one.protocol == PROTOCOLS["udp"])
    return {(one.dport, one.ip, one.port) for one in udp if one.ip not in given_up}


def is_dnat_to_ports(ports: Container[tuple[int, bytes, int]], tracked: ConntrackEntry) -> bool:
    """Return whether DNAT sends a connection to one of the ``ports`` from ``unpublished_udp_ports``."""
    return tracked.is_dnat_applied and (tracked.dport, tracked.reply_src, tracked.from_port) in ports


def _published_ports(elements: Mapping[SetElementKey, bytes]) -> Iterator[PublishedPort]:
    for of, value in elements.items():
        if of.set in EVERYWHERE or of.set in NAMED:
            *named, protocol, dport = unpack_key_fields(of)
            ip, port = unpack_value_fields(of, value)
            address = named[0] if named else None
            yield PublishedPort(address, protocol[0], int.from_bytes(dport), ip, int.from_bytes(port))


def gateway_device_names(whole: Iterable[SetElementKey]) -> list[str]:
    """Return the names of the devices through which this host routes into meshd's networks."""
    return [of.key.rstrip(b"\0").decode() for of in whole if of.set == BRIDGES]


def flow_changes_after_recreation(
    whole: Mapping[SetElementKey, bytes], subnets: Iterable[Subnet]
) -> FlowInvalidatingChanges:
    """Return the changes that matter to conntrack after meshd's nftables tables were recreated.

    While the tables were missing, connections may have bypassed NAT. ``subnets`` are those of
    ``gateway_device_names``.
    """
    routed = {unpack_key_fields(of)[0] for of in whole if of.set in ROUTED}
    unmasqueraded = frozenset(_endpoint_addresses(whole) - routed)
    return FlowInvalidatingChanges(
        tuple(_published_ports(whole)), unmasqueraded_ips=unmasqueraded, subnets=tuple(subnets)
    )


def _endpoint_addresses(elements: Iterable[SetElementKey]) -> set[bytes]:
    return {unpack_key_fields(of)[-1] for of in elements if of.set in PORT_ADDRESSES}


def is_stale(tracked: ConntrackEntry, changed: FlowInvalidatingChanges, local: Set[bytes]) -> bool:
    """Return whether a conntrack entry must be deleted. ``local`` holds this host's addresses."""
    if tracked.src in changed.released_ips or tracked.reply_src in changed.released_ips:
        return True
    return tracked.survives_nat_change and (
        _lacks_masquerading(tracked, changed, local) or _misses_published_port(tracked, changed, local)
    )


def _lacks_masquerading(tracked: ConntrackEntry, changed: FlowInvalidatingChanges, local: Set[bytes]) -> bool:
    """Return whether a container's flow leaves meshd's networks with the container's own address."""
    if tracked.src not in changed.unmasqueraded_ips or tracked.reply_dst != tracked.src:
        return False
    if tracked.is_dnat_applied and tracked.replied:  # another program's DNAT, which works as it is
        return False
    stays = is_local_address(tracked.reply_src, local) or _is_in_subnets(tracked.reply_src, changed.subnets)
    return not stays and _is_in_subnets(tracked.src, changed.subnets)


def _misses_published_port(
    tracked: ConntrackEntry, changed: FlowInvalidatingChanges, local: Set[bytes]
) -> bool:
    """Return whether a flow to a published port does not lead to the port's endpoint."""
    targets = [
        (one.ip, one.port)
        for one in changed.published
        if (tracked.protocol, tracked.dport) == (one.protocol, one.dport)
        and len(tracked.dst) == len(one.ip)
        and (is_local_address(tracked.dst, local) if one.address is None else tracked.dst == one.address)
    ]
    if not targets or (tracked.reply_src, tracked.from_port) in targets or bypasses_published_ports(tracked):
        return False
    if changed.subnets and tracked.is_dnat_applied:  # no port is new, so another program's DNAT stays
        return _is_in_subnets(tracked.reply_src, changed.subnets)
    return True


def bypasses_published_ports(tracked: ConntrackEntry) -> bool:
    """Return whether no published port applies to a flow, because it goes to ::1 or to the name server."""
    return tracked.dst == LOOPBACK_V6 or (
        tracked.reply_src in _NAME_SERVERS and tracked.from_port == names.NAME_PORT
    )


def is_local_address(ip: bytes, local: Set[bytes]) -> bool:
    """Return whether an address is in ``local`` or in 127.0.0.0/8."""
    return ip in local or is_loopback(ip)


def is_loopback(ip: bytes) -> bool:
    """Return whether an address is in 127.0.0.0/8."""
    return len(ip) == IPV4_BYTES and ip[0] == LOOPBACK_V4


def _is_in_subnets(ip: bytes, subnets: Iterable[Subnet]) -> bool:
    return any(
        len(ip) == len(other) and (int.from_bytes(ip) ^ int.from_bytes(other)) >> (8 * len(ip) - prefix) == 0
        for other, prefix in subnets
    )
