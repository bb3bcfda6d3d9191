"""Takes over running containers whose records were lost with this host's state, or are newer than a restored one.

The kernel is read once, at the start, before the reconciler changes it (plan/recovered.py). What only this host can know is
written at once. The rest waits until the host is in sync, since peers may have its record, with the name. Until then nothing
is deleted and no address is given.

A record that contradicts wins: a tombstone, or another endpoint with the address. A network that other hosts may know is not
written; its devices stay for as long as its containers run.
"""

from collections.abc import Sequence

import msgspec
import structlog

from meshd.addresses.singles import who_has
from meshd.endpoints import amend, hostaccess
from meshd.endpoints.detach import detach, release
from meshd.endpoints.records import item_of
from meshd.model import (
    MOVED,
    Endpoint,
    EndpointId,
    Item,
    Kind,
    Network,
    NetworkId,
    Released,
    Version,
    text_first,
    text_id,
)
from meshd.networks import networks
from meshd.networks.adopted import adopt_networks
from meshd.plan import names, recovered
from meshd.plan.objects import Link
from meshd.plan.recovered import Running
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.layout import Layout

log = structlog.get_logger()

ADOPTING, ADOPTED, KEPT, CUT_OFF = "adopting", "adopted", "unknown-networks", "cut-off"
"""The alarms raised here."""
WAITS = "this host runs containers that it has no record of, and asks the other hosts first"
NAMED_MAX = 4
ID_START = names.NAME_HEX // 2  # bytes of an id that a device's name has


class Adoption:
    """What the kernel had at the start without a record. ``waiting``: endpoints that are not decided yet, by network.
    ``networks``: as the kernel told them; ``encrypted``: those with a device in the tunnel. ``knew_others``: the kernel
    told of other hosts. ``written``: ids of what was written without its name."""

    def __init__(self) -> None:
        self.waiting: dict[NetworkId, list[Running]] = {}
        self.networks: dict[NetworkId, Network] = {}
        self.encrypted: set[NetworkId] = set()
        self.knew_others = False
        self.written: list[bytes] = []


def lost(cluster: Cluster) -> list[EndpointId]:
    """List endpoints that are on this host and have no attachment."""
    return [e for e in cluster.endpoints.of(cluster.me) if e not in cluster.attachments]


def undecided(cluster: Cluster) -> bool:
    """Tell whether devices without a record may still get one, so that none may be deleted."""
    waiting = cluster.adoption.waiting
    return any(id_ not in cluster.kept or id_ in cluster.networks for id_ in waiting) or bool(lost(cluster))


async def at_start(cluster: Cluster) -> None:
    """Read what runs without a record, and write what needs no other host's word. Call before the reconciler starts. Raises
    KernelError, and Unavailable (disk), which ``adopt`` makes up for."""
    cluster.locks.left |= {id_ for id_, at in cluster.attachments.items() if recovered.is_recovered(at)}
    links = await cluster.reconciler.in_kernel_thread(cluster.kernel.own_links, cluster.mark)
    plugged = {at.host_if for at in cluster.attachments.values() if at.boot_id == cluster.boot_id}
    strange = [name for name, link in links.items() if names.alias_whose(link.alias) and name not in plugged]
    if not strange and not any(_is_unknown_bridge(cluster, link) for link in links.values()):
        return
    await _read(cluster, strange)
    try:
        await _decide(cluster, in_sync=False)
    finally:
        records = _records(cluster)
        waiting = (each for some in cluster.adoption.waiting.values() for each in some)
        if any(not _has_ended(records.get((each.network, each.id[:ID_START]))) for each in waiting):
            cluster.stop_allocation(ADOPTING, WAITS)
            cluster.alarm(ADOPTING, f"{WAITS}; until then no endpoint is added here")


def _is_unknown_bridge(cluster: Cluster, link: Link) -> bool:
    network = names.alias_network(link.alias, cluster.mark)
    return network is not None and link.name == names.bridge(network) and network not in cluster.claims


async def _read(cluster: Cluster, strange: Sequence[str]) -> None:
    """Note what the kernel tells of networks, and of these endpoints' devices."""
    ask, kernel, adoption = cluster.reconciler.in_kernel_thread, cluster.kernel, cluster.adoption
    dump = await ask(kernel.dump, cluster.mark)
    ours = dump.ours
    ours.elements = await ask(kernel.held_elements)
    far_ends = {name: await ask(kernel.far_end, name) for name in strange if name in ours.links}
    for each in recovered.running(ours, cluster.mark, far_ends, dump.devices):
        adoption.waiting.setdefault(each.network, []).append(each)
        cluster.locks.parents[each.parent] += 1  # or a VLAN sub-interface is deleted under it
    adoption.networks = recovered.networks(ours, cluster.mark, cluster.me, cluster.wall_ms())
    tunnelled = {name for name, link in ours.links.items() if recovered.is_tunnelled(link)}
    adoption.encrypted = {id_ for id_ in adoption.waiting if names.vxlan(id_) in tunnelled}
    adoption.knew_others = recovered.knew_others(ours, (facts.vtep for facts in cluster.hosts.values()))


