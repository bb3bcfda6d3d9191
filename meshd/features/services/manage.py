"""Creates, finds, updates and removes services. model/records.py explains their versions and addresses."""

import enum
import itertools
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec

from meshd.core.plan import portranges
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import SERVICES
from meshd.core.state.capabilities import describe_member
from meshd.core.state.networks.docker import LABEL as DOCKER_LABEL
from meshd.core.state.networks.request import ID
from meshd.core.state.networks.retired import serving_ips
from meshd.core.state.store import Change
from meshd.errors import BadRequest, Conflict, NotFound, OldVersion
from meshd.features.addresses import obtain, space
from meshd.features.networks import encryption, networks, peer_waits
from meshd.features.services import lancheck
from meshd.features.services.context import ServiceContext
from meshd.features.services.model import records, spec
from meshd.features.services.model.records import SettingsSource
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate, Settings
from meshd.features.services.model.table import ServiceId, ServiceTable, service_id
from meshd.features.services.ports import hostports
from meshd.features.services.ports.newcomer import withheld_warnings
from meshd.model import ID_BYTES, Item, Kind, NetworkId, Service, text_first, text_ip
from meshd.system.agent import unsafe_peers
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

LIST_THEM = "meshctl service ls lists the services"
# A service on a bridge network gets the highest free address. This limits how many addresses are tried.
HIGHEST_TRIES = 1 << 16


class ChangeReason(enum.Enum):
    """Why a service changes. `apply` has checked the LAN addresses of its final state in advance."""

    COMMAND = enum.auto()
    INTERIM = enum.auto()  # a step of `apply`, in which a LAN address may lack its published ports
    TAKING_OVER = enum.auto()  # a step of `apply` that publishes ports which another service still has


class ServiceWriteResult(NamedTuple):
    """The result of a create or an update."""

    id: ServiceId
    changed: bool  # False if the service already had these settings
    warnings: list[str]


async def create(
    ctx: ServiceContext,
    request: ServiceRequest,
    source: SettingsSource = records.OPERATOR,
    *,
    phase: ChangeReason = ChangeReason.COMMAND,
) -> ServiceWriteResult:
    """Create a service, unless it exists with the same settings.

    Raises BadRequest, NotFound, Conflict or Unavailable, with nothing changed.
    """
    cluster = ctx.cluster
    name = spec.parse_name(request.name)
    settings = spec.parse_settings(request, interim=phase is not ChangeReason.COMMAND)
    table = ctx.service_table
    async with cluster.locks.services:
        network = networks.find_by_name_or_id(cluster, request.network)
        facts = networks.settings_from_record(network)
        id_ = service_id(network.id, name)
        spec.check_network_supports(facts, settings)
        if id_ not in table:
            _check_can_create(ctx.service_table, network)
            check_member_versions(cluster, network, name, settings, None)
            warnings = await _check_ports_addresses_free(ctx, network, settings, (), phase)
            if await _allocate_and_write(ctx, network, name, settings, source, phase):
                warnings += withheld_warnings(cluster, table[id_]) if id_ in table else []
                return ServiceWriteResult(id_, True, warnings + await ctx.data_plane.settled())
        if spec.settings_of(table[id_]) != settings:
            raise Conflict(
                f"network {facts.name} already has a service {name}, with other settings",
                f"change it with: meshctl service update {facts.name}/{name}",
            )
    return ServiceWriteResult(id_, False, [])


async def copy_to_network(ctx: ServiceContext, service: Service, network: NetworkId) -> Item:
    """Copy a service to another network, unless that has one of the same name. Return its record.

    The published ports are not checked, because the original has them. Raises as ``create``.
    """
    cluster = ctx.cluster
    async with cluster.locks.services:
        item = networks.get_live_network(cluster, network)
        settings = spec.settings_of(service)
        spec.check_network_supports(networks.settings_from_record(item), settings)
        await _allocate_and_write(ctx, item, service.name, settings, records.settings_source_of(service))
        return _live_service_record(cluster, service_id(network, service.name))


