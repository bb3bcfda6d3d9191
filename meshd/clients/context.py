"""The objects that the operations on clients use."""

from dataclasses import dataclass

from meshd.clients.keeper import Keeper
from meshd.clients.records import ClientTable
from meshd.plan.served import Served
from meshd.runtime.cluster import Cluster


@dataclass(frozen=True)
class ClientContext:
    """Passed to the functions that add, list and remove clients."""

    cluster: Cluster
    table: ClientTable
    keeper: Keeper
    served: Served  # the ports that services publish
