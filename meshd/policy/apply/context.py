"""The objects that `apply` and `export` use."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshd.dns.records import StaticNames
from meshd.feature import LazyPart
from meshd.policy.context import PolicyContext
from meshd.policy.editor import Editor
from meshd.runtime.cluster import Cluster
from meshd.runtime.clusterlock import ClusterLock
from meshd.services.context import ServiceContext
from meshd.services.declarations import Declarations

if TYPE_CHECKING:
    from meshd.clients.context import ClientContext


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
