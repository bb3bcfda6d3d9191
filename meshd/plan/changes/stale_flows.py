"""Decides which conntrack entries are outdated after nftables set elements have changed.

The kernel does not evaluate NAT rules again for a tracked connection. So packets from the same source port
would keep going to an endpoint that no longer exists. The outdated connections are:

* those of addresses that a local endpoint has released;
* those to a published port that now has another destination;
* UDP flows to a port that is no longer published, which never end while the client keeps sending;
* outgoing ones that started while meshd's tables were missing, and so are not masqueraded.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from meshd.plan.elements import PROTOCOLS, Element, key_fields, value_fields, virtual

NAMED, EVERYWHERE = ("publish4", "publish6"), ("everywhere4", "everywhere6")
PORT_ADDRESSES = ("targets4", "targets6")
ROUTED = ("routed4", "routed6")
IPV4_BYTES = 4
LOOPBACK_V4 = 127


class ConntrackEntry(NamedTuple):
    """A conntrack entry. Addresses are packed."""

    protocol: int  # the IP protocol number
    src: bytes  # ``src``, ``dst`` and ``dport`` describe the client's packets before any NAT
    dst: bytes
    dport: int
    reply_src: bytes  # the source of replies; for a published port, the endpoint
    from_port: int
    reply_dst: bytes = b""  # the destination of replies; for a masqueraded connection, this host


class TcpConnection(NamedTuple):
    """The conntrack entry of a TCP connection."""

    tracked: ConntrackEntry
    sport: int  # the client's port
    answered: bool  # whether the server has answered the SYN
    is_open: bool  # whether it was answered, and neither end has begun to close it
    name: bytes = b""  # identifies the entry in a request to delete it


class Published(NamedTuple):
    """A port that is published on this host."""

    address: bytes | None  # None for all host addresses of the family
    protocol: int
    dport: int  # the port on the host
    ip: bytes  # the endpoint's address
    port: int  # the port in the container


class FlowChanges(NamedTuple):
    """The changes that may have made conntrack entries outdated."""

    published: tuple[Published, ...] = ()  # newly published ports
    released_ips: frozenset[bytes] = frozenset()  # addresses that no local endpoint has any more
    unmasqueraded_ips: frozenset[bytes] = (
        frozenset()
    )  # addresses whose packets may have left without masquerading


def after_element_changes(
    puts: Mapping[Element, bytes], gone: Iterable[Element], have: Container[Element] = ()
) -> FlowChanges:
    """Return the changes that matter to conntrack when nftables set elements are added and deleted.

    ``puts`` holds the added elements, ``gone`` the deleted ones, and ``have`` all current ones. A virtual
    address (``--opt vip=``) never counts as released, because another endpoint may be using it.
    """
    given_up = _addresses(gone)
    if given_up:
        given_up -= {ip for ip in given_up if virtual(ip) in have} | _addresses(puts)
    return FlowChanges(tuple(_published(puts)), frozenset(given_up))


def unpublished_udp_ports(deleted: Mapping[Element, bytes]) -> set[tuple[int, bytes, int]]:
    """Return the UDP ports that deleting these elements unpublishes while their endpoint keeps its address.

    Each is (the host's port, the endpoint's address, the container's port).
    """
    given_up = _addresses(deleted)
    udp = (one for one in _published(deleted) if one.protocol == PROTOCOLS["udp"])
    return {(one.dport, one.ip, one.port) for one in udp if one.ip not in given_up}


def is_forwarded(ports: Container[tuple[int, bytes, int]], tracked: ConntrackEntry) -> bool:
    """Return whether DNAT sends a connection to one of the ``ports`` from ``unpublished_udp_ports``."""
    return tracked.dst != tracked.reply_src and (tracked.dport, tracked.reply_src, tracked.from_port) in ports


def _published(elements: Mapping[Element, bytes]) -> Iterator[Published]:
    for of, value in elements.items():
        if of.set in EVERYWHERE or of.set in NAMED:
            yield Published(
                None if of.set in EVERYWHERE else key_fields(of)[0], *_ports(of), *_dnat_target(of, value)
            )


def after_table_recreation(whole: Mapping[Element, bytes]) -> FlowChanges:
    """Return the changes that matter to conntrack after meshd's nftables tables were recreated.

    While the tables were missing, connections may have bypassed NAT.
    """
    routed = {key_fields(of)[0] for of in whole if of.set in ROUTED}
    return after_element_changes(whole, ())._replace(unmasqueraded_ips=frozenset(_addresses(whole) - routed))


def _addresses(elements: Iterable[Element]) -> set[bytes]:
    return {key_fields(of)[-1] for of in elements if of.set in PORT_ADDRESSES}


def _ports(of: Element) -> tuple[int, int]:
    protocol, port = key_fields(of)[-2:]
    return protocol[0], int.from_bytes(port, "big")


def _dnat_target(of: Element, value: bytes) -> tuple[bytes, int]:
    ip, port = value_fields(of, value)
    return ip, int.from_bytes(port, "big")


def is_stale(tracked: ConntrackEntry, changed: FlowChanges, local: Set[bytes]) -> bool:
    """Return whether a conntrack entry must be deleted. ``local`` holds this host's addresses."""
    if tracked.src in changed.released_ips or tracked.reply_src in changed.released_ips:
        return True
    if tracked.src in changed.unmasqueraded_ips and tracked.reply_dst == tracked.src:
        return not _is_local(tracked.dst, local) and tracked.dst not in changed.unmasqueraded_ips
    return any(
        (tracked.protocol, tracked.dport) == (one.protocol, one.dport)
        and len(tracked.dst) == len(one.ip)
        and (_is_local(tracked.dst, local) if one.address is None else tracked.dst == one.address)
        and (tracked.reply_src, tracked.from_port) != (one.ip, one.port)
        for one in changed.published
    )


def _is_local(ip: bytes, local: Set[bytes]) -> bool:
    return ip in local or (len(ip) == IPV4_BYTES and ip[0] == LOOPBACK_V4)
