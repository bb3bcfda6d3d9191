"""LAN bridges: their API routes, and the task that keeps their ports in place."""

from meshd.bridges.keeper import PortKeeper
from meshd.bridges.routes import ROUTES
from meshd.feature import Feature
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks
from meshd.runtime.reports import DevicesChanged, KernelRepaired


def _hooks(cluster: Cluster) -> Hooks:
    keeper = PortKeeper(cluster)
    return Hooks(
        on_event={
            DevicesChanged: lambda _: keeper.changed(),
            KernelRepaired: lambda _: keeper.changed(),  # a recreated bridge has no ports
        },
        tasks=[keeper.run],
    )


FEATURE = Feature(_hooks, ROUTES)
