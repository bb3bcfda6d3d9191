"""Writes the missing records of one running endpoint. adopt.py decides when to do so."""

import msgspec
import structlog

from meshd.core.plan import recovered
from meshd.core.plan.recovered import RunningEndpoint
from meshd.core.state.addresses.layout import AddressLayout
from meshd.features.addresses.per_family import endpoints_with_address
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.originals import former_host_ids
from meshd.features.endpoints.records import new_endpoint_record
from meshd.features.networks import networks
from meshd.model import MOVED, Item, Kind, Version, text_id
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger()


async def adopt_running_endpoint(
    cluster: Cluster, adoption: AdoptionState, found: RunningEndpoint, record: Item | None
) -> None:
    """Write the missing records of a running endpoint, unless an existing record contradicts it.

    ``record`` is the endpoint's record, if any host has one. Raises Unavailable on a disk error.
    """
    if record is not None and record.dead:
        return  # the endpoint has a tombstone; usually a detach was interrupted before it deleted the device
    adoption.lost_state = True
    item = _rebuild_record(cluster, found) if record is None else _with_own_host(cluster, record)
    if item is None:
        return
    before = cluster.store.get(Kind.ATTACHMENT, item.id)
    version = Version(before.version.incarnation + 1 if before else 0, 0, cluster.me)
    plugged = Item(
        Kind.ATTACHMENT, item.id, version, recovered.rebuild_attachment(found, item.id, cluster.boot_id)
    )
    await cluster.writer.commit([plugged] if item is record else [item, plugged])
    # The rebuilt record lacks Docker's ids, so Docker's DeleteEndpoint cannot name it. Instead, mark the
    # endpoint so that abandoned.py releases it once Docker has moved its device back to the host.
    cluster.locks.left.add(item.id)
    adoption.written.append(item.id)
    adoption.devices.add(found.device)
    log.warning("endpoint taken over: its attachment was rebuilt from its device", endpoint=text_id(item.id))


def _rebuild_record(cluster: Cluster, found: RunningEndpoint) -> Item | None:
    """Build a record for a running endpoint that no host knows.

    Returns None if the endpoint has no address that its network could have assigned, or if its address is
    taken.
    """
    network = networks.get_live_network(cluster, found.network)
    now = cluster.clock.wall_ms()
    body = recovered.endpoint(found, AddressLayout.of(network), cluster.me, now)
    if body is None or any(endpoints_with_address(cluster, network, ip) for ip in body.ips):
        return None
    if found.own:
        body = msgspec.structs.replace(body, name=hostaccess.host_endpoint_name(cluster))
    # An unreachable host may have the original record under the same id. With the lowest version, the rebuilt
    # record gives way to it. It must not give way to a record that places the endpoint on a former identity.
    since = now if former_host_ids(cluster) else 0
    id_ = recovered.recover_endpoint_id(found)
    local = networks.is_host_local(network)
    return new_endpoint_record(cluster, id_, body, local=local, since=since)


def _with_own_host(cluster: Cluster, record: Item) -> Item | None:
    """Return an endpoint's record with this host as its owner, or None if another machine owns it.

    A record may name a host id that this machine had before it lost its state. Such a host is recognised by
    having the same underlay address as this one.
    """
    body = cluster.endpoints[record.id]
    if body.host == cluster.me:
        return record
    if body.host not in former_host_ids(cluster):
        return None
    version = Version(record.version.incarnation + 1, MOVED, cluster.me)
    body = msgspec.structs.replace(body, host=cluster.me)
    return Item(
        Kind.ENDPOINT,
        record.id,
        version,
        body,
        origin=cluster.me,
        seq=cluster.writer.next_endpoint_sequence(),
    )
