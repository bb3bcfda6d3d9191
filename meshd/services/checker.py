"""Checks the health of this host's backends, and writes each change into the endpoint's record.

Only the backend's own host runs its checks, so their cost does not grow with the cluster, and a healthy
cluster gossips nothing.
"""

from collections.abc import Callable, Mapping
from functools import partial

import msgspec
import structlog
import trio

from meshd.endpoints import amend
from meshd.errors import MeshdError
from meshd.model import Endpoint, EndpointId, NetworkId
from meshd.runtime.cluster import Cluster
from meshd.services import probe
from meshd.services.checkspec import Check
from meshd.services.trust import state_is_current

log = structlog.get_logger("meshd.services")

PERIOD_S = 1.0
RETRY_S = 0.25  # time from the start of a failed health check to its retry
# If a backend that usually answers quickly leaves a health check unanswered for this long, a second check
# starts in parallel.
OVERLAP_S = 0.4
FAILURES_TO_FAIL = 2  # this many failures in a row make a backend unhealthy; one success makes it healthy
# Limit on the health checks that one host runs per second, which bounds CPU time and conntrack entries. If
# there are more checks, each runs less often.
CHECKS_PER_S = 200

Checks = Mapping[str, Check]
"""An endpoint's health checks, by the name of the service that requires each."""


