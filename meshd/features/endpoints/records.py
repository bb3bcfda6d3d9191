"""Looks up endpoint records, generates endpoint ids, and builds the first and later versions of a record."""

import msgspec

from meshd.core.plan.names import container_device, veth
from meshd.model import ID_BYTES, MOVED, Body, Endpoint, EndpointId, Item, Kind, Version
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


def endpoint_record(tables: Tables, endpoint_id: EndpointId) -> Item | None:
    """Return an endpoint's record or tombstone, whether cluster-wide or host-local."""
    found = tables.store.get(Kind.ENDPOINT, endpoint_id)
    return found if found is not None else tables.store.get(Kind.LOCAL_ENDPOINT, endpoint_id)


def local_endpoint_record(tables: Tables, endpoint_id: EndpointId) -> Item | None:
    """Return an endpoint's record, or None if the endpoint is deleted, unknown or on another host."""
    item = endpoint_record(tables, endpoint_id)
    is_own = item is not None and isinstance(item.body, Endpoint) and item.body.host == tables.me
    return item if is_own else None


def new_endpoint_record(
    cluster: Cluster,
    endpoint_id: EndpointId,
    endpoint: Endpoint,
    *,
    local: bool,
    since: int | None = None,
) -> Item:
    """Build the record of a new endpoint, superseding any tombstone with the same id.

    ``local`` is true if the network exists only on this host. ``since`` is the record's lowest incarnation,
    by default the time of the endpoint's creation.
    """
    former = endpoint_record(cluster, endpoint_id)
    since = endpoint.created_ms if since is None else since
    if former is not None:
        since = max(since, former.version.incarnation + 1)  # outrank the tombstone regardless of clocks
    version = Version(since, 0, cluster.me)
    if local:
        return Item(Kind.LOCAL_ENDPOINT, endpoint_id, version, endpoint)
    if former is not None and (former.origin != cluster.me or former.version.counter >= MOVED):
        version = version._replace(counter=MOVED)
    return Item(
        Kind.ENDPOINT,
        endpoint_id,
        version,
        endpoint,
        origin=cluster.me,
        seq=cluster.writer.next_endpoint_sequence(),
    )


def next_record_version(cluster: Cluster, item: Item, body: Body, *, dead: bool = False) -> Item:
    """Build the next version of one of this host's records.

    ``version.incarnation`` stays the same, and is raised only when a new endpoint reuses the id. So the old
    endpoint's tombstone never outranks the new endpoint's record.

    The version's writer is this daemon's session. After a restore from a backup, this host may repeat a
    counter with another body, and hosts never exchange records whose versions are equal.
    """
    session = cluster.members[cluster.me].facts.session
    version = item.version._replace(counter=item.version.counter + 1, writer=session)
    origin, seq = (
        (cluster.me, cluster.writer.next_endpoint_sequence())
        if item.kind == Kind.ENDPOINT
        else (item.origin, item.seq)
    )
    return msgspec.structs.replace(item, version=version, body=body, dead=dead, origin=origin, seq=seq)


def fresh_endpoint_id(cluster: Cluster) -> EndpointId:
    """Generate an endpoint id with an unused prefix, since device names are derived from the prefix."""
    while True:
        endpoint_id = cluster.entropy(ID_BYTES)
        if not is_device_name_taken(cluster, endpoint_id):
            return endpoint_id


def is_device_name_taken(tables: Tables, endpoint_id: EndpointId) -> bool:
    """Return whether a local endpoint already uses a device name derived from this id."""
    return any(map(tables.attachments.has_device, (veth(endpoint_id), container_device(endpoint_id))))
