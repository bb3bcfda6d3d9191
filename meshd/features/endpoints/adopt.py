"""Adopts running containers whose records are missing because this host's state was lost or restored.

To adopt a container is to rebuild its records from its devices, which the daemon reads once at start-up,
before the reconciler changes them (plan/recovered.py). Records that no other host can have are written at
once. The rest wait until this host is in sync, because a peer may have the original record, which includes
the name and labels. Until then, the daemon deletes no devices and allocates no addresses.

An endpoint is not adopted if it has a tombstone, or if another endpoint has its address. However, tombstones
are ignored if this host's state may have been restored from a backup. A missing network or subnet is not
rebuilt if other hosts may know it, but its devices are kept while its containers run.

takeover.py writes each endpoint's records, and adoption_alarms.py reports to the operator.
"""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network

import structlog

from meshd.core.plan import names, recovered
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.objects import Link
from meshd.core.plan.recovered import RunningEndpoint
from meshd.core.state.networks.retired import all_subnets
from meshd.features.endpoints import originals
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.adoption_alarms import ADOPTING, raise_adopting_alarm, update_lost_record_alarms
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach, write_endpoint_tombstones
from meshd.features.endpoints.records import endpoint_record
from meshd.features.endpoints.takeover import adopt_running_endpoint
from meshd.features.networks import networks
from meshd.features.networks.adopted import adopt_networks
from meshd.model import Endpoint, EndpointId, Item, Kind, Network, Released, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

log = structlog.get_logger()

ID_START = names.NAME_HEX // 2  # bytes of an id that appear in a device's name


def endpoints_without_attachment(tables: Tables) -> list[EndpointId]:
    """List the endpoints that a record places on this host, but that have no attachment here."""
    return [e for e in tables.endpoints.of(tables.me) if e not in tables.attachments]


def adoption_pending(tables: Tables, adoption: AdoptionState) -> bool:
    """Return whether devices without a record may still be adopted, in which case none may be deleted."""
    on = (each.network for each in adoption.waiting.values())
    return any(id_ not in tables.kept or id_ in tables.networks for id_ in on) or bool(
        endpoints_without_attachment(tables)
    )


async def adopt_at_startup(ctx: EndpointContext) -> None:
    """Find running containers without a record, and adopt those that need no information from peers.

    Call before the reconciler starts. Raises KernelError, or Unavailable on a disk error, in which case
    ``finish_adoptions`` finishes the work later.
    """
    cluster = ctx.cluster
    ctx.adoption.inherited = dict(cluster.attachments)
    cluster.locks.left.update(id_ for id_, at in cluster.attachments.items() if recovered.is_recovered(at))
    links = await cluster.reconciler.in_kernel_thread(cluster.kernel.own_links, cluster.mark)
    plugged = {at.host_if for at in cluster.attachments.values() if at.boot_id == cluster.boot_id}
    strange = [
        name for name, link in links.items() if names.endpoint_in_alias(link.alias) and name not in plugged
    ]
    if not strange and not any(_is_unknown_bridge(cluster, link) for link in links.values()):
        return
    await _read_kernel_state(cluster, ctx.adoption, strange)
    try:
        await _adopt_ready_objects(ctx, in_sync=False)
    finally:
        records = _records_by_device(cluster, ctx.adoption)
        if not all(_is_tombstone(records.get(device)) for device in ctx.adoption.waiting):
            raise_adopting_alarm(cluster.alarms)


def _is_unknown_bridge(tables: Tables, link: Link) -> bool:
    network = names.network_id_from_alias(link.alias, tables.mark)
    return network is not None and link.name == names.bridge(network) and network not in tables.claims


async def _read_kernel_state(cluster: Cluster, adoption: AdoptionState, strange: Sequence[str]) -> None:
    """Read the networks and running endpoints from the kernel.

    ``strange`` names the endpoint devices that have no attachment record. Only their endpoints are read.
    """
    ask = cluster.reconciler.in_kernel_thread
    dump = await ask(cluster.kernel.dump, cluster.mark)
    ours = dump.ours
    ours.elements = await ask(cluster.kernel.held_elements)
    far_ends = {name: await ask(cluster.kernel.far_end, name) for name in strange if name in ours.links}
    running = recovered.running_endpoints(ours, cluster.mark, far_ends, dump.devices)
    adoption.waiting = {each.device: each for each in running}
    if adoption.may_be_old:
        adoption.outdated = {
            item.id: item.version for _, item in _matching_records(cluster, adoption) if item.dead
        }
    adoption.networks = recovered.rebuild_networks(ours, cluster.mark, cluster.me, cluster.clock.wall_ms())
    tunnelled = {name for name, link in ours.links.items() if recovered.is_encrypted_vxlan(link)}
    adoption.encrypted = {each.network for each in running if names.vxlan(each.network) in tunnelled}
    adoption.knew_others = recovered.had_peers(ours, (facts.vtep for facts in cluster.hosts.values()))


async def finish_adoptions(ctx: EndpointContext) -> None:
    """Finish pending adoptions, and release endpoints that have no device on this host.

    Call periodically once in sync with peers. Raises KernelError, or Unavailable on a disk error.
    """
    cluster = ctx.cluster
    adoption = ctx.adoption
    if adoption.waiting or adoption.networks:
        await _adopt_ready_objects(ctx, in_sync=True)
        unknown = {each.network for each in adoption.waiting.values()}
        cluster.keep(unknown, encrypted=bool(unknown & adoption.encrypted))
        cluster.alarms.clear(ADOPTING)
    await _adopt_or_release_unattached(ctx)
    for host in originals.former_host_ids(cluster):
        for id_ in [*cluster.endpoints.of(host)]:
            await originals.copy_original_to_adopted(cluster, id_)
    update_lost_record_alarms(cluster, ctx.adoption)


