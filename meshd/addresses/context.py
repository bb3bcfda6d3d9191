"""The objects that address allocation uses."""

from dataclasses import dataclass

from meshd.addresses.confirmations import Confirmations
from meshd.networks.grant_requests import GrantRequests
from meshd.plan.served import Served
from meshd.runtime.cluster import Cluster


@dataclass(frozen=True)
class AddressContext:
    """Passed to the functions that reserve addresses."""

    cluster: Cluster
    grant_requests: GrantRequests  # asks other hosts for blocks
    confirmations: Confirmations
    served: Served  # services hold addresses too
