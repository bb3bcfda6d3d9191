"""The objects that address allocation uses."""

from dataclasses import dataclass

from meshd.core.plan.service_devices import ServiceIndex
from meshd.features.networks.grant_requests import GrantRequests
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class AddressContext:
    """Passed to the functions that reserve addresses."""

    cluster: Cluster
    grant_requests: GrantRequests  # asks other hosts for blocks
    served: ServiceIndex  # services hold addresses too
