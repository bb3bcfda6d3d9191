"""Keeps the records of ipvlan and passthru macvlan endpoints in step with their parent interface.

Such an endpoint has its parent's MAC, which an operator or a bond's failover may change. In ipvlan modes l3
and l3s its record also names the parent's addresses, through which other hosts route to it."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import msgspec

from meshd.core.plan.host.parents import ParentInterface
from meshd.core.state.networks.lan import is_ipvlan_l3, shares_parents_mac
from meshd.errors import NotFound
from meshd.features.endpoints import amend
from meshd.model import Endpoint, EndpointId, Network
from meshd.system.agent.cluster import Cluster

NEXT_HOPS_PER_FAMILY = 4


def with_parent_values(endpoint: Endpoint, network: Network, parent: ParentInterface) -> Endpoint:
    """Return the endpoint with the MAC and next hops that it inherits from its parent interface."""
    if not shares_parents_mac(network):
        return endpoint
    return msgspec.structs.replace(endpoint, mac=parent.mac, next_hops=parent_next_hops(network, parent))


def parent_next_hops(network: Network, parent: ParentInterface) -> tuple[str, ...]:
    """Return the parent interface's addresses through which other hosts may route to endpoints on it."""
    usable = parent.stable if is_ipvlan_l3(network) else ()
    v4, v6 = ([text for text in usable if (":" in text) == is_v6] for is_v6 in (False, True))
    return (*v4[:NEXT_HOPS_PER_FAMILY], *v6[:NEXT_HOPS_PER_FAMILY])


async def refresh_all_from_parents(cluster: Cluster) -> None:
    """Update the records of all local endpoints that inherit their parent interface's MAC and addresses."""
    for network_id in [*cluster.endpoints.networks_of(cluster.me)]:
        network = cluster.networks.get(network_id)
        if network is not None and shares_parents_mac(network):
            await refresh_from_parent(cluster, [*cluster.endpoints.at(network_id, cluster.me)])


async def refresh_from_parent(cluster: Cluster, endpoint_ids: Iterable[EndpointId]) -> None:
    """Rewrite the records of local endpoints whose parent interface has a new MAC or new addresses.

    Raises KernelError, or Unavailable on a disk error.
    """
    parents: dict[str, ParentInterface] = {}
    for id_ in endpoint_ids:
        attachment = cluster.attachments.get(id_)
        endpoint = cluster.endpoints.get(id_)
        network = cluster.networks.get(endpoint.network) if endpoint else None
        if attachment is None or not attachment.parent or network is None or not shares_parents_mac(network):
            continue
        name = attachment.parent
        if name not in parents:
            parents[name] = await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.parent, name)
        if parents[name].missing or attachment.parent_index not in (0, parents[name].index):
            continue  # the endpoint's device was deleted together with its parent interface
        with suppress(NotFound):  # the endpoint was detached meanwhile
            await amend.update_endpoint_record(
                cluster, id_, partial(with_parent_values, network=network, parent=parents[name])
            )
