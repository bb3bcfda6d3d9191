"""Reads from an endpoint's labels which Compose project and service its container belongs to."""

import functools
from collections.abc import Iterable, Mapping, Set
from typing import Generic, NamedTuple, TypeVar

from meshd.core.state.labels import Labels, to_mapping
from meshd.model import DataLocation, Endpoint, HostFacts, HostId, NetworkId

PROJECT = "com.docker.compose.project"
SERVICE = "com.docker.compose.service"
ONE_OFF = "com.docker.compose.oneoff"  # "True" on the containers of `docker compose run`
SERVICES = "compose.services"  # an optional endpoint label: all services of the project, joined by ":"

Reserved = tuple[NetworkId | None, str]
"""A name that belongs to a project even while no container has it. The network is None if it is unknown."""

S = TypeVar("S")
C = TypeVar("C")


class ComposeIdentity(NamedTuple):
    """A container's place in a Compose application. The names are "" if Compose did not create it."""

    project: str
    service: str
    one_off: bool


@functools.lru_cache(1024)  # replicas have equal labels
def identity_from_labels(labels: Labels) -> ComposeIdentity:
    """Return the Compose project and service that an endpoint's labels name."""
    return identity_from_mapping(to_mapping(labels))


def identity_from_mapping(found: Mapping[str, str]) -> ComposeIdentity:
    """Return the Compose project and service that a container's labels name."""
    return ComposeIdentity(found.get(PROJECT, ""), found.get(SERVICE, ""), found.get(ONE_OFF) == "True")


class DataLocations(dict[tuple[str, str], DataLocation]):
    """The host that has each Compose service's data, by project and service."""

    def __init__(self, hosts: Mapping[HostId, HostFacts]) -> None:
        self._hosts = hosts

    def is_on(self, location: DataLocation, host: HostId) -> bool:
        """Return whether a host is the recorded one. A machine that loses meshd's state keeps its volumes."""
        if host == location.host:
            return True
        facts = self._hosts.get(host)
        return facts is not None and (facts.name, facts.hardware) == (location.host_name, location.hardware)

    def elsewhere(self, endpoint: Endpoint) -> DataLocation | None:
        """If an endpoint is a second copy, that is, its service's data is on another host, say where."""
        if not self:
            return None
        project, service, one_off = identity_from_labels(endpoint.labels)
        location = self.get((project, service))
        is_client = one_off and service not in endpoint.aliases  # as in `docker compose run db psql -h db`
        return None if location is None or is_client or self.is_on(location, endpoint.host) else location


def is_reserved_project_name(name: str, networks: Iterable[NetworkId], reserved: Set[Reserved]) -> bool:
    """Return whether a lower-case name is among a project's names on one of ``networks``."""
    return any((network, name) in reserved for network in (None, *networks))


class ShortNameMatches(NamedTuple, Generic[S, C]):
    """The services or containers that a short name stands for. At most one of the lists has entries."""

    services: list[S]
    containers: list[C]


def resolve_short_name(
    project: str,
    services: Mapping[S, bool],
    containers: Iterable[tuple[C, Labels]],
    *,
    reserved: bool = False,
) -> ShortNameMatches[S, C]:
    """Choose among the services and containers that have one short name, for a caller in ``project``.

    ``services`` says for each service whether it belongs to other projects. The order of preference is a
    service that does not, the project's own containers, other projects' services, and any container. DNS,
    the proxy for Docker's resolver and `meshctl trace` all follow this rule. A name that is ``reserved`` for
    the project never leads to the last two.
    """
    if usable := [service for service, foreign in services.items() if not foreign]:
        return ShortNameMatches(usable, [])
    named = [*containers]
    own = [
        container
        for container, labels in named
        if project and identity_from_labels(labels).project == project
    ]
    if own or reserved:
        return ShortNameMatches([], own)
    return ShortNameMatches([*services], [] if services else [container for container, _ in named])
