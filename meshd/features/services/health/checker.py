"""Checks the health of this host's backends, and writes each change into the endpoint's record.

Only the backend's own host runs its checks, so their cost does not grow with the cluster, and a healthy
cluster gossips nothing. A backend with an IPv4 and an IPv6 address is checked at both, independently.
"""

import errno
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

import structlog
import trio

from meshd.core.state import checkresults
from meshd.core.state.checkresults import HealthCheckResult
from meshd.errors import MeshdError
from meshd.features.endpoints import amend
from meshd.features.services.health import probe
from meshd.features.services.health.verdict import CheckStreakCounter
from meshd.features.services.model.checkspec import HealthCheck
from meshd.features.services.model.spec import expand_port_maps
from meshd.features.services.trust import state_is_current
from meshd.model import Endpoint, EndpointId, NetworkId, text_ip
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.services")

REWRITE_S = 1.0  # interval for retrying a result that could not be recorded
RETRY_S = 0.25  # time from the start of a failed health check to its retry
# If a backend that usually answers quickly leaves a health check unanswered for this long, a second check
# starts in parallel.
OVERLAP_S = 0.4
# Limit on the health checks that one host runs per second, which bounds CPU time and conntrack entries. If
# there are more checks, each runs less often.
CHECKS_PER_S = 200
TLS_COST = 4  # an HTTPS check counts as this many, because of its handshake
AWAITED_PORTS_MAX = 8  # how many of a service's ports are probed for a listener
AWAIT_PAUSE_MIN_S, AWAIT_PAUSE_MAX_S = 0.1, 5.0
INCONCLUSIVE_MAX_S = 15.0  # a backend that may listen where no probe sees it gets connections after this time

Checks = Mapping[str, HealthCheck]
"""An endpoint's health checks, by the name of the service that requires each."""


@dataclass
class _HealthCheckJob:
    """One health check of one endpoint."""

    endpoint: EndpointId
    check: HealthCheck
    services: frozenset[str]  # the services that require the check
    # False if the endpoint has no second address that can be checked. The first one's result then counts for
    # both IP versions.
    is_dual_stack: bool


