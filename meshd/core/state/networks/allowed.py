"""Permissions that let a container send packets which the firewall would otherwise drop.

They are set per network (``--opt allow=``) or per endpoint (``--allow``). The rules are in plan/firewall.py.

Only the sending container's host checks the permissions. Other hosts check just the source MAC, so they
accept these packets even if they run an earlier version. There is no permission for additional MACs, because
each MAC needs its own FDB entry.
"""

from collections.abc import Iterable, Mapping

from meshd.errors import BadRequest

OPTION = "allow"

FORWARDING, ADVERTISING, DHCP = "forwarding", "router-advertisements", "dhcp-server"
KNOWN = (FORWARDING, ADVERTISING, DHCP)
"""The permissions: any source address (for routers and VPN gateways), router advertisements, and DHCP replies
(for servers and relays).
"""


def parse_permissions(text: str) -> tuple[str, ...]:
    """Parse comma-separated permissions, and return them in canonical order. Raises BadRequest."""
    asked = {word.strip() for word in text.split(",")}
    unknown = sorted(asked - set(KNOWN))
    if unknown:
        raise BadRequest(f"{OPTION}: {unknown[0][:80]!r} is not a valid value", f"known: {', '.join(KNOWN)}")
    return tuple(word for word in KNOWN if word in asked)


def effective_permissions(options: Mapping[str, str], own: Iterable[str] = ()) -> frozenset[str]:
    """Return the permissions in a network's ``options``, plus ``own``: those given to the endpoint itself.

    Unknown permissions from later versions are ignored.
    """
    return frozenset({*map(str.strip, options.get(OPTION, "").split(",")), *own} & set(KNOWN))
