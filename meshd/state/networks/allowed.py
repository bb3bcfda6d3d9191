"""What a container may send besides its own packets, where its network (``--opt allow=``) or itself (``--allow``)
allows it. The rules for it are in plan/firewall.py.

Frames are checked at the container's port. Other hosts check only the source MAC, so hosts of earlier versions carry
these packets too. A MAC cannot be allowed: each is known by its row."""

from collections.abc import Iterable, Mapping

from meshd.errors import BadRequest

OPTION = "allow"
DRIVERS = ("overlay", "bridge")
"""On a macvlan or ipvlan network nothing is guarded: the LAN's rules hold."""

FORWARDING, ADVERTISING, DHCP = "forwarding", "router-advertisements", "dhcp-server"
KNOWN = (FORWARDING, ADVERTISING, DHCP)
"""Packets from any address, for routers and VPN gateways; router advertisements; DHCP answers, for servers and
relays."""


def parse(text: str) -> tuple[str, ...]:
    """Read words with commas between them, in their settled order. Raises BadRequest."""
    asked = {word.strip() for word in text.split(",")}
    unknown = sorted(asked - set(KNOWN))
    if unknown:
        raise BadRequest(f"{OPTION}: {unknown[0][:80]!r} is nothing to allow", f"known: {', '.join(KNOWN)}")
    return tuple(word for word in KNOWN if word in asked)


def allowed(options: Mapping[str, str], own: Iterable[str] = ()) -> frozenset[str]:
    """Return what an endpoint with its ``own`` exceptions may send on a network with these options. Unknown words
    of later versions allow nothing."""
    return frozenset({*map(str.strip, options.get(OPTION, "").split(",")), *own} & set(KNOWN))
