"""Parses an entry of ``[gossip] seeds``: the address or name of a host. Does no DNS look-ups."""

import ipaddress
import re
from typing import NamedTuple

FORM = "e.g. 192.0.2.2:7947, [2001:db8::2]:7947 or host2.example.com"
_PARTS = re.compile(r"(?:\[([^\]]*)\]|([^:\[\]]*))(?::(.*))?")
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*\.?", re.ASCII)
_NUMBER = re.compile(r"[0-9]+|0[xX][0-9A-Fa-f]*", re.ASCII)


class Seed(NamedTuple):
    """A parsed seed. ``host`` is a name, or an address without brackets."""

    host: str
    port: int

    @property
    def family(self) -> int:
        """The seed's IP version, 4 or 6. It is 0 for a DNS name, which may have addresses of both."""
        return 0 if _is_dns_name(self.host) else 6 if ":" in self.host else 4


def parse(text: str, port: int) -> Seed:
    """Parse HOST or HOST:PORT, with ``port`` as the default.

    Raises ValueError with a message such as "is not HOST:PORT". The caller puts ``text`` in front of it.
    """
    if "://" in text:
        raise ValueError(f"is a URL, not HOST:PORT: write {text.partition('://')[2].partition('/')[0]}")
    if "," in text:
        raise ValueError("is a list: give each HOST:PORT separately")
    # Without brackets, the last group of an IPv6 address would be mistaken for the port.
    if text.count(":") > 1 and not text.startswith("["):
        raise ValueError("has no brackets around its address, e.g. [2001:db8::2]:7947")
    found = _PARTS.fullmatch(text)
    if found is None:
        raise ValueError(f"is not HOST:PORT, {FORM}")
    bracketed, bare, named = found.groups()
    if named is not None:
        if not re.fullmatch(r"[0-9]{1,5}", named) or not 0 < int(named) < 65536:
            raise ValueError(f"is not HOST:PORT, {FORM}")
        port = int(named)
    host = str(bare if bracketed is None else bracketed)
    if bracketed is not None or not _is_dns_name(host):
        try:
            version = ipaddress.ip_address(host).version
        except ValueError:
            raise ValueError(f"is neither an address nor a host name, {FORM}") from None
        if bracketed is not None and version == 4:
            raise ValueError("has brackets around an IPv4 address: remove them")
    return Seed(host, port)


def _is_dns_name(host: str) -> bool:
    """Return whether ``host`` is a DNS name. A name cannot end in a numeric label (RFC 3696, section 2)."""
    last = host.rstrip(".").rpartition(".")[2]
    return _NAME.fullmatch(host) is not None and _NUMBER.fullmatch(last) is None
