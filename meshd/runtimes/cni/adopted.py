"""Gives an endpoint whose record was rebuilt after state loss (endpoints/adopt.py) back to its CNI runtime.

The rebuilt record lacks the runtime's container id. So the endpoint is identified by the interface that the
CNI executable finds in the namespace. prevResult is not enough, because a later container may have the same
address and MAC.
"""

import msgspec

from meshd.core.plan.recovered import is_recovered
from meshd.errors import MeshdError
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.records import next_record_version
from meshd.features.networks import networks
from meshd.model import EndpointId, Kind
from meshd.runtimes.cni.config import Config
from meshd.runtimes.cni.records import CniCall
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.devices import inside


def unclaimed_endpoints(cluster: Cluster, config: Config) -> list[EndpointId]:
    """List the adopted endpoints that may be on the network named in ``config``.

    An adopted endpoint's record was rebuilt from the kernel, and no container runtime has claimed it yet.
    """
    endpoints = cluster.endpoints
    attachments = cluster.attachments
    adopted = [
        id_
        # This set includes every adopted endpoint, and is faster to scan than all endpoints.
        for id_ in cluster.locks.left
        if id_ in endpoints and id_ in attachments and is_recovered(attachments[id_])
    ]
    if not adopted:
        return []
    try:
        meant = {networks.find_by_name_or_id(cluster, config.network).id}
    except MeshdError:
        meant = {*networks.nameless_networks(cluster)}
    return [id_ for id_ in adopted if endpoints[id_].network in meant]


async def in_use_since_start(ctx: EndpointContext) -> set[EndpointId]:
    """Return the endpoints whose records were loaded at start and whose containers are still running.

    CNI's GC may have to keep these endpoints, even if the runtime does not list them. A record restored from
    a backup can name an old container, while a newer container uses the device. That happens if the newer
    container requested the same address, and so got the same device name. Raises KernelError.
    """
    cluster = ctx.cluster
    inherited = ctx.adoption.inherited
    same = {id_: at for id_, at in cluster.attachments.items() if inherited.get(id_) == at}
    ends = {at.host_if: at.parent_index for at in same.values()}
    ended = await cluster.reconciler.in_kernel_thread(cluster.kernel.ended, ends)
    return {id_ for id_, at in same.items() if at.host_if not in ended}


async def claim_adopted_endpoint(
    cluster: Cluster, call: CniCall, config: Config, owner: str, path: str
) -> None:
    """If the container's interface belongs to an adopted endpoint, record ``owner`` as its owner.

    An adopted endpoint's record was rebuilt from the kernel, so it lacks the runtime's container id. ``path``
    is the path of the container's network namespace. Raises Unavailable (disk).
    """
    seen = inside.parse_container_state(call.link, call.addresses, call.routes)
    ips = {ip for ip, _ in seen.addresses}
    for id_ in unclaimed_endpoints(cluster, config):
        endpoint = cluster.endpoints[id_]
        item = cluster.store.get(Kind.ATTACHMENT, id_)
        if item is not None and endpoint.mac == seen.mac and not ips.isdisjoint(endpoint.ips):
            claimed = msgspec.structs.replace(
                cluster.attachments[id_], owner=owner, netns_cookie=call.cookie, netns_path=path
            )
            await cluster.writer.commit([next_record_version(cluster, item, claimed)])
            return
