"""Keeps the services that containers declare in a label (model/labelspec.py) as the label says.

Each endpoint's record holds its container's declaration, so all hosts can compare the declarations and report
a problem. Only the hosts that run one of the containers write the service's record.

A service follows the label only while all of its containers agree. Otherwise the old and the new containers
of a rolling update would overwrite each other's settings. Containers on failed hosts count too: they may
still be running, and the two sides of a partition must not decide differently. Labels that differ only
in the hosts that their ports name count as agreeing.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import portranges
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.store import Change
from meshd.errors import BadRequest, Conflict, MeshdError, OldVersion
from meshd.features.services import manage
from meshd.features.services.compose.declarations import (
    ServiceDeclarationIndex,
    compose_service_of,
    is_running,
)
from meshd.features.services.context import ServiceContext
from meshd.features.services.model import labelspec, lanspec, records, spec
from meshd.features.services.model.labelspec import LABEL
from meshd.features.services.model.records import SettingsSource
from meshd.features.services.model.spec import ServiceRequest, Settings
from meshd.features.services.model.table import ServiceId, declared_name
from meshd.features.services.trust import state_is_current
from meshd.model import Endpoint, Service, text_first, text_id

NOT_APPLIED = AlarmKind("service-label", check="names")
# The hint of an error from manage.py is meant for `meshctl service`, and may name its flags.
RETRYING = "remove the cause (meshd keeps trying), or correct the label and recreate the container"


class DeclaredServices:
    """Creates, updates and removes declared services, and reports labels that are not in effect."""

    def __init__(self, ctx: ServiceContext, declarations: ServiceDeclarationIndex) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self._table = ctx.service_table
        self._declarations = declarations
        self._problems: dict[ServiceId, tuple[str, Alarm]] = {}  # with each service's NETWORK/NAME
        self._retry: set[ServiceId] = set()  # services to review next time, even if nothing changes
        self._lock = trio.Lock()
        self._scheduled = False

    def endpoint_changed(self, change: Change) -> None:
        """Apply labels at once if a container with a known label has started or stopped."""
        before, after = (
            each.declares if isinstance(each, Endpoint) and is_running(each) else None
            for each in (change.former, change.body)
        )
        if before != after and not self._scheduled:
            self._scheduled = True
            self._cluster.tasks.background(self.apply)

    async def apply(self) -> None:
        """Bring the declared services in line with their labels, and raise an alarm for those that are not.

        Does nothing until this host has caught up with the cluster's records, which may hold the service, or
        containers with another label.
        """
        async with self._lock:
            self._scheduled = False
            self._retry |= self._declarations.take_changed()
            if not self._retry or not state_is_current(self._cluster):
                return
            # Existing services come first, because they may give up a host port that a new service needs.
            for id_ in sorted(self._retry, key=lambda id_: (id_ not in self._table, id_)):
                self._problems.pop(id_, None)
                if await self._apply_labels(id_):
                    self._retry.discard(id_)
                await trio.lowlevel.checkpoint()
            self._cluster.alarms.update(NOT_APPLIED, self._unapplied_label_alarm())

    async def _apply_labels(self, id_: ServiceId) -> bool:
        """Apply one service's labels, and note any problem. Return False if it must be tried again."""
        declarers = self._declarations.declaring_endpoints(id_)
        if not declarers:
            return await self._remove_if_dropped(id_)
        networks = self._cluster.networks
        network = declarers[0].network
        if network not in networks or networks[network].removing:
            return False
        name = f"{networks.display_name(network)}/{declared_name(declarers[0])}"
        if alarm := await self._apply_labels_if_allowed(id_, name, declarers):
            self._problems[id_] = name, alarm
        return alarm is None

    def _unapplied_label_alarm(self) -> Alarm | None:
        if not self._problems:
            return None
        (_, first), *others = sorted(self._problems.values(), key=lambda each: each[0])
        also = f" (also not applied: the labels of {text_first([name for name, _ in others])})"
        return NOT_APPLIED(first.summary + also * bool(others), first.hint, remedy=first.remedy)

    async def _apply_labels_if_allowed(
        self, id_: ServiceId, name: str, declarers: Sequence[Endpoint]
    ) -> Alarm | None:
        """Apply one service's labels if this host may. Return the reason why they are not in effect."""
        newest = declarers[-1]
        where = f"the label {LABEL} of container {newest.name}"
        try:
            merged = labelspec.with_merged_hosts({each.declares or "" for each in declarers})
            by_label = {merged[each.declares or ""]: each for each in declarers}
            wanted = {text: labelspec.parse(text, "").settings for text in by_label}
        except BadRequest:
            return None  # a later version of meshd wrote the label, and its host applies it
        if self._any_local(declarers):
            failure = f"cannot {'update' if id_ in self._table else 'create'} service {declared_name(newest)}"
            try:
                await self._create_or_update_service(id_, declarers, wanted, merged[newest.declares or ""])
            except OldVersion as error:
                return NOT_APPLIED(f"{where} {error.what}", error.hint)
            except MeshdError as error:
                return NOT_APPLIED(f"{where} {failure}: {error.what}", RETRYING)
        shown = [f"{self._describe_location(each)} has {text!r}" for text, each in by_label.items()]
        shown += (
            f"{self._describe_location(each)} has none"
            for each in self._declarations.unlabelled_endpoints(id_)[:1]
        )
        if len(shown) > 1:
            listed = text_first(shown)
            return NOT_APPLIED(
                f"the containers of service {name} disagree on the label {LABEL}: {listed}",
                "give them the same label, and recreate or remove the outdated containers",
            )
        service = self._table.get(id_)
        if (
            service is None
            or labelspec.label_for_service(service) in wanted
            or not (why := self._why_labels_cannot_update(id_))
        ):
            return None  # the label is in effect, or a container's host applies it or reports why it cannot
        remedy = shell.meshctl(
            "service", "update", name, *labelspec.update_command_flags(service, *wanted.values())
        )
        return NOT_APPLIED(f"{where} differs from service {name}, {why}", "to apply the label", remedy=remedy)

    def _why_labels_cannot_update(self, id_: ServiceId) -> str:
        """Say why labels may not change an existing service, or return "" if they may."""
        service = self._table[id_]
        if not service.label:
            return "which was created by hand" if service.manual else "which an earlier meshd version created"
        if not labelspec.is_managed_by_label(service):
            return "which was changed by hand"
        if unread := self._declarations.unread(id_):
            return (
                f"and {self._describe_location(unread[0])} has an unknown label until meshd is upgraded there"
            )
        return ""

    def _describe_location(self, endpoint: Endpoint) -> str:
        unreachable = "" if endpoint.host in self._cluster.alive() else " (unreachable)"
        return f"{endpoint.name} on {self._cluster.host_name(endpoint.host)}{unreachable}"

    def _any_local(self, endpoints: Iterable[Endpoint]) -> bool:
        return any(each.host == self._cluster.me for each in endpoints)

    async def _create_or_update_service(
        self, id_: ServiceId, declarers: Sequence[Endpoint], wanted: dict[str, Settings], newest_label: str
    ) -> None:
        """Create, adopt or update a service, given the settings of each of its labels. Raises MeshdError."""
        newest = declarers[-1]
        agreed = len(wanted) == 1
        name = declared_name(newest)
        owner = compose_service_of(newest)
        # If the labels disagree, a missing service gets the newest, but opens only what all of them open.
        settings = _with_common_ports(wanted[newest_label], *wanted.values())
        source = SettingsSource(labelspec.format_label(name, settings), owner)
        service = self._table.get(id_)
        if service is None:
            await self._reclaim_ports_and_names(settings, owner)
            request = ServiceRequest(text_id(newest.network), name, **settings._asdict())
            await manage.create(self._ctx, request, source)
        elif (current := labelspec.label_for_service(service)) in wanted:
            is_marked = service.label == current and service.owner in map(compose_service_of, declarers)
            if not is_marked and (agreed if service.label else self._is_adoptable(id_)):
                await manage.update_from_label(
                    self._ctx, service, spec.settings_of(service), SettingsSource(current, owner)
                )
        elif agreed and not self._why_labels_cannot_update(id_):
            await self._reclaim_ports_and_names(settings, owner)
            try:
                await manage.update_from_label(self._ctx, service, settings, source)
            except lanspec.AddressConflict:
                raise  # a mistyped address must not take the working one away
            except (Conflict, OldVersion):
                # Close the dropped host ports anyway. If a new one is in use, its label may wait for them.
                await self._close_undeclared_ports(service, settings)
                raise

    def _is_adoptable(self, id_: ServiceId) -> bool:
        """Return whether a service that equals a label may have been created from it by an earlier version.

        Only a Docker container can have the label, so any other backend shows that an operator was at work.
        """
        service = self._table[id_]
        backends = self._table.backends(id_)
        only_docker = all(kind_of(each.endpoint) is EndpointKind.DOCKER for each in backends)
        return only_docker and not (service.manual or service.selector)

    async def _remove_if_dropped(self, id_: ServiceId) -> bool:
        """Remove a service whose Compose service now runs without the label. Return False if that failed.

        The service could never get a backend again, and its name would hide the containers' own.
        """
        if self._any_local(
            self._declarations.unlabelled_endpoints(id_)
        ) and not self._why_labels_cannot_update(id_):
            try:
                await manage.remove(self._ctx, text_id(id_))
            except MeshdError:  # meanwhile, the alarm no-backends reports the service
                return False
        return True

    async def _reclaim_ports_and_names(self, settings: Settings, owner: str) -> None:
        """Take the host ports and names in ``settings`` from services that their project no longer declares.

        Renaming a service, or moving it to another network, leaves such a service behind.
        """
        project = owner.partition("/")[0]
        ports = portranges.parse_skipping_unknown(settings.published)
        for id_, other in [*self._table.items()] if project and (ports or settings.https) else ():
            if other.owner.partition("/")[0] != project or id_ not in self._table:
                continue
            theirs = portranges.parse_skipping_unknown(spec.settings_of(other).published)
            kept = tuple(str(each) for each in theirs if not any(map(each.shared, ports)))
            names = tuple(each for each in other.https if each not in settings.https)
            if (len(kept) < len(theirs) or names != other.https) and not (
                self._declarations.declaring_endpoints(id_) or self._why_labels_cannot_update(id_)
            ):
                allowed = spec.settings_of(other)._replace(published=kept, https=names)
                await self._close_undeclared_ports(other, allowed)

    async def _close_undeclared_ports(self, service: Service, allowed: Settings) -> None:
        """Close the published ports and host names that ``allowed`` lacks. This is no change by hand."""
        if (settings := _with_common_ports(spec.settings_of(service), allowed)) != spec.settings_of(service):
            source = records.settings_source_of(service)._replace(
                label=labelspec.format_label(service.name, settings)
            )
            await manage.update_from_label(self._ctx, service, settings, source)


def _with_common_ports(settings: Settings, *others: Settings) -> Settings:
    """Return ``settings`` with only the published ports, host names and LAN addresses of all ``others``."""
    published = settings.published
    for one in others:
        published = tuple(_common_ports(published, one.published))
    addresses = (each for each in settings.lan_addresses if all(each in one.lan_addresses for one in others))
    return settings._replace(
        published=published,
        lan_addresses=lanspec.addresses_with_open_ports(addresses, published),
        https=tuple(each for each in settings.https if all(each in one.https for one in others)),
    )


def _common_ports(published: tuple[str, ...], others: tuple[str, ...]) -> Iterator[str]:
    """Yield the ports that both lists have. If only their hosts differ, the common hosts keep the port."""
    yield from (each for each in published if each in others)
    for own, other in itertools.product(*map(portranges.parse_skipping_unknown, (published, others))):
        if (
            own != other
            and own._replace(hosts=other.hosts, everywhere=other.everywhere) == other
            and (both := own.common(other))
        ):
            yield str(both)
