"""Connects `apply` and `export` to the daemon."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import trio

from meshd.features.apply.section import ManifestRunState, Section
from meshd.features.base import Feature
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.rollout import Rollout
from meshd.system.http.route import Route
from meshd.system.process.ondemand import DeferredHandlers, on_demand

if TYPE_CHECKING:
    from meshd.features.apply.ownership import Ownership


@on_demand
async def _load_routes() -> Sequence[Route]:
    from meshd.features.apply.routes import ROUTES

    return ROUTES


class ApplyFeature(Feature):
    """Compares the cluster with a file, and writes it as one."""

    routes = (DeferredHandlers(("/v1/apply", "/v1/export"), _load_routes),)

    def __init__(
        self,
        cluster: Cluster,
        cluster_lock: ClusterLock,
        edit_lock: trio.Lock,
        sections: Sequence[Callable[[ManifestRunState], Awaitable[Section]]],
    ) -> None:
        self.cluster = cluster
        self.cluster_lock = cluster_lock
        self.edit_lock = edit_lock
        self._sections = sections

    async def new_run(self, rollout: Rollout, ownership: "Ownership", prune: bool) -> ManifestRunState:
        """Create a run with a new section from each feature."""
        run = ManifestRunState(rollout, ownership, prune=prune)
        for create in self._sections:
            run.sections.append(await create(run))
        return run
