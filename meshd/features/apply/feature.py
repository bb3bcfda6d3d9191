"""Connects `apply` and `export` to the daemon."""

from collections.abc import Callable, Sequence

import trio

from meshd.features.apply.ownership import Ownership
from meshd.features.apply.routes import ROUTES
from meshd.features.apply.section import ManifestRunState, Section
from meshd.features.base import Feature
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.rollout import Rollout


class ApplyFeature(Feature):
    """Compares the cluster with a file, and writes it as one."""

    routes = ROUTES

    def __init__(
        self,
        cluster: Cluster,
        cluster_lock: ClusterLock,
        edit_lock: trio.Lock,
        sections: Sequence[Callable[[ManifestRunState], Section]],
    ) -> None:
        self.cluster = cluster
        self.cluster_lock = cluster_lock
        self.edit_lock = edit_lock
        self._sections = sections

    def new_run(self, rollout: Rollout, ownership: Ownership, prune: bool) -> ManifestRunState:
        """Create a run with a new section from each feature."""
        run = ManifestRunState(rollout, ownership, prune=prune)
        for create in self._sections:
            run.sections.append(create(run))
        return run
