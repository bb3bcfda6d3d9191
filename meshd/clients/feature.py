"""Connects WireGuard clients to the daemon."""

from collections.abc import Iterator
from functools import partial

from meshd.clients import listing, removal
from meshd.clients.context import ClientContext
from meshd.clients.firewall import PortCheck
from meshd.clients.keeper import Keeper
from meshd.clients.records import ClientTable
from meshd.clients.routes import ROUTES
from meshd.dns.server import Resolver
from meshd.endpoints.context import EndpointContext
from meshd.feature import Feature
from meshd.model import Kind
from meshd.runtime.hooks import Hooks, Job


class ClientsFeature(Feature):
    """Lets laptops and phones join a network through this host."""

    routes = ROUTES

    def __init__(self, endpoint_ctx: EndpointContext, resolver: Resolver, host_key: bytes) -> None:
        cluster = endpoint_ctx.cluster
        table = ClientTable(cluster)
        keeper = Keeper(endpoint_ctx, table, host_key)
        self.ctx = ClientContext(cluster, table, keeper, endpoint_ctx.address_ctx.served)
        self.resolver = resolver

    def hooks(self) -> Iterator[Hooks]:
        """Keep the clients connected, check their ports, and answer other hosts' queries."""
        ctx, table, keeper = self.ctx, self.ctx.table, self.ctx.keeper
        ports = PortCheck(ctx.cluster)

        async def at_start() -> None:
            if table:
                ctx.cluster.tasks.background(keeper.sync)

        yield Hooks(
            index={Kind.LOCAL_CLIENT: table.changed, Kind.ATTACHMENT: table.attachment_changed},
            on_record={
                Kind.NETWORK: lambda _: keeper.sync_soon(),
                Kind.CLIENT_REMOVAL: lambda change: keeper.removal_arrived(change.key.id),
            },
            tasks=[at_start],
            on_leave=[keeper.leave],
            jobs=[Job(keeper.sync_soon), Job(lambda: ports.check([*table.values()]))],
            queries=[
                listing.LIST.answered_by(partial(listing.list_here, ctx)),
                removal.REMOVE.answered_by(partial(removal.remove_here, ctx)),
            ],
        )
