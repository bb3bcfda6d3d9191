"""The objects that changing a service uses."""

from dataclasses import dataclass

from meshd.addresses.context import AddressContext
from meshd.runtime.cluster import Cluster
from meshd.services.dataplane import DataPlane
from meshd.services.table import ServiceTable


@dataclass(frozen=True)
class ServiceContext:
    """Passed to the functions that create, update and remove services."""

    cluster: Cluster
    address_ctx: AddressContext
    service_table: ServiceTable
    data_plane: DataPlane
