"""LAN bridges: their API routes, and the task that keeps their ports in place."""

from collections.abc import Iterator

import trio

from meshd.features.base import Feature
from meshd.features.bridges.keeper import PortKeeper
from meshd.features.bridges.routes import ROUTES
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.reports import ForeignDevicesChanged, KernelRepaired


class BridgesFeature(Feature):
    """Creates LAN bridges, and moves the host's NICs into them."""

    routes = ROUTES

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._keeper = PortKeeper(cluster)
        self._in_use = trio.Event()

    def hooks(self) -> Iterator[Hooks]:
        """Keep each bridge's ports in place."""
        yield Hooks(
            index={Kind.LOCAL_BRIDGE: lambda _: self._in_use.set()},
            on_event={
                ForeignDevicesChanged: lambda _: self._keeper.changed(),
                KernelRepaired: lambda _: self._keeper.changed(),  # a recreated bridge has no ports
            },
            tasks=[self._run],
        )

    async def _run(self) -> None:
        await self._in_use.wait()
        await self._keeper.run()
