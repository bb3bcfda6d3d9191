"""Connects LAN addresses to the daemon. Their settings and their display belong to services/."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from meshd.features.base import Feature, LazyPart
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.query import Handler
from meshd.system.process.ondemand import DeferredHandlers

if TYPE_CHECKING:
    from meshd.features.lanaddress.part import LanAddressPart


class LanAddressFeature(Feature):
    """Has exactly one host answer for each LAN address of a service."""

    def __init__(self, cluster: Cluster, service_table: ServiceTable, data_plane: DataPlane) -> None:
        def build() -> "LanAddressPart":
            from meshd.features.lanaddress.part import LanAddressPart

            return LanAddressPart(cluster, service_table, data_plane)

        # Even an empty record of claims counts: its host may still have the nftables tables of a holder.
        self.part = LazyPart(
            cluster,
            build,
            {Kind.SERVICE: lambda service: service.lan_addresses, Kind.LAN_CLAIMS: lambda _: True},
        )

    def hooks(self) -> Iterator[Hooks]:
        """Load the rest of the package when a service has a LAN address, or is about to get one."""
        yield from self.part.hooks()
        yield Hooks(queries=[DeferredHandlers(("lan-address", "lan-address-port"), self._handlers)])

    async def _handlers(self) -> list[Handler]:
        return (await self.part.get()).handlers