async def adopt(cluster: Cluster) -> None:
    """Decide all that waited, and release endpoints of which nothing is here. Call now and then once in sync with peers.
    Raises Unavailable (disk), KernelError."""
    adoption = cluster.adoption
    if adoption.waiting or adoption.networks:
        await _decide(cluster, in_sync=True)
        cluster.keep(adoption.waiting.keys(), encrypted=not adoption.encrypted.isdisjoint(adoption.waiting))
        cluster.calm(ADOPTING)
    await _settle_lost(cluster)
    _tell(cluster)


def adopt_no_more(cluster: Cluster) -> None:
    """Adopt and keep nothing any more: this host leaves the cluster."""
    cluster.adoption.waiting.clear()
    cluster.keep((), encrypted=False)


async def _decide(cluster: Cluster, *, in_sync: bool) -> None:
    """Write what can be written by now, and stop waiting for what has ended or is contradicted."""
    adoption = cluster.adoption
    alone = not adoption.knew_others and cluster.members.keys() - cluster.gone() <= {cluster.me}
    adoption.written += await adopt_networks(cluster, adoption.networks, alone=alone)
    adoption.networks = {}
    due: list[Running] = []
    for id_ in [*adoption.waiting]:
        await _drop_ended(cluster, id_)
        if id_ in cluster.networks and (in_sync or alone or cluster.networks[id_].driver == "bridge"):
            due += adoption.waiting.get(id_, ())
        elif any(_has_ended(cluster.store.get(kind, id_)) for kind in networks.KINDS):
            cluster.lost_state = True
            _stop_waiting(cluster, adoption.waiting.get(id_, ()))
    if due:
        await _release_ended(cluster)
        records = _records(cluster)
        for each in due:
            await _take_over(cluster, each, records.get((each.network, each.id[:ID_START])))
            _stop_waiting(cluster, [each])
    _tell(cluster)


def _has_ended(item: Item | None) -> bool:
    return item is not None and item.dead


def _stop_waiting(cluster: Cluster, decided: Sequence[Running]) -> None:
    waiting = cluster.adoption.waiting
    for each in [each for each in decided if each.network in waiting]:
        cluster.locks.parents[each.parent] -= 1
        waiting[each.network].remove(each)
        if not waiting[each.network]:
            del waiting[each.network]


async def _drop_ended(cluster: Cluster, network: NetworkId) -> None:
    """Stop waiting for containers that have ended. The host's own endpoint goes with the last."""
    ask, some = cluster.reconciler.in_kernel_thread, cluster.adoption.waiting.get(network, [])
    ended = [each for each in some if not each.own and await ask(cluster.kernel.far_end, each.device) is None]
    _stop_waiting(cluster, ended)
    if network not in cluster.networks and all(each.own for each in some):
        _stop_waiting(cluster, some)


async def _release_ended(cluster: Cluster) -> None:
    """Release endpoints that have a record and no device any more: their addresses and ports may be others' by now."""
    ends = {id_: (names.veth(id_), 0) for id_ in lost(cluster)}
    for id_, at in cluster.attachments.items():
        ends[id_] = at.host_if, at.parent_index if at.boot_id == cluster.boot_id else 0
    ended = await cluster.reconciler.in_kernel_thread(cluster.kernel.ended, dict(ends.values()))
    running = _starts(cluster)
    await release(
        cluster, [id_ for id_, (end, _) in ends.items() if end in ended and id_[:ID_START] not in running]
    )


def _starts(cluster: Cluster) -> set[bytes]:
    """Return how the ids of waiting endpoints begin."""
    return {each.id[:ID_START] for some in cluster.adoption.waiting.values() for each in some}


def _records(cluster: Cluster) -> dict[tuple[NetworkId, bytes], Item]:
    """Return the records, dead or alive, that waiting endpoints may have: by network and the beginning of the id."""
    starts = _starts(cluster)
    kinds = (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT) if starts else ()
    items = [item for kind in kinds for item in cluster.store.all(kind) if item.id[:ID_START] in starts]
    items.sort(key=lambda item: not item.dead)  # of two, the live one stands
    return {
        (item.body.network, item.id[:ID_START]): item
        for item in items
        if isinstance(item.body, Endpoint | Released)
    }


