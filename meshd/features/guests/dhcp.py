"""Parses guests' DHCP requests and builds the replies (RFC 2131 and 2132). No I/O.

The tap identifies the guest, and its endpoint has the address, so there are no leases to remember. A lease
never expires, so only a booting guest needs the daemon.
"""

import struct
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import NamedTuple

CLIENT_PORT = 68
DISCOVER, OFFER, REQUEST, ACK, NAK, INFORM = 1, 2, 3, 5, 6, 8

# Operation, hardware type and length, transaction id, flags, the client's present and new address, its MAC,
# and the magic cookie.
_HEADER = struct.Struct("!3sx4s2x2s4s4s8x6s202x4s")
_FROM_CLIENT, _FROM_SERVER, _COOKIE = b"\1\1\6", b"\2\1\6", b"\x63\x82\x53\x63"
_PAD, _NETMASK, _ROUTER, _RESOLVERS, _DOMAIN, _MTU, _REQUESTED, _LEASE = 0, 1, 3, 6, 15, 26, 50, 51
_TYPE, _SERVER, _CLIENT_ID, _ROUTES, _END = 53, 54, 61, 121, 255
_FOREVER = b"\xff" * 4
_NO_ADDRESS = bytes(4)
_UDP_BYTES = 8
_REPLY_MIN_BYTES = 300  # as in BOOTP, because some clients drop shorter replies
_ROUTES_MAX = 26  # what one option holds beside the routes through the gateway


class Request(NamedTuple):
    """The parts of a client's message that the reply depends on."""

    type: int
    transaction: bytes
    flags: bytes
    mac: bytes
    address: bytes  # the address that the client has or asks for, or zeros
    client_id: bytes  # the reply must repeat it (RFC 6842)


class Lease(NamedTuple):
    """A guest's configuration."""

    address: IPv4Interface
    server: IPv4Address
    gateway: IPv4Address | None
    on_link: Sequence[IPv4Network]  # further prefixes that the guest reaches without the gateway
    resolvers: Sequence[IPv4Address]  # meshd's name server first
    domain: str
    mtu: int


def parse(packet: bytes) -> Request | None:
    """Parse an IPv4 packet with a UDP datagram. Return None unless that is a well-formed client's message."""
    message = packet[(packet[0] & 15) * 4 + _UDP_BYTES :] if packet else b""
    if len(message) < _HEADER.size:
        return None
    operation, transaction, flags, present, _, mac, cookie = _HEADER.unpack_from(message)
    options = dict(_parse_options(message[_HEADER.size :]))
    kind = options.get(_TYPE, b"")
    address = options.get(_REQUESTED, present)
    if (operation, cookie, len(kind), len(address)) != (_FROM_CLIENT, _COOKIE, 1, 4):
        return None
    return Request(kind[0], transaction, flags, mac, address, options.get(_CLIENT_ID, b""))


def _parse_options(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the options up to the end mark, or to one that is cut off."""
    at = 0
    while at + 1 < len(data) and data[at] != _END:
        if data[at] == _PAD:
            at += 1
            continue
        end = at + 2 + data[at + 1]
        if end <= len(data):
            yield data[at], data[at + 2 : end]
        at = end


def reply(request: Request, lease: Lease) -> bytes | None:
    """Return the UDP payload that answers a request, or None if it needs no answer."""
    own = lease.address.ip.packed
    requested = ACK if request.address == own else NAK
    kind = {DISCOVER: OFFER, REQUEST: requested, INFORM: ACK}.get(request.type)
    if kind is None:
        return None
    is_leased = kind != NAK and request.type != INFORM
    options = {_TYPE: bytes([kind]), _SERVER: lease.server.packed, _CLIENT_ID: request.client_id}
    if is_leased:
        options[_LEASE] = _FOREVER
    if kind != NAK:
        options |= _configuration(lease)
    assigned = own if is_leased else _NO_ADDRESS
    present = request.address if request.type == INFORM else _NO_ADDRESS  # dhcpcd checks it
    head = _HEADER.pack(
        _FROM_SERVER, request.transaction, request.flags, present, assigned, request.mac, _COOKIE
    )
    tail = b"".join(bytes([code, len(value)]) + value for code, value in options.items() if value)
    return (head + tail + bytes([_END])).ljust(_REPLY_MIN_BYTES, b"\0")


def _configuration(lease: Lease) -> dict[int, bytes]:
    gateway = lease.gateway.packed if lease.gateway else b""
    routes = b"".join(_route(prefix, _NO_ADDRESS) for prefix in lease.on_link[:_ROUTES_MAX])
    if gateway:
        # The name server needs a route of its own, because the guest may use another interface's default
        # route. A client that gets routes ignores the router option (RFC 3442).
        routes += _route(IPv4Network(lease.resolvers[0]), gateway) + _route(IPv4Network("0.0.0.0/0"), gateway)
    return {
        _NETMASK: lease.address.netmask.packed,
        _ROUTER: gateway,
        _ROUTES: routes,
        _RESOLVERS: b"".join(each.packed for each in lease.resolvers),
        _DOMAIN: lease.domain.encode(),
        _MTU: lease.mtu.to_bytes(2, "big"),
    }


def _route(prefix: IPv4Network, gateway: bytes) -> bytes:
    significant = prefix.network_address.packed[: (prefix.prefixlen + 7) // 8]
    return bytes([prefix.prefixlen]) + significant + gateway
