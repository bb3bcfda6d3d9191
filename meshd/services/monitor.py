"""Reports the state of services and their backends as events, an alarm and metrics. It changes nothing."""

from collections import Counter

import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.model import Endpoint, Service, text_first, text_id, text_ip
from meshd.runtime.cluster import Cluster
from meshd.runtime.eventlog import endpoint_fields
from meshd.services.table import ServiceId, ServiceTable
from meshd.state import readiness
from meshd.state.store import Change

NO_BACKENDS = AlarmKind("no-backends", check="services")

BATCH_S = 0.2  # delay before backends are recounted, so that one count covers a burst of changes
COUNTED_AT_ONCE = 200  # services recounted before yielding to the event loop
NAMED_MAX = 5  # limit on the services named in the alarm


class Monitor:
    """Counts each service's backends by state, and reports changes as events and an alarm."""

    def __init__(self, cluster: Cluster, table: ServiceTable) -> None:
        self._cluster, self._table = cluster, table
        self._counts: dict[ServiceId, Counter[str]] = {}
        self._down: set[ServiceId] = set()  # the services without a ready backend
        self._due = set(table)
        self._wake = trio.Event()
        table.listeners.append(self._changed)

    def _changed(self, id_: ServiceId) -> None:
        self._due.add(id_)
        self._wake.set()

    async def run(self) -> None:
        """Recount the backends of each service that changes."""
        while True:
            due, self._due, self._wake = self._due, set(), trio.Event()
            for number, id_ in enumerate(due, 1):
                self._recount(id_)
                if number % COUNTED_AT_ONCE == 0:
                    await trio.lowlevel.checkpoint()
            self._update_alarm()
            await self._wake.wait()
            await trio.sleep(BATCH_S)

    def _recount(self, id_: ServiceId) -> None:
        before = self._counts.pop(id_, None)
        self._down.discard(id_)
        if id_ not in self._table:
            return
        counts = self._counts[id_] = Counter(ready=0)
        counts.update(backend.state for backend in self._table.backends(id_))
        if not counts["ready"]:
            self._down.add(id_)
        if before is not None and bool(before["ready"]) != bool(counts["ready"]):
            fields = self._fields(id_, self._table[id_])
            self._cluster.events.publish("service-up" if counts["ready"] else "service-down", **fields)

    def _update_alarm(self) -> None:
        down = sorted("/".join(self._names(self._table[id_])) for id_ in self._down if id_ in self._table)
        if not down:
            self._cluster.alarms.clear(NO_BACKENDS)
            return
        has = "services {} have" if down[1:] else "service {} has"
        summary = f"{has.format(text_first(down, NAMED_MAX))} no ready backend"
        remedy = shell.meshctl("service", "inspect", down[0])
        self._cluster.alarms.report(NO_BACKENDS(summary, "see why", remedy=remedy), event=False)

    def backends(self) -> dict[tuple[str, str, str], int]:
        """Return the backend counts by network, service and state. Zeros are omitted except for "ready"."""
        return {
            (*self._names(self._table[id_]), state): count
            for id_, counts in self._counts.items()
            if id_ in self._table
            for state, count in counts.items()
        }

    def service_changed(self, change: Change) -> None:
        """Publish the event for a changed service record."""
        service = change.body or change.former
        if not isinstance(service, Service) or change.body == change.former:
            return
        events, fields = self._cluster.events, self._fields(change.key.id, service)
        if change.body is None:
            events.publish("service-removed", **fields)
        else:
            events.publish("service-created" if change.former is None else "service-updated", **fields)

    def endpoint_changed(self, change: Change) -> None:
        """Publish an event if an endpoint has become ready, unhealthy or draining."""
        before, after = change.former, change.body
        if isinstance(before, Endpoint) and isinstance(after, Endpoint):
            state, reason = readiness.overall(after)
            if state != readiness.overall(before).state:
                fields = endpoint_fields(self._cluster, change.key.id, after)
                self._cluster.events.publish("endpoint-readiness", **fields, state=state, reason=reason)

    def _names(self, service: Service) -> tuple[str, str]:
        return self._cluster.networks.shown(service.network) or text_id(service.network), service.name

    def _fields(self, id_: ServiceId, service: Service) -> dict[str, object]:
        network, name = self._names(service)
        return {"id": text_id(id_), "network": network, "name": name, "ips": [*map(text_ip, service.ips)]}