def stop_adoption(cluster: Cluster, adoption: AdoptionState) -> None:
    """Stop adoption as this host leaves, and let the devices of networks without a record be deleted."""
    adoption.waiting.clear()
    cluster.keep((), encrypted=False)


async def _adopt_ready_objects(ctx: EndpointContext, *, in_sync: bool) -> None:
    """Adopt the networks and endpoints that can be adopted now.

    An endpoint is given up if its container has exited, or if an existing record contradicts it.
    """
    cluster = ctx.cluster
    adoption = ctx.adoption
    alone = not adoption.knew_others and cluster.members.keys() - cluster.gone() <= {cluster.me}
    adoption.written += await adopt_networks(
        cluster, ctx.address_ctx.grant_requests, adoption.networks, alone=alone
    )
    adoption.networks = {}
    await _drop_exited_containers(cluster, ctx.adoption)
    due = []
    for each in [*adoption.waiting.values()]:
        network = cluster.networks.get(each.network)
        if network is not None and (in_sync or alone or network.driver == "bridge"):
            if not _lacks_subnet(network, each):
                due.append(each)
        elif any(_is_tombstone(cluster.store.get(kind, each.network)) for kind in networks.KINDS):
            adoption.lost_state = True
            del adoption.waiting[each.device]
    if due:
        await _release_deviceless_endpoints(ctx)
        records = _records_by_device(cluster, ctx.adoption)
        for each in due:
            await adopt_running_endpoint(cluster, ctx.adoption, each, records.get(each.device))
            adoption.waiting.pop(each.device, None)
    update_lost_record_alarms(cluster, ctx.adoption)


def _lacks_subnet(network: Network, found: RunningEndpoint) -> bool:
    """Return whether a running endpoint's subnet is still missing from the record ``network``."""
    if found.parent_index or not found.ips:  # on a LAN, a container may have given itself any address
        return False
    return not any(
        ip_address(ip) in ip_network(subnet.cidr) for ip in found.ips for subnet in all_subnets(network)
    )


def _is_tombstone(item: Item | None) -> bool:
    return item is not None and item.dead


async def _drop_exited_containers(cluster: Cluster, adoption: AdoptionState) -> None:
    """Remove containers that have exited from the endpoints that await adoption.

    If a network has neither a record nor containers, its --host-access endpoint is removed as well.
    """
    ask = cluster.reconciler.in_kernel_thread
    waiting = adoption.waiting
    for each in [*waiting.values()]:
        if not each.own and await ask(cluster.kernel.far_end, each.device) is None:
            waiting.pop(each.device, None)
    used = {each.network for each in waiting.values() if not each.own}
    for each in [*waiting.values()]:
        if each.network not in used and each.network not in cluster.networks:
            del waiting[each.device]


async def _release_deviceless_endpoints(ctx: EndpointContext) -> None:
    """Release endpoints whose device is gone, so that their addresses and ports do not block an adoption."""
    cluster = ctx.cluster
    ends = {id_: (names.veth(id_), 0) for id_ in endpoints_without_attachment(cluster)}
    for id_, at in cluster.attachments.items():
        ends[id_] = at.host_if, at.parent_index if at.boot_id == cluster.boot_id else 0
    ended = await cluster.reconciler.in_kernel_thread(cluster.kernel.ended, dict(ends.values()))
    running = {each.id[:ID_START] for each in ctx.adoption.waiting.values()}
    await write_endpoint_tombstones(
        cluster,
        ctx.former_addresses,
        [id_ for id_, (end, _) in ends.items() if end in ended and id_[:ID_START] not in running],
    )


def _matching_records(tables: Tables, adoption: AdoptionState) -> Iterator[tuple[str, Item]]:
    """Yield (device name, record) for each record or tombstone that matches an endpoint awaiting adoption."""
    devices = {(each.network, each.id[:ID_START]): each.device for each in adoption.waiting.values()}
    for kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
        for item in tables.store.all(kind):
            if isinstance(item.body, Endpoint | Released):
                device = devices.get((item.body.network, item.id[:ID_START]))
                if device is not None:
                    yield device, item


def _records_by_device(tables: Tables, adoption: AdoptionState) -> dict[str, Item]:
    """Map the devices that await adoption to their endpoints' records. A live record beats a tombstone."""
    found = dict[str, Item]()
    outdated = adoption.outdated
    for device, item in _matching_records(tables, adoption):
        if outdated.get(item.id) != item.version and (device not in found or not item.dead):
            found[device] = item
    return found


async def _adopt_or_release_unattached(ctx: EndpointContext) -> None:
    """Adopt or release this host's endpoints that have a record from a peer, but no attachment here."""
    cluster = ctx.cluster
    ask = cluster.reconciler.in_kernel_thread
    for id_ in endpoints_without_attachment(cluster):
        there = await ask(cluster.kernel.links_exist, [names.veth(id_)])
        body = cluster.endpoints.get(id_)
        # Without a network record the driver is unknown: the endpoint may be a macvlan, which has no veth.
        if body is None or (body.network in cluster.kept and not there):
            continue
        twins = [each for each in cluster.attachments if each[:ID_START] == id_[:ID_START]]
        if there and not twins:
            own = kind_of(body) is EndpointKind.HOST
            found = RunningEndpoint(
                id_, body.network, names.veth(id_), body.ifname, body.mac, body.ips, own=own
            )
            await adopt_running_endpoint(cluster, ctx.adoption, found, endpoint_record(cluster, id_))
            continue
        await originals.copy_original_to_adopted(cluster, id_)
        log.info("endpoint released: its device no longer exists", endpoint=text_id(id_), name=body.name)
        await detach(ctx, id_)
