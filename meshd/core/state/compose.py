"""Reads from an endpoint's labels which Compose project and service its container belongs to."""

import functools
from collections.abc import Iterable, Mapping, Set
from typing import Generic, NamedTuple, TypeVar

from meshd.core.state.labels import Labels, to_mapping
from meshd.model import NetworkId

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
    found = to_mapping(labels)
    return ComposeIdentity(found.get(PROJECT, ""), found.get(SERVICE, ""), found.get(ONE_OFF) == "True")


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
