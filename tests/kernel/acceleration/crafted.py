"""Builds frames with chosen checksum and segmentation states, sends them, and records what a device receives.

Layout: linux/virtio_net.h (virtio_net_hdr), by which a packet socket sets and reports those states."""

import contextlib
import mmap
import socket
import struct
from typing import NamedTuple

from tests.kernel import handmade
from tests.kernel.acceleration.overlay import open_socket

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
ETHERTYPES = {4: handmade.IP, 6: handmade.IP6}
IP_BYTES = {4: 20, 6: 40}
CHECKSUM_AT = {TCP: 16, UDP: 6}
ETH_BYTES, ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 14, 3, 263, 15, 23
FIN, SYN, RST, PSH, ACK = 0x01, 0x02, 0x04, 0x08, 0x10

_OFFLOAD = struct.Struct(
    "=BBHHHH"
)  # flags, kind of GSO, header length, segment size, checksum's start and offset
_NEEDS_CHECKSUM, _GSO_TCP = 1, {4: 1, 6: 4}


class Frame(NamedTuple):
    data: bytes
    offload: bytes = bytes(_OFFLOAD.size)

    def patched(self, at, replacement):
        return self._replace(data=patch(self.data, at, replacement))


def patch(data, at, replacement):
    return data[:at] + replacement + data[at + len(replacement) :]


def checksum(data):
    """Return the Internet checksum of some bytes, packed."""
    remainder = int.from_bytes(data + bytes(len(data) % 2), "big") % 0xFFFF
    return (0xFFFF - remainder).to_bytes(2, "big")


def with_ipv4(frame, at, replacement):
    """Change a frame's IPv4 header at an offset in that header, and keep its checksum right."""
    header = patch(patch(frame.data[ETH_BYTES : ETH_BYTES + 20], at, replacement), 10, bytes(2))
    return frame.patched(ETH_BYTES, patch(header, 10, checksum(header)))


def with_traffic_class(frame, value):
    if frame.data[ETH_BYTES] >> 4 == 4:
        return with_ipv4(frame, 1, bytes([value]))
    return frame.patched(ETH_BYTES, struct.pack(">H", 0x6000 | value << 4))


def with_options(frame):
    """Add IPv4 options or IPv6 destination options that only pad."""
    data = frame.data
    if data[ETH_BYTES] >> 4 == 6:
        head = patch(data[:54], 18, struct.pack(">HB", len(data) - 54 + 8, 60))
        return Frame(head + bytes([UDP, 0, 1, 4, 0, 0, 0, 0]) + data[54:])
    header = (
        struct.pack(">BBH", 0x46, 0, len(data) - ETH_BYTES + 4)
        + data[18:24]
        + bytes(2)
        + data[26:34]
        + b"\1" * 4
    )
    return Frame(data[:ETH_BYTES] + patch(header, 10, checksum(header)) + data[34:])


def tcp(source_port, destination_port, payload, sequence=1, flags=ACK):
    return (
        struct.pack(">HHIIBBHHH", source_port, destination_port, sequence, 1, 0x50, flags, 9999, 0, 0)
        + payload
    )


def build(macs, ips, protocol, segment, *, offloaded=True, segment_bytes=0):
    """Return a frame from the first MAC and address to the second.

    If ``offloaded``, the checksum is left to the device, as sockets do. ``segment_bytes`` asks for TSO."""
    version = 4 if len(ips[0]) == 4 else 6
    data = handmade.ether(macs[1], macs[0], ETHERTYPES[version], handmade.checked(*ips, protocol, segment))
    if not offloaded:
        return Frame(data)
    start, offset = ETH_BYTES + IP_BYTES[version], CHECKSUM_AT[protocol]
    complement = checksum(ips[0] + ips[1] + struct.pack(">HH", protocol, len(segment)))
    gso = (_GSO_TCP[version], start + 20, segment_bytes) if segment_bytes else (0, 0, 0)
    seed = bytes(byte ^ 0xFF for byte in complement)
    return Frame(patch(data, start + offset, seed), _OFFLOAD.pack(_NEEDS_CHECKSUM, *gso, start, offset))


