"""Changes the name, aliases, labels, health or published ports of an existing endpoint."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack

import trio
from msgspec.structs import replace

from meshd.core.plan.changes import ops
from meshd.core.plan.publish import PublishedPortRange, normalize_for_storage
from meshd.core.plan.service_devices import ServiceIndex
from meshd.errors import NotFound
from meshd.features.endpoints import publish
from meshd.features.endpoints.records import local_endpoint_record, next_record_version
from meshd.features.networks import networks
from meshd.model import Attachment, Endpoint, EndpointId, Kind, text_id
from meshd.system.agent.cluster import Cluster


async def update_attachment(cluster: Cluster, endpoint_id: EndpointId, **fields: object) -> None:
    """Change fields of a local endpoint's attachment, unless it is detached. Raises Unavailable (disk)."""
    if (before := cluster.attachments.get(endpoint_id)) is None or replace(before, **fields) == before:
        return
    async with cluster.locks.endpoint_lock(endpoint_id):
        item = cluster.store.get(Kind.ATTACHMENT, endpoint_id)
        if item is not None and isinstance(item.body, Attachment) and item.body.owner == before.owner:
            await cluster.writer.commit([next_record_version(cluster, item, replace(item.body, **fields))])


async def replace_published_ports(
    cluster: Cluster, served: ServiceIndex, endpoint_id: EndpointId, published: tuple[PublishedPortRange, ...]
) -> None:
    """Replace a local endpoint's published ports, and wait until the firewall is updated.

    Raises NotFound, BadRequest, Conflict naming the holder of a port, Unavailable on a disk error, or
    KernelError. If the new ports cannot be published, the endpoint loses its old ones too.
    """
    texts = tuple(map(str, published))
    endpoint = cluster.endpoints.get(endpoint_id)
    if endpoint is not None and endpoint.published == texts:
        return
    await _update_fields(cluster, endpoint_id, published=())
    if published and endpoint is not None:
        network = networks.get_live_network(cluster, endpoint.network)
        with publish.reserve_ports(cluster, served, published, endpoint_id):
            await publish.check(cluster, network, published)
            await _update_fields(cluster, endpoint_id, published=texts)
    await cluster.reconciler.settled()
    for op, error in cluster.reconciler.failures().items():
        of_all = isinstance(op, ops.PutElement) and not op.device
        if published and (of_all or isinstance(op, ops.SetFirewall)):
            with trio.CancelScope(shield=True):
                await _update_fields(cluster, endpoint_id, published=())
            raise error


async def replace_container_ports(
    cluster: Cluster, ports: Mapping[EndpointId, Sequence[PublishedPortRange]]
) -> None:
    """Replace the published ports of one container's endpoints in a single journal write.

    This only moves ports between the endpoints. It does not check for conflicts, so it must not add any port.
    Nothing changes if one of the endpoints is gone. Raises BadRequest (too many ports), Unavailable (disk).
    """
    async with AsyncExitStack() as locks:
        for endpoint_id in sorted(ports):
            await locks.enter_async_context(cluster.locks.endpoint_lock(endpoint_id))
        changed = []
        for endpoint_id, published in ports.items():
            item = local_endpoint_record(cluster, endpoint_id)
            if item is None or not isinstance(item.body, Endpoint):
                return
            texts = tuple(map(str, normalize_for_storage(published)))
            if texts != item.body.published:
                changed.append((item, replace(item.body, published=texts)))
        if changed:
            await cluster.writer.commit([next_record_version(cluster, item, body) for item, body in changed])
    await cluster.reconciler.settled()


async def update_endpoint_record(
    cluster: Cluster, endpoint_id: EndpointId, change: Callable[[Endpoint], Endpoint]
) -> None:
    """Call ``change`` with a local endpoint's record, and commit the result if it is different.

    Raises NotFound, or Unavailable on a disk error.
    """
    async with cluster.locks.endpoint_lock(endpoint_id):
        item = local_endpoint_record(cluster, endpoint_id)
        if item is None or not isinstance(item.body, Endpoint):
            raise NotFound(f"endpoint {text_id(endpoint_id)} is not on this host any more")
        if (changed := change(item.body)) != item.body:
            await cluster.writer.commit([next_record_version(cluster, item, changed)])


async def _update_fields(cluster: Cluster, endpoint_id: EndpointId, **fields: object) -> None:
    await update_endpoint_record(cluster, endpoint_id, lambda endpoint: replace(endpoint, **fields))
