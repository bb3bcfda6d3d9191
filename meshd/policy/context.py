"""The objects that a policy's verdict depends on."""

from dataclasses import dataclass

from meshd.dns.server import Resolver
from meshd.policy.records import Policies
from meshd.runtime.cluster import Cluster
from meshd.services.table import ServiceTable


@dataclass(frozen=True)
class PolicyContext:
    """Passed to the functions that judge a flow (scenes.py)."""

    cluster: Cluster
    policies: Policies
    service_table: ServiceTable
    resolver: Resolver
