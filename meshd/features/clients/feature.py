"""Connects WireGuard clients to the daemon."""

from collections.abc import Iterator
from functools import partial

from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.features.apply.section import ManifestRunState, Section
from meshd.features.base import Feature, LazyPart
from meshd.features.clients import listing, removal
from meshd.features.clients.context import ClientContext
from meshd.features.clients.manifest import ClientSection
from meshd.features.clients.routes import ROUTES
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks


class ClientsFeature(Feature):
    """Lets laptops and phones join a network through this host."""

    routes = ROUTES

    def __init__(self, endpoint_ctx: EndpointContext, resolver: Resolver, host_key: bytes) -> None:
        # An endpoint whose client record was lost needs the part too, which then cuts it off.
        self.part = LazyPart(
            endpoint_ctx.cluster,
            partial(ClientContext, endpoint_ctx, host_key),
            {Kind.LOCAL_CLIENT: lambda _: True, Kind.ATTACHMENT: lambda each: each.ifname == CLIENT_IFNAME},
        )
        self.resolver = resolver

    def manifest(self, run: ManifestRunState) -> Section:
        """Return the section for clients in `apply` and `export`."""
        return ClientSection(run, self.part.get())

    def hooks(self) -> Iterator[Hooks]:
        """Add the part when this host has a client, or is asked about clients."""
        yield from self.part.hooks()
        yield Hooks(
            queries=[
                listing.LIST.make_handler(
                    lambda request: listing.list_local_clients(self.part.get(), request)
                ),
                removal.REMOVE.make_handler(
                    lambda request: removal.remove_local_client(self.part.get(), request)
                ),
            ]
        )
