"""Decides what a Docker container's labels mean for its endpoints. No I/O."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from meshd.docker.engine import COMPOSE_LABELS, COMPOSE_ONE_OFF, COMPOSE_SERVICE, LABEL_PREFIX, ContainerFacts
from meshd.errors import BadRequest
from meshd.model import EndpointId, Network
from meshd.services import labelspec
from meshd.services.labelspec import Declaration
from meshd.state import labels


class LabelEffects(NamedTuple):
    """The effect of one container's labels."""

    labels: dict[str, str]  # the labels to set on all of the container's endpoints
    services: dict[EndpointId, Declaration]
    problems: list[str]  # a message for each label that has no effect
    invalid: bool  # whether the service label is among those


def interpret(given: Mapping[str, str], networks: Mapping[EndpointId, Network]) -> LabelEffects:
    """Derive endpoint labels and services from a container's labels, which exclude those of its image.

    ``networks`` maps each of the container's endpoints to its network.
    """
    compose = {key: given[key] for key in COMPOSE_LABELS if key in given}
    one_off = given.get(COMPOSE_ONE_OFF) == "True"
    compose |= {COMPOSE_ONE_OFF: "True"} if one_off else {}
    valid, problems = labels.split_invalid(labels.with_prefix(given, labels.CONTAINER_PREFIX) | compose)
    problems += [
        f"label {key[:80]!r} is unknown; meshd reads {labelspec.LABEL} and {labels.CONTAINER_PREFIX}KEY"
        for key in given
        if key.startswith(LABEL_PREFIX)
        and key != labelspec.LABEL
        and not key.startswith(labels.CONTAINER_PREFIX)
    ]
    services, invalid = {}, False
    # Skip containers of `docker compose run`: they have the service's labels, but run another command.
    if labelspec.LABEL in given and not one_off:
        try:
            services = _services_by_endpoint(
                labelspec.parse(given[labelspec.LABEL], given.get(COMPOSE_SERVICE, "")), networks
            )
        except BadRequest as error:
            problems.append(f"label {labelspec.LABEL}: {error.what} ({error.hint})")
            invalid = True
    return LabelEffects(valid, services, problems, invalid)


def without_service(facts: ContainerFacts, network: Network) -> ContainerFacts:
    """Reduce the service that a container declares on ``network`` to an alias.

    Where a service's ports are published depends on all of the container's networks, which are not known
    while it is starting.
    """
    given = facts.labels or {}
    declared = [each.name for each in interpret(given, {b"": network}).services.values()]
    others = {key: value for key, value in given.items() if key != labelspec.LABEL}
    return msgspec.structs.replace(
        facts, labels=others, aliases=tuple(dict.fromkeys((*declared, *facts.aliases)))
    )


def _services_by_endpoint(
    declaration: Declaration, networks: Mapping[EndpointId, Network]
) -> dict[EndpointId, Declaration]:
    """Return the service that a container's label declares, for each endpoint that it applies to.

    A host port can forward to only one network. So the service's ports are published only on the
    alphabetically first network, preferring networks that are not internal. Raises BadRequest if the label
    names a network that the container is not on.
    """
    ids = [id_ for id_, network in networks.items() if declaration.network in ("", network.name)]
    if not ids:
        raise BadRequest(
            f"the container is not on network {declaration.network[:80]}",
            "connect the container to that network",
        )
    first, *others = sorted(ids, key=lambda id_: (networks[id_].internal, networks[id_].name))
    unpublished = declaration._replace(settings=declaration.settings._replace(published=()))
    return {first: declaration} | dict.fromkeys(others, unpublished)