class Checker:
    """Runs the health checks of local backends. ``checks_of`` returns the checks that an endpoint needs."""

    def __init__(self, cluster: Cluster, checks_of: Callable[[EndpointId], Checks]) -> None:
        self._cluster = cluster
        self._checks_of = checks_of
        self._due: set[EndpointId] = set()  # endpoints whose checks may have changed
        self._wake = trio.Event()
        self._running: dict[EndpointId, tuple[Checks, trio.CancelScope]] = {}
        self._load = 0.0  # the checks per second that the services ask for
        self._listener_probe_turn = trio.Lock()
        self.failures: dict[tuple[EndpointId, HealthCheck], str] = {}
        """Why each check last failed at an endpoint's first address, or "" if it passes."""

    def review(self, endpoint: EndpointId) -> None:
        """Note that an endpoint, or the services that select it, may have changed."""
        if endpoint in self._running or self._is_local(endpoint):
            self._due.add(endpoint)
            self._wake.set()

    def network_services_changed(self, network: NetworkId) -> None:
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
        if checks or (local and endpoint is not None and checkresults.services_with_results(endpoint)):
            self._running[id_] = checks, trio.CancelScope()
            nursery.start_soon(self._watch, id_, *self._running[id_])

    async def _watch(self, id_: EndpointId, checks: Checks, scope: trio.CancelScope) -> None:
        """Run an endpoint's health checks, and remove the results of discontinued checks from its record."""
        with scope:
            async with trio.open_nursery() as nursery:
                endpoint = self._cluster.endpoints.get(id_)
                for check in set(checks.values()) if endpoint else ():  # services share an equal check
                    services = frozenset(name for name in checks if checks[name] == check)
                    job = _HealthCheckJob(
                        id_, check, services, is_dual_stack=bool(endpoint and endpoint.ips[1:])
                    )
                    if check.awaited_ports:
                        nursery.start_soon(self._await_listener, job)
                        continue
                    nursery.start_soon(self._run_repeatedly, job, False)
                    if job.is_dual_stack:
                        nursery.start_soon(self._run_repeatedly, job, True)
                while True:
                    if await self._update_endpoint_record(
                        id_, partial(checkresults.keep_results_for, {*checks})
                    ):
                        break
                    await trio.sleep(REWRITE_S)
            if not scope.cancel_called:
                del self._running[id_]

    async def _await_listener(self, job: _HealthCheckJob) -> None:
        """Record once that a backend passes: when it listens, or when probes cannot show that it does not."""
        targets = {(each.protocol, each.target): None for each in expand_port_maps(job.check.awaited_ports)}
        ports = [port for protocol, port in targets if protocol == "tcp"][:AWAITED_PORTS_MAX]
        began = trio.current_time()
        while ports and self._is_awaited(job) and "" not in (results := await self._probe_ports(job, ports)):
            waited = trio.current_time() - began
            refusals = {probe.connect_failure_text(port, errno.ECONNREFUSED) for port in ports}
            if waited > INCONCLUSIVE_MAX_S and (results != refusals or len(ports) < len(targets)):
                break
            await trio.sleep(min(AWAIT_PAUSE_MIN_S + waited / 10, AWAIT_PAUSE_MAX_S))
        passed = partial(_with_result, job.services, (4, 6), HealthCheckResult.PASSING)
        while not await self._update_endpoint_record(job.endpoint, passed):  # noqa: ASYNC110
            await trio.sleep(REWRITE_S)

    def _is_awaited(self, job: _HealthCheckJob) -> bool:
        endpoint = self._cluster.endpoints.get(job.endpoint)
        return endpoint is not None and any(checkresults.is_awaited(endpoint, name) for name in job.services)

    async def _probe_ports(self, job: _HealthCheckJob, ports: Iterable[int]) -> set[str | None]:
        """Probe ports at each of a backend's addresses, and return the results."""
        results = set()
        for port, second in itertools.product(ports, (False, True) if job.is_dual_stack else (False,)):
            async with self._listener_probe_turn:
                await trio.sleep(1 / CHECKS_PER_S)
            results.add(await self._probe(replace(job, check=job.check._replace(port=port)), second))
        return results

    async def _run_repeatedly(self, job: _HealthCheckJob, second: bool) -> None:
        """Keep running a check at the endpoint's first address, or at its ``second`` one."""
        check = job.check
        quick = False
        failure = ""
        verdict = CheckStreakCounter(
            check, self._recorded_result(job, 6 if second else 4), trio.current_time()
        )
        # Timing that an operator chose is followed exactly.
        hurries = check.settings().keys().isdisjoint(("timeout", "interval", "failures"))
        load = (TLS_COST if check.tls else 1) / check.interval_s
        self._load += load
        try:
            while True:
                began = trio.current_time()
                runs = await self._run_check_attempts(job, second, overlap=quick)
                if "" in runs:
                    verdict.passed()
                else:
                    for run in runs:
                        verdict.failed(trio.current_time(), timed_out=isinstance(run, probe.TimeoutReason))
                        failure = str(run)  # msgspec encodes no subclass of str
                quick = hurries and "" in runs and trio.current_time() - began < OVERLAP_S
                pause = check.interval_s * max(1, self._load / CHECKS_PER_S)
                if second:
                    job.is_dual_stack = bool(runs)
                if runs and hurries and 0 < verdict.failures < check.failures:
                    pause = RETRY_S
                elif runs and verdict.result is not HealthCheckResult.UNCHECKED:
                    while not await self._record_check_result(job, second, verdict.result, failure):
                        if trio.current_time() + REWRITE_S >= began + pause:
                            break
                        await trio.sleep(REWRITE_S)
                await trio.sleep_until(began + pause)
        finally:
            self._load -= load
            if not second:
                self.failures.pop((job.endpoint, check), None)

    def _recorded_result(self, job: _HealthCheckJob, version: int) -> HealthCheckResult:
        """Return the recorded result that all of a check's services share, or else UNCHECKED."""
        endpoint = self._cluster.endpoints.get(job.endpoint)
        found = (
            {checkresults.get_check_result(endpoint, name, version) for name in job.services}
            if endpoint
            else set()
        )
        return found.pop() if len(found) == 1 else HealthCheckResult.UNCHECKED

    async def _run_check_attempts(self, job: _HealthCheckJob, second: bool, *, overlap: bool) -> list[str]:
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
                results.append(await self._probe(job, second))

        waiting = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            if overlap:
                nursery.start_soon(retry)
            results.append(await self._probe(job, second))
            waiting.cancel()
        return [each for each in results if each is not None]

    async def _probe(self, job: _HealthCheckJob, second: bool) -> str | None:
        """Return why the check fails, "" if it passes, or None if it could not be run."""
        endpoint = self._cluster.endpoints.get(job.endpoint)
        network = self._cluster.networks.get(endpoint.network) if endpoint is not None else None
        if endpoint is None or network is None:
            return None
        ids = self._cluster.attachments.host_access() & self._cluster.endpoints.at(
            endpoint.network, endpoint.host
        )
        own = next((self._cluster.endpoints[each] for each in ids), None)
        if second and own is not None:
            return None  # it would come from the host's own address, which network policy may deny
        try:
            return await probe.probe(
                probe.choose_probe_target(network, endpoint, own, second=second), job.check
            )
        except probe.CheckNotStarted as error:
            log.warning("health check not run", endpoint=endpoint.name, error=str(error), seldom=True)
            return None

    async def _record_check_result(
        self, job: _HealthCheckJob, second: bool, result: HealthCheckResult, failure: str
    ) -> bool:
        """Write a result into the endpoint's record if it is new. Return False if that should be retried."""
        endpoint = self._cluster.endpoints.get(job.endpoint)
        if endpoint is None:
            return True
        versions = (6,) if second else (4,) if job.is_dual_stack else (4, 6)
        if result is HealthCheckResult.PASSING:
            failure = ""
        if not second:
            self.failures[job.endpoint, job.check] = failure
        if all(self._recorded_result(job, version) is result for version in versions):
            return True
        if not await self._update_endpoint_record(
            job.endpoint, partial(_with_result, job.services, versions, result)
        ):
            return False
        address = text_ip(endpoint.ips[-1 if second else 0])
        fields = {"endpoint": endpoint.name, "address": address, "check": str(job.check)}
        log.info("health changed", **fields, result=failure or "passes")
        return True

    async def _update_endpoint_record(self, id_: EndpointId, change: Callable[[Endpoint], Endpoint]) -> bool:
        """Change the endpoint's record. Return False if that failed and should be retried."""
        if not state_is_current(self._cluster):
            # This host's records may be outdated, for example after a restore from a backup. Writing an
            # update could then bring a deleted endpoint back.
            return False
        try:
            await amend.update_endpoint_record(self._cluster, id_, change)
        except MeshdError as error:
            if self._is_local(id_):
                log.warning("health not recorded", error=error.what, seldom=True)
                return False
        return True


def _with_result(
    services: Iterable[str], versions: Collection[int], result: HealthCheckResult, endpoint: Endpoint
) -> Endpoint:
    for name in services:
        both = [
            result if each in versions else checkresults.get_check_result(endpoint, name, each)
            for each in (4, 6)
        ]
        endpoint = checkresults.with_check_results(endpoint, {name}, both)
    return endpoint
