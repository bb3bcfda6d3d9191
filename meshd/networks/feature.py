"""Networks: their API routes, and the hooks and jobs that complete the removal of a network."""

from functools import partial

from meshd.feature import Feature
from meshd.messages import BlockAnswer, Held
from meshd.model import Kind, Network
from meshd.networks.conflicts import ConflictWatch
from meshd.networks.ensure import ensure_bridge
from meshd.networks.grant_requests import GrantRequests
from meshd.networks.overlaps import OverlapWatch
from meshd.networks.removal import finish_removals, keep_if_in_use
from meshd.networks.routes import ROUTES
from meshd.runtime import clusterlock
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    asks, locks = GrantRequests(cluster), clusterlock.ClusterLock(cluster)

    def network_changed(change: Change) -> None:
        if isinstance(change.former, Network) and change.item is not None and change.item.dead:
            cluster.background(keep_if_in_use, cluster, change.before)

    return Hooks(
        parts=[asks, locks],
        queries=[clusterlock.QUERY.answered_by(locks.answer)],
        on_message={BlockAnswer: asks.answered, Held: asks.held},
        on_record={Kind.NETWORK: network_changed, Kind.LOCAL_NETWORK: network_changed},
        jobs=[
            Job(ConflictWatch(cluster).check),
            Job(OverlapWatch(cluster).check),
            Job(partial(finish_removals, cluster)),
            Job(partial(ensure_bridge, cluster)),
        ],
    )


FEATURE = Feature(_hooks, ROUTES)
