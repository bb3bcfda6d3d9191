"""Services in `apply` and `export`."""

from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass

from meshd.core.plan import portranges
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.publish import PortIndex
from meshd.core.state.networks.request import KIND_OF_DRIVER
from meshd.errors import BadRequest, Conflict
from meshd.features.apply.output import TomlWriter
from meshd.features.apply.ownership import ObjectKey
from meshd.features.apply.section import ApplyStage, ManifestRunState, Section, Steps
from meshd.features.apply.tables import SourceFile, TomlTable
from meshd.features.networks.manifest import NetworkSection, NetworkTarget
from meshd.features.services import lancheck, manage
from meshd.features.services.compose.declarations import ServiceDeclarationIndex
from meshd.features.services.context import ServiceContext
from meshd.features.services.manage import ChangeReason
from meshd.features.services.model import labelspec, lanspec, spec
from meshd.features.services.model.spec import PORTS_MAX, ServiceRequest, ServiceUpdate, Settings
from meshd.features.services.model.table import service_id
from meshd.model import Item, Kind, NetworkId, Service, Version

KEYS = ("select", "ports", "publish", "check", "affinity", "spread", "https", "lan_addresses")
SETTING_KEYS = {"selector": "select", "published": "publish"}  # the settings that the file names differently

Services = Mapping[str, Settings]  # by name


@dataclass
class NetworkServiceChanges:
    """One network's services."""

    target: NetworkTarget
    now: Services  # after the changes that have been made so far
    after: Services
    same_policy: bool = False  # the policy's section sets this if it changes nothing on the network


