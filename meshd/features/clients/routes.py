"""The API's routes for clients."""

from meshd.errors import NotFound
from meshd.features.base import LazyPart
from meshd.features.clients import listing, removal
from meshd.features.clients.add import ClientRequest, SettingsShape, add
from meshd.features.clients.context import ClientContext
from meshd.features.clients.listing import ClientShape
from meshd.features.clients.move import ClientMoveRequest, move
from meshd.features.clients.removal import ClientRemovedShape
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.request import Netns
from meshd.features.endpoints.views import AttachedShape, EndpointDescriber
from meshd.model import text_id
from meshd.system.http.route import CreateResult, QueryParameter, RequestContext, Route


async def _list_clients(part: LazyPart[ClientContext], call: RequestContext) -> list[ClientShape]:
    """List the WireGuard clients of all hosts."""
    return await listing.list_all(part.get())


async def _add_client(
    part: LazyPart[ClientContext], call: RequestContext, body: ClientRequest
) -> CreateResult[SettingsShape]:
    """Add a WireGuard client that connects to this host.

    The caller creates the client's key pair, and sends only the public key.
    """
    return CreateResult(*await add(part.get(), body))


async def _move_client(
    part: LazyPart[ClientContext], call: RequestContext, body: ClientMoveRequest
) -> SettingsShape:
    """Give a WireGuard client of this host a new address, if its present one is in a retired subnet."""
    return await move(part.get(), body)


async def _remove_client(part: LazyPart[ClientContext], call: RequestContext) -> ClientRemovedShape:
    """Remove a WireGuard client of any host.

    The request succeeds only once the client's host has cut it off.
    """
    return await removal.remove(part.get(), call.request.query["network"], call.path_value)


async def _attach_client(
    part: LazyPart[ClientContext], resolver: Resolver, call: RequestContext, body: Netns
) -> AttachedShape:
    """Attach a namespace as the endpoint of the client with this id. This is for `meshctl client serve`."""
    ctx = part.get()
    id_ = next((each for each in ctx.table if text_id(each) == call.path_value), None)
    if id_ is None:
        raise NotFound(f"no client has the id {call.path_value[:80]!r}")
    return EndpointDescriber(ctx.cluster, resolver).attached(await ctx.keeper.attach(id_, body))


NETWORK = QueryParameter("network", "The name or id of the client's network.", required=True)
ROUTES = (
    Route("GET", "/v1/clients", _list_clients),
    Route("POST", "/v1/clients", _add_client, "client-add"),
    Route("POST", "/v1/clients/move", _move_client, "client-move"),
    Route("DELETE", "/v1/clients/{client}", _remove_client, "client-remove", query=(NETWORK,)),
    Route("POST", "/v1/clients/attach/{id}", _attach_client, "client-attach"),
)