async def update(
    ctx: ServiceContext, name: str, changes: ServiceUpdate, *, phase: ChangeReason = ChangeReason.COMMAND
) -> ServiceWriteResult:
    """Change a service's settings. Raises BadRequest, NotFound, Conflict, Unavailable."""
    cluster = ctx.cluster
    given = {key: value for key, value in msgspec.structs.asdict(changes).items() if value is not None}
    async with cluster.locks.services:
        id_ = find(cluster, ctx.service_table, name)
        item = _live_service_record(cluster, id_)
        service = records.body_of(item)
        stored = spec.settings_of(service)
        settings = spec.parse_settings(
            stored._replace(**given), interim=phase is not ChangeReason.COMMAND, stored=stored
        )
        if settings == stored:
            if cluster.may_miss_edits:
                await cluster.writer.commit(
                    [records.updated_record(item, settings, cluster.me, now_ms=cluster.clock.wall_ms())]
                )
            return ServiceWriteResult(id_, False, [])
        warnings = await _write_update(ctx, item, settings, None, phase=phase)
    return ServiceWriteResult(id_, True, warnings + await ctx.data_plane.settled())


async def update_from_label(
    ctx: ServiceContext, service: Service, settings: Settings, source: SettingsSource
) -> None:
    """Give a service a label's settings, unless its record is no longer ``service``. Raises as ``update``."""
    async with ctx.cluster.locks.services:
        item = _live_service_record(ctx.cluster, service_id(service.network, service.name))
        if item.body == msgspec.structs.replace(service, ips=records.body_of(item).ips):
            await _write_update(ctx, item, settings, source)


async def _write_update(
    ctx: ServiceContext,
    item: Item,
    settings: Settings,
    source: SettingsSource | None,
    *,
    phase: ChangeReason = ChangeReason.COMMAND,
) -> list[str]:
    """Check a service's new settings, write them, and return warnings."""
    cluster = ctx.cluster
    service = records.body_of(item)
    network = networks.get_live_network(cluster, service.network)
    spec.check_network_supports(networks.settings_from_record(network), settings)
    check_member_versions(cluster, network, service.name, settings, spec.settings_of(service))
    had = portranges.parse_skipping_unknown(spec.settings_of(service).published)
    warnings = await _check_ports_addresses_free(ctx, network, settings, had, phase)
    if _live_service_record(cluster, item.id) != item:
        raise Conflict(f"another host has just changed service {service.name}", "try again")
    updated = records.updated_record(item, settings, cluster.me, source, now_ms=cluster.clock.wall_ms())
    await cluster.writer.commit([*missing_isolations(ctx, item, updated, phase=phase), updated])
    if settings.published != spec.settings_of(service).published:
        warnings += withheld_warnings(cluster, records.body_of(updated))
    return warnings


def missing_isolations(
    ctx: ServiceContext, *versions: Item, phase: ChangeReason = ChangeReason.COMMAND
) -> list[Item]:
    """Return the isolations to write with a change of a service. `apply` plans its own. Raises Conflict."""
    if phase is not ChangeReason.COMMAND:
        return []
    needed = {item.key: item for each in versions for item in ctx.isolation_records(each)}
    return [item for key, item in needed.items() if ctx.cluster.store.lookup(key) != item]


async def move(ctx: ServiceContext, name: str) -> ServiceWriteResult:
    """Give a service a new address if its present one is retired. Raises NotFound, Conflict, Unavailable.

    The old address is never released, because a concurrent update of the service may bring it back.
    """
    cluster = ctx.cluster
    async with cluster.locks.services:
        id_ = find(cluster, ctx.service_table, name)
        before = records.body_of(_live_service_record(cluster, id_))
        network = networks.get_live_network(cluster, before.network)
        layout = AddressLayout.of(network)
        if not layout.is_retired(before.ips[0]):
            return ServiceWriteResult(id_, False, [])
        if before.former_ips and not layout.is_retired(before.former_ips[0]):  # the move is being undone
            await _write_move(cluster, before, records.former_address(before), [])
        elif serving_ips(networks.settings_from_record(network), before) != before.ips:
            raise Conflict(
                f"service {before.name} still answers at its earlier address "
                f"{text_ip(before.former_ips[0])}, which a further move would end",
                f"first move the rest of that subnet; see meshctl network inspect {layout.name}",
                unchanged=True,
            )
        else:
            # Docker's own IPAM counts up from the subnet's start, and knows nothing of services.
            highest = DOCKER_LABEL in networks.settings_from_record(network).labels
            async with _reserved_address(ctx, network, highest=highest) as (index, grants):
                grant = b"".join(each.id for each in grants)
                address = records.ServiceAddress(index, layout.ips(index), cluster.me, grant)
                await _write_move(cluster, before, address, grants)
    endpoints = (cluster.endpoints[each] for each in cluster.endpoints.on(network.id))
    warnings = []
    if early := sorted(each.name for each in endpoints if each.ips and not layout.is_retired(each.ips[0])):
        warnings.append(
            f"these endpoints have moved before the service: {text_first(early)}; restart any "
            f"that have looked up {before.name} only once, because its old address ends with the old subnet"
        )
    return ServiceWriteResult(id_, True, warnings + await ctx.data_plane.settled())


