"""Writes what Docker says about a container into its endpoints: names, labels, health and its service."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import structlog

from meshd.alarms import AlarmKind
from meshd.docker import containerlabels
from meshd.docker.binding import OWNER
from meshd.docker.engine import ALIASES_MAX, ContainerFacts
from meshd.endpoints import amend
from meshd.errors import BadRequest, MeshdError
from meshd.model import Attachment, Endpoint, EndpointId, text_mac
from meshd.plan.recovered import is_recovered
from meshd.runtime.cluster import Cluster
from meshd.services import labelspec, volumes
from meshd.services.table import declared_name
from meshd.state import labels
from meshd.state.labels import Labels
from meshd.state.readiness import Health

log = structlog.get_logger("meshd.docker")

BAD_LABEL = AlarmKind("docker-labels", check="names")


class _Problem(NamedTuple):
    """Why a container's label has no effect, and what to do about it."""

    what: str
    hint: str = "correct the label and recreate the container"


UNVERIFIED = _Problem(
    "its labels are ignored, because Docker does not report its image's labels",
    "pull or build the image if it was removed, and recreate the container",
)


def may_be_dockers(attachment: Attachment) -> bool:
    """Return whether an endpoint is Docker's, or was rebuilt after state loss and has no known runtime."""
    return attachment.owner.startswith(f"{OWNER}/") or is_recovered(attachment)


class Describer:
    """Copies Docker's information about containers to their endpoints, and reports unusable labels."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._problems: dict[EndpointId, _Problem] = {}
        self.paused: dict[EndpointId, str] = {}  # Docker's name for the container of each paused endpoint
        self.unhealthy: dict[EndpointId, str] = {}  # the same for containers that fail their health check

    async def apply(self, described: Sequence[ContainerFacts], *, starting: bool = False) -> list[EndpointId]:
        """Update one container's endpoints on meshd's networks, and return their ids.

        If the container is still ``starting``, a missing service label does not mean that it has none.
        """
        cluster = self._cluster
        found = {id_: called for called in described if (id_ := self._endpoint(called)) is not None}
        if not found:
            return []
        container = next(iter(found.values()))
        self.paused = {k: v for k, v in self.paused.items() if k in cluster.endpoints and k not in found}
        self.paused |= dict.fromkeys(found, container.paused) if container.paused else {}
        self.unhealthy = {
            k: v for k, v in self.unhealthy.items() if k in cluster.endpoints and k not in found
        }
        self.unhealthy |= dict.fromkeys(found, container.unhealthy) if container.unhealthy else {}
        on = {id_: cluster.endpoints[id_].network for id_ in found}
        networks = {id_: cluster.networks[on[id_]] for id_ in found if on[id_] in cluster.networks}
        meaning = containerlabels.interpret(container.labels or {}, networks)
        problems = [UNVERIFIED] if container.labels is None else [*map(_Problem, meaning.problems)]
        for id_, called in found.items():
            if (endpoint := cluster.endpoints.get(id_)) is None:
                continue
            try:  # labels already on the endpoint (from --driver-opt) override the container's labels
                merged = labels.from_mapping(meaning.labels | labels.to_mapping(endpoint.labels))
            except BadRequest as error:
                merged, problems = None, [_Problem(error.what), *problems]
            service = meaning.services.get(id_)
            declares = labelspec.UNUSABLE if meaning.invalid or starting else ""
            declares = labelspec.text(service.name, service.settings) if service else declares
            known = None if container.labels is None else merged
            try:
                await amend.update(cluster, id_, partial(_updated, called, known, declares))
            except MeshdError as error:
                log.info("could not name the container's endpoint", container=called.name, error=error.what)
        # A problem can end while the container runs, for example when it is connected to another network.
        self._problems = {id_: each for id_, each in self._problems.items() if id_ not in found}
        if problems:
            self._problems |= dict.fromkeys(found, problems[0])
        self.review()
        return [*found]

    def review(self) -> None:
        """Raise the docker-labels alarm if a running container has an unusable label, or else clear it."""
        endpoints = self._cluster.endpoints
        self._problems = {id_: each for id_, each in self._problems.items() if id_ in endpoints}
        alarms = (
            BAD_LABEL(f"container {endpoints[id_].name}: {problem.what}", problem.hint)
            for id_, problem in self._problems.items()
        )
        self._cluster.alarms.update(BAD_LABEL, next(alarms, None))

    def _endpoint(self, called: ContainerFacts) -> EndpointId | None:
        """Find an endpoint by Docker's id. If meshd has lost that id with its state, find it by its MAC."""
        endpoints, by_mac = self._cluster.endpoints, []
        for id_, attachment in self._cluster.attachments.items():
            if id_ not in endpoints or not may_be_dockers(attachment):
                continue
            if attachment.owner.endswith(f"/{called.endpoint}"):
                return id_
            if is_recovered(attachment) and text_mac(endpoints[id_].mac) == called.mac:
                by_mac.append(id_)
        return by_mac[0] if len(by_mac) == 1 else None


def _updated(called: ContainerFacts, known: Labels | None, declares: str, endpoint: Endpoint) -> Endpoint:
    """Return a copy of ``endpoint`` with the name, aliases and health that Docker reports in ``called``.

    ``known`` replaces the labels unless it is None. The service that it ``declares`` becomes an alias.
    """
    if called.labels is not None:
        endpoint = msgspec.structs.replace(endpoint, declares=declares)
    name, service = called.name or endpoint.name, declared_name(endpoint)
    aliases = dict.fromkeys((service, *called.aliases)) if service not in ("", name) else called.aliases
    data = (path for path, kind in called.mounts.items() if volumes.holds_data(path, bind=kind == "bind"))
    return msgspec.structs.replace(
        endpoint,
        name=name,
        volume=min(data, default="")[: labels.LABEL_MAX_CHARS],
        aliases=tuple(aliases)[:ALIASES_MAX],
        labels=endpoint.labels if known is None else known,
        labels_pending=endpoint.labels_pending and known is None,
        # Keep STOPPING once it is set, because a stopping container may still pass a health check.
        health=endpoint.health if endpoint.health == Health.STOPPING else called.health,
    )
