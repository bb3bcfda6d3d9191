"""Gives a client an address outside its network's retired subnets. It keeps its key, port, name and labels.

Only the operator can move a client, because the client is cut off until its file has the new address.
"""

from typing import Annotated

import msgspec

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.retired import is_retired
from meshd.errors import NotFound, Unavailable
from meshd.features.addresses import per_family
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.clients.add import SettingsShape, wireguard_settings
from meshd.features.clients.context import ClientContext
from meshd.features.clients.listing import PENDING
from meshd.features.endpoints.records import fresh_endpoint_id
from meshd.features.endpoints.request import EndpointName
from meshd.features.networks import networks
from meshd.model import Item


class ClientMoveRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/clients/move."""

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    name: EndpointName


async def move(ctx: ClientContext, request: ClientMoveRequest) -> SettingsShape:
    """Move a client of this host if its address is retired, and return its settings. Raises MeshdError."""
    table = ctx.table
    keeper = ctx.keeper
    async with keeper.lock:
        network = networks.find_by_name_or_id(ctx.cluster, request.network)
        facts = networks.settings_from_record(network)
        wanted = (network.id, request.name.lower())
        id_ = next((id_ for id_, each in table.items() if (each.network, each.name.lower()) == wanted), None)
        if id_ is None:
            what = f"this host has no client {request.name} on network {facts.name}"
            raise NotFound(what, "run the command on the client's host, which `meshctl client ls` shows")
        if any(is_retired(facts, ip) for ip in table[id_].ips):
            await _check_address_available(ctx, network)
            await keeper.release_address(id_)
    await keeper.sync(handshakes=True)
    if id_ not in table:
        raise NotFound(f"client {request.name} was removed in the meantime")
    if (served := keeper.served.get(id_, PENDING)).problem:
        what = f"client {request.name} cannot connect: {served.problem}; once it can, repeat this command"
        raise Unavailable(what, served.hint)
    return wireguard_settings(ctx, id_, [])


async def _check_address_available(ctx: ClientContext, network: Item) -> None:
    """Raise the error that attaching the client again would meet, while it still has its old address."""
    cluster = ctx.cluster
    networks.check_takes_endpoints(cluster, networks.settings_from_record(network))
    trial = AddressRecipient(ctx.address_ctx, network, AddressLayout.of(network), fresh_endpoint_id(cluster))
    await ctx.address_ctx.grant_requests.with_retries(lambda: per_family.allocate(trial))
    cluster.usage.unreserve(trial.endpoint)
