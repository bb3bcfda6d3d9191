"""LAN bridges: their API routes, and the task that keeps their ports in place."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import trio

from meshd.features.base import Feature
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.reports import ForeignDevicesChanged, KernelRepaired
from meshd.system.http.route import Route
from meshd.system.process.ondemand import DeferredHandlers, on_demand

if TYPE_CHECKING:
    from meshd.features.bridges.keeper import PortKeeper


@on_demand
async def _load_routes() -> Sequence[Route]:
    from meshd.features.bridges.routes import ROUTES

    return ROUTES


class BridgesFeature(Feature):
    """Creates LAN bridges, and moves the host's NICs into them."""

    routes = (DeferredHandlers(("/v1/bridges",), _load_routes),)

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._keeper: PortKeeper | None = None  # None until this host has a LAN bridge
        self._in_use = trio.Event()

    def hooks(self) -> Iterator[Hooks]:
        """Keep each bridge's ports in place."""
        yield Hooks(
            index={Kind.LOCAL_BRIDGE: lambda _: self._in_use.set()},
            on_event={
                ForeignDevicesChanged: self._devices_changed,
                KernelRepaired: self._devices_changed,  # a recreated bridge has no ports
            },
            tasks=[self._run],
        )

    @on_demand
    async def recover(self) -> None:
        """At start-up, resume or roll back the move of a NIC that was not confirmed."""
        from meshd.features.bridges import ports

        await ports.recover_unconfirmed_port(self.cluster)

    @on_demand
    async def stop(self) -> None:
        """Before the daemon stops, roll back the move of a NIC that was not confirmed."""
        from meshd.features.bridges import ports

        await ports.stop(self.cluster)

    async def _run(self) -> None:
        await self._in_use.wait()
        await self._run_port_repair()

    @on_demand
    async def _run_port_repair(self) -> None:
        from meshd.features.bridges.keeper import PortKeeper

        self._keeper = PortKeeper(self.cluster)
        await self._keeper.run()

    def _devices_changed(self, _: object) -> None:
        if self._keeper is not None:
            self._keeper.changed()
