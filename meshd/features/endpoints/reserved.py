"""Reserves addresses before their endpoint is requested.

Docker asks its IPAM driver for an address, and a moment later asks the network driver for an endpoint with
that address. Reservations are kept in memory, and expire after RESERVED_S if no endpoint follows.
"""

import ipaddress
from collections.abc import Awaitable, Callable, Collection

import msgspec

from meshd.core.state.addresses.layout import AddressLayout, Prefix
from meshd.core.state.addresses.singles import Allocation
from meshd.core.state.networks.lan import LAN_DRIVERS, parent_of
from meshd.features.addresses import former, per_family, space
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.endpoints import lan
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.records import fresh_endpoint_id
from meshd.features.endpoints.request import RequestingContainer
from meshd.features.networks import networks
from meshd.model import EndpointId, Item, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.locks import Locks, ReservedAddresses

RESERVED_S = 60.0
"""The lifetime of a reservation. Docker requests the endpoint within milliseconds, unless it is killed."""


async def reserve_address(
    ctx: EndpointContext,
    network: Item,
    subnet: Prefix,
    want: bytes | None,
    within: Prefix | None = None,
    container: str = "",
    identify: Callable[[], Awaitable[RequestingContainer]] | None = None,
) -> ReservedAddresses:
    """Reserve an address of the subnet's family.

    The address is ``want`` if given, else a former address of the container that ``identify`` returns, else
    any in ``within``, else any in the subnet or, if that is full, in the network's other subnets.
    ``container`` is the container's name, if known.

    Docker asks for an endpoint's IPv4 and IPv6 addresses in separate calls. The first call reserves both, and
    the second returns that reservation. Raises the same errors as attach.
    """
    cluster = ctx.cluster
    layout = AddressLayout.of(network)
    if within is not None and layout.is_retired(within.network_address.packed):
        within = None  # Docker's --ip-range is part of the subnet that the network is leaving
    earlier = _half_claimed_reservation(cluster.locks, network.id, subnet, want, within)
    if earlier is not None:
        if want is not None:
            earlier = _with_fixed_address(earlier)
        both = msgspec.structs.replace(earlier, families=earlier.families | {subnet.version})
        cluster.locks.reserved[earlier.endpoint] = both
        return both
    facts = networks.settings_from_record(network)
    networks.check_takes_endpoints(cluster, facts)
    if want is not None:
        former.check_not_newly_retired(cluster, ctx.former_addresses, layout, [want])
    requester = await identify() if identify is not None and want is None else RequestingContainer()
    to = AddressRecipient(
        ctx.address_ctx,
        network,
        _single_family_layout(layout, subnet),
        fresh_endpoint_id(cluster),
    )

    async def allot(wanted: tuple[bytes, ...]) -> Allocation:
        if facts.driver in LAN_DRIVERS:
            async with lan.choose_parent(cluster, ctx.adoption, network, None) as where:
                return await lan.probe_and_reserve_ips(to, wanted, where.parent, alone=True, within=within)
        if within is not None and not wanted:
            return await per_family.allocate_in_range(to, within)
        return await per_family.allocate(to, wanted, alone=True)

    formers = [each for each in requester.formers if _has_suitable_address(each.ips, subnet, within)]
    with cluster.locks.attaching(network.id, facts.name, to.endpoint):
        recovered = await former.reserve_former_address(to, formers, allot)
        allotted = recovered or await ctx.address_ctx.grant_requests.with_retries(
            lambda: allot(() if want is None else (want,))
        )
    until = cluster.clock.now() + RESERVED_S
    families = frozenset((subnet.version,))
    named = want is not None or recovered is not None
    made = ReservedAddresses(
        network.id, to.endpoint, allotted, until, families, named, container, requester.container
    )
    cluster.locks.reserved[to.endpoint] = made
    space.prefetch_if_low(cluster, ctx.address_ctx.grant_requests, network)
    return made


def _with_fixed_address(reserved: ReservedAddresses) -> ReservedAddresses:
    """Note that a container chose its second address, although meshd chose the first."""
    requester = reserved.requester and msgspec.structs.replace(reserved.requester, automatic=False)
    return msgspec.structs.replace(reserved, requester=requester)


def _has_suitable_address(ips: Collection[bytes], subnet: Prefix, within: Prefix | None) -> bool:
    """Return whether one of ``ips`` can answer a request for an address of the subnet's family."""
    addresses = map(ipaddress.ip_address, ips)
    return any(ip.version == subnet.version and (within is None or ip in within) for ip in addresses)


