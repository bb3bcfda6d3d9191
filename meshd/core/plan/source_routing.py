"""Source routing for containers that are on several networks.

A container answers a connection to a published port from the address that received it. But its default route
belongs to only one network, so the reply might leave through a different network, which would drop it as
forged. This module computes the policy routing tables and rules that prevent this.

It does not decide whether a container needs them. A container that can send through only one interface does
not, but only code inside its namespace can see that (kernel/devices/inside.py).

The rules come after the container's own rules and just before the main table, in this order:

1. A server's replies leave through the interface that has their source address, even if another interface is
   directly connected to the client's network. If two interfaces are on one network, all packets to that
   network leave through the interface that has their source address. The main table would always choose the
   first interface.
2. All other packets try the main table first, ignoring its default routes.
3. Packets from the endpoint's address leave through its network. Most UDP servers set no source address, so
   their replies are matched by source port.

Before all of these come the rules for DNS. They send queries for the host's resolvers through the endpoint's
interface, so that meshd's name server gets them whichever network has the default route. A socket that
already has another source address is not affected.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from meshd.core.plan.elements import PROTOCOLS
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.publish import parse_skipping_unknown
from meshd.core.plan.reserved_numbers import CONTAINER_RULE_PRIORITIES, FIRST_CONTAINER_TABLE
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.networks.request import option_value
from meshd.core.state.networks.retired import active_subnets, is_retired
from meshd.model import Endpoint, Network, text_ip

QUERIES, SERVERS, SPECIFIC, OWN = CONTAINER_RULE_PRIORITIES

MAIN = 254

SERVER_PORTS = (1, 32767)
"""The first and last TCP or UDP port below the kernel's ephemeral range (ip_local_port_range)."""


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A policy routing rule (ip-rule(8)).

    ``source`` is the source address to match, or "" for any. ``protocol`` is the IP protocol number, or 0 for
    any. ``ports`` holds the first and last source port. If ``specific`` is true, the table's default routes
    are ignored.
    """

    priority: int
    table: int
    source: str = ""
    protocol: int = 0
    ports: tuple[int, int] | None = None
    specific: bool = False
    resolver: str = ""  # if set, the rule matches only packets to port 53 of this address


class Way(msgspec.Struct, frozen=True):
    """The routing table and rules that send one address's packets through the interface ``ifname``.

    ``version`` is the IP version. The table numbered ``table`` has direct routes to ``prefixes``, and a
    default route through ``gateway``. Without a gateway, the default route points to the interface itself.
    """

    version: int
    ifname: str
    table: int
    prefixes: list[str]
    gateway: str | None
    rules: list[Rule]
    # The routing rules for DNS queries, which also match the resolver's address and port.
    query_rules: list[Rule] = []


def has_default_route(network: Network) -> bool:
    """Return whether a network gives its endpoints a default route."""
    return not network.internal and option_value(network.options, "default-route") != "no"


def source_routes(
    network: Network,
    endpoint: Endpoint,
    gateways: Iterable[tuple[int, str | None]],
    resolvers: Sequence[str] = (),
    *,
    shared: bool = False,
    udp_ports: Iterable[tuple[int, int]] = (),
) -> Iterator[Way]:
    """Yield an endpoint's routing table and rules for each IP family in which it has a default route.

    ``gateways`` holds pairs of IP version and gateway. ``resolvers`` are the addresses whose DNS queries this
    host redirects to its name server. ``shared`` means that the container has another interface on the same
    network, in which case a family gets a table and rules even without a default route. ``udp_ports`` are the
    port ranges, as (first, last), at which the endpoint serves published UDP services.
    """
    table = FIRST_CONTAINER_TABLE + (zlib.crc32(endpoint.ifname.encode()) & 0xFFFFFF)
    published = [
        one for one in parse_skipping_unknown(endpoint.published) if one.protocol == PROTOCOLS["udp"]
    ]
    udp = sorted({(one.inner, one.inner + one.count - 1) for one in published}.union(udp_ports))
    mine = {4 if len(ip) == 4 else 6: text_ip(ip) for ip in endpoint.ips}
    outward = dict(gateways)
    for version, source in sorted(mine.items()):
        subnets = network.subnets
        if version in outward and not is_retired(network, source):
            subnets = active_subnets(network)  # a retired subnet's addresses may soon be outside ones
        prefixes = [subnet.cidr for subnet in subnets if (":" in subnet.cidr) == (version == 6)]
        to_neighbours = [Rule(SERVERS, table, source, specific=True)] if shared else []
        if version not in outward:
            if shared:  # route only the network's own subnets, which needs no gateway
                yield Way(version, endpoint.ifname, table, prefixes, None, to_neighbours)
            continue
        rules = [
            Rule(SERVERS, table, source, ports=SERVER_PORTS),
            *to_neighbours,
            Rule(SPECIFIC, MAIN, specific=True),
            Rule(OWN, table, source),
            *(Rule(OWN, table, protocol=PROTOCOLS["udp"], ports=ports) for ports in udp),
        ]
        # Also match queries from sockets that have no source address yet. IPv4 needs a second rule for source
        # 0.0.0.0; for IPv6, a flag on the rule does the same.
        query_rules = [
            Rule(QUERIES, table, sender, resolver=resolver)
            for resolver in (() if network.driver in LAN_DRIVERS else (*NAME_SERVERS, *resolvers))
            if (":" in resolver) == (version == 6)
            for sender in ((source, "0.0.0.0") if version == 4 else (source,))
        ]
        yield Way(version, endpoint.ifname, table, prefixes, outward[version], rules, query_rules)