async def _write_move(
    cluster: Cluster, before: Service, address: records.ServiceAddress, grants: list[Item]
) -> None:
    item = _live_service_record(cluster, service_id(before.network, before.name))
    if records.body_of(item).index != before.index:
        raise Conflict(f"another host has just changed service {before.name}", "try again")
    moved = records.moved_record(item, address, cluster.me, cluster.clock.wall_ms())
    await cluster.writer.commit([*grants, moved])


async def remove(ctx: ServiceContext, name: str, *, phase: ChangeReason = ChangeReason.COMMAND) -> Item:
    """Remove a service and release its address. Raises NotFound, Conflict, Unavailable (disk).

    Returns its tombstone or, on a bridge network, where it has none, its last record.
    """
    cluster = ctx.cluster
    async with cluster.locks.services:
        item = _live_service_record(cluster, find(cluster, ctx.service_table, name))
        isolations = missing_isolations(ctx, item, phase=phase)
        if item.kind == Kind.LOCAL_SERVICE:
            await cluster.writer.commit(isolations, forget=[item.key])
        else:
            await cluster.writer.commit(
                [
                    *isolations,
                    records.service_tombstone(item, cluster.me),
                    records.address_release_grant(records.body_of(item)),
                ]
            )
    await ctx.data_plane.settled()
    return cluster.store.lookup(item.key) or item


def find(tables: Tables, service_table: ServiceTable, text: str) -> ServiceId:
    """Find a service by NAME, NETWORK/NAME or id. Raises NotFound, or Conflict if the name is ambiguous."""
    name = text.rpartition("/")[2]
    found = [id_ for id_ in _ids_for_name(tables, text) if id_ in service_table]
    if not found and ID.fullmatch(text) and bytes.fromhex(text) in service_table:
        found = [bytes.fromhex(text)]
    if not found:
        raise NotFound(f"there is no service {text[:140]!r}", LIST_THEM)
    if found[1:]:
        choices = sorted(
            f"{tables.networks[service_table[id_].network].name}/{service_table[id_].name}" for id_ in found
        )
        raise Conflict(f"several networks have a service {name}", f"write {' or '.join(choices)}")
    return found[0]


def find_tombstones(tables: Tables, text: str) -> list[Item]:
    """Find the tombstones of removed services by NAME, NETWORK/NAME or id. Raises NotFound (network)."""
    ids = _ids_for_name(tables, text)
    if ID.fullmatch(text):
        ids.append(bytes.fromhex(text))
    return [item for id_ in ids if (item := tables.store.get(Kind.SERVICE, id_)) and item.dead]


def _ids_for_name(tables: Tables, text: str) -> list[ServiceId]:
    """Return the ids that a service called NAME or NETWORK/NAME can have."""
    network, slash, name = text.rpartition("/")
    try:
        among = [networks.find_by_name_or_id(tables, network).id] if slash else list(tables.networks)
    except BadRequest:  # the networks "host" and "none" have no services
        among = []
    return [service_id(each, name.lower()) for each in among] if name.isascii() else []


def track_address_use(cluster: Cluster, change: Change) -> None:
    """Mark a service's address as used. When the service is removed, delay the address's reuse."""
    before = change.former
    after = change.body
    if isinstance(before, Service) and not (isinstance(after, Service) and after.index == before.index):
        cluster.usage.unreserve(change.key.id)
        cluster.usage.start_reuse_cooldown(before.network, before.index, cluster.clock.now())
    if isinstance(after, Service):
        cluster.usage.reserve(after.network, after.index, change.key.id)
        if after.former_ips:
            cluster.usage.reserve(after.network, after.former_index, change.key.id)
    elif change.item is not None and isinstance(removed := change.item.body, Service):
        # After a restart, only the tombstone shows that the address has been used.
        cluster.usage.start_reuse_cooldown(removed.network, removed.index, cluster.clock.now())


async def release_address(cluster: Cluster, service: Service) -> None:
    """Release the address of a removed or replaced service, unless another host has done so."""
    grant = records.address_release_grant(service)
    if cluster.store.get(grant.kind, grant.id) is None:
        await cluster.writer.commit([grant])


