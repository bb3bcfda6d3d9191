"""Finds the health checks that services require, and lets other hosts ask why a check fails."""

import contextlib
from collections.abc import Iterable

import msgspec
import trio

from meshd.errors import BadRequest, MeshdError
from meshd.hosts import queries
from meshd.model import EndpointId, Service
from meshd.runtime.cluster import Cluster
from meshd.services import checkspec, spec
from meshd.services.checker import Checker, Checks
from meshd.services.checkspec import Check
from meshd.services.table import Backend, ServiceTable

QUERY = "check-failure"
ANSWERED_WITHIN_S = 2.0


class _Question(msgspec.Struct, frozen=True):
    endpoint: bytes
    service: str


def checks_of(table: ServiceTable, endpoint: EndpointId) -> Checks:
    """Return the checks of the services that select an endpoint."""
    services = (table[id_] for id_ in table.selecting(endpoint))
    return {service.name: check for service in services if (check := _check_of(service)) is not None}


def _check_of(service: Service) -> Check | None:
    """Return a service's health check, with the default port filled in.

    Returns None if the service has no check, or if this version of meshd cannot run the check.
    """
    try:
        check = checkspec.parse(service.check)
    except BadRequest:
        return None
    port = check.port or spec.check_port(service)
    return check._replace(port=port) if port else None


async def failures(cluster: Cluster, service: Service, backends: Iterable[Backend]) -> dict[EndpointId, str]:
    """Ask each failing backend's host why the health check fails. Skip hosts that do not answer."""
    found: dict[EndpointId, str] = {}

    async def ask(backend: Backend) -> None:
        question = _Question(backend.id, service.name)
        with contextlib.suppress(MeshdError):
            found[backend.id] = await queries.ask(cluster, backend.endpoint.host, QUERY, question, str)

    with trio.move_on_after(ANSWERED_WITHIN_S):
        async with trio.open_nursery() as nursery:
            for backend in backends:
                if backend.state == "unhealthy" and service.name in backend.endpoint.failing:
                    nursery.start_soon(ask, backend)
    return found


async def answer(cluster: Cluster, body: bytes) -> str:
    """Return why a local backend failed its last check, or "" if it passed."""
    asked = queries.read(body, _Question)
    check = checks_of(cluster.part(ServiceTable), asked.endpoint).get(asked.service)
    return "" if check is None else cluster.part(Checker).failures.get((asked.endpoint, check), "")
