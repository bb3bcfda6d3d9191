"""CNI's DEL and GC: detach one endpoint, or all those that the runtime no longer knows."""

import contextlib

import trio

from meshd.core.state import labels
from meshd.errors import MeshdError, StateError
from meshd.features.endpoints.detach import detach_all_nowait, detach_nowait
from meshd.model import EndpointId
from meshd.runtimes.cni import adopted, ports, records
from meshd.runtimes.cni import config as parse
from meshd.runtimes.cni.config import NETAVARK, CniErrorCode, CniRefusal, Config
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.owners import (
    cni_endpoints,
    find_endpoint,
    find_or_claim_endpoint,
    owner_of,
    saved_labels_of,
    sibling_endpoints,
)
from meshd.runtimes.cni.records import CniCall
from meshd.system.agent.tables import Tables


async def handle_del(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    """Detach the container's endpoint. It is not an error if there is none."""
    cluster = ctx.cluster
    owner = owner_of(call, config)
    id_ = await find_or_claim_endpoint(cluster, call, config)
    endpoint = cluster.endpoints.get(id_) if id_ else None
    if NETAVARK in config.raw and endpoint and endpoint.labels:
        # An earlier version may have attached the container, or the file may have been displaced since.
        store = saved_labels_of(cluster.settings, owner)
        with contextlib.suppress(StateError):
            await trio.to_thread.run_sync(store.refresh, labels.to_mapping(endpoint.labels))
        id_ = find_endpoint(cluster, owner)
    if id_ is not None:
        # podman's published ports belong to the container, so move them to another of its endpoints.
        if NETAVARK in config.raw:
            cookie = cluster.attachments[id_].netns_cookie
            await ports.transfer_ports_to_siblings(cluster, id_, sibling_endpoints(cluster, owner, cookie))
        await detach_nowait(ctx.endpoint_ctx, id_)
    elif call.turn == 1 and adopted.unclaimed_endpoints(cluster, config):
        return records.recheck_response()
    return records.success_response()


def _endpoints_of_config(tables: Tables, config: Config) -> dict[tuple[str, str], EndpointId]:
    """Return the endpoints attached through this CNI configuration, by container id and interface name."""
    return {
        (owner.container, owner.ifname): id_
        for owner, id_ in cni_endpoints(tables).items()
        if owner.network == config.name
    }


async def handle_gc(ctx: CniContext, _call: CniCall, config: Config) -> bytes:
    """Detach this configuration's endpoints that the runtime does not list as valid."""
    cluster = ctx.cluster
    # Parse in a thread, because the request may list 10,000 containers.
    valid = await trio.to_thread.run_sync(parse.valid_attachments, config)
    # If the runtime lists containers that this host has no record of, the records may have been restored from
    # a backup. An endpoint that looks stale may then serve a newer container.
    unknown = valid - _endpoints_of_config(cluster, config).keys()
    spared = await adopted.in_use_since_start(ctx.endpoint_ctx) if unknown else set()
    # Call _endpoints_of_config again, because endpoints may have changed while the kernel was being queried.
    stale = [
        id_
        for owner, id_ in _endpoints_of_config(cluster, config).items()
        if owner not in valid and id_ not in spared
    ]
    try:
        await detach_all_nowait(ctx.endpoint_ctx, stale)
    except MeshdError as error:
        remaining = sum(id_ in cluster.attachments for id_ in stale)
        raise CniRefusal(
            CniErrorCode.AGAIN, f"{remaining} of {len(stale)} stale endpoints were not freed: {error.what}"
        ) from None
    return records.success_response()
