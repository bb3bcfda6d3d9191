"""Configures the kernel's WireGuard through the generic netlink family "wireguard".

Even reading needs CAP_NET_ADMIN, because the answer includes the private key. Layouts: linux/wireguard.h.
"""

import errno
import socket
import struct
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from meshd.core.plan.tunnel import ActualPeerState, DesiredPeer
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, netlink

FAMILY = "wireguard"
GENL_ID_CTRL, CTRL_CMD_GETFAMILY, CTRL_ATTR_FAMILY_ID, CTRL_ATTR_FAMILY_NAME = 0x10, 3, 1, 2
WG_CMD_GET_DEVICE, WG_CMD_SET_DEVICE = 0, 1
WGDEVICE_A_IFNAME, WGDEVICE_A_PRIVATE_KEY, WGDEVICE_A_PUBLIC_KEY = 2, 3, 4
WGDEVICE_A_LISTEN_PORT, WGDEVICE_A_PEERS = 6, 8
WGPEER_A_PUBLIC_KEY, WGPEER_A_FLAGS, WGPEER_A_ENDPOINT, WGPEER_A_KEEPALIVE = 1, 3, 4, 5
WGPEER_A_LAST_HANDSHAKE_TIME, WGPEER_A_ALLOWEDIPS = 6, 9
WGALLOWEDIP_A_FAMILY, WGALLOWEDIP_A_IPADDR, WGALLOWEDIP_A_CIDR_MASK = 1, 2, 3
WGPEER_F_REMOVE_ME, WGPEER_F_REPLACE_ALLOWEDIPS = 1, 2

NETLINK_GENERIC = 16
# Peers per message: an attribute holds at most 64 KiB, and a peer takes at most 204 bytes.
PEERS_TOGETHER = 256
NEVER = float("inf")

_GENLMSGHDR = struct.Struct("=BBxx")  # command, version
_U16 = struct.Struct("=H")
_TIME = struct.Struct("=qq")  # struct __kernel_timespec
_BODY_AT = frames.HEADER_BYTES + _GENLMSGHDR.size


class KernelWireguard:
    """Configures the kernel WireGuard devices of one namespace. Methods raise KernelError."""

    def __init__(self) -> None:
        self._netlink: netlink.Netlink | None = None
        self._family = 0

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def exists(self) -> bool:
        """Return whether the kernel has WireGuard. The check makes the kernel load the module."""
        self._family = 0  # the module may have been unloaded
        try:
            self._socket()
        except KernelError as error:
            if error.errno == errno.ENOENT:
                return False
            raise
        return True

    def read(self, name: str) -> tuple[bytes, int, dict[bytes, ActualPeerState]]:
        """Return a WireGuard device's public key, UDP port and peers."""
        link = self._socket()
        return parse_device_dump(link.dump(dump_request(self._family, name)))

    def set_device(self, name: str, secret: bytes, port: int) -> None:
        """Set a device's private key and UDP port."""
        self._family = 0  # the device may be new because the module was reloaded, which changes the id
        self._send(lambda family: [pack_set_device(family, name, secret, port)])

    def put_peers(self, name: str, peers: Mapping[bytes, DesiredPeer]) -> None:
        """Add or change peers, by public key."""
        self._send(lambda family: pack_put_peers(family, name, peers))

    def remove_peers(self, name: str, keys: Iterable[bytes]) -> None:
        """Remove peers, ignoring any that do not exist."""
        self._send(lambda family: pack_remove_peers(family, name, keys))

    def _send(self, pack: Callable[[int], Sequence[bytes]]) -> None:
        link = self._socket()
        failures.raise_first_error("WireGuard", link.transact(pack(self._family)))

    def _socket(self) -> netlink.Netlink:
        """Return the generic netlink socket.

        The first call opens the socket and looks up WireGuard's family id, which requests use as their
        message type.
        """
        if self._netlink is None:
            with failures.as_kernel_error("opening a netlink socket"):
                self._netlink = netlink.Netlink(NETLINK_GENERIC)
        if not self._family:
            (answer,) = self._netlink.get([pack_family_id_lookup()])
            if isinstance(answer, KernelError):
                raise failures.with_context("WireGuard", answer)
            self._family = parse_family_id(answer)
        return self._netlink


def pack_family_id_lookup() -> bytes:
    """Pack the lookup of WireGuard's generic netlink family id."""
    name = frames.pack_string(CTRL_ATTR_FAMILY_NAME, FAMILY)
    return frames.pack_request(GENL_ID_CTRL, 0, _GENLMSGHDR.pack(CTRL_CMD_GETFAMILY, 1) + name)


def parse_family_id(answer: bytes) -> int:
    """Parse the family id from the answer to ``pack_family_id_lookup``."""
    return frames.parse_uint(frames.parse_attributes(answer, _BODY_AT)[CTRL_ATTR_FAMILY_ID])


def pack_set_device(family: int, name: str, secret: bytes, port: int) -> bytes:
    """Pack a request that sets a device's private key and UDP port."""
    more = frames.pack_attribute(WGDEVICE_A_PRIVATE_KEY, secret)
    return _pack_device_request(
        family, name, more + frames.pack_attribute(WGDEVICE_A_LISTEN_PORT, _U16.pack(port))
    )


def pack_put_peers(family: int, name: str, peers: Mapping[bytes, DesiredPeer]) -> list[bytes]:
    """Pack requests that add or change peers, keyed by public key."""
    return _batch_peer_requests(family, name, (_pack_peer(key, peer) for key, peer in peers.items()))