class ServiceSection(Section):
    """The tables [network.NAME.service.NAME]. --prune spares the services that containers declare."""

    parent = "network"
    keys = ("service",)

    def __init__(
        self, run: ManifestRunState, ctx: ServiceContext, declarations: ServiceDeclarationIndex
    ) -> None:
        self._run = run
        self._ctx = ctx
        self._declarations = declarations
        self._networks = run.section(NetworkSection)
        self.changes: dict[str, NetworkServiceChanges] = {}  # for every network, by its name

    def read(self, top: TomlTable) -> None:
        self.wanted = {name: _parse_services(table) for name, table in top.named("network")}
        for network, services in self.wanted.items():
            self._run.ownership.listed.update(ObjectKey(network, "service", name) for name in services)

    def load(self) -> None:
        table = self._ctx.service_table
        self._present = {each.id: dict(table.on(each.id)) for each in self._networks.targets.values()}
        ids = (id_ for services in self._present.values() for id_ in services)
        self._declared = set(filter(self._declarations.is_declared, ids))

    async def compare(self, source: SourceFile) -> None:
        for network, target in self._networks.targets.items():
            now = {}
            after = {}
            for id_, each in self._present.get(target.id, {}).items():
                now[each.name] = spec.settings_of(each)
                unlisted = not target.remove and each.name not in self.wanted.get(network, {})
                if unlisted and (kept := self._settings_to_keep(target, id_, each)):
                    after[each.name] = kept
            for name, settings in self.wanted.get(network, {}).items():
                with source.at("network", network, "service", name):
                    spec.check_network_supports(target.network, settings)
                same = name in now and _with_sorted_ports(now[name]) == _with_sorted_ports(settings)
                after[name] = now[name] if same else settings
            self.changes[network] = NetworkServiceChanges(target, now, after)
            for name in sorted(now.keys() | after.keys()):
                old = now.get(name)
                new = after.get(name)
                path = f"{network}/{name}"
                if new is None:
                    self._declarations.check_removable(self._ctx.cluster, service_id(target.id, name))
                    self._run.report("remove", "service", path, group=network)
                elif old != new:
                    detail = _describe_settings_change(old, new)
                    self._run.report("change" if old else "add", "service", path, detail, group=network)
        self._check_distinct_ports(source)

    def _settings_to_keep(self, target: NetworkTarget, id_: bytes, service: Service) -> Settings | None:
        """Return the settings of a service that the file lacks, or None if it is to be removed."""
        network = target.network.name
        settings = spec.settings_of(service)
        declared = id_ in self._declared
        if target.prune and not declared:
            return None
        if labelspec.is_managed_by_label(service) or not self._run.ownership.removes(
            ObjectKey(network, "service", service.name),
            f"service {network}/{service.name}: {_describe_settings_change(None, settings)}",
            from_containers=declared,
        ):
            return settings
        if declared and service.label:  # undo only the file's changes
            with suppress(BadRequest):
                return labelspec.parse(service.label, "").settings
        return None

    def _check_distinct_ports(self, source: SourceFile) -> None:
        """Raise BadRequest if two services would publish the same port."""
        owners: PortIndex[tuple[tuple[str, str], PortRangeMapping]] = PortIndex()
        for own, ports in (
            ((network, name), ports)
            for network, change in self.changes.items()
            for name, settings in change.after.items()
            for ports in portranges.parse_skipping_unknown(settings.published)
        ):
            for (other, theirs), _ in owners.clashing(ports.on_all_addresses()):
                network, service = own if own[1] in self.wanted.get(own[0], ()) else other
                if (shared := ports.shared(theirs)) and network in self.wanted:
                    with source.at("network", network, "service", service, "publish"):
                        both = f"both {'/'.join(other)} and {'/'.join(own)}"
                        what = f"{both} would publish {shared[0]}/{ports.protocol}"
                        raise BadRequest(what, "choose another host port or address")
            owners.add((own, ports), ports.on_all_addresses())

    async def check(self, source: SourceFile) -> None:
        """The hosts must support the settings, and new ports and LAN addresses must be free."""
        cluster = self._ctx.cluster
        table = self._ctx.service_table
        now = [each for change in self.changes.values() for each in change.now.values()]
        after = [each for change in self.changes.values() for each in change.after.values()]
        published = {ports for each in now for ports in portranges.parse_skipping_unknown(each.published)}
        with source.at():
            if len(after) > spec.SERVICES_MAX:
                raise Conflict(f"there would be more than {spec.SERVICES_MAX} services, which is the limit")
            lancheck.check_address_limit({text for each in after for text in each.lan_addresses})
        for network, services in self.wanted.items():
            change = self.changes[network]
            target = change.target
            item = Item(KIND_OF_DRIVER[target.network.driver], target.id, Version(0, 0, b""), target.network)
            for name, settings in services.items():
                with source.at("network", network, "service", name):
                    manage.check_member_versions(
                        cluster, item, name, change.after[name], change.now.get(name)
                    )
                    await manage.check_host_ports_free(self._ctx, item, settings, published)
                    await lancheck.check_new_lan_addresses(cluster, table.values(), settings.lan_addresses)

    def steps(self) -> Steps:
        """Between the first step and the last, only the ports that stay are published. LAN addresses stay."""
        staying = [change for change in self.changes.values() if not change.target.remove]
        in_use = {text for change in staying for each in change.now.values() for text in each.lan_addresses}
        early = {change.target.id: _with_moved_lan_addresses(change, in_use) for change in staying}

        async def step(
            wanted: Callable[[Services, Services], Services], phase: ChangeReason = ChangeReason.INTERIM
        ) -> None:
            ids = []
            for change in staying:
                services = wanted(early[change.target.id], change.after)
                ids += await self._write(change.target.id, change.now, services, phase)
                change.now = services
            store = self._ctx.cluster.store
            await self._run.rollout.confirm([item for id_ in ids if (item := store.get(Kind.SERVICE, id_))])

        async def unpublish() -> None:
            await step(lambda early, _: early, ChangeReason.TAKING_OVER)
            await step(_with_common_ports)

        return {
            ApplyStage.UNPUBLISH: unpublish,
            ApplyStage.WRITE: lambda: step(lambda early, after: _with_common_ports(after, early)),
            ApplyStage.PUBLISH: lambda: step(lambda _, after: after),
        }

    async def _write(
        self, network: NetworkId, now: Services, after: Services, phase: ChangeReason
    ) -> list[bytes]:
        """Give a network exactly the services ``after``, and return the ids of those that have changed."""
        changed = [name for name in now.keys() | after.keys() if now.get(name) != after.get(name)]
        for name in sorted(changed, key=after.__contains__):  # removals first, because they free addresses
            path = f"{network.hex()}/{name}"
            if name not in after:
                await manage.remove(self._ctx, path, phase=phase)
            elif name not in now:
                request = ServiceRequest(network.hex(), name, **after[name]._asdict())
                self._run.warnings += (await manage.create(self._ctx, request, phase=phase)).warnings
            else:
                update = ServiceUpdate(**after[name]._asdict())
                self._run.warnings += (await manage.update(self._ctx, path, update, phase=phase)).warnings
        return [service_id(network, name) for name in changed]

    async def confirm(self) -> None:
        await self._run.rollout.confirm_stored([Kind.SERVICE], self._networks.concerned_ids())

    def export(self, output: TomlWriter) -> None:
        for network, target in self._networks.networks_to_export().items():
            for id_, service in sorted(self._present[target.id].items(), key=lambda each: each[1].name):
                place = "network", network, "service", service.name
                if id_ in self._declared and labelspec.is_managed_by_label(service):
                    # Applying a copy of its settings would undo later edits to the label.
                    note = f"Service {service.name} is declared by its containers' label {labelspec.LABEL}."
                    output.comment(place, note)
                else:
                    settings = spec.settings_of(service)
                    values = _settings_by_manifest_key(settings) | {"select": ",".join(settings.selector)}
                    output.assign(place, {key: values[key] for key in KEYS})


