"""Reports the state of services and their backends as events, alarms and metrics. It changes nothing."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import checkresults, readiness
from meshd.core.state.checkresults import HealthCheckResult
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.store import Change
from meshd.features.hosts.health import crash_records
from meshd.features.services.health.debounce import FaultHistory
from meshd.features.services.model.table import Backend, ServiceId, ServiceTable, stop_key
from meshd.model import Endpoint, EndpointId, HostId, Service, text_first, text_id, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.eventlog import endpoint_event_fields

NO_BACKENDS = AlarmKind("no-backends", check="services")
LOST_BACKENDS = AlarmKind("lost-backends", check="services")

BATCH_S = 0.2  # delay before backends are recounted, so that one count covers a burst of changes
COUNTED_AT_ONCE = 200  # services recounted before yielding to the event loop

_COMING_OR_GOING = (readiness.Health.STARTING, readiness.Health.STOPPING)


class _ServiceFaultHistory:
    """The recent faults of one service."""

    def __init__(self) -> None:
        self.outage = FaultHistory()  # the service has no ready backend
        self._backends: dict[EndpointId, FaultHistory] = {}  # the backend is out of service
        self.review_at = math.inf  # when ``update`` is due even without a change

    def update(self, service: Service, backends: Sequence[Backend], now: float) -> None:
        """Note the present states of the service's backends."""
        out = {*_out_of_service(service, backends)}
        before = self._backends
        troubles = {
            b.id: before.get(b.id) or FaultHistory() for b in backends if b.id in out or b.id in before
        }
        times = [trouble.update(now, present=id_ in out) for id_, trouble in troubles.items()]
        self._backends = {id_: trouble for id_, trouble in troubles.items() if not trouble.is_over}
        is_up = any(
            each.state == "ready"
            or (
                _is_serving_despite_timeouts(service, each)
                and not troubles.get(each.id, FaultHistory()).lasting
            )
            for each in backends
        )
        self.review_at = min((*times, self.outage.update(now, present=not is_up)))

    @property
    def is_down(self) -> bool:
        """Whether the service is reported as down. A flapping service stays down until it is steady."""
        return self.outage.present or self.outage.flapping

    @property
    def lost(self) -> int:
        """The number of backends that have been out of service for a while, or keep dropping out."""
        return sum(each.lasting or each.flapping for each in self._backends.values())

    @property
    def is_over(self) -> bool:
        """Whether there is nothing left to remember."""
        return self.outage.is_over and not self._backends


