"""Connects WireGuard clients to the daemon."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.features.apply.section import ManifestRunState, Section
from meshd.features.base import Feature, LazyPart
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.query import Handler
from meshd.system.http.route import Route
from meshd.system.process.ondemand import DeferredHandlers, on_demand

if TYPE_CHECKING:
    from meshd.features.clients.context import ClientContext


@on_demand
async def _load_routes() -> Sequence[Route]:
    from meshd.features.clients.routes import ROUTES

    return ROUTES


class ClientsFeature(Feature):
    """Lets laptops and phones join a network through this host."""

    routes = (DeferredHandlers(("/v1/clients",), _load_routes),)

    def __init__(self, endpoint_ctx: EndpointContext, resolver: Resolver, host_key: bytes) -> None:
        def build() -> "ClientContext":
            from meshd.features.clients.context import ClientContext

            return ClientContext(endpoint_ctx, host_key)

        # An endpoint whose client record was lost needs the part too, which then cuts it off.
        self.part = LazyPart(
            endpoint_ctx.cluster,
            build,
            {Kind.LOCAL_CLIENT: lambda _: True, Kind.ATTACHMENT: lambda each: each.ifname == CLIENT_IFNAME},
        )
        self.resolver = resolver

    @on_demand
    async def manifest(self, run: ManifestRunState) -> Section:
        """Return the section for clients in `apply` and `export`."""
        from meshd.features.clients.manifest import ClientSection

        return ClientSection(run, await self.part.get())

    def hooks(self) -> Iterator[Hooks]:
        """Load the rest of the package when this host has a client, or is asked about clients."""
        yield from self.part.hooks()
        yield Hooks(queries=[DeferredHandlers(("clients", "client-remove"), self._handlers)])

    @on_demand
    async def _handlers(self) -> list[Handler]:
        from meshd.features.clients import listing, removal

        ctx = await self.part.get()
        return [
            listing.LIST.make_handler(partial(listing.list_local_clients, ctx)),
            removal.REMOVE.make_handler(partial(removal.remove_local_client, ctx)),
        ]