def _parse_services(network: TomlTable) -> Services:
    found = {}
    for key, table in network.named("service"):
        table.check_keys(*KEYS, required=("ports",))
        given = Settings(
            ports=table.texts("ports"),
            selector=table.texts("select"),
            published=table.texts("publish"),
            check=table.text("check"),
            affinity=table.read_bool("affinity"),
            https=table.texts("https"),
            spread=table.read_bool("spread"),
            lan_addresses=table.texts("lan_addresses"),
        )
        with table.source.at(*table.place):
            name = spec.parse_name(key)
            settings = spec.parse_settings(given)
        if name in found:
            raise table.error(f"service {name} appears twice, because case does not matter in its name")
        found[name] = settings
    return found


def _settings_by_manifest_key(settings: Settings) -> dict[str, object]:
    return {SETTING_KEYS.get(field, field): value for field, value in settings._asdict().items()}


def _describe_settings_change(before: Settings | None, after: Settings) -> str:
    def text(value: object) -> str:
        if not value:
            return "none"
        return " ".join(value) if isinstance(value, tuple) else "yes" if value is True else str(value)

    new = _settings_by_manifest_key(after)
    if before is None:
        return "; ".join(f"{key} {text(value)}" for key, value in new.items() if value)
    old = _settings_by_manifest_key(before)
    return "; ".join(f"{key} {text(new[key])} (was {text(old[key])})" for key in new if old[key] != new[key])


def _with_sorted_ports(settings: Settings) -> Settings:
    """Return a service's settings with the published ports sorted, so that settings can be compared.

    The service's other ports keep their order, because health checks use the first TCP port by default.
    """
    return settings._replace(published=tuple(sorted(settings.published)))


def _with_common_ports(services: Services, others: Services) -> Services:
    """Copy ``services``, keeping only the ports and addresses that ``others`` publishes for them too."""
    found = {}
    for name, settings in services.items():
        theirs = portranges.parse_skipping_unknown(others[name].published if name in others else ())
        both = (
            own.common(other)
            for own in portranges.parse_skipping_unknown(settings.published)
            for other in theirs
        )
        found[name] = settings._replace(published=tuple(map(str, filter(None, both)))[:PORTS_MAX])
    return found


def _with_moved_lan_addresses(change: NetworkServiceChanges, in_use: Set[str]) -> Services:
    """Return a network's present services, with those of the LAN addresses ``in_use`` that they take over.

    Closing a port first and opening it last takes seconds. So a service that takes over an address publishes
    its ports while the former one still has them. Only one of the two gets connections
    (balancing/publishing.py), and each host switches over in one transaction.

    A port opens early only if it then admits nothing that it will not admit in the end. So the network's
    policy must stay the same, and so must the backends and ports of a service that exists.
    """
    found = dict(change.now)
    if change.target.new or change.target.updates or not change.same_policy:
        return found
    for name, after in change.after.items():
        before = found.get(name) or after._replace(published=(), lan_addresses=())
        taken = tuple({*after.lan_addresses}.intersection(in_use).difference(before.lan_addresses))
        if taken and (before.ports, before.selector) == (after.ports, after.selector):
            ranges = portranges.parse_skipping_unknown(after.published)
            ports = (
                str(each) for each in ranges if any(map(each.has_address, lanspec.packed_addresses(taken)))
            )
            early = before._replace(
                published=(*before.published, *ports), lan_addresses=(*before.lan_addresses, *taken)
            )
            with suppress(BadRequest):  # the old and the new ports overlap, or are too many together
                found[name] = spec.parse_settings(early, interim=True, stored=before)
    return found
