"""Manages the endpoint that connects the host itself to a network.

This endpoint has an address and a MAC like any other, and its own device (plan/desired.py). On an overlay the
device is a veth pair. On a macvlan or ipvlan network it is a macvlan or ipvlan device, because the kernel
does not let a parent interface reach its children.

On a --host-access network, the endpoint exists as long as a local container is on the network: the first
attach creates it, and the last detach releases it. If either is interrupted, a periodic job catches up.
It leaves a retired subnet once the local containers have.

`meshctl attach --host` (hostattach.py) creates a *lasting* endpoint, which stays until it is detached. Its
attachment has a mark. Without --host-access, a host's endpoint is lasting even if its mark was lost.

On a Kubernetes network every host keeps its endpoint until the network is removed, because control planes and
NodePorts must reach pods from nodes that run none. It outlasts reboots too, as policies may name its address.
"""

import re
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import msgspec

from meshd.core.plan import names
from meshd.core.plan.host.parents import ParentInterface
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import Allocation
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.networks.retired import is_retired
from meshd.errors import MeshdError
from meshd.features.addresses import per_family
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.endpoints import inherited, lan
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach, write_endpoint_tombstones
from meshd.features.endpoints.records import (
    endpoint_record,
    fresh_endpoint_id,
    new_endpoint_record,
    next_record_version,
)
from meshd.features.networks import cleartext, encryption, networks
from meshd.model import HOST_NETNS, Attachment, Endpoint, EndpointId, Item, Kind, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

_UNFIT = re.compile(r"[^A-Za-z0-9_.-]")
LASTING_OWNER = "host"  # the ``Attachment.owner`` that marks a lasting endpoint


async def reconcile_endpoint(ctx: EndpointContext, network: Item) -> None:
    """Create or release this host's --host-access endpoint on a network, as needed.

    Raises Unavailable if there is no free address, or on a disk error.
    """
    cluster = ctx.cluster
    if not networks.settings_from_record(network).host_access:
        return
    async with cluster.locks.host_access_lock(network.id):
        mine, others = find_host_endpoint(cluster, network.id)
        permanent = _is_on_every_host(cluster, network.id) or (mine is not None and is_lasting(cluster, mine))
        if mine is None and not cluster.alarms.allocation_stop_reason:
            if others:
                await _create_host_endpoint(ctx, network)
            elif permanent and not _may_be_adopted(cluster, ctx.adoption, network.id):
                cleartext.check_host_allowed(cluster, networks.settings_from_record(network))
                await encryption.require_wireguard_support(cluster, networks.settings_from_record(network))
                await _create_host_endpoint(ctx, network)
        elif mine is not None and not others and not permanent:
            await write_endpoint_tombstones(cluster, ctx.former_addresses, [mine])
            if networks.settings_from_record(network).driver in LAN_DRIVERS:
                await cluster.reconciler.settled()
                await lan.delete_unused_vlans(cluster, ctx.adoption)
        elif mine is not None and not permanent and _is_last_to_move(cluster, mine):
            await move_endpoint(ctx, network, mine)
        elif mine is not None and cluster.endpoints[mine].ifname != _device_name(network):
            await _migrate_device_name(cluster, network, mine)


async def handle_network_change(ctx: EndpointContext, network_id: NetworkId) -> None:
    """Create or release this host's --host-access endpoint after a network's record has changed."""
    cluster = ctx.cluster
    if network_id in cluster.networks:
        await reconcile_endpoint(ctx, networks.get_live_network(cluster, network_id))
        return
    async with cluster.locks.host_access_lock(network_id):
        item = cluster.store.get(Kind.NETWORK, network_id)
        mine, others = find_host_endpoint(cluster, network_id)
        if item is not None and item.dead and mine is not None and not others:
            await write_endpoint_tombstones(cluster, ctx.former_addresses, [mine])


async def reconcile_all_endpoints(ctx: EndpointContext) -> None:
    """Create or release this host's --host-access endpoint on every network, as needed.

    If that fails for a network, the others are still handled, and the first error is then raised.
    """
    cluster = ctx.cluster
    await resume_after_boot(cluster)  # in case the disk was full at start
    refused: list[MeshdError] = []
    with_access = [id_ for id_, network in cluster.networks.items() if network.host_access]
    removed = cluster.endpoints.networks_of(cluster.me) - cluster.networks.keys()
    for network_id in (*with_access, *removed):
        try:
            await handle_network_change(ctx, network_id)
        except MeshdError as error:
            refused.append(error)
    if refused:
        raise refused[0]


