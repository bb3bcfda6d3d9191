"""How each address of a container gets a way out of its own. What comes to a published port is answered from that address;
by the container's default route, which is one network's, the answer would leave by another, which drops it as forged.
Decides tables and rules of policy routing. Must not know whether a container needs them: one with a single way out does
not, and only who sees its namespace can tell (cli/meshctl/namespaces/plumb.py, kernel/devices/inside.py).

In this order, right before the main table and behind whatever rules the container has itself:

1. Who answers as a server by this address answers the way the question came, also somebody on a network that the
   container is on by another interface. With two interfaces on one network, each address reaches that network's subnets
   through its own interface; the main table would always choose the first.
2. Everything else takes the main table's routes first, but for default routes.
3. What has this address leaves by its network. A UDP server that names no source, as most do, is known by its port.

Ahead of these, DNS queries for the host's resolvers leave through the endpoint, so that the name server sees
them whichever network has the default route. A socket that already has another source address is not affected.
"""

import ipaddress
import zlib
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from meshd.model import Endpoint, Network, text_ip
from meshd.plan.elements import PROTOCOLS
from meshd.plan.names import NAME_SERVERS
from meshd.plan.publish import readable
from meshd.state.networks.lan import LAN_DRIVERS

QUERIES, SERVERS, SPECIFIC, OWN = 32762, 32763, 32764, 32765
"""Priorities. The main table's rule has 32766; what is added later without one goes before all that there are."""

MAIN = 254
TABLES = 0x6D000000
"""Our tables are numbered from here, one for each name of an interface: the next that has the name takes it over. Nothing
enters the namespace at a detach, so the rules stay until then, and lead to a table that the kernel has emptied."""

SERVER_PORTS = (1, 32767)
"""Below those that the kernel gives to who asks (ip_local_port_range)."""


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A rule of policy routing (ip-rule(8)). ``source``: an address, "" for any; ``protocol``: IP's number, 0 for any;
    ``ports``: first and last source port. ``specific``: default routes do not count."""

    priority: int
    table: int
    source: str = ""
    protocol: int = 0
    ports: tuple[int, int] | None = None
    specific: bool = False
    resolver: str = ""  # matches only port 53 of this destination


class Way(msgspec.Struct, frozen=True):
    """The way out of one address by the interface ``ifname``: ``table`` has ``prefixes``, which the interface reaches
    itself, and a default route by ``gateway``, None where the interface itself is the way. ``version``: IP's."""

    version: int
    ifname: str
    table: int
    prefixes: list[str]
    gateway: str | None
    rules: list[Rule]
    query_rules: list[Rule] = []  # apart from ``rules``, where an earlier meshctl would ignore ``resolver``


def leads_out(network: Network) -> bool:
    """Tell whether a network gives its endpoints a default route."""
    return not network.internal and network.options.get("default-route") != "no"


def ways(
    network: Network,
    endpoint: Endpoint,
    gateways: Iterable[tuple[int, str | None]],
    resolvers: Sequence[str] = (),
    *,
    shared: bool = False,
) -> Iterator[Way]:
    """Yield a way for each family that the network leads out of: ``gateways``, each with its family.

    ``resolvers``: the addresses whose DNS queries this host redirects to its name server.
    ``shared``: the container has another interface on the same network. Then there is a way even without a gateway.
    """
    table = TABLES + (zlib.crc32(endpoint.ifname.encode()) & 0xFFFFFF)
    udp = sorted(
        {
            (one.inner, one.inner + one.count - 1)
            for one in readable(endpoint.published)
            if one.protocol == PROTOCOLS["udp"]
        }
    )
    mine = {4 if len(ip) == 4 else 6: text_ip(ip) for ip in endpoint.ips}
    outward = dict(gateways)
    for version, source in sorted(mine.items()):
        prefixes = [
            subnet.cidr for subnet in network.subnets if ipaddress.ip_network(subnet.cidr).version == version
        ]
        to_neighbours = [Rule(SERVERS, table, source, specific=True)] if shared else []
        if version not in outward:
            if shared:  # the only rule ignores the table's default route
                yield Way(version, endpoint.ifname, table, prefixes, None, to_neighbours)
            continue
        rules = [
            Rule(SERVERS, table, source, ports=SERVER_PORTS),
            *to_neighbours,
            Rule(SPECIFIC, MAIN, specific=True),
            Rule(OWN, table, source),
            *(Rule(OWN, table, protocol=PROTOCOLS["udp"], ports=ports) for ports in udp),
        ]
        # A socket without a source address yet matches 0.0.0.0; for IPv6 a flag of the rule does that.
        query_rules = [
            Rule(QUERIES, table, sender, resolver=resolver)
            for resolver in (() if network.driver in LAN_DRIVERS else (*NAME_SERVERS, *resolvers))
            if (":" in resolver) == (version == 6)
            for sender in ((source, "0.0.0.0") if version == 4 else (source,))
        ]
        yield Way(version, endpoint.ifname, table, prefixes, outward[version], rules, query_rules)
