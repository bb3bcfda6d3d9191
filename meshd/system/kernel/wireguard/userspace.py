"""Configures wireguard-go, which provides the device if the kernel has no WireGuard.

Root must start wireguard-go with the device's name. Its control socket exchanges lines of KEY=VALUE
(wireguard.com/xplatform).
"""

import errno
import ipaddress
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from meshd.core.plan.tunnel import ActualPeerState, DesiredPeer
from meshd.core.wire.hostkeys import public_key
from meshd.errors import KernelError
from meshd.model import Address, text_ip
from meshd.system.kernel.wireguard.messages import NEVER

SOCKETS = Path("/run/wireguard")
ANSWER_S = 10.0
_READ_BYTES = 1 << 16


def control_socket_path(name: str) -> Path:
    """Return the path of a device's control socket."""
    return SOCKETS / f"{name}.sock"


def send_control_request(name: str, lines: Iterable[str]) -> list[tuple[str, str]]:
    """Send one request, and return the answer as (key, value) pairs.

    Raises KernelError, also if no wireguard-go process serves the device.
    """
    what = f"wireguard-go, device {name}"
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(ANSWER_S)
            sock.connect(str(control_socket_path(name)))
            sock.sendall(("\n".join(lines) + "\n\n").encode())
            answer = b""
            while not answer.endswith(b"\n\n"):
                more = sock.recv(_READ_BYTES)
                if not more:
                    raise OSError(errno.ECONNRESET, "the connection was closed early")
                answer += more
    except OSError as error:
        raise KernelError(what, errno=error.errno or errno.EIO, words=error.strerror or str(error)) from None
    attrs = [(key, value) for key, _, value in (line.partition("=") for line in answer.decode().split())]
    refused = dict(attrs).get("errno", "0")
    if refused != "0":
        raise KernelError(what, errno=abs(int(refused)), words=f"refused with error number {refused}")
    return attrs


class UserspaceWireguard:
    """Configures wireguard-go's devices. Methods raise KernelError."""

    def read(self, name: str) -> tuple[bytes, int, dict[bytes, ActualPeerState]]:
        """Return a WireGuard device's public key, UDP port and peers."""
        return parse_device_state(send_control_request(name, ["get=1"]))

    def set_device(self, name: str, secret: bytes, port: int) -> None:
        """Set a device's private key and UDP port."""
        send_control_request(name, ["set=1", f"private_key={secret.hex()}", f"listen_port={port}"])

    def put_peers(self, name: str, peers: Mapping[bytes, DesiredPeer]) -> None:
        """Add or change peers, by public key."""
        send_control_request(
            name, ["set=1", *(line for key, peer in peers.items() for line in _peer_config_lines(key, peer))]
        )

    def remove_peers(self, name: str, keys: Iterable[bytes]) -> None:
        """Remove peers, ignoring any that do not exist."""
        send_control_request(
            name, ["set=1", *(line for key in keys for line in (f"public_key={key.hex()}", "remove=true"))]
        )


def _peer_config_lines(key: bytes, peer: DesiredPeer) -> list[str]:
    endpoint = [f"endpoint={Address.unpack(peer.endpoint, peer.port)}"] if peer.endpoint else []
    return [
        f"public_key={key.hex()}",
        *endpoint,
        f"persistent_keepalive_interval={peer.keepalive}",
        "replace_allowed_ips=true",
        *(f"allowed_ip={text_ip(ip)}/{bits}" for ip, bits in sorted(peer.allowed)),
    ]


def parse_device_state(
    lines: Iterable[tuple[str, str]], now: Callable[[], float] = time.time
) -> tuple[bytes, int, dict[bytes, ActualPeerState]]:
    """Parse the answer to "get=1" into the device's public key, port and peers. ``now`` returns Unix time."""
    device, *others = _split_by_peer(lines)
    peers = {bytes.fromhex(attrs["public_key"]): _parse_peer(attrs, now()) for attrs in others}
    secret = bytes.fromhex(device.get("private_key", ""))
    return public_key(secret) if secret else b"", int(device.get("listen_port", 0)), peers


def _split_by_peer(lines: Iterable[tuple[str, str]]) -> Iterator[dict[str, str]]:
    """Split an answer into the device's settings, followed by each peer's."""
    attrs: dict[str, str] = {}
    for key, value in lines:
        if key == "public_key":
            yield attrs
            attrs = {}
        attrs[key] = f"{attrs[key]} {value}" if key == "allowed_ip" and key in attrs else value
    yield attrs


def _parse_peer(attrs: Mapping[str, str], now: float) -> ActualPeerState:
    host, _, port = attrs.get("endpoint", "").rpartition(":")
    prefixes = (each.partition("/") for each in attrs.get("allowed_ip", "").split())
    allowed = [(ipaddress.ip_address(ip).packed, int(bits)) for ip, _, bits in prefixes]
    at = int(attrs.get("last_handshake_time_sec", 0))
    return ActualPeerState(
        address=allowed[0][0] if len(allowed) == 1 else b"",
        endpoint=ipaddress.ip_address(host.strip("[]")).packed if host else b"",
        port=int(port or 0),
        keepalive=int(attrs.get("persistent_keepalive_interval", 0)),
        silent_s=now - at if at else NEVER,
        several=frozenset(allowed if len(allowed) > 1 else ()),
    )
