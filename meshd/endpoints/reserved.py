"""Addresses that are reserved before their endpoint is asked for.

Docker asks its IPAM driver for an address, and a moment later the network driver for an endpoint with that address. The
reservations are kept in memory. An address whose endpoint never comes is free again after RESERVED_S.
"""

import ipaddress
from collections.abc import Collection

import msgspec

from meshd.addresses import singles, space
from meshd.addresses.obtain import Recipient
from meshd.endpoints import lan
from meshd.endpoints.records import fresh_endpoint_id
from meshd.model import EndpointId, Item, NetworkId
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.runtime.locks import Reserved
from meshd.state.addresses.layout import Layout, Prefix
from meshd.state.networks.lan import LAN_DRIVERS, parent_of

RESERVED_S = 60.0
"""The endpoint comes within milliseconds, unless dockerd was killed in between."""


async def reserve(
    cluster: Cluster,
    network: Item,
    subnet: Prefix,
    want: bytes | None,
    within: Prefix | None = None,
    container: str = "",
) -> Reserved:
    """Reserve an address of the subnet's family: ``want``, or any in ``within``, or any of the subnet and, once it is full,
    of the network's others. ``container``: the name of the container that it is for, if known.

    Where an address of the other family was reserved a moment ago, it is for the same endpoint, and both share an index.
    Raises as attach does.
    """
    earlier = _other_half(cluster, network.id, subnet, want, within)
    if earlier is not None:
        both = msgspec.structs.replace(earlier, families=earlier.families | {subnet.version})
        cluster.locks.reserved[earlier.endpoint] = both
        return both
    facts = networks.facts(network)
    networks.check_takes_endpoints(cluster, facts)
    wanted = () if want is None else (want,)
    to = Recipient(cluster, network, _first(Layout.of(network), subnet), fresh_endpoint_id(cluster))
    with cluster.locks.attaching(network.id, facts.name, to.endpoint):
        if facts.driver in LAN_DRIVERS:
            async with lan.place(cluster, network, None) as where:
                allotted = await lan.claim(to, wanted, where.parent, alone=True)
        elif within is not None and want is None:
            allotted = await singles.allot_within(to, within)
        else:
            allotted = await singles.allot(to, wanted, alone=True)
    until, families = cluster.now() + RESERVED_S, frozenset((subnet.version,))
    made = Reserved(
        network.id, to.endpoint, allotted, until, families, named=want is not None, container=container
    )
    cluster.locks.reserved[to.endpoint] = made
    space.fetch_ahead(cluster, network)
    return made


def _first(layout: Layout, subnet: Prefix) -> Layout:
    """Put the spaces of a subnet first, and leave out those without an address of its family."""
    of_family = [s for s in layout.spaces if any(prefix.version == subnet.version for prefix in s.prefixes)]
    of_family.sort(key=lambda space: subnet not in space.prefixes)
    return msgspec.structs.replace(layout, spaces=tuple(of_family))


def _other_half(
    cluster: Cluster, network: NetworkId, subnet: Prefix, want: bytes | None, within: Prefix | None
) -> Reserved | None:
    """Find the newest reservation of which Docker knows the other family's address only. Docker asks for one endpoint of a
    network after the other, and does not give the first address back where the second was refused."""
    found = [
        reserved
        for reserved in cluster.locks.reserved.values()
        if reserved.network == network and subnet.version not in reserved.families
        if want is not None or subnet.version == 6  # IPv4 is asked for first
        for ip in reserved.allotted.ips
        if len(ip) * 8 == subnet.max_prefixlen and want in (None, ip)
        if within is None or want is not None or ipaddress.ip_address(ip) in within
    ]
    return found[-1] if found else None


def find(cluster: Cluster, network: NetworkId, ips: Collection[bytes]) -> list[Reserved]:
    """Return the reservations that have one of these addresses."""
    return [
        reserved
        for reserved in cluster.locks.reserved.values()
        if reserved.network == network and not {*ips}.isdisjoint(reserved.allotted.ips)
    ]


async def take(cluster: Cluster, network: Item, ips: tuple[bytes, ...]) -> Reserved | None:
    """Take out what was reserved for an endpoint that is created now. Its addresses stay reserved; those that were given out
    one by one become one endpoint's. Raises as attach does, with all of them free again."""
    found = find(cluster, network.id, ips)
    for reserved in found:
        del cluster.locks.reserved[reserved.endpoint]
    if not found:
        return None
    (first, *others), layout = found, Layout.of(network)
    families = {subnet.prefix.version for subnet in layout.subnets}
    if {*ips} <= {*first.allotted.ips} and len(first.allotted.ips) == len(families):
        return first
    mine = frozenset(reserved.endpoint for reserved in found)
    try:
        allotted = await singles.allot(Recipient(cluster, network, layout, first.endpoint, mine), ips)
    except BaseException:
        free(cluster, network.id, first.endpoint)
        raise
    finally:
        for reserved in others:
            free(cluster, network.id, reserved.endpoint)
    return msgspec.structs.replace(first, allotted=allotted, named=any(reserved.named for reserved in found))


def drop(cluster: Cluster, network: NetworkId, ip: bytes) -> None:
    """Free an address, if it is reserved."""
    for reserved in find(cluster, network, (ip,)):
        del cluster.locks.reserved[reserved.endpoint]
        free(cluster, network, reserved.endpoint)


def free(cluster: Cluster, network: NetworkId, endpoint: EndpointId) -> None:
    """Undo a reservation, unless its endpoint exists by now. The VLAN sub-interface that was made to ask the LAN goes too,
    if nobody else uses it."""
    if endpoint in cluster.endpoints:
        return
    cluster.usage.unreserve(endpoint)
    facts = cluster.networks.get(network)
    if facts is not None and facts.driver in LAN_DRIVERS and lan.may_be_made_for(parent_of(facts) or ""):
        cluster.background(lan.sweep, cluster)


def expire(cluster: Cluster, now: float) -> None:
    """Free what was reserved until ``now`` at most."""
    for reserved in list(cluster.locks.reserved.values()):
        if reserved.until <= now:
            del cluster.locks.reserved[reserved.endpoint]
            free(cluster, reserved.network, reserved.endpoint)
