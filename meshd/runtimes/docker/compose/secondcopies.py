"""Reports and disconnects second copies: containers of a Compose service whose data is on another host.

DNS and services leave a second copy out, but callers may still have its address or an open connection. So its
own host also drops all frames to it. The container keeps running.
"""

from collections.abc import Callable, Iterator, Mapping

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state import compose
from meshd.core.state.compose import ComposeIdentity
from meshd.core.state.store import Change
from meshd.features.dns.server import Resolver
from meshd.features.services.model.table import ServiceTable
from meshd.model import DataLocation, Endpoint, EndpointId, HostId, Kind, text_first
from meshd.shell import quote_command
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob

ALARM = AlarmKind("compose-second-copy", check="services")
_CHAINS = """\
	chain m_postrouting {
		type filter hook postrouting priority filter; policy accept;
		oifname @m_ports drop
	}
"""


class SecondCopyGuard:
    """Follows the second copies. ``running`` returns this host's Compose containers on any network."""

    def __init__(
        self,
        cluster: Cluster,
        resolver: Resolver,
        service_table: ServiceTable,
        running: Callable[[], Mapping[str, ComposeIdentity]],
    ) -> None:
        self._cluster = cluster
        self._resolver = resolver
        self._service_table = service_table
        self._running = running
        self._by_service: dict[tuple[str, str], set[EndpointId]] = {}
        self._copies: dict[EndpointId, DataLocation] = {}
        sets = {"ports": SetSpec("bridge", ("ifname",))}
        self.ruleset = Ruleset("copies", sets, {"bridge": _CHAINS}, from_records=False)

    def hooks(self) -> Iterator[Hooks]:
        """Judge an endpoint again whenever a record that decides about it changes."""
        yield Hooks(
            index={
                Kind.ENDPOINT: self._endpoint_changed,
                Kind.LOCAL_ENDPOINT: self._endpoint_changed,
                Kind.ATTACHMENT: lambda change: self._judge(change.key.id),
                Kind.DATA_LOCATION: self._location_changed,
                Kind.HOST: self._host_changed,
            },
            jobs=[PeriodicJob(self.review)],
            rulesets=[self.ruleset],
        )

    def _endpoint_changed(self, change: Change) -> None:
        for endpoint, update in ((change.former, set.discard), (change.body, set.add)):
            if isinstance(endpoint, Endpoint) and all(
                key := compose.identity_from_labels(endpoint.labels)[:2]
            ):
                update(self._by_service.setdefault(key, set()), change.key.id)
                if not self._by_service[key]:
                    del self._by_service[key]
        self._judge(change.key.id)

    def _location_changed(self, change: Change) -> None:
        if isinstance(location := change.body or change.former, DataLocation):
            self.ruleset.put(None, {})  # takes over the table of the daemon's previous run
            for id_ in self._by_service.get((location.project, location.service), ()):
                self._judge(id_)

    def _host_changed(self, _: Change) -> None:
        for id_ in [*self._copies]:  # the host may turn out to be the recorded machine
            self._judge(id_)

    def _judge(self, id_: EndpointId) -> None:
        cluster = self._cluster
        endpoint = cluster.endpoints.get(id_)
        was_copy = self._copies.pop(id_, None)
        blocked = {}
        if endpoint and (location := cluster.data_locations.elsewhere(endpoint)):
            self._copies[id_] = location
            if attachment := cluster.attachments.get(id_):
                blocked = {self.ruleset.key("ports", attachment.host_if.encode()): b""}
        elif not was_copy:
            return
        self.ruleset.put(id_, blocked)
        self._service_table.evaluate_again(id_)
        self._resolver.forget()

    def review(self) -> None:
        """Raise the alarm while a second copy runs on a live host, or else clear it."""
        cluster = self._cluster
        locations = cluster.data_locations
        found: dict[tuple[HostId, str], Alarm] = {}
        for name, (project, service, one_off) in self._running().items():
            location = locations.get((project, service))
            if location and not one_off and not locations.is_on(location, cluster.me):
                effect = "it is on no meshd network, so it may still get calls"
                found[cluster.me, name] = self._alarm(cluster.me, name, location, effect)
        for id_, location in self._copies.items():
            if (copy := cluster.endpoints[id_]).host in cluster.alive():
                found[copy.host, copy.name] = self._alarm(
                    copy.host, copy.name, location, "no name leads to it"
                )
        if not found:
            cluster.alarms.clear(ALARM)
            return
        first, *others = sorted(found, key=lambda each: (each[0] != cluster.me, each))
        alarm = found[first]
        names = text_first([f"{name} on {cluster.host_name(host)}" for host, name in others])
        summary = f"{alarm.summary} (more second copies: {names})" if others else alarm.summary
        cluster.alarms.report(ALARM(summary, alarm.hint, remedy=alarm.remedy, host=alarm.host))

    def _alarm(self, host: HostId, name: str, location: DataLocation, effect: str) -> Alarm:
        host_name = self._cluster.host_name(host)
        return ALARM(
            f"{name} on {host_name} is a second copy of {location.project}/{location.service}, whose data is "
            f"on {location.host_name}; {effect}",
            "if this copy has the current data, place the service there and confirm that with "
            "meshctl compose up --copied VOLUME; otherwise remove the container, which keeps its volumes",
            remedy=f"{quote_command('docker', 'stop', name)} && {quote_command('docker', 'rm', name)}",
            host="" if host == self._cluster.me else host_name,
        )
