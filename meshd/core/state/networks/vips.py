"""Virtual addresses (``--opt vip=``), which endpoints assign to themselves and hand over, as with keepalived.

meshd never allocates these addresses. The current holder announces itself with gratuitous ARP or an
unsolicited neighbour advertisement, which the bridges deliver.

So an address moves without involving any daemon. Gossiping the move instead would be slower and could be
wrong, and the other daemons could not announce it to their containers, because they may not open AF_PACKET
sockets. The price is that ARP travels between hosts on these networks. The holder must use its endpoint's
MAC: frames from VRRP's virtual MACs (keepalived's use_vmac) are dropped.
"""

import ipaddress
from collections.abc import Mapping

from meshd.errors import BadRequest
from meshd.model import Network

OPTION = "vip"

VIPS_MAX = 64
"""The most virtual addresses per network. Each address adds nftables set elements for every local endpoint.
"""

Ip = ipaddress.IPv4Address | ipaddress.IPv6Address


def parse(text: str) -> tuple[Ip, ...]:
    """Parse a list of addresses and prefixes, such as ``10.1.0.100,10.1.0.240/29``. Raises BadRequest."""
    found: dict[Ip, None] = {}
    for part in text.split(","):
        try:
            if "%" in part:
                raise ValueError("a scope is not allowed here")
            prefix = ipaddress.ip_network(part.strip())
        except ValueError:
            raise BadRequest(
                f"option {OPTION}: {part.strip()[:80]!r} is neither an address nor a prefix without "
                "host bits",
                f"write it like {OPTION}=10.1.0.100 or {OPTION}=10.1.0.240/29",
            ) from None
        if len(found) + prefix.num_addresses > VIPS_MAX:
            raise BadRequest(f"option {OPTION} names more than {VIPS_MAX} addresses", "name fewer")
        found.update(dict.fromkeys(prefix))
    return tuple(found)


def vips_of(options: Mapping[str, str]) -> tuple[Ip, ...]:
    """Return the virtual addresses in a network's options, or none if a peer wrote an invalid value."""
    try:
        return parse(options[OPTION]) if OPTION in options else ()
    except BadRequest:
        return ()


def packed_vips(network: Network) -> tuple[bytes, ...]:
    """Return a network's virtual addresses, packed."""
    return tuple(ip.packed for ip in vips_of(network.options))
