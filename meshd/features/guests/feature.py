"""Connects guests to the daemon."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from meshd.core.state.attachments import is_guest
from meshd.features.base import Feature, LazyPart
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.features.policy.enforce.handover import ConnectionHandover
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.query import Handler
from meshd.system.http.route import Route
from meshd.system.process.ondemand import DeferredHandlers, on_demand

if TYPE_CHECKING:
    from meshd.features.guests.context import GuestContext


@on_demand
async def _load_routes() -> Sequence[Route]:
    from meshd.features.guests.routes import ROUTES

    return ROUTES


class GuestsFeature(Feature):
    """Lets virtual machines join a network through their taps."""

    routes = (DeferredHandlers(("/v1/guests",), _load_routes),)

    def __init__(
        self, endpoint_ctx: EndpointContext, resolver: Resolver, handover: ConnectionHandover
    ) -> None:
        def build() -> "GuestContext":
            from meshd.features.guests.context import GuestContext

            return GuestContext(endpoint_ctx, resolver, handover)

        self.part = LazyPart(
            endpoint_ctx.cluster, build, {Kind.ATTACHMENT: is_guest, Kind.WAITING_GUEST: lambda _: True}
        )

    def hooks(self) -> Iterator[Hooks]:
        """Load the rest of the package when this host has a guest, or is asked about one."""
        yield from self.part.hooks()
        yield Hooks(queries=[DeferredHandlers(("guest-inspect", "guest-release"), self._handlers)])

    @on_demand
    async def _handlers(self) -> list[Handler]:
        from meshd.features.guests.migration import INSPECT, RELEASE

        migrations = (await self.part.get()).migrations
        return [INSPECT.make_handler(migrations.inspect), RELEASE.make_handler(migrations.release)]
