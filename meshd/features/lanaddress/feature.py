"""Connects LAN addresses to the daemon. Their settings and their display belong to services/."""

from collections.abc import Iterator
from functools import partial

from meshd.features.base import Feature, LazyPart
from meshd.features.lanaddress.part import LanAddressPart
from meshd.features.services import lancheck
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks


class LanAddressFeature(Feature):
    """Has exactly one host answer for each LAN address of a service."""

    def __init__(self, cluster: Cluster, service_table: ServiceTable, data_plane: DataPlane) -> None:
        # Even an empty record of claims counts: its host may still have the nftables tables of a holder.
        self.part = LazyPart(
            cluster,
            partial(LanAddressPart, cluster, service_table, data_plane),
            {Kind.SERVICE: lambda service: service.lan_addresses, Kind.LAN_CLAIMS: lambda _: True},
        )

    def hooks(self) -> Iterator[Hooks]:
        """Add the part when a service has a LAN address, or is about to get one."""
        yield from self.part.hooks()
        yield Hooks(
            queries=[
                lancheck.QUERY.make_handler(lambda addresses: self.part.get().lan.examine(addresses)),
                lancheck.TRANSLATES.make_handler(lambda port: self.part.get().wanted.translates_port(port)),
            ]
        )
