"""Decides from an endpoint's record whether it should receive new connections."""

import enum
from typing import NamedTuple

from meshd.model import Endpoint


class Health(enum.StrEnum):
    """The values of ``Endpoint.health``: the container's condition according to its runtime."""

    UNKNOWN = ""  # the runtime has no health check for the container
    STARTING = "starting"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    PAUSED = "paused"  # the container's processes are frozen, though its kernel still accepts connections
    STOPPING = "stopping"  # the container was sent its stop signal


class Readiness(NamedTuple):
    """Whether an endpoint takes new connections, and if not, why."""

    state: str  # "ready", "unhealthy" or "draining"
    reason: str = ""


READY = Readiness("ready")
UNCHECKED = Readiness("unhealthy", "its first health check has not finished")
_DRAINED = Readiness("draining", "it was drained")
_FAILING = Readiness("unhealthy", "it fails the service's health check")
_BY_HEALTH: dict[str, Readiness] = {
    Health.STOPPING: Readiness("draining", "its container is stopping"),
    Health.PAUSED: Readiness("unhealthy", "its container is paused"),
    Health.STARTING: Readiness("unhealthy", "its container has not passed Docker's health check yet"),
    Health.UNHEALTHY: Readiness("unhealthy", "its container fails Docker's health check"),
}


def as_backend(endpoint: Endpoint, service: str, *, checked: bool) -> Readiness:
    """Return the endpoint's readiness as a backend of the service with this name.

    ``checked`` is true if the service has a health check. The state of the endpoint's host is not considered.
    """
    if endpoint.draining:
        return _DRAINED
    if endpoint.health in _BY_HEALTH:
        return _BY_HEALTH[endpoint.health]
    if checked and service not in endpoint.passing:
        return _FAILING if service in endpoint.failing else UNCHECKED
    return READY


def overall(endpoint: Endpoint) -> Readiness:
    """Return the endpoint's readiness across all services: one failing health check makes it unhealthy."""
    found = as_backend(endpoint, "", checked=False)
    if found is READY and endpoint.failing:
        return Readiness("unhealthy", f"it fails the health check of service {', '.join(endpoint.failing)}")
    return found