class Checker:
    """Runs the health checks of local backends. ``checks_of`` returns the checks that an endpoint needs."""

    def __init__(self, cluster: Cluster, checks_of: Callable[[EndpointId], Checks]) -> None:
        self._cluster = cluster
        self._checks_of = checks_of
        self._due: set[EndpointId] = set()  # endpoints whose checks may have changed
        self._wake = trio.Event()
        self._running: dict[EndpointId, tuple[Checks, trio.CancelScope]] = {}
        self._count = 0  # the number of distinct checks that are running
        self.failures: dict[tuple[EndpointId, Check], str] = {}
        """The latest error message of each failing health check, by (endpoint, check)."""

    def review(self, endpoint: EndpointId) -> None:
        """Note that an endpoint, or the services that select it, may have changed."""
        if endpoint in self._running or self._is_local(endpoint):
            self._due.add(endpoint)
            self._wake.set()

    def review_network(self, network: NetworkId) -> None:
        """Note that the services of a network may have changed."""
        self._due.update(self._cluster.endpoints.at(network, self._cluster.me))
        self._wake.set()

    async def run(self) -> None:
        """Keep one task running for each check of each local endpoint."""
        self._due.update(self._cluster.endpoints.of(self._cluster.me))
        async with trio.open_nursery() as nursery:
            while True:
                due, self._due, self._wake = self._due, set(), trio.Event()
                for id_ in due:
                    self._restart_if_changed(nursery, id_)
                await self._wake.wait()

    def _is_local(self, id_: EndpointId) -> bool:
        return id_ in self._cluster.endpoints and self._cluster.endpoints[id_].host == self._cluster.me

    def _restart_if_changed(self, nursery: trio.Nursery, id_: EndpointId) -> None:
        local = self._is_local(id_)
        checks = self._checks_of(id_) if local else {}
        if id_ in self._running:
            before, scope = self._running[id_]
            if before == checks:
                return
            scope.cancel()
            del self._running[id_]
        endpoint = self._cluster.endpoints.get(id_)
        if checks or (local and endpoint is not None and (endpoint.passing or endpoint.failing)):
            self._running[id_] = checks, trio.CancelScope()
            nursery.start_soon(self._watch, id_, *self._running[id_])

    async def _watch(self, id_: EndpointId, checks: Checks, scope: trio.CancelScope) -> None:
        """Run an endpoint's health checks, and remove the results of discontinued checks from its record."""
        with scope:
            async with trio.open_nursery() as nursery:
                for check in set(checks.values()):  # services with the same check share it
                    services = {name for name in checks if checks[name] == check}
                    nursery.start_soon(self._repeat, id_, check, services)
                while True:
                    if await self._write(id_, partial(_only, {*checks})):
                        break
                    await trio.sleep(PERIOD_S)
            if not scope.cancel_called:
                del self._running[id_]

    async def _repeat(self, id_: EndpointId, check: Check, services: set[str]) -> None:
        self._count += 1
        failures, quick = 0, False
        try:
            while True:
                began, results = trio.current_time(), await self._attempt(id_, check, overlap=quick)
                passed = "" in results
                quick = passed and trio.current_time() - began < OVERLAP_S
                failures = 0 if passed else failures + len(results)
                pause = max(PERIOD_S, self._count / CHECKS_PER_S)
                if results and 0 < failures < FAILURES_TO_FAIL:
                    pause = RETRY_S
                elif results:
                    await self._record(id_, check, services, "" if passed else results[-1])
                await trio.sleep_until(began + pause)
        finally:
            self._count -= 1
            self.failures.pop((id_, check), None)

    async def _attempt(self, id_: EndpointId, check: Check, *, overlap: bool) -> list[str]:
        """Run a health check, and return the result of each run: "" if it passed, or else the reason.

        With ``overlap``, a second run starts in parallel if the first is slow. That finds a hung backend
        sooner than two timeouts in a row, and each run keeps its full timeout. Callers do not set ``overlap``
        for a backend that is always slow, because it would double the backend's load.
        """
        results: list[str | None] = []

        async def retry() -> None:
            with waiting:
                await trio.sleep(OVERLAP_S)
            if not waiting.cancel_called:
                results.append(await self._probe(id_, check))

        waiting = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            if overlap:
                nursery.start_soon(retry)
            results.append(await self._probe(id_, check))
            waiting.cancel()
        return [each for each in results if each is not None]

    async def _probe(self, id_: EndpointId, check: Check) -> str | None:
        """Return why the check fails, "" if it passes, or None if it could not be run."""
        endpoint = self._cluster.endpoints.get(id_)
        network = self._cluster.networks.get(endpoint.network) if endpoint is not None else None
        if endpoint is None or network is None:
            return None
        ids = self._cluster.attachments.hosts_own() & self._cluster.endpoints.at(
            endpoint.network, endpoint.host
        )
        own = next((self._cluster.endpoints[each] for each in ids), None)
        try:
            return await probe.probe(probe.route_to(network, endpoint, own), check)
        except probe.NotRun as error:
            log.warning("health check not run", endpoint=endpoint.name, error=str(error), seldom=True)
            return None

    async def _record(self, id_: EndpointId, check: Check, services: set[str], failure: str) -> None:
        endpoint = self._cluster.endpoints.get(id_)
        if endpoint is None:
            return
        if failure:
            self.failures[id_, check] = failure
        else:
            self.failures.pop((id_, check), None)
        known = services.issubset(endpoint.failing if failure else endpoint.passing)
        if not known and await self._write(id_, partial(_with_result, services, not failure)):
            log.info("health changed", endpoint=endpoint.name, check=str(check), result=failure or "passes")

    async def _write(self, id_: EndpointId, change: Callable[[Endpoint], Endpoint]) -> bool:
        """Change the endpoint's record. Return False if that failed and should be retried."""
        if not state_is_current(self._cluster):
            # This host's records may be outdated, for example after a restore from a backup. Writing an
            # update could then bring a deleted endpoint back.
            return False
        try:
            await amend.update(self._cluster, id_, change)
        except MeshdError as error:
            if self._is_local(id_):
                log.warning("health not recorded", error=error.what, seldom=True)
                return False
        return True


def _with_result(services: set[str], passed: bool, endpoint: Endpoint) -> Endpoint:
    passing, failing = {*endpoint.passing} - services, {*endpoint.failing} - services
    (passing if passed else failing).update(services)
    return msgspec.structs.replace(endpoint, passing=tuple(sorted(passing)), failing=tuple(sorted(failing)))


def _only(services: set[str], endpoint: Endpoint) -> Endpoint:
    return msgspec.structs.replace(
        endpoint,
        passing=tuple(name for name in endpoint.passing if name in services),
        failing=tuple(name for name in endpoint.failing if name in services),
    )
