"""The objects that attaching and detaching use."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from meshd.features.addresses.context import AddressContext
from meshd.features.addresses.former import FormerAddresses
from meshd.features.endpoints.adoption import AdoptionState
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class EndpointContext:
    """Passed to the functions that create and delete this host's endpoints."""

    cluster: Cluster
    address_ctx: AddressContext
    former_addresses: FormerAddresses
    adoption: AdoptionState
    ask_host: Callable[..., Awaitable[Any]]  # ``ask`` of hosts/queries.py, whose package imports this one
