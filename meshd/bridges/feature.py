"""LAN bridges: their API routes, and the task that keeps their ports in place."""

from collections.abc import Iterator, Sequence

from meshd.bridges.keeper import PortKeeper
from meshd.feature import Feature
from meshd.http.route import Route
from meshd.ondemand import Deferred, on_demand
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks
from meshd.runtime.reports import DevicesChanged, KernelRepaired


@on_demand
async def _routes() -> Sequence[Route]:
    from meshd.bridges.routes import ROUTES

    return ROUTES


class BridgesFeature(Feature):
    """Creates LAN bridges, and moves the host's NICs into them."""

    routes = (Deferred(("/v1/bridges",), _routes),)

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def hooks(self) -> Iterator[Hooks]:
        """Keep each bridge's ports in place."""
        keeper = PortKeeper(self.cluster)
        yield Hooks(
            on_event={
                DevicesChanged: lambda _: keeper.changed(),
                KernelRepaired: lambda _: keeper.changed(),  # a recreated bridge has no ports
            },
            tasks=[keeper.run],
        )
