"""Writes what Docker says about a container into its endpoints: names, labels, health and its service."""

from collections.abc import Sequence
from functools import partial

import msgspec
import structlog

from meshd.alarms import AlarmKind
from meshd.core.plan.recovered import is_recovered
from meshd.core.state import labels
from meshd.core.state.labels import Labels
from meshd.core.state.readiness import Health
from meshd.errors import BadRequest, MeshdError
from meshd.features.endpoints import amend
from meshd.features.services.compose import volumes
from meshd.features.services.model import labelspec
from meshd.features.services.model.table import declared_name
from meshd.model import Endpoint, EndpointId, text_first, text_mac
from meshd.runtimes.docker.containers import containerlabels
from meshd.runtimes.docker.containers.containerlabels import LabelProblem, format_label
from meshd.runtimes.docker.helper.engine import ALIASES_MAX, ContainerFacts
from meshd.runtimes.docker.ownership import may_be_dockers
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.docker")

BAD_LABEL = AlarmKind("docker-labels", check="names")
SHOWN_MAX = 10  # limit on the problems, and on the containers with each, that the alarm lists
UNVERIFIED = LabelProblem(
    "its labels are ignored, because Docker does not report its image's labels",
    ("pull or build the image if it was removed, and recreate the container",),
)
INHERITED = ("remove the label from the image, and set it on the container if you want it",)


class EndpointMetadataWriter:
    """Copies Docker's information about containers to their endpoints, and reports unusable labels."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # By container id: the container's name, its endpoints on meshd's networks, and its labels' problems.
        self._reports: dict[str, tuple[str, list[EndpointId], list[LabelProblem]]] = {}
        self.paused: dict[EndpointId, str] = {}  # Docker's name for the container of each paused endpoint
        self.unhealthy: dict[EndpointId, str] = {}  # the same for containers that fail their health check

    async def apply(self, described: Sequence[ContainerFacts], *, starting: bool = False) -> list[EndpointId]:
        """Update one container's endpoints on meshd's networks, and return their ids.

        If the container is still ``starting``, a missing service label does not mean that it has none.
        """
        cluster = self._cluster
        found = {id_: called for called in described if (id_ := self._find_endpoint_id(called)) is not None}
        if (container := next(iter(found.values() or described), None)) is None:
            return []
        if container.existing is not None:
            self._reports = {k: v for k, v in self._reports.items() if k in container.existing}
        for names, name in ((self.paused, container.paused), (self.unhealthy, container.unhealthy)):
            for id_ in [each for each in names if each in found or each not in cluster.endpoints]:
                del names[id_]
            names.update(dict.fromkeys(found, name) if name else {})
        on = {id_: cluster.endpoints[id_].network for id_ in found}
        networks = {id_: cluster.networks[on[id_]] for id_ in found if on[id_] in cluster.networks}
        meaning = containerlabels.derive_label_effects(container.labels or {}, networks)
        problems = [UNVERIFIED] if container.labels is None and found else meaning.problems
        for label in container.inherited.items():
            problems.append(
                LabelProblem(f"{format_label(*label)} is ignored, because the image has it", INHERITED)
            )
        for id_, called in found.items():
            if (endpoint := cluster.endpoints.get(id_)) is None:
                continue
            try:  # labels already on the endpoint (from --driver-opt) override the container's labels
                merged = labels.from_mapping(meaning.labels | labels.to_mapping(endpoint.labels))
            except BadRequest as error:
                merged, problems = None, [LabelProblem(error.what), *problems]
            service = meaning.services.get(id_)
            declares = labelspec.UNUSABLE if meaning.invalid or starting else ""
            declares = labelspec.format_label(service.name, service.settings) if service else declares
            if meaning.invalid and declared_name(endpoint):
                # An earlier version accepted the label, and an upgrade must not take the service down.
                declares = endpoint.declares or ""
            known = None if container.labels is None else merged
            try:
                await amend.update_endpoint_record(
                    cluster, id_, partial(_with_container_facts, called, known, declares)
                )
            except MeshdError as error:
                log.info("could not name the container's endpoint", container=called.name, error=error.what)
        # A problem can end while the container runs, for example when it is connected to another network.
        self._reports.pop(container.container, None)
        if problems and (found or (container.running and container.health != Health.STOPPING)):
            name = container.running or container.name
            self._reports[container.container] = name, [*found], [*dict.fromkeys(problems)]
        if found:  # otherwise, leave it to the periodic job: the container may have just exited
            self.review()
        return [*found]

    def review(self, *, is_docker_down: bool = False) -> None:
        """Raise the docker-labels alarm if running containers have unusable labels, or else clear it."""
        names: dict[LabelProblem, list[str]] = {}
        for name, endpoints, problems in sorted(self._reports.values()):
            if not endpoints or any(id_ in self._cluster.endpoints for id_ in endpoints):
                for problem in problems:
                    names.setdefault(problem, []).append(name)
        shown = [*names][:SHOWN_MAX]
        count = sum(map(len, names.values()))
        parts = [f"container {text_first(names[each], SHOWN_MAX)}: {each.what}" for each in shown]
        total = f"{count} labels have no effect{', among them' * (len(names) > SHOWN_MAX)}: " * (count > 1)
        hints = dict.fromkeys(hint for each in shown for hint in each.hints if hint)
        alarm = BAD_LABEL(total + "; ".join(parts), "; ".join(hints))
        self._cluster.alarms.update(BAD_LABEL, alarm if names and not is_docker_down else None)

    def _find_endpoint_id(self, called: ContainerFacts) -> EndpointId | None:
        """Find an endpoint by Docker's id. If meshd has lost that id with its state, find it by its MAC."""
        endpoints = self._cluster.endpoints
        by_mac = []
        for id_, attachment in self._cluster.attachments.items():
            if id_ not in endpoints or not may_be_dockers(attachment):
                continue
            if attachment.owner.endswith(f"/{called.endpoint}"):
                return id_
            if is_recovered(attachment) and text_mac(endpoints[id_].mac) == called.mac:
                by_mac.append(id_)
        return by_mac[0] if len(by_mac) == 1 else None


def _with_container_facts(
    called: ContainerFacts, known: Labels | None, declares: str, endpoint: Endpoint
) -> Endpoint:
    """Return a copy of ``endpoint`` with the name, aliases and health that Docker reports in ``called``.

    ``known`` replaces the labels unless it is None. The service that it ``declares`` becomes an alias.
    """
    if called.labels is not None:
        endpoint = msgspec.structs.replace(endpoint, declares=declares)
    name = called.name or endpoint.name
    service = declared_name(endpoint)
    aliases = dict.fromkeys((service, *called.aliases)) if service not in ("", name) else called.aliases
    data = (
        path for path, kind in called.mounts.items() if volumes.is_data_mount_path(path, bind=kind == "bind")
    )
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
