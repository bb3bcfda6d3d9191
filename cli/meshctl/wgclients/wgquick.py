"""Writes a client's configuration in the format of wg-quick(8).

wg-quick runs the commands in such a file as root, and the daemon's answer contains values that other hosts
wrote. So every value is parsed and then formatted again, and the file contains no names.
"""

import base64
import ipaddress
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from meshctl.errors import Failed

KEY_BYTES = 32
DOMAIN = "mesh.internal"  # the search domain
KEEPALIVE_S = 25  # keeps the client's NAT mapping open, so that containers can call the client
NO_PRIVATE_KEY = "# PrivateKey = (insert the client's private key, and remove the #)"

_SERVER = re.compile(
    r"(?:\[(?P<ip>[0-9A-Fa-f:.]+)\]|(?P<host>[A-Za-z0-9][A-Za-z0-9.-]{0,252}))(?::(?P<port>[0-9]{1,5}))?"
)


class ServerAddress(NamedTuple):
    """Where a client sends its packets."""

    host: str  # a DNS name, an IPv4 address, or an IPv6 address in brackets
    port: int | None


def parse_server(text: str) -> ServerAddress:
    """Parse HOST, HOST:PORT, an IPv6 address, or [ADDRESS]:PORT. Raises ValueError."""
    bare_ipv6 = text.count(":") > 1 and not text.startswith("[")
    if (found := _SERVER.fullmatch(f"[{text}]" if bare_ipv6 else text)) is None:
        raise ValueError(f"{text[:80]!r} is not a host name or an address, with or without :PORT")
    host = found["host"] or f"[{ipaddress.IPv6Address(found['ip'])}]"
    if re.fullmatch(r"[0-9.]+", host):  # no DNS name is all digits
        host = normalise_ip(host)
    return ServerAddress(host, require_uint16(int(found["port"]), 1) if found["port"] else None)


def parse_key(text: str) -> str:
    """Return a WireGuard key in its usual form. Raises ValueError, without quoting the key."""
    try:
        key = base64.b64decode(text, validate=True)
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        raise ValueError("not a WireGuard key, which has 44 characters")
    return base64.b64encode(key).decode()


def new_key_pair() -> tuple[str, str]:
    """Return a new private key and its public key."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey  # slow to import

    key = X25519PrivateKey.generate()
    private = key.private_bytes_raw()
    public = key.public_key().public_bytes_raw()
    return base64.b64encode(private).decode(), base64.b64encode(public).decode()


def server_host_and_port(settings: Mapping[str, Any], server: ServerAddress | None) -> str:
    """Return the HOST:PORT to which the client connects. Raises ValueError."""
    host, port = server or parse_server(normalise_ip(settings["server_address"]))
    return f"{host}:{port or require_uint16(settings['client']['port'], 1)}"


def render(settings: Mapping[str, Any], private_key: str | None, server: ServerAddress | None) -> str:
    """Return the file for the daemon's answer to POST /v1/clients. Raises Failed if a value is invalid."""
    try:
        lines = [
            "[Interface]",
            f"PrivateKey = {parse_key(private_key)}" if private_key else NO_PRIVATE_KEY,
            f"Address = {', '.join(normalize_prefix(normalise_ip(ip)) for ip in settings['client']['ips'])}",
            f"DNS = {normalise_ip(settings['dns'])}, {DOMAIN}",
            f"MTU = {require_uint16(settings['mtu'], 576)}",
            "",
            "[Peer]",
            f"PublicKey = {parse_key(settings['server_key'])}",
            f"Endpoint = {server_host_and_port(settings, server)}",
            f"AllowedIPs = {', '.join(map(normalize_prefix, settings['subnets']))}",
            f"PersistentKeepalive = {KEEPALIVE_S}",
        ]
    except (ValueError, TypeError) as error:
        raise Failed(f"meshd sent an invalid value for the client's file: {error}") from None
    return "\n".join(lines) + "\n"


def normalise_ip(text: str) -> str:
    """Return an IP address in its usual form. Raises ValueError."""
    return str(ipaddress.ip_address(_reject_zone_id(text)))


def normalize_prefix(text: str) -> str:
    """Return a subnet, or a single address, in CIDR notation. Raises ValueError."""
    return str(ipaddress.ip_network(_reject_zone_id(text)))


def _reject_zone_id(text: str) -> str:
    # ipaddress accepts any text, even several lines, as the zone of an IPv6 address.
    if "%" in text:
        raise ValueError(f"{text[:80]!r} is not an IP address")
    return text


def require_uint16(value: object, least: int) -> int:
    """Return ``value`` if it is a 16-bit number of at least ``least``. Raises ValueError."""
    if type(value) is not int or not least <= value <= 65535:
        raise ValueError(f"{value!r:.80} is not a number from {least} to 65535")
    return value
