"""Decides what a Docker container's labels mean for its endpoints. No I/O."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from meshd.core.state import compose, labels
from meshd.errors import BadRequest
from meshd.features.feeds import prometheus
from meshd.features.services.model import labelspec
from meshd.features.services.model.labelspec import Declaration
from meshd.model import EndpointId, Network
from meshd.runtimes.docker.helper.engine import COMPOSE_LABELS, FOR_MESHD, LABEL_MAX_CHARS, ContainerFacts

CORRECT = "correct the label and recreate the container"
CONNECT = "connect the container to a meshd network, or label the container whose network it shares instead"


class LabelProblem(NamedTuple):
    """Why a container's label has no effect, and what to do about it."""

    what: str
    hints: tuple[str, ...] = (CORRECT,)


class LabelEffects(NamedTuple):
    """The effect of one container's labels."""

    labels: dict[str, str]  # the labels to set on all of the container's endpoints
    services: dict[EndpointId, Declaration]
    problems: list[LabelProblem]  # one for each label that has no effect
    invalid: bool  # whether the service label is among those


def derive_label_effects(given: Mapping[str, str], networks: Mapping[EndpointId, Network]) -> LabelEffects:
    """Derive endpoint labels and services from a container's labels, which exclude those of its image.

    ``networks`` maps each of the container's endpoints to its network.
    """
    one_off = given.get(compose.ONE_OFF) == "True"
    valid = {}
    services = {}
    problems = {}
    for key, value in given.items():
        try:
            if FOR_MESHD.match(key) and not networks:
                problems[key] = LabelProblem(f"{format_label(key, value)} needs a meshd network", (CONNECT,))
            elif key == labelspec.LABEL:
                if len(value) >= LABEL_MAX_CHARS:  # engine.py has cut it off
                    raise BadRequest(f"it has more than {LABEL_MAX_CHARS - 1} characters")
                declaration = labelspec.parse(value, given.get(compose.SERVICE, ""))
                # A container of `docker compose run` has the service's labels, but runs another command.
                services = {} if one_off else _services_by_endpoint(declaration, networks)
            elif (name := key.removeprefix(labels.CONTAINER_PREFIX)) != key:
                labels.check_label(name, value)
                valid[name] = value
                prometheus.check_metrics_label(name, value)
            elif FOR_MESHD.match(key):
                known = f"meshd reads {labelspec.LABEL} and {labels.CONTAINER_PREFIX}KEY"
                raise BadRequest(f"{key[:80]!r} is unknown", known)
        except BadRequest as error:
            problems[key] = LabelProblem(f"{format_label(key, value)}: {error.what}", (error.hint, CORRECT))
    origin = {key: given[key] for key in COMPOSE_LABELS if key in given and networks}
    origin, errors = labels.split_valid_and_errors(origin | ({compose.ONE_OFF: "True"} if one_off else {}))
    found = [*problems.values(), *map(LabelProblem, errors)]
    return LabelEffects(valid | origin, services, found, labelspec.LABEL in problems)


def format_label(key: str, value: str) -> str:
    """Show a label in a message."""
    return f"label {f'{key}={value}'[:200]!r}"


def demote_service_to_alias(facts: ContainerFacts, network: Network) -> ContainerFacts:
    """Reduce the service that a container declares on ``network`` to an alias.

    Where a service's ports are published depends on all of the container's networks, which are not known
    while it is starting.
    """
    given = facts.labels or {}
    declared = [each.name for each in derive_label_effects(given, {b"": network}).services.values()]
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
            "connect the container to that network, unless the label is wrong",
        )
    first, *others = sorted(ids, key=lambda id_: (networks[id_].internal, networks[id_].name))
    unpublished = declaration._replace(settings=declaration.settings._replace(published=(), lan_addresses=()))
    return {first: declaration} | dict.fromkeys(others, unpublished)
