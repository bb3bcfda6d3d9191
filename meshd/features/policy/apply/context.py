"""The objects that `apply` and `export` use."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshd.features.base import LazyPart
from meshd.features.dns.records import StaticNames
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.editor import Editor
from meshd.features.services.compose.declarations import Declarations
from meshd.features.services.context import ServiceContext
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock

if TYPE_CHECKING:
    from meshd.features.clients.context import ClientContext


@dataclass(frozen=True)
class ApplyContext:
    """Passed to the functions that compare a file with the cluster, and carry out the difference."""

    cluster: Cluster
    cluster_lock: ClusterLock
    editor: Editor
    policy_ctx: PolicyContext
    service_ctx: ServiceContext
    declarations: Declarations
    static_names: StaticNames
    clients: LazyPart["ClientContext"]