async def clean_up_local(ctx: ServiceContext) -> None:
    """Delete the services of removed bridge networks."""
    cluster = ctx.cluster
    async with cluster.locks.services:
        for item in list(cluster.store.live(Kind.LOCAL_SERVICE)):
            if records.body_of(item).network not in cluster.claims:
                await cluster.writer.commit([], forget=[item.key])


def _live_service_record(tables: Tables, id_: ServiceId) -> Item:
    item = tables.store.get(Kind.SERVICE, id_) or tables.store.get(Kind.LOCAL_SERVICE, id_)
    if item is None or item.dead:
        raise NotFound("the service has been removed", LIST_THEM)
    return item


def _check_can_create(service_table: ServiceTable, network: Item) -> None:
    facts = networks.settings_from_record(network)
    if facts.removing:
        raise Conflict(f"network {facts.name} is being removed", "choose another network")
    if len(service_table) >= spec.SERVICES_MAX:
        raise Conflict(f"there are {spec.SERVICES_MAX} services, which is the limit", "remove unused ones")


def check_member_versions(
    tables: Tables, network: Item, name: str, settings: Settings, before: Settings | None
) -> None:
    """Raise OldVersion if a member might mishandle a service's settings. ``before`` is None for a new one."""
    if networks.is_host_local(network):
        return
    if before is None:
        unsafe_peers.require_safe_peers(tables, f"create service {name}")
    elif not _only_unpublishes(before, settings):
        unsafe_peers.require_safe_peers(tables, f"update service {name}")


def _only_unpublishes(before: Settings, after: Settings) -> bool:
    """Return whether an update does no more than drop published ports, LAN addresses or HTTPS names."""
    restored = after._replace(
        published=before.published, lan_addresses=before.lan_addresses, https=before.https
    )
    return (
        restored == before
        and set(after.published) <= set(before.published)
        and set(after.lan_addresses) <= set(before.lan_addresses)
        and set(after.https) <= set(before.https)
    )


async def _check_ports_addresses_free(
    ctx: ServiceContext,
    network: Item,
    settings: Settings,
    had: Collection[PortRangeMapping],
    phase: ChangeReason,
) -> list[str]:
    """Check that a service's new host ports and LAN addresses are free, and return warnings."""
    if phase is ChangeReason.TAKING_OVER:
        return []
    warnings = await check_host_ports_free(ctx, network, settings, had)
    if phase is ChangeReason.COMMAND and settings.lan_addresses:
        warnings += await lancheck.check_new_lan_addresses(
            ctx.cluster, ctx.service_table.values(), settings.lan_addresses
        )
    return warnings


async def check_host_ports_free(
    ctx: ServiceContext, network: Item, settings: Settings, had: Collection[PortRangeMapping]
) -> list[str]:
    """Check that the host ports in ``settings`` are free, and return warnings. Raises Conflict.

    The ports in ``had`` are published now, and are either kept or given up.
    """
    cluster = ctx.cluster
    if not (added := newly_published_ports(ctx, settings, had)):
        return []
    await encryption.require_wireguard_support(cluster, networks.settings_from_record(network))
    hosts = {cluster.me} if networks.is_host_local(network) else cluster.members.keys() - cluster.gone()
    families = spec.published_ip_versions(networks.settings_from_record(network))
    return await hostports.check_ports_free(cluster, hosts, added, families, settings.lan_addresses)


def newly_published_ports(
    ctx: ServiceContext, settings: Settings, had: Collection[PortRangeMapping]
) -> list[PortRangeMapping]:
    """Return the published ports that ``had`` lacks.

    Raises Conflict if another service has one, and NotFound or OldVersion if a named host cannot open one.
    """
    wanted = [each for each in portranges.parse_skipping_unknown(settings.published) if each not in had]
    _check_named_hosts(ctx.cluster, wanted, had)
    added = [each for each in wanted if not any(old.covers(each) for old in had)]
    for other in ctx.service_table.values() if added else ():
        published = portranges.parse_skipping_unknown(spec.settings_of(other).published)
        for theirs, own in itertools.product(published, added):
            if (shared := own.shared(theirs)) and theirs not in had:
                name = f"{ctx.cluster.networks[other.network].name}/{other.name}"
                how = "" if own.is_plain_single_port and theirs.is_plain_single_port else f" ({theirs})"
                raise Conflict(
                    f"publish: port {shared[0]}/{own.protocol} is published by service {name}{how}",
                    "choose another host port, or publish each service on an address of its own",
                    unchanged=True,
                )
    return [each._replace(everywhere=False) for each in added]  # hosts are asked about them as stored


