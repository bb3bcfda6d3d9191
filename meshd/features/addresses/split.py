"""Reserves an IPv4 or IPv6 address on its own, without the other address that has the same index.

The index is first *split*: a grant records that its two addresses are from now on allocated separately. This
host writes that grant, or asks the index's owner to. state/addresses/singles.py has the rules; this module
sends the requests and waits.
"""

from meshd import shell
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import (
    create_pair_split_grant,
    create_root_grant,
    find_pair_split_grant,
    grant_index_of,
    index_or_hash,
    pseudo_network_id,
    single_address_space,
)
from meshd.errors import Unavailable
from meshd.features.addresses import obtain
from meshd.features.addresses.context import AddressContext
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.networks.networks import get_live_network, is_host_local
from meshd.model import ID_BYTES, EndpointId, HostId, Item, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


async def reserve_one_family(to: AddressRecipient, ip: bytes) -> None:
    """Reserve ``ip`` but not the other IP family's address at its index. Raises Conflict, Unavailable."""
    cluster = to.cluster
    network = to.network.id
    layout = to.layout
    singles = pseudo_network_id(network)
    index = layout.index_of(ip)
    if is_host_local(to.network):
        whole = cluster.usage.of(network).holders.get(index_or_hash(layout, ip), ())
        holders = {id_ for id_ in whole if not cluster.usage.has_index_in_network(id_, singles)}
        holders = (holders | {*cluster.usage.of(singles).holders.get(grant_index_of(ip), ())}) - to.mine
        if holders:
            what = f"{text_ip(ip)} of network {layout.name} is in use"
            raise obtain.address_in_use_error(to, what, holders)
        return
    await _acquire_address(to, ip)
    space = None if index is None else layout.index_space_containing(index)
    if index is not None and space is not None and space.why_reserved(index) is None:
        async with cluster.locks.split_lock(network, index):
            await _split_address_pair(to, index)


async def _acquire_address(to: AddressRecipient, ip: bytes) -> None:
    """Become the owner of the individual address ``ip`` and reserve it, leaving its index untouched."""
    cluster = to.cluster
    place = grant_index_of(ip)
    single = single_address_space(to.network.id, to.layout.name, place, text_ip(ip))
    if cluster.grants.genesis(single.network) is None:
        await _obtain_root_grant(to, place)
    await obtain.reserve_exact_index(to, single, place)


async def _obtain_root_grant(to: AddressRecipient, place: int) -> None:
    """Obtain a network's root grant for singly allocated addresses (``write_root_grant``) from its creator.

    The same request asks for one such address, which the number ``place`` identifies.

    The creator must write the root grant itself. If it received a grant in its own name that it did not
    write, it would conclude that it has lost state. Raises Unavailable.
    """
    cluster = to.cluster
    network = to.network.id
    host = network_creator(cluster, network)
    if host is None:
        hint = "retry once this host has synced with the other hosts"
        raise Unavailable("this host does not know yet which host created the network", hint)
    if host == cluster.me or host in cluster.forgotten:
        await write_root_grant(cluster, network)
    elif host in cluster.alive():
        await to.ctx.grant_requests.block(host, pseudo_network_id(network), 1, place)
    else:
        name = cluster.host_name(host)
        raise Unavailable(
            f"host {name}, which created the network and grants unpaired addresses, is not alive",
            f"bring {name} back, or omit --ip for one IP family; "
            f"if it is permanently off: {shell.forget_host_command(name)}",
        )


async def _split_address_pair(to: AddressRecipient, index: int) -> None:
    """Split an index: have its owner record that its IPv4 and IPv6 addresses are allocated separately.

    If an endpoint has reserved the whole index but uses only one of the addresses, the endpoint keeps that
    address.

    Raises Conflict if an endpoint uses both addresses, and Unavailable naming a host that does not answer.
    """
    cluster = to.cluster
    network = to.network.id
    addresses = f"{' and '.join(map(text_ip, to.layout.ips(index)))} of network {to.layout.name}"
    if find_pair_split_grant(cluster.grants, network, index) is None:
        holders = {*cluster.usage.of(network).holders.get(index, ())} - to.mine
        using = {id_: _only_used_address(to, id_, index) for id_ in holders}
        owner = cluster.grants.owner_of(network, index)
        if not holders or owner is None or owner == cluster.me:
            await _acquire_and_split_pair(to, index, using)
        elif owner in cluster.alive():
            await to.ctx.grant_requests.block(owner, network, 1, index)
        else:
            name = cluster.host_name(owner)
            what = f"{addresses} belong to host {name}, which is not alive"
            raise Unavailable(
                what,
                f"choose another address, or bring {name} back; "
                f"if it is permanently off: {shell.forget_host_command(name)}",
            )
    if find_pair_split_grant(cluster.grants, network, index) is None:
        raise Unavailable(f"{addresses} cannot be allocated separately", "choose another address")


