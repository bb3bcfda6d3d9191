"""Reports a name that several Compose projects claim on one network. It changes nothing.

If a service has the name, its backends make the claim. Otherwise the Compose services of that name do,
because DNS gives the containers of all of them to callers outside those projects.
"""

from collections import Counter
from typing import NamedTuple

import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import compose
from meshd.core.state.names import name_and_aliases
from meshd.core.state.store import Change
from meshd.features.services.compose.declarations import is_running
from meshd.features.services.model.labelspec import LABEL
from meshd.features.services.model.table import ServiceId, ServiceTable, service_id
from meshd.model import Endpoint, NetworkId, text_first
from meshd.system.agent.cluster import Cluster

SHARED_NAME = AlarmKind("compose-projects", check="services")


class _ServiceNameClaim(NamedTuple):
    """A container's use of its Compose service's name."""

    network: NetworkId
    name: str
    project: str
    renamed: bool  # it has a service label, so callers have another name for it


class ProjectNameConflicts:
    """Finds the names that lead to containers of more than one Compose project."""

    def __init__(self, cluster: Cluster, table: ServiceTable) -> None:
        self._cluster = cluster
        self._table = table
        # Names are keyed by the id that a service of that name has or would have.
        self._claims: dict[ServiceId, Counter[_ServiceNameClaim]] = {}
        self._due: set[ServiceId] = set()
        self._shared: dict[ServiceId, tuple[str, list[str]]] = {}  # NETWORK/NAME, and the projects
        table.listeners.append(self._due.add)

    def index(self, change: Change) -> None:
        """Count a changed endpoint's claim."""
        for body, step in ((change.former, -1), (change.body, 1)):
            if isinstance(body, Endpoint) and body.labels and (claim := _name_claim_of(body)):
                self._due.add(id_ := service_id(claim.network, claim.name))
                claims = self._claims.setdefault(id_, Counter())
                claims[claim] += step
                if claims[claim] <= 0:
                    del claims[claim]
                if not claims:
                    del self._claims[id_]

    async def review(self) -> None:
        """Raise the alarm if a name is shared, or else clear it."""
        while self._due:
            id_ = self._due.pop()
            self._shared.pop(id_, None)
            if (
                len(claims := self._claims_on_name(id_)) > 1
                and len(projects := {each.project for each in claims}) > 1
            ):
                network, name, *_ = claims[0]
                self._shared[id_] = f"{self._cluster.networks.display_name(network)}/{name}", sorted(projects)
            await trio.lowlevel.checkpoint()
        self._cluster.alarms.update(SHARED_NAME, self._name_conflict_alarm() if self._shared else None)

    def _claims_on_name(self, id_: ServiceId) -> list[_ServiceNameClaim]:
        service = self._table.get(id_)
        if service is None:
            claims = [*self._claims.get(id_, ())]
            return [] if all(each.renamed for each in claims) else claims
        if service.selector:  # the operator has chosen the backends
            return []
        running = (each.endpoint for each in self._table.backends(id_) if is_running(each.endpoint))
        projects = {compose.identity_from_labels(each.labels).project for each in running} - {""}
        return [
            _ServiceNameClaim(service.network, service.name, project, renamed=False) for project in projects
        ]

    def _name_conflict_alarm(self) -> Alarm:
        first, *others = sorted(self._shared, key=lambda id_: (id_ not in self._table, self._shared[id_]))
        name, projects = self._shared[first]
        summary = f"the Compose projects {text_first(projects)} each claim the name {name}"
        service = self._table.get(first)
        summary += f", so {'its callers' if service else 'callers outside these projects'} reach any of them"
        if others:
            summary += f" (also shared: {text_first([self._shared[id_][0] for id_ in others])})"
        hint = "rename the Compose service in all projects but one, or give each project its own network"
        if service is not None and service.label:
            hint = f"start each project's label {LABEL} with a name of its own"
        return SHARED_NAME(
            summary, f"{hint}; if they are one application, give it one project name on all hosts"
        )


def _name_claim_of(endpoint: Endpoint) -> _ServiceNameClaim | None:
    project, service, one_off = compose.identity_from_labels(endpoint.labels)
    if (
        not project
        or one_off
        or not is_running(endpoint)
        or service.lower() not in name_and_aliases(endpoint)
    ):
        return None
    return _ServiceNameClaim(endpoint.network, service.lower(), project, bool(endpoint.declares))