def _single_family_layout(layout: AddressLayout, subnet: Prefix) -> AddressLayout:
    """Return a network's address layout with only the subnets of one IP family, starting with ``subnet``."""
    of_family = [s for s in layout.spaces if any(prefix.version == subnet.version for prefix in s.prefixes)]
    of_family.sort(key=lambda space: subnet not in space.prefixes)
    return msgspec.structs.replace(layout, spaces=tuple(of_family))


def _half_claimed_reservation(
    locks: Locks, network: NetworkId, subnet: Prefix, want: bytes | None, within: Prefix | None
) -> ReservedAddresses | None:
    """Find the newest dual-stack reservation from which Docker has so far requested only one address.

    The address that Docker has not requested yet must be of the same IP family as ``subnet``.

    Docker handles a network's endpoints one at a time, so older matches are leftovers: Docker does not
    release an endpoint's first address if its second is refused.
    """
    found = [
        reserved
        for reserved in locks.reserved.values()
        if reserved.network == network and subnet.version not in reserved.families
        if want is not None or subnet.version == 6  # Docker requests IPv4 first
        for ip in reserved.allocation.ips
        if len(ip) * 8 == subnet.max_prefixlen and want in (None, ip)
        if within is None or want is not None or ipaddress.ip_address(ip) in within
    ]
    return found[-1] if found else None


def find_reservations(locks: Locks, network: NetworkId, ips: Collection[bytes]) -> list[ReservedAddresses]:
    """Return the reservations that have one of these addresses."""
    return [
        reserved
        for reserved in locks.reserved.values()
        if reserved.network == network and not {*ips}.isdisjoint(reserved.allocation.ips)
    ]


async def pop_reservation(
    ctx: EndpointContext, network: Item, ips: tuple[bytes, ...]
) -> ReservedAddresses | None:
    """Remove and return the reservation for an endpoint that is now being created.

    The addresses remain allocated. If the IPv4 and the IPv6 address were reserved separately, the two
    reservations are merged. If that fails, both are freed, and the errors are those of attach.
    """
    cluster = ctx.cluster
    found = find_reservations(cluster.locks, network.id, ips)
    for reserved in found:
        del cluster.locks.reserved[reserved.endpoint]
    if not found:
        return None
    (first, *others), layout = found, AddressLayout.of(network)
    if any(reserved.requester is None for reserved in others):
        first = _with_fixed_address(first)
    families = {prefix.version for prefix in layout.active_prefixes}
    if {*ips} <= {*first.allocation.ips} and len(first.allocation.ips) == len(families):
        return first
    mine = frozenset(reserved.endpoint for reserved in found)
    to = AddressRecipient(ctx.address_ctx, network, layout, first.endpoint, mine)
    try:
        allotted = await ctx.address_ctx.grant_requests.with_retries(lambda: per_family.allocate(to, ips))
    except BaseException:
        cancel_reservation(cluster, ctx.adoption, network.id, first.endpoint)
        raise
    finally:
        for reserved in others:
            cancel_reservation(cluster, ctx.adoption, network.id, reserved.endpoint)
    return msgspec.structs.replace(
        first, allocation=allotted, named=any(reserved.named for reserved in found)
    )


def release_address(cluster: Cluster, adoption: AdoptionState, network: NetworkId, ip: bytes) -> None:
    """Free an address, if it is reserved."""
    for reserved in find_reservations(cluster.locks, network, (ip,)):
        del cluster.locks.reserved[reserved.endpoint]
        cancel_reservation(cluster, adoption, network, reserved.endpoint)


def cancel_reservation(
    cluster: Cluster, adoption: AdoptionState, network: NetworkId, endpoint: EndpointId
) -> None:
    """Undo a reservation, unless its endpoint now exists.

    A VLAN sub-interface that was created to probe the LAN is deleted too, unless it is in use.
    """
    if endpoint in cluster.endpoints:
        return
    cluster.usage.unreserve(endpoint)
    facts = cluster.networks.get(network)
    if facts is not None and facts.driver in LAN_DRIVERS and lan.may_be_made_for(parent_of(facts) or ""):
        cluster.tasks.background(lan.delete_unused_vlans, cluster, adoption)


def expire_reservations(cluster: Cluster, adoption: AdoptionState, now: float) -> None:
    """Free the reservations that have expired by ``now``."""
    for reserved in list(cluster.locks.reserved.values()):
        if reserved.until <= now:
            del cluster.locks.reserved[reserved.endpoint]
            cancel_reservation(cluster, adoption, reserved.network, reserved.endpoint)