async def _acquire_and_split_pair(to: AddressRecipient, index: int, using: dict[EndpointId, bytes]) -> None:
    """Obtain an index from its owner, and record that its IPv4 and IPv6 addresses are allocated separately.

    ``using`` maps each endpoint that uses one of the index's addresses to that address.
    """
    cluster = to.cluster
    network = to.network.id
    keeper = to._replace(endpoint=cluster.entropy(ID_BYTES))
    try:
        for id_, ip in using.items():
            await _acquire_address(keeper._replace(mine={id_}), ip)
        await obtain.reserve_index(keeper._replace(mine=to.mine | using.keys()), index)
        item = create_pair_split_grant(cluster.grants, network, index, cluster.me)
        cluster.grants.add(item)  # before any await, so that the index cannot be allocated meanwhile
        await cluster.writer.commit([item])
    except Unavailable:
        # The failure is harmless if the owner has already made the two addresses separately allocatable.
        if find_pair_split_grant(cluster.grants, network, index) is None:
            raise
    finally:
        cluster.usage.unreserve(keeper.endpoint)


def _only_used_address(to: AddressRecipient, id_: EndpointId, index: int) -> bytes:
    """Return the one address of an index that an endpoint uses. Raises Conflict if it uses both."""
    uses = to.cluster.usage.indices_of(id_)
    singles = pseudo_network_id(to.network.id)
    ips = to.layout.ips(index)
    found = [ip for ip in ips if (singles, grant_index_of(ip)) in uses]
    if len(found) != 1:
        what = f"{' and '.join(map(text_ip, ips))} are in use"
        raise obtain.address_in_use_error(to, what, [id_])
    return found[0]


async def split_pair_for_peer(ctx: AddressContext, network: NetworkId, index: int) -> Item | None:
    """Handle a peer's request for an index of which an endpoint uses only one address (IPv4 or IPv6).

    The index is split, so that its other address can be allocated separately. Returns the grant that records
    the split, or None if no such endpoint exists and the index is not split. Raises Conflict, Unavailable.
    """
    cluster = ctx.cluster
    if network not in cluster.networks:
        return None
    holders = cluster.usage.of(network).holders.get(index, ())
    singles = pseudo_network_id(network)
    uses_one = any(cluster.usage.has_index_in_network(id_, singles) for id_ in holders)
    if not uses_one and find_pair_split_grant(cluster.grants, network, index) is None:
        return None
    # Wait until any concurrent change that separates this index's two addresses is on disk.
    async with cluster.locks.split_lock(network, index):
        if find_pair_split_grant(cluster.grants, network, index) is None:
            item = get_live_network(cluster, network)
            await _split_address_pair(AddressRecipient(ctx, item, AddressLayout.of(item)), index)
    key = find_pair_split_grant(cluster.grants, network, index)
    grant = None if key is None else cluster.grants.grant(key)
    return None if grant is None else grant_to_record(grant)


def network_creator(tables: Tables, network: NetworkId) -> HostId | None:
    """Return the host that created a network, or None if that is not known yet."""
    first = tables.grants.genesis(network)
    return None if first is None else first.owner


async def write_root_grant(cluster: Cluster, network: NetworkId) -> Item:
    """Write the root grant for a network's addresses that are allocated singly, not as an IPv4/IPv6 pair.

    The grant makes the network's creator the first owner of all such addresses. Only the creator may call
    this function, or any host if the creator was forgotten. Raises Unavailable.
    """
    item = create_root_grant(cluster.grants, network)
    if item is None:
        raise Unavailable("this host does not know yet which host created the network")
    if cluster.store.get(item.kind, item.id) is None:
        await cluster.writer.commit([item])
    return item
