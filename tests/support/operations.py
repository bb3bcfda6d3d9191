"""Operations on a host in memory (world.py), called with the objects of that host's features."""

from meshd.features.hosts import leave
from meshd.features.networks import ensure, networks, update
from meshd.features.services import drain


async def ensure_network(host, request):
    return await ensure.ensure_network(host, host.features.networks.cluster_lock, request)


async def update_network(host, network, wanted):
    await update.update_network(host, host.features.networks.grant_requests, network, wanted)
    return networks.find_by_name_or_id(host, network)


async def set_draining(host, endpoint, *, draining):
    propagation, data_plane = host.features.endpoints.propagation, host.features.services.data_plane
    return await drain.set_draining(host, propagation, data_plane, endpoint, draining=draining)


async def hand_over(host):
    return await leave.transfer_address_blocks(
        host, host.features.networks.grant_requests, host.features.hosts.heirs
    )