def is_lasting(tables: Tables, id_: EndpointId) -> bool:
    """Return whether an endpoint is this host's own, and stays until the operator detaches it."""
    if id_ not in tables.attachments.host_access() or id_ not in tables.endpoints:
        return False
    network = tables.networks.get(tables.endpoints[id_].network)
    return tables.attachments[id_].owner == LASTING_OWNER or (network is not None and not network.host_access)


async def make_lasting(
    cluster: Cluster, id_: EndpointId, name: str | None, aliases: Iterable[str], *, admits_clients: bool
) -> None:
    """Mark this host's endpoint, and replace its name or aliases if given. Hold ``host_access_lock``."""
    endpoint = cluster.endpoints[id_]
    aliases = (*dict.fromkeys(aliases),) or endpoint.aliases
    named = msgspec.structs.replace(
        endpoint, name=name or endpoint.name, aliases=aliases, admits_clients=admits_clients
    )
    marked = msgspec.structs.replace(cluster.attachments[id_], owner=LASTING_OWNER)
    await _rewrite_records(cluster, id_, named, marked)


def has_retired_address(tables: Tables, id_: EndpointId) -> bool:
    """Return whether an endpoint has an address in a retired subnet."""
    endpoint = tables.endpoints[id_]
    network = tables.networks.get(endpoint.network)
    return network is not None and any(is_retired(network, ip) for ip in endpoint.ips)


def _is_last_to_move(cluster: Cluster, id_: EndpointId) -> bool:
    others = cluster.endpoints.at(cluster.endpoints[id_].network, cluster.me) - {id_}
    return has_retired_address(cluster, id_) and not any(has_retired_address(cluster, e) for e in others)


async def move_endpoint(
    ctx: EndpointContext, network: Item, id_: EndpointId, ips: tuple[bytes, ...] = ()
) -> None:
    """Give this host's endpoint the addresses ``ips``, or any free ones. Hold ``host_access_lock``.

    Raises as ``attach`` does, in which case the endpoint keeps its addresses.
    """
    cluster = ctx.cluster
    had = cluster.usage.indices_of(id_)
    to = AddressRecipient(ctx.address_ctx, network, AddressLayout.of(network), id_)
    async with _allocated(ctx, to, ips) as (new, _):
        before = cluster.endpoints[id_]
        moved = msgspec.structs.replace(before, index=new.index, ips=new.ips, apart=new.apart)
        try:
            await _rewrite_records(cluster, id_, moved, cluster.attachments[id_])
        except BaseException:
            if cluster.endpoints.get(id_) == before:
                cluster.usage.restore(id_, had)
            raise


async def detach_lasting(ctx: EndpointContext, id_: EndpointId) -> bool:
    """Undo `meshctl attach --host`. Return whether that removed the endpoint.

    On a --host-access network with local containers, the endpoint only loses its mark and its chosen names.
    """
    cluster = ctx.cluster
    network = cluster.endpoints[id_].network
    async with cluster.locks.host_access_lock(network):
        if not is_lasting(cluster, id_):
            return False
        _, others = find_host_endpoint(cluster, network)
        if not (others and network in cluster.networks and cluster.networks[network].host_access):
            return await detach(ctx, id_, force=True)
        plain = msgspec.structs.replace(cluster.endpoints[id_], name=host_endpoint_name(cluster), aliases=())
        await _rewrite_records(
            cluster, id_, plain, msgspec.structs.replace(cluster.attachments[id_], owner="")
        )
        return False


async def resume_after_boot(cluster: Cluster) -> None:
    """Carry this host's lasting endpoints, and those on Kubernetes networks, over from an earlier boot.

    Call at start. The reconciler then creates their devices again. Raises Unavailable on a disk error.
    """
    own = cluster.attachments.host_access() & cluster.endpoints.keys()
    old = {id_: cluster.endpoints[id_] for id_ in own if cluster.attachments[id_].boot_id != cluster.boot_id}
    for id_, before in old.items():
        async with cluster.locks.host_access_lock(before.network):
            if cluster.endpoints.get(id_) == before and _is_kept_without_containers(cluster, id_):
                name = before.name if is_lasting(cluster, id_) else host_endpoint_name(cluster)
                attachment = msgspec.structs.replace(cluster.attachments[id_], boot_id=cluster.boot_id)
                await _rewrite_records(cluster, id_, msgspec.structs.replace(before, name=name), attachment)


def count_undrained_endpoints(tables: Tables) -> int:
    """Count the local endpoints that must be detached before this host is drained.

    The host's own endpoints do not count if they stay without containers.
    """
    own = tables.attachments.host_access() & tables.endpoints.keys()
    return len(tables.attachments) - sum(_is_kept_without_containers(tables, id_) for id_ in own)


def _is_kept_without_containers(tables: Tables, id_: EndpointId) -> bool:
    return is_lasting(tables, id_) or _is_on_every_host(tables, tables.endpoints[id_].network)


