"""Builds the records of a service, and the grants that reserve and release its address. No I/O.

The host that creates a service grants one of its own addresses to SERVICES, a placeholder that is not a host.
No host then owns the address, so not even an earlier version of meshd assigns it to an endpoint. When the
service is removed, a second grant returns the address. That grant is computed from the service's record
alone, so any host may write it.

In a record's version, ``incarnation`` identifies one creation of the service and ``counter`` orders its
updates (state/edits.py). If two hosts create the same service, the later creation wins. A tombstone outranks
every update. So a replaced or removed service never comes back, and its address can safely be returned.
"""

from typing import NamedTuple

import msgspec

from meshd.core.state import edits
from meshd.core.state.addresses.grants import GrantBook, grant_to_record
from meshd.core.state.addresses.singles import SERVICES
from meshd.features.services.model.spec import Settings, record_fields
from meshd.features.services.model.table import service_id
from meshd.model import Grant, HostId, Item, Kind, Service


class SettingsSource(NamedTuple):
    """Where a service's settings come from. The fields are those of ``Service``."""

    label: str = ""
    owner: str = ""
    manual: bool = False


OPERATOR = SettingsSource(manual=True)


def settings_source_of(service: Service) -> SettingsSource:
    """Return where a service's settings come from."""
    return SettingsSource(service.label, service.owner, service.manual)


def address_reservation_grant(book: GrantBook, network: bytes, index: int, me: HostId) -> Item:
    """Build the grant that reserves the address number ``index`` for a service.

    Raises ValueError unless the host ``me`` owns the address.
    """
    owner, leaf = book.owner_and_block_at(network, index) or (None, None)
    if leaf is None or owner != me:
        raise ValueError("only its owner can reserve an index")
    return grant_to_record(Grant(network, index, 1, SERVICES, me, leaf.grant))


def address_release_grant(service: Service) -> Item:
    """Build the grant that returns a service's address to the host that created the service."""
    return grant_to_record(Grant(service.network, service.index, 1, service.creator, SERVICES, service.grant))


def build_first_record(service: Service, before: Item | None, random: int) -> Item:
    """Build a service's first record. ``before`` is the tombstone of any earlier service of that name."""
    version = edits.service_creation_version(before, service.creator, service.created_ms, random)
    kind = Kind.SERVICE if service.grant else Kind.LOCAL_SERVICE
    return edits.with_version_history(
        before, Item(kind, service_id(service.network, service.name), version, service)
    )


def updated_record(
    item: Item, settings: Settings, me: HostId, source: SettingsSource | None = None, *, now_ms: int = 0
) -> Item:
    """Build the next version of a service's record. Its source stays the same unless one is given."""
    source = source or settings_source_of(body_of(item))
    body = msgspec.structs.replace(body_of(item), **record_fields(settings), **source._asdict())
    return edits.with_version_history(
        item, Item(item.kind, item.id, edits.edit_version(item, me, now_ms), body)
    )


class ServiceAddress(msgspec.Struct, frozen=True):
    """A service's address and its reservation. The fields are those of ``Service``."""

    index: int
    ips: tuple[bytes, ...]
    creator: HostId
    grant: bytes


def former_address(service: Service) -> ServiceAddress:
    """Return the address that a service had before it moved."""
    return ServiceAddress(
        service.former_index, service.former_ips, service.former_creator, service.former_grant
    )


def moved_record(item: Item, address: ServiceAddress, me: HostId, now_ms: int) -> Item:
    """Build the next version of a service's record, in which its present address becomes the former one."""
    before = body_of(item)
    body = msgspec.structs.replace(
        before,
        **msgspec.structs.asdict(address),
        former_index=before.index,
        former_ips=before.ips,
        former_creator=before.creator,
        former_grant=before.grant,
    )
    return edits.with_version_history(
        item, Item(item.kind, item.id, edits.edit_version(item, me, now_ms), body)
    )


def service_tombstone(item: Item, me: HostId) -> Item:
    """Build a service's tombstone, which keeps only the fields that identify the service and its address."""
    empty = Settings((), (), (), "", affinity=False)
    body = msgspec.structs.replace(body_of(item), **record_fields(empty), **SettingsSource()._asdict())
    return edits.with_version_history(
        item, Item(item.kind, item.id, edits.service_removal_version(item, me), body, dead=True)
    )


def service_releasing_address(before: Item | None, after: Item | None) -> Service | None:
    """Return the service of the record ``before``, if its successor ``after`` frees the service's address.

    That is the case if ``after`` is the service's tombstone, or a later creation of the service. Otherwise
    return None.
    """
    if before is None or after is None or before.dead or before.kind != Kind.SERVICE:
        return None
    superseded = after.version.incarnation > before.version.incarnation
    same_removed = after.dead and after.version.incarnation == before.version.incarnation
    return body_of(before) if superseded or same_removed else None


def body_of(item: Item) -> Service:
    """Return the body of a service's record or tombstone."""
    if not isinstance(item.body, Service):
        raise TypeError("not a service's record")
    return item.body
