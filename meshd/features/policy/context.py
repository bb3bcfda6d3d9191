"""The objects that a policy's verdict depends on."""

from dataclasses import dataclass

from meshd.features.dns.server import Resolver
from meshd.features.policy.model.records import Policies
from meshd.features.services.model.table import ServiceTable
from meshd.system.agent.cluster import Cluster


@dataclass(frozen=True)
class PolicyContext:
    """Passed to the functions that judge a flow (explain/judging.py)."""

    cluster: Cluster
    policies: Policies
    service_table: ServiceTable
    resolver: Resolver
