"""The objects that the operations on clients use, and the hooks that keep them up to date."""

from collections.abc import Iterator

from meshd.features.clients.firewall import PortCheck
from meshd.features.clients.keeper import ClientReconciler
from meshd.features.clients.records import ClientTable
from meshd.features.endpoints.context import EndpointContext
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks, PeriodicJob


class ClientContext:
    """Passed to the functions that add, list and remove clients."""

    def __init__(self, endpoint_ctx: EndpointContext, host_key: bytes) -> None:
        self.cluster = endpoint_ctx.cluster
        self.table = ClientTable(self.cluster)
        self.keeper = ClientReconciler(endpoint_ctx, self.table, host_key)
        self.address_ctx = endpoint_ctx.address_ctx
        self.served = endpoint_ctx.address_ctx.served  # the ports that services publish

    def hooks(self) -> Iterator[Hooks]:
        """Keep the clients connected, and check their ports."""
        table = self.table
        keeper = self.keeper
        ports = PortCheck(self.cluster)

        async def at_start() -> None:
            if table:
                self.cluster.tasks.background(keeper.sync)

        yield Hooks(
            index={Kind.LOCAL_CLIENT: table.changed, Kind.ATTACHMENT: table.attachment_changed},
            on_record={
                Kind.NETWORK: lambda _: keeper.sync_soon(),
                Kind.CLIENT_REMOVAL: lambda change: keeper.handle_removal_record(change.key.id),
            },
            tasks=[at_start],
            on_leave=[keeper.leave],
            jobs=[
                PeriodicJob(keeper.sync_soon, polls=lambda: table),
                PeriodicJob(lambda: ports.check([*table.values()]), polls=lambda: table),
            ],
        )
