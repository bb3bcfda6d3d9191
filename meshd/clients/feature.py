"""Connects WireGuard clients to the daemon."""

from collections.abc import Iterator, Sequence
from functools import partial

from meshd.clients.context import ClientContext
from meshd.clients.firewall import PortCheck
from meshd.clients.keeper import Keeper
from meshd.clients.records import ClientTable
from meshd.dns.server import Resolver
from meshd.endpoints.context import EndpointContext
from meshd.feature import Feature
from meshd.http.route import Route
from meshd.model import Kind
from meshd.ondemand import Deferred, on_demand
from meshd.runtime.hooks import Hooks, Job
from meshd.runtime.query import Handler


@on_demand
async def _routes() -> Sequence[Route]:
    from meshd.clients.routes import ROUTES

    return ROUTES


class ClientsFeature(Feature):
    """Lets laptops and phones join a network through this host."""

    routes = (Deferred(("/v1/clients",), _routes),)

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
            jobs=[
                Job(keeper.sync_soon, polls=lambda: table),
                Job(lambda: ports.check([*table.values()]), polls=lambda: table),
            ],
            queries=[Deferred(("clients", "client-remove"), self._handlers)],
        )

    @on_demand
    async def _handlers(self) -> list[Handler]:
        from meshd.clients import listing, removal

        return [
            listing.LIST.answered_by(partial(listing.list_here, self.ctx)),
            removal.REMOVE.answered_by(partial(removal.remove_here, self.ctx)),
        ]
