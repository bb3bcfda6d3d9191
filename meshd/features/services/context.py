"""The objects that changing a service uses."""

from collections.abc import Callable
from dataclasses import dataclass

from meshd.features.addresses.context import AddressContext
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.model import Item
from meshd.system.agent.cluster import Cluster


@dataclass
class ServiceContext:
    """Passed to the functions that create, update and remove services."""

    cluster: Cluster
    address_ctx: AddressContext
    service_table: ServiceTable
    data_plane: DataPlane
    # Given a service's record, returns the policy's records, stored or new, that keep its backends isolated.
    isolation_records: Callable[[Item], list[Item]] = lambda _: []
