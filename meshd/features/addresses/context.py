"""The objects that address allocation uses."""

from dataclasses import dataclass, field

from meshd.core.plan.service_devices import ServiceIndex
from meshd.features.networks.grant_requests import Ask, GrantRequests
from meshd.messages import BlockAnswer
from meshd.model import HostId
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class AddressContext:
    """Passed to the functions that reserve addresses."""

    cluster: Cluster
    grant_requests: GrantRequests  # asks other hosts for blocks
    served: ServiceIndex  # services hold addresses too
    # This host's answers to the latest requests of its peers, oldest first. None while one is being prepared.
    recent_answers: dict[tuple[HostId, Ask], BlockAnswer | None] = field(default_factory=dict)