def _check_named_hosts(
    tables: Tables, wanted: list[PortRangeMapping], had: Collection[PortRangeMapping]
) -> None:
    """Only the hosts that a port names must be upgraded: an earlier version leaves the port closed."""
    names = {name for each in wanted for name in each.hosts}
    members = [tables.members[id_] for id_ in tables.remaining()] if names else []
    if unknown := names.difference((each.facts.name for each in members), *(each.hosts for each in had)):
        what = f"publish: no host is named {min(unknown)}"
        raise NotFound(what, "meshctl members lists the hosts", unchanged=True)
    for each in members:
        if each.facts.name in names and "port-hosts" not in each.facts.features:
            raise OldVersion(
                f"cannot publish a port on chosen hosts: {describe_member(each)} runs an earlier version of "
                "meshd",
                "upgrade meshd there",
                unchanged=True,
            )


async def _allocate_and_write(
    ctx: ServiceContext,
    network: Item,
    name: str,
    settings: Settings,
    source: SettingsSource,
    phase: ChangeReason = ChangeReason.COMMAND,
) -> bool:
    """Allocate an address and write a service's first record.

    Returns False, with nothing written, if another host's record of the service has arrived meanwhile.
    """
    cluster = ctx.cluster
    layout = AddressLayout.of(network)
    local = networks.is_host_local(network)
    id_ = service_id(network.id, name)
    async with _reserved_address(ctx, network) as (index, grants):
        if id_ in ctx.service_table:
            return False
        service = Service(
            network.id, name, index, layout.ips(index), cluster.me, b"".join(grant.id for grant in grants),
            cluster.clock.wall_ms(), **spec.record_fields(settings), **source._asdict(),
        )  # fmt: skip
        before = cluster.store.get(Kind.LOCAL_SERVICE if local else Kind.SERVICE, id_)
        item = records.build_first_record(service, before, int.from_bytes(cluster.entropy(8), "big"))
        await cluster.writer.commit([*missing_isolations(ctx, item, phase=phase), *grants, item])
    if grants and _lost_create_race(cluster, item):
        await release_address(cluster, service)
    return True


@asynccontextmanager
async def _reserved_address(
    ctx: ServiceContext, network: Item, *, highest: bool = False
) -> AsyncIterator[tuple[int, list[Item]]]:
    """Reserve an address for a service. Yield its index, and the grants to commit with the service."""
    cluster = ctx.cluster
    layout = AddressLayout.of(network)
    local = networks.is_host_local(network)
    to = obtain.AddressRecipient(ctx.address_ctx, network, layout, cluster.entropy(ID_BYTES))
    if not local:
        # Reserving the address writes a grant, which needs up-to-date records.
        await peer_waits.check_state_current(cluster)
    try:
        index = await ctx.address_ctx.grant_requests.with_retries(
            lambda: obtain.reserve_index(
                to, _highest_free_index(cluster, layout, network) if local or highest else None
            )
        )
        networks.get_live_network(cluster, network.id)
        if local:
            yield index, []
        else:
            yield index, [records.address_reservation_grant(cluster.grants, network.id, index, cluster.me)]
    finally:
        cluster.usage.unreserve(to.endpoint)
    space.prefetch_if_low(cluster, ctx.address_ctx.grant_requests, network)


def _lost_create_race(tables: Tables, item: Item) -> bool:
    """Return whether another host created the same service concurrently, and its record replaced ``item``."""
    return records.service_releasing_address(item, tables.store.get(item.kind, item.id)) is not None


def _highest_free_index(cluster: Cluster, layout: AddressLayout, network: Item) -> int | None:
    """Return the index of a network's highest free address, for a service.

    Endpoints get the lowest addresses first, so theirs do not depend on the services.
    """
    use = cluster.usage.of(network.id)
    now = cluster.clock.now()
    for part in layout.active_spaces:
        for index in range(*part.auto)[::-1][:HIGHEST_TRIES]:
            free = index not in use.holders and not use.is_cooling_down(index, now)
            free = free and cluster.grants.owner_of(network.id, index) != SERVICES  # a move releases none
            if free and part.why_reserved(index) is None and not part.ends_in_zero(index):
                return index
    return None