def behind_tunnel(inner, headers):
    """Return a frame behind the headers of a tunnel. A checksum that was left to the device still is."""
    flags, kind, header_bytes, segment_bytes, start, offset = _OFFLOAD.unpack(inner.offload)
    offload = _OFFLOAD.pack(flags, kind, header_bytes, segment_bytes, start + len(headers), offset)
    return Frame(headers + inner.data, offload)


def completed(frame):
    """Return a frame whose offloaded checksum is filled in."""
    flags, _, _, _, start, offset = _OFFLOAD.unpack(frame.offload)
    if flags & _NEEDS_CHECKSUM:
        return Frame(patch(frame.data, start + offset, checksum(frame.data[start:])))
    return frame


def tagged(frame, vlan):
    """Add an 802.1Q tag to a frame with a complete checksum."""
    return Frame(frame.data[:12] + struct.pack(">HH", handmade.VLAN, vlan) + frame.data[12:])


def fragments(frame, first_bytes):
    """Split a frame with a complete checksum into two IP fragments."""
    version = frame.data[ETH_BYTES] >> 4
    head, payload = frame.data[: ETH_BYTES + IP_BYTES[version]], frame.data[ETH_BYTES + IP_BYTES[version] :]
    found = []
    for at, more, piece in ((0, 1, payload[:first_bytes]), (first_bytes, 0, payload[first_bytes:])):
        if version == 4:
            fields = struct.pack(">HHH", 20 + len(piece), 77, more << 13 | at // 8)
            found.append(with_ipv4(Frame(head + piece), 2, fields))
        else:
            extension = struct.pack(">BxHI", head[20], at | more, 77)
            found.append(Frame(patch(head, 18, struct.pack(">HB", 8 + len(piece), 44)) + extension + piece))
    return found


class Tap(contextlib.AbstractContextManager):
    """A packet socket on a device. The frames that it sends have the firewall mark ``mark``."""

    def __init__(self, netns, device, mark=0):
        self._socket = open_socket(netns, socket.AF_PACKET, socket.SOCK_RAW)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        self._socket.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        self._socket.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        self._socket.bind((device, ETH_P_ALL))

    def __exit__(self, *_):
        self._socket.close()

    def send(self, *frames):
        for frame in frames:
            self._socket.send(frame.offload + frame.data)

    def received(self):
        """Return the frames that have arrived since the last call, with offloaded checksums filled in."""
        at = _OFFLOAD.size
        return [completed(Frame(each[at:], each[:at])).data for each in waiting(self._socket)]


class PagedSender:
    """Sends frames of which only ``linear_bytes`` are in the packet's linear part, as some drivers leave them.

    The kernel builds such packets from a transmit ring (linux/if_packet.h: tpacket_req, tpacket_hdr)."""

    _PACKET_TX_RING, _SEND_REQUEST = 13, 1
    _SLOT = struct.Struct("=QI20x")  # status, the frame's length

    def __init__(self, stack, netns, device, linear_bytes):
        self._offload = _OFFLOAD.pack(0, 0, linear_bytes, 0, 0, 0)
        self._socket = stack.enter_context(open_socket(netns, socket.AF_PACKET, socket.SOCK_RAW))
        self._socket.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        self._socket.setblocking(True)  # so that `send` waits until the ring's only slot is free again
        ring = struct.pack("=4I", mmap.PAGESIZE, 1, mmap.PAGESIZE, 1)
        self._socket.setsockopt(SOL_PACKET, self._PACKET_TX_RING, ring)
        self._socket.bind((device, 0))
        self._ring = stack.enter_context(mmap.mmap(self._socket.fileno(), mmap.PAGESIZE))

    def send(self, *frames):
        for frame in frames:
            message = self._offload + frame.data
            slot = self._SLOT.pack(self._SEND_REQUEST, len(message)) + message
            self._ring[: len(slot)] = slot
            self._socket.send(b"")


def waiting(sock):
    """Return the messages in a socket's queue."""
    found, timeout = [], sock.gettimeout()
    sock.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        for _ in range(10_000):
            found.append(sock.recv(1 << 17))  # noqa: PERF401 - the loop ends with an exception
    sock.settimeout(timeout)
    return found
