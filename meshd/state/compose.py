"""Reads from an endpoint's labels which Compose project and service its container belongs to."""

import functools
from typing import NamedTuple

from meshd.state.labels import Labels, to_mapping

PROJECT = "com.docker.compose.project"
SERVICE = "com.docker.compose.service"
ONE_OFF = "com.docker.compose.oneoff"  # "True" on the containers of `docker compose run`


class Origin(NamedTuple):
    """A container's place in a Compose application. The names are "" if Compose did not create it."""

    project: str
    service: str
    one_off: bool


@functools.lru_cache(1024)  # replicas have equal labels
def origin(labels: Labels) -> Origin:
    """Return the Compose project and service that an endpoint's labels name."""
    found = to_mapping(labels)
    return Origin(found.get(PROJECT, ""), found.get(SERVICE, ""), found.get(ONE_OFF) == "True")
