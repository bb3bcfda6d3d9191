"""The objects that changing a service uses."""

from dataclasses import dataclass

from meshd.features.addresses.context import AddressContext
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class ServiceContext:
    """Passed to the functions that create, update and remove services."""

    cluster: Cluster
    address_ctx: AddressContext
    service_table: ServiceTable
    data_plane: DataPlane