def pack_remove_peers(family: int, name: str, keys: Iterable[bytes]) -> list[bytes]:
    """Pack requests that remove peers. The kernel ignores peers that do not exist."""
    flag = frames.pack_u32(WGPEER_A_FLAGS, WGPEER_F_REMOVE_ME)
    return _batch_peer_requests(
        family, name, (frames.pack_attribute(WGPEER_A_PUBLIC_KEY, key) + flag for key in keys)
    )


def dump_request(family: int, name: str) -> bytes:
    """Pack the dump request for one device and its peers."""
    return _pack_device_request(family, name, b"", WG_CMD_GET_DEVICE)


def parse_device_dump(
    chunks: Iterable[bytes], now: Callable[[], float] = time.time
) -> tuple[bytes, int, dict[bytes, ActualPeerState]]:
    """Parse a dump into the device's public key, port and peers. ``now`` returns Unix time in seconds."""
    key = b""
    port = 0
    peers = dict[bytes, dict[int, bytes]]()
    for chunk in chunks:
        for _, _, start, end in frames.split_messages(chunk):
            attrs = frames.parse_attributes(chunk, start + _BODY_AT, end)
            key = attrs.get(WGDEVICE_A_PUBLIC_KEY, key)
            port = frames.parse_uint(attrs.get(WGDEVICE_A_LISTEN_PORT)) or port
            for peer in map(
                frames.parse_attributes, frames.attribute_values(attrs.get(WGDEVICE_A_PEERS, b""))
            ):
                # If a peer's allowed IPs do not fit into one message, the next message repeats the peer's
                # public key with the remaining IPs.
                begun = peers.get(peer[WGPEER_A_PUBLIC_KEY], {})
                allowed = begun.get(WGPEER_A_ALLOWEDIPS, b"") + peer.get(WGPEER_A_ALLOWEDIPS, b"")
                peers[peer[WGPEER_A_PUBLIC_KEY]] = begun | peer | {WGPEER_A_ALLOWEDIPS: allowed}
    return key, port, {its_key: _parse_peer(peer, now()) for its_key, peer in peers.items()}


def _pack_device_request(family: int, name: str, more: bytes, command: int = WG_CMD_SET_DEVICE) -> bytes:
    body = _GENLMSGHDR.pack(command, 1) + frames.pack_string(WGDEVICE_A_IFNAME, name) + more
    return frames.pack_request(family, 0, body)


def _batch_peer_requests(family: int, name: str, peers: Iterable[bytes]) -> list[bytes]:
    packed = [frames.pack_nested(1, peer) for peer in peers]
    groups = (packed[start : start + PEERS_TOGETHER] for start in range(0, len(packed), PEERS_TOGETHER))
    return [
        _pack_device_request(family, name, frames.pack_nested(WGDEVICE_A_PEERS, b"".join(group)))
        for group in groups
    ]


def _pack_peer(key: bytes, peer: DesiredPeer) -> bytes:
    allowed = (
        frames.pack_attribute(WGALLOWEDIP_A_FAMILY, _U16.pack(socket.AF_INET6))
        + frames.pack_attribute(WGALLOWEDIP_A_IPADDR, ip)
        + frames.pack_attribute(WGALLOWEDIP_A_CIDR_MASK, bytes([bits]))
        for ip, bits in sorted(peer.allowed)
    )
    return (
        frames.pack_attribute(WGPEER_A_PUBLIC_KEY, key)
        + (
            frames.pack_attribute(WGPEER_A_ENDPOINT, _pack_sockaddr(peer.endpoint, peer.port))
            if peer.endpoint
            else b""
        )
        + frames.pack_attribute(WGPEER_A_KEEPALIVE, _U16.pack(peer.keepalive))
        + frames.pack_u32(WGPEER_A_FLAGS, WGPEER_F_REPLACE_ALLOWEDIPS)
        + frames.pack_nested(WGPEER_A_ALLOWEDIPS, b"".join(frames.pack_nested(1, each) for each in allowed))
    )


def _pack_sockaddr(ip: bytes, port: int) -> bytes:
    family = _U16.pack(frames.address_family(ip)) + port.to_bytes(2, "big")
    return family + (ip + bytes(8) if len(ip) == 4 else bytes(4) + ip + bytes(4))


def _parse_peer(peer: Mapping[int, bytes], now: float) -> ActualPeerState:
    where = peer.get(WGPEER_A_ENDPOINT, b"")
    entries = map(frames.parse_attributes, frames.attribute_values(peer.get(WGPEER_A_ALLOWEDIPS, b"")))
    allowed = [
        (one.get(WGALLOWEDIP_A_IPADDR, b""), int.from_bytes(one.get(WGALLOWEDIP_A_CIDR_MASK, b"")))
        for one in entries
    ]
    at, _ = _TIME.unpack(peer.get(WGPEER_A_LAST_HANDSHAKE_TIME, bytes(_TIME.size)))
    return ActualPeerState(
        address=allowed[0][0] if len(allowed) == 1 else b"",
        endpoint=where[4:8] if len(where) == 16 else where[8:24],
        port=int.from_bytes(where[2:4], "big"),
        keepalive=frames.parse_uint(peer.get(WGPEER_A_KEEPALIVE)),
        silent_s=now - at if at else NEVER,
        several=frozenset(allowed if len(allowed) > 1 else ()),
    )
