"""Connects guests to the daemon."""

from collections.abc import Iterator
from functools import partial

from meshd.core.state.attachments import is_guest
from meshd.features.base import Feature, LazyPart
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.context import EndpointContext
from meshd.features.guests.context import GuestContext
from meshd.features.guests.migration import INSPECT, RELEASE
from meshd.features.guests.routes import ROUTES
from meshd.features.policy.enforce.handover import ConnectionHandover
from meshd.model import Kind
from meshd.system.agent.hooks import Hooks


class GuestsFeature(Feature):
    """Lets virtual machines join a network through their taps."""

    routes = ROUTES

    def __init__(
        self, endpoint_ctx: EndpointContext, resolver: Resolver, handover: ConnectionHandover
    ) -> None:
        self.part = LazyPart(
            endpoint_ctx.cluster,
            partial(GuestContext, endpoint_ctx, resolver, handover),
            {Kind.ATTACHMENT: is_guest, Kind.WAITING_GUEST: lambda _: True},
        )

    def hooks(self) -> Iterator[Hooks]:
        """Add the part when this host has a guest, or is asked about one."""
        yield from self.part.hooks()
        yield Hooks(
            queries=[
                INSPECT.make_handler(lambda request: self.part.get().migrations.inspect(request)),
                RELEASE.make_handler(lambda request: self.part.get().migrations.release(request)),
            ]
        )
