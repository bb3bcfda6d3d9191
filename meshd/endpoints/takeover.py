"""Writes the records that one running endpoint lacks, unless a record contradicts. adopt.py decides when."""

import msgspec
import structlog

from meshd.addresses.singles import who_has
from meshd.endpoints import hostaccess
from meshd.endpoints.records import first_item
from meshd.model import MOVED, Item, Kind, Version, text_id
from meshd.networks import networks
from meshd.plan import recovered
from meshd.plan.recovered import Running
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.layout import Layout

log = structlog.get_logger()


async def take_over(cluster: Cluster, found: Running, record: Item | None) -> None:
    """Write what a running endpoint lacks. ``record``: its own, if any host has one. Raises Unavailable (disk)."""
    if record is not None and record.dead:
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
    return first_item(cluster, recovered.endpoint_id(found), body, local=networks.is_local(network))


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
