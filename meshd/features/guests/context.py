"""The objects that the operations on guests use."""

from collections.abc import Iterator

from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.features.guests.keeper import GuestKeeper
from meshd.features.guests.migration import Migrations
from meshd.features.guests.monitor import GuestMonitor
from meshd.features.guests.responder import Responder
from meshd.features.policy.enforce.handover import ConnectionHandover
from meshd.system.agent.hooks import Hooks


class GuestContext:
    """Passed to the functions that attach and detach guests."""

    def __init__(
        self, endpoint_ctx: EndpointContext, resolver: Resolver, handover: ConnectionHandover
    ) -> None:
        self.endpoint_ctx = endpoint_ctx
        self.resolver = resolver
        self.keeper = GuestKeeper(endpoint_ctx)
        self.migrations = Migrations(endpoint_ctx, self.keeper, handover)

    def hooks(self) -> Iterator[Hooks]:
        """Keep the guests connected, answer their DHCP requests, and follow their migrations."""
        yield from self.keeper.hooks()
        yield from GuestMonitor(self.endpoint_ctx.cluster, self.keeper).hooks()
        yield from Responder(self.endpoint_ctx.cluster, self.keeper, self.resolver).hooks()
        yield from self.migrations.hooks()