def _is_on_every_host(tables: Tables, network_id: NetworkId) -> bool:
    """Return whether all hosts have an endpoint on a network, even those without containers."""
    network = tables.networks.get(network_id)
    return network is not None and is_kubernetes(network) and not network.removing


def _may_be_adopted(cluster: Cluster, adoption: AdoptionState, network_id: NetworkId) -> bool:
    """Return whether the kernel may have a --host-access device whose records were lost (adopt.py)."""
    return (
        not cluster.ready
        or any(each.network == network_id for each in adoption.waiting.values())
        or any(id_ not in cluster.attachments for id_ in cluster.endpoints.at(network_id, cluster.me))
    )


async def _migrate_device_name(cluster: Cluster, network: Item, id_: EndpointId) -> None:
    """Write the current name of the --host-access device to records that an earlier version created.

    The reconciler then renames the device.
    """
    name = _device_name(network)
    endpoint = msgspec.structs.replace(cluster.endpoints[id_], ifname=name)
    attachment = msgspec.structs.replace(cluster.attachments[id_], ifname=name, peer_if=name)
    await _rewrite_records(cluster, id_, endpoint, attachment)


async def _rewrite_records(
    cluster: Cluster, id_: EndpointId, endpoint: Endpoint, attachment: Attachment
) -> None:
    records = (endpoint_record(cluster, id_), endpoint), (cluster.store.get(Kind.ATTACHMENT, id_), attachment)
    await cluster.writer.commit(
        [next_record_version(cluster, item, body) for item, body in records if item and item.body != body]
    )


def find_host_endpoint(cluster: Cluster, network_id: bytes) -> tuple[EndpointId | None, bool]:
    """Return this host's own endpoint on a network, or None, and a flag.

    The flag is true if another local endpoint of the network exists or is being attached.
    """
    here = cluster.endpoints.at(network_id, cluster.me)
    mine = next(iter(here & cluster.attachments.host_access()), None)
    others = any(id_ != mine and id_ in cluster.attachments for id_ in here)
    return mine, others or cluster.locks.is_attaching(network_id)


def host_endpoint_name(tables: Tables) -> str:
    """Return the name that this host's --host-access endpoints get, which is based on the host's name."""
    return _UNFIT.sub("-", tables.bare_name(tables.me))


def _device_name(network: Item) -> str:
    on_the_lan = networks.settings_from_record(network).driver in LAN_DRIVERS
    return names.shim(network.id) if on_the_lan else names.host(network.id)


async def _create_host_endpoint(ctx: EndpointContext, network: Item) -> None:
    """Allocate an address and record this host's --host-access endpoint. The reconciler adds the device."""
    to = AddressRecipient(ctx.address_ctx, network, AddressLayout.of(network), fresh_endpoint_id(ctx.cluster))
    async with _allocated(ctx, to) as (allotted, parent):
        await _write_endpoint_records(to, allotted, parent)


@asynccontextmanager
async def _allocated(
    ctx: EndpointContext, to: AddressRecipient, ips: tuple[bytes, ...] = ()
) -> AsyncIterator[tuple[Allocation, ParentInterface | None]]:
    """Reserve addresses for this host's endpoint. On a macvlan or ipvlan network, also hold its parent."""
    if networks.settings_from_record(to.network).driver not in LAN_DRIVERS:
        yield await per_family.allocate(to, ips), None
        return
    async with lan.choose_parent(ctx.cluster, ctx.adoption, to.network, None) as where:
        yield await lan.probe_and_reserve_ips(to, ips, where.parent), where.parent


async def _write_endpoint_records(
    to: AddressRecipient, allotted: Allocation, parent: ParentInterface | None = None
) -> None:
    cluster = to.cluster
    network = to.network
    id_ = to.endpoint
    name = _device_name(network)
    now = cluster.clock.wall_ms()
    mac = names.endpoint_mac(id_)
    host = host_endpoint_name(cluster)
    endpoint = Endpoint(
        network.id, cluster.me, host, allotted.index, allotted.ips, mac, ifname=name, created_ms=now
    )
    attachment = Attachment(cluster.boot_id, HOST_NETNS, "", name, host_if=names.veth(id_), peer_if=name)
    if parent is not None:
        endpoint = inherited.with_parent_values(endpoint, networks.settings_from_record(network), parent)
        attachment = msgspec.structs.replace(attachment, host_if=name, parent=parent.name)
    item = new_endpoint_record(cluster, id_, endpoint, local=False)
    try:
        await cluster.writer.commit([item, Item(Kind.ATTACHMENT, id_, item.version, attachment)])
    except BaseException:
        if id_ not in cluster.endpoints:
            cluster.usage.unreserve(id_)
        raise
