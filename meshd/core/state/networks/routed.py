"""The option ``--opt routed=ipv6``, which makes containers reachable at their own addresses.

Their packets leave the host without NAT, and published ports are also open on the container's address. The
operator has to configure the external routers.
"""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from meshd.core.state.addresses.layout import Prefix
from meshd.errors import BadRequest
from meshd.model import HostFacts

OPTION = "routed"

BYTES = {"ipv4": 4, "ipv6": 16}
"""The address length of each family, by its name."""


def parse_routed_families(text: str) -> frozenset[int]:
    """Parse a value such as "ipv4,ipv6" into address lengths in bytes: {4, 16}. Raises BadRequest."""
    asked = {word.strip() for word in text.split(",")}
    unknown = sorted(asked - BYTES.keys())
    if unknown:
        raise BadRequest(f"{OPTION}: {unknown[0][:80]!r} is not an IP family", "use ipv6, ipv4 or ipv4,ipv6")
    return frozenset(BYTES[word] for word in asked)


def routed_address_lengths(options: Mapping[str, str]) -> frozenset[int]:
    """Return the IP families that are not masqueraded, as address lengths in bytes (4, 16)."""
    return parse_routed_families(options[OPTION]) if OPTION in options else frozenset()


def check_routed_option(options: Mapping[str, str], subnets: Iterable[str], *, internal: bool) -> None:
    """Raise BadRequest if the network is internal, or a routed family has no explicit subnet.

    External routers would have no route to an automatically chosen subnet.
    """
    asked = routed_address_lengths(options)
    if asked and internal:
        raise BadRequest(
            f"{OPTION} does not apply to an internal network, because no traffic leaves it",
            "omit one of the two options",
        )
    given = {BYTES["ipv6" if ":" in cidr else "ipv4"] for cidr in subnets}
    for name, length in BYTES.items():
        if length in asked - given:
            raise BadRequest(
                f"{OPTION}={name} needs a subnet that is routed to this host from outside",
                f"specify the {name.replace('ip', 'IP')} subnet with --subnet",
            )


def part_of_a_lan(facts: HostFacts, subnets: Sequence[Prefix], asked: frozenset[int]) -> HostFacts:
    """Return a host's facts, omitting each route whose prefix contains one of the routed ``subnets``.

    A routed subnet is often carved out of the LAN's prefix. It does not conflict with the route to the LAN,
    because the longer prefix wins.
    """
    led = [subnet for subnet in subnets if len(subnet.network_address.packed) in asked]
    return msgspec.structs.replace(
        facts,
        routes=tuple(
            route for route in facts.routes if not any(_is_inside_route(subnet, route) for subnet in led)
        ),
    )


def _is_inside_route(subnet: Prefix, route: str) -> bool:
    try:
        around = ipaddress.ip_network(route, strict=False)
    except ValueError:
        return False
    return around.prefixlen < subnet.prefixlen and subnet.network_address in around