class Monitor:
    """Counts each service's backends by state, and reports changes as events and alarms."""

    def __init__(self, cluster: Cluster, table: ServiceTable) -> None:
        self._cluster = cluster
        self._table = table
        self._counts: dict[ServiceId, Counter[str]] = {}
        self._faults: dict[
            ServiceId, _ServiceFaultHistory
        ] = {}  # only for services that had a fault recently
        self._due = set(table)
        self._wake = trio.Event()
        table.listeners.append(self._schedule_recount)

    def _schedule_recount(self, id_: ServiceId) -> None:
        self._due.add(id_)
        self._wake.set()

    async def run(self) -> None:
        """Recount the backends of each service that changes, or whose faults have reached a time limit."""
        while True:
            now = trio.current_time()
            self._due.update(id_ for id_, faults in self._faults.items() if faults.review_at <= now)
            due, self._due, self._wake = self._due, set(), trio.Event()
            for number, id_ in enumerate(due, 1):
                self._recount_backends(id_)
                if number % COUNTED_AT_ONCE == 0:
                    await trio.lowlevel.checkpoint()
            self._update_alarms()
            with trio.move_on_at(min((each.review_at for each in self._faults.values()), default=math.inf)):
                await self._wake.wait()
            await trio.sleep(BATCH_S)

    def _recount_backends(self, id_: ServiceId) -> None:
        is_known = self._counts.pop(id_, None) is not None
        faults = self._faults.pop(id_, None) or _ServiceFaultHistory()
        if id_ not in self._table:
            return
        service = self._table[id_]
        backends = self._table.backends(id_)
        was_down = faults.is_down
        counts = self._counts[id_] = Counter(ready=0)
        counts.update(backend.state for backend in backends)
        if elsewhere := self._hosts_at_other_sites(service):
            backends = [each for each in backends if each.endpoint.host not in elsewhere]
            if counts.total() and not backends:
                return
        faults.update(service, backends, trio.current_time())
        if not faults.is_over:
            self._faults[id_] = faults
        if is_known and was_down != faults.is_down:
            fields = self._fields(id_, service)
            self._cluster.events.publish("service-down" if faults.is_down else "service-up", **fields)

    def _hosts_at_other_sites(self, service: Service) -> frozenset[HostId]:
        """Return the hosts that a service's network cannot reach from here. Their own site reports faults."""
        network = self._cluster.networks.get(service.network)
        return (
            frozenset()
            if network is None or is_encrypted(network)
            else self._cluster.node.routes.topology.indirect
        )

    def crashes_changed(self, _: Change) -> None:
        """Review the alarms, because a host's list of stopped services may have changed."""
        self._wake.set()

    def _unplanned_faults(self) -> dict[ServiceId, _ServiceFaultHistory]:
        """Return the faults, except those of services whose containers were stopped or removed on purpose."""
        records = [record for _, record in crash_records(self._cluster)] if self._faults else []
        stopped = {name for record in records for name in record.stopped}
        stopped -= {crash.service for record in records for crash in record.containers}
        return {
            id_: faults
            for id_, faults in self._faults.items()
            if id_ in self._table and (self._counts[id_].total() or stop_key(self._table[id_]) not in stopped)
        }

    def outages(self) -> dict[tuple[str, str], bool]:
        """Return whether each service is reported as down, by network and service."""
        down = {id_ for id_, faults in self._unplanned_faults().items() if faults.is_down}
        return {self._network_and_service_names(each): id_ in down for id_, each in self._table.items()}

    def _update_alarms(self) -> None:
        down = {}  # by name: whether the service has no backends at all
        flapping = {}
        partial = {}
        for id_, faults in self._unplanned_faults().items():
            name = "/".join(self._network_and_service_names(self._table[id_]))
            if faults.outage.flapping:
                flapping[name] = False
            elif faults.outage.present:
                down[name] = not self._counts[id_].total()
            elif faults.lost:
                partial[name] = faults.lost, self._counts[id_].total()
        self._report_down(down, "")
        self._report_down(flapping, "repeatedly")
        self._cluster.alarms.update(LOST_BACKENDS, _lost_backends_alarm(partial) if partial else None)

    def _report_down(self, is_empty: Mapping[str, bool], how: str) -> None:
        if not (names := sorted(is_empty)):
            self._cluster.alarms.clear(NO_BACKENDS, how)
            return
        noun, verb = ("services", "have") if names[1:] else ("service", "has")
        summary = " ".join(filter(None, (noun, text_first(names), how, verb, "no ready backend")))
        remedy = shell.meshctl("service", "inspect", names[0])
        hint = "see why"
        if is_empty[names[0]]:
            remove = shell.meshctl("service", "rm", names[0])
            hint = f"if it is no longer needed, run `{remove}`; otherwise see why"
        self._cluster.alarms.report(NO_BACKENDS(summary, hint, remedy=remedy, subject=how), event=False)

    def backends(self) -> dict[tuple[str, str, str], int]:
        """Return the backend counts by network, service and state. Zeros are omitted except for "ready"."""
        return {
            (*self._network_and_service_names(self._table[id_]), state): count
            for id_, counts in self._counts.items()
            if id_ in self._table
            for state, count in counts.items()
        }

    def service_changed(self, change: Change) -> None:
        """Publish the event for a changed service record."""
        service = change.body or change.former
        if not isinstance(service, Service) or change.body == change.former:
            return
        events = self._cluster.events
        fields = self._fields(change.key.id, service)
        if change.body is None:
            events.publish("service-removed", **fields)
        else:
            events.publish("service-created" if change.former is None else "service-updated", **fields)

    def endpoint_changed(self, change: Change) -> None:
        """Publish an event if an endpoint has become ready, unhealthy or draining."""
        before = change.former
        after = change.body
        if isinstance(before, Endpoint) and isinstance(after, Endpoint):
            state, reason, _ = readiness.overall_readiness(after)
            if state != readiness.overall_readiness(before).state:
                fields = endpoint_event_fields(self._cluster, change.key.id, after)
                self._cluster.events.publish("endpoint-readiness", **fields, state=state, reason=reason)

    def _network_and_service_names(self, service: Service) -> tuple[str, str]:
        return self._cluster.network_name(service.network), service.name

    def _fields(self, id_: ServiceId, service: Service) -> dict[str, object]:
        network, name = self._network_and_service_names(service)
        return {"id": text_id(id_), "network": network, "name": name, "ips": [*map(text_ip, service.ips)]}


def _lost_backends_alarm(partial: Mapping[str, tuple[int, int]]) -> Alarm:
    """Describe the services that have lost backends, given each one's lost and total backends."""
    first, *others = sorted(partial)
    lost, total = partial[first]
    summary = f"{lost} of {total} backends of service {first} {'is' if lost == 1 else 'are'} down or unstable"
    if others:
        summary += f", as are some of {text_first(others)}"
    return LOST_BACKENDS(summary, "see why", remedy=shell.meshctl("service", "inspect", first))


def _out_of_service(service: Service, backends: Sequence[Backend]) -> Iterator[EndpointId]:
    """Yield the backends that should take connections but do not, in one address family or in all."""

    def results(backend: Backend) -> list[HealthCheckResult]:
        versions = (4, 6) if service.check else ()
        return [
            checkresults.get_check_result(backend.endpoint, service.name, version) for version in versions
        ]

    # Many applications listen only on IPv4. That is a fault only if their other replicas answer on IPv6.
    serves_v6 = any(results(each)[1:] == [HealthCheckResult.PASSING] for each in backends)
    for each in backends:
        endpoint = each.endpoint
        if endpoint.draining or endpoint.link == "gone" or endpoint.health in _COMING_OR_GOING:
            continue
        if each.state != "ready" or HealthCheckResult.FAILING in results(each)[: 2 if serves_v6 else 1]:
            yield each.id


def _is_serving_despite_timeouts(service: Service, backend: Backend) -> bool:
    """Return whether a backend still gets connections although its checks time out."""
    return (
        backend.active
        and checkresults.get_check_result(backend.endpoint, service.name) is HealthCheckResult.SLOW
    )