async def _take_over(cluster: Cluster, found: Running, record: Item | None) -> None:
    """Write what a running endpoint lacks, unless a record contradicts."""
    if _has_ended(record):
        return  # mostly a detach that was cut short
    cluster.lost_state = True
    item = _anew(cluster, found) if record is None else _as_mine(cluster, record)
    if item is None:
        return
    before = cluster.store.get(Kind.ATTACHMENT, item.id)
    version = Version(before.version.incarnation + 1 if before else 0, 0, cluster.me)
    plugged = Item(Kind.ATTACHMENT, item.id, version, recovered.attachment(found, item.id, cluster.boot_id))
    await cluster.commit([plugged] if item is record else [item, plugged])
    cluster.locks.left.add(item.id)  # Docker puts its device back here, and cannot say so
    cluster.adoption.written.append(item.id)
    log.warning("endpoint taken over: only its device told where it is", endpoint=text_id(item.id))


def _anew(cluster: Cluster, found: Running) -> Item | None:
    """Make the record of an endpoint that nobody knows; None where its address is not its own."""
    network, now = networks.by_id(cluster, found.network), cluster.wall_ms()
    body = recovered.endpoint(found, Layout.of(network), cluster.me, now)
    if body is None or any(who_has(cluster, network, ip) for ip in body.ips):
        return None
    if found.own:
        body = msgspec.structs.replace(body, name=hostaccess.own_name(cluster))
    id_, version = recovered.endpoint_id(found, cluster.me), Version(now, 0, cluster.me)
    if networks.is_local(network):
        return Item(Kind.LOCAL_ENDPOINT, id_, version, body)
    return Item(Kind.ENDPOINT, id_, version, body, origin=cluster.me, seq=cluster.next_seq())


def _as_mine(cluster: Cluster, record: Item) -> Item | None:
    """Return a live record as this host's. One of another host at this address is of this machine under an earlier
    identity, and moves here. None for any other host's."""
    body = cluster.endpoints[record.id]
    if body.host == cluster.me:
        return record
    former = cluster.hosts.get(body.host)
    if former is None or former.vtep != cluster.own_facts.vtep:
        return None
    version = Version(record.version.incarnation + 1, MOVED, cluster.me)
    body = msgspec.structs.replace(body, host=cluster.me)
    return Item(Kind.ENDPOINT, record.id, version, body, origin=cluster.me, seq=cluster.next_seq())


async def _settle_lost(cluster: Cluster) -> None:
    """See to endpoints that peers know to be here, and whose devices were not in use at the start."""
    ask = cluster.reconciler.in_kernel_thread
    for id_ in lost(cluster):
        there = await ask(cluster.kernel.links_exist, [names.veth(id_)])
        body = cluster.endpoints.get(id_)
        if body is None or (body.network in cluster.kept and not there):  # perhaps a macvlan
            continue
        twins = [each for each in cluster.attachments if each[:ID_START] == id_[:ID_START]]
        if there and not twins:
            found = Running(id_, body.network, names.veth(id_), body.ifname, body.mac, body.ips)
            await _take_over(cluster, found, item_of(cluster, id_))
            continue
        for twin in twins:  # adopted before the host that knew it was back
            await amend.rename(cluster, twin, body.name, body.aliases)
        log.info("endpoint released: nothing of it is here", endpoint=text_id(id_))
        await detach(cluster, id_, force=True)


def _tell(cluster: Cluster) -> None:
    """Raise or take back the alarms about what has lost its name, and about networks that nobody knows."""
    written = cluster.adoption.written
    said = [
        f"{what} {text_first(nameless, NAMED_MAX)} ({remedy})"
        for what, records, remedy in (
            ("networks", cluster.networks, networks.NAME_AGAIN),
            ("endpoints", cluster.endpoints, "a container gets its name back when it is started anew"),
        )
        if (
            nameless := [
                records[id_].name
                for id_ in written
                if id_ in records and records[id_].name == recovered.name(id_)
            ]
        )
    ]
    if said:
        cluster.alarm(
            ADOPTED, f"records were lost, and written anew from the kernel without names: {'; '.join(said)}"
        )
    else:
        cluster.calm(ADOPTED)
    if cluster.kept:
        cluster.alarm(
            KEPT,
            f"containers run on networks that no host has a record of ({text_first(sorted(cluster.kept), NAMED_MAX, text_id)}), "
            "and keep their traffic: start a host that knows these networks, or end the containers and then create the networks anew",
        )
    else:
        cluster.calm(KEPT)


def cut_off(cluster: Cluster, devices: Sequence[str]) -> None:
    """Tell that containers' devices were deleted which no record explains. Where no state was lost, they are mostly left by
    an attach or a detach that was cut short."""
    named = text_first(devices, NAMED_MAX)
    log.warning("deleted devices of containers that no record explains", devices=named)
    if cluster.lost_state:
        cluster.alarm(
            CUT_OFF,
            "containers have lost their network, since their endpoint or network was removed, or their address is another's "
            f"(devices {named}): start them anew, then systemctl restart meshd",
        )
