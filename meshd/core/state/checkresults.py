"""Reads and writes the results of health checks in an endpoint's record. No I/O.

``passing`` and ``failing`` hold the result at the endpoint's first address, which is all that earlier
versions read. ``check_details`` has an entry only where that is not the whole truth: the backend is slow, or
its IPv6 address has another result. Earlier versions treat a slow backend as unchecked, so they too use it
only as a last resort.
"""

import enum
from collections.abc import Collection, Sequence

import msgspec

from meshd.model import Endpoint

# An entry of ``check_details`` that an endpoint has from its attach on: a service without a check waits until
# it listens. Release 0.2.2587 does not probe for that, and deletes the entry after a rollback.
AWAITS_LISTENER = "*"


class HealthCheckResult(enum.StrEnum):
    """The result of a service's health check at one address of a backend."""

    PASSING = "passing"
    SLOW = "slow"  # the check passed until recently and now times out, so the backend may just be busy
    FAILING = "failing"
    UNCHECKED = "unchecked"


def get_check_result(endpoint: Endpoint, service: str, version: int = 4) -> HealthCheckResult:
    """Return the result for one IP version. An endpoint with one address has the same result for both."""
    for entry in endpoint.check_details:
        name, *words = entry.split(" ")
        if name == service and len(words) >= 2 and {*words[:2]} <= {*HealthCheckResult}:
            return HealthCheckResult(words[1] if version == 6 else words[0])
    if service in endpoint.passing:
        return HealthCheckResult.PASSING
    return HealthCheckResult.FAILING if service in endpoint.failing else HealthCheckResult.UNCHECKED


def is_awaited(endpoint: Endpoint, service: str) -> bool:
    """Return whether a service without a check still waits for a backend to listen."""
    return AWAITS_LISTENER in endpoint.check_details and service not in services_with_results(endpoint)


def failing_service_names(endpoint: Endpoint) -> Sequence[str]:
    """Return the services whose check fails or times out at the endpoint's first address."""
    if endpoint.check_details in ((), (AWAITS_LISTENER,)):
        return endpoint.failing
    slow = (
        name
        for name in map(_service_name_of_entry, endpoint.check_details)
        if get_check_result(endpoint, name) is HealthCheckResult.SLOW
    )
    return sorted((*endpoint.failing, *slow))


def with_check_results(
    endpoint: Endpoint, services: Collection[str], results: Sequence[HealthCheckResult]
) -> Endpoint:
    """Return the record with the results of these services' check: one for each IP version, IPv4 first."""
    first = results[0]
    last = results[-1]
    rest = _without_results_for(endpoint, services)
    is_plain = first is last and first is not HealthCheckResult.SLOW
    details = () if is_plain else (f"{name} {first} {last}" for name in services)
    return msgspec.structs.replace(
        endpoint,
        passing=tuple(sorted((*rest.passing, *(services if first is HealthCheckResult.PASSING else ())))),
        failing=tuple(sorted((*rest.failing, *(services if first is HealthCheckResult.FAILING else ())))),
        check_details=tuple(sorted((*rest.check_details, *details))),
    )


def services_with_results(endpoint: Endpoint) -> set[str]:
    """Return the names of the services for which the record has a result."""
    detailed = {*map(_service_name_of_entry, endpoint.check_details)} - {AWAITS_LISTENER}
    return {*endpoint.passing, *endpoint.failing, *detailed}


def keep_results_for(services: Collection[str], endpoint: Endpoint) -> Endpoint:
    """Return the record without the results of all other services."""
    return _without_results_for(endpoint, services_with_results(endpoint).difference(services))


def _without_results_for(endpoint: Endpoint, services: Collection[str]) -> Endpoint:
    return msgspec.structs.replace(
        endpoint,
        passing=tuple(name for name in endpoint.passing if name not in services),
        failing=tuple(name for name in endpoint.failing if name not in services),
        check_details=tuple(
            entry for entry in endpoint.check_details if _service_name_of_entry(entry) not in services
        ),
    )


def _service_name_of_entry(entry: str) -> str:
    return entry.partition(" ")[0]
