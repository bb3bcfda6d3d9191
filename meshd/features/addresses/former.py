"""Remembers the address that each of this host's containers last had, so that it gets the address back.

A record is written with an endpoint's tombstone, and stays until the container's next tombstone replaces it.
It reserves nothing: other endpoints can get the address, but get it last (state/addresses/allocation.py).
"""

import hashlib
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from ipaddress import ip_address, ip_network

import msgspec
import structlog

from meshd.core.state import compose
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import Allocation
from meshd.core.state.indexed import IndexedDict
from meshd.core.state.networks.prefixes import find_overlap
from meshd.core.state.readiness import Health
from meshd.core.state.store import Change
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.addresses.obtain import AddressRecipient
from meshd.model import ID_BYTES, ContainerRef, EndpointId, FormerAddress, Item, Key, Kind, NetworkId, Version
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.addresses")

REMEMBERED_MAX = 1024  # per host; a bridge has no more ports than that
LONG_RUN_MS = 600_000  # a named container that ran this long is likely to be started again


class FormerAddresses(IndexedDict[bytes, FormerAddress]):
    """This host's records of former addresses, by record id."""

    def __init__(self, tables: Tables) -> None:
        super().__init__()
        self._tables = tables
        self._serial = 0

    def _index_keys(self, value: FormerAddress) -> list[Hashable]:
        container = value.container
        scope = (value.network, container.runtime)
        return [scope, (*scope, "id", container.id), (*scope, "name", container.name)]

    def changed(self, change: Change) -> None:
        """Follow a change to a record."""
        before = self.pop(change.key.id, None)
        if before is not None and before.is_kept:
            self._tables.usage.release_container_hold(before.network, before.index, _eviction_rank(before))
        if isinstance(body := change.body, FormerAddress):
            self[change.key.id] = body
            self._serial = max(self._serial, body.serial)
            if body.is_kept:
                self._tables.usage.hold_for_returning_container(
                    body.network, body.index, _eviction_rank(body)
                )

    def on(self, network: NetworkId, runtime: str) -> list[FormerAddress]:
        """Return the former addresses of a runtime's containers on a network, oldest release first."""
        return sorted(
            (self[id_] for id_ in self._lookup_by_secondary_key((network, runtime))),
            key=lambda each: each.serial,
        )

    def of(self, network: NetworkId, container: ContainerRef, ifname: str) -> list[FormerAddress]:
        """Return a container's former addresses, best first. A new container gets those of its namesake."""
        ids = self._record_ids_matching(network, container, "id") or self._record_ids_matching(
            network, container, "name"
        )
        return sorted((self[id_] for id_ in ids), key=lambda each: (each.ifname != ifname, -each.serial))

    def _record_ids_matching(self, network: NetworkId, container: ContainerRef, field: str) -> set[bytes]:
        value = container.id if field == "id" else container.name
        return (
            {*self._lookup_by_secondary_key((network, container.runtime, field, value))} if value else set()
        )

    def is_free(self, former: FormerAddress) -> bool:
        """Return whether no endpoint has or awaits a former address."""
        return former.index not in self._tables.usage.of(former.network).holders

    def remember(
        self, endpoints: Iterable[EndpointId], now_ms: int, boot_id: str
    ) -> tuple[list[Item], list[Key]]:
        """Return the records to write and the records to drop when these local endpoints are released."""
        tables = self._tables
        new = dict[bytes, FormerAddress]()
        dropped = set[bytes]()
        for id_ in endpoints:
            endpoint = tables.endpoints.get(id_)
            attachment = tables.attachments.get(id_)
            if endpoint is None or attachment is None or (container := attachment.container) is None:
                continue
            if ran_long := bool(container.name) and now_ms - endpoint.created_ms >= LONG_RUN_MS:
                container = msgspec.structs.replace(container, restartable=True)
            namesakes = self._record_ids_matching(endpoint.network, container, "name")
            origin = compose.identity_from_labels(endpoint.labels)
            is_service = bool(container.name and origin.service) and not origin.one_off
            self._serial += 1
            former = FormerAddress(
                endpoint.network, endpoint.index, endpoint.ips, container, attachment.ifname, self._serial,
                recreatable=ran_long or is_service or any(self[each].recreatable for each in namesakes),
                name="" if endpoint.labels_pending and container.name else endpoint.name,
                aliases=endpoint.aliases, labels=endpoint.labels, released_ms=now_ms,
                rebooted=attachment.boot_id != boot_id,
                serving=endpoint.health in (Health.HEALTHY, Health.STOPPING),
            )  # fmt: skip
            new[_record_id(former)] = former
            dropped |= {each for each in namesakes if self[each].ifname == attachment.ifname}
        dropped -= new.keys()
        if len(self) + len(new) > REMEMBERED_MAX:
            staying = {id_: each for id_, each in (self | new).items() if id_ not in dropped}
            dropped.update(
                sorted(staying, key=lambda id_: self._retention_rank(staying[id_]))[:-REMEMBERED_MAX]
            )
        items = [self._item(each) for id_, each in new.items() if id_ not in dropped]
        return items, [Key(Kind.FORMER_ADDRESS, id_) for id_ in dropped if id_ in self]

    def removed(self, formers: Iterable[FormerAddress]) -> list[Item]:
        """Return records that mark containers as removed. A namesake still gets the address if it is free."""
        replace = msgspec.structs.replace
        return [
            self._item(replace(each, container=replace(each.container, restartable=False)))
            for each in formers
            if self.get(_record_id(each)) == each
        ]

    def _retention_rank(self, former: FormerAddress) -> tuple[bool, bool, int]:
        return former.network in self._tables.networks, former.is_kept, _eviction_rank(former)

    def _item(self, former: FormerAddress) -> Item:
        before = self._tables.store.get(Kind.FORMER_ADDRESS, _record_id(former))
        counter = before.version.counter + 1 if before is not None else 0
        return Item(
            Kind.FORMER_ADDRESS, _record_id(former), Version(former.serial, counter, self._tables.me), former
        )


def _eviction_rank(former: FormerAddress) -> int:
    """Order kept addresses for when they run short: removed containers lose theirs first, then the oldest."""
    return former.serial + (former.container.restartable << 64)


def _record_id(former: FormerAddress) -> bytes:
    container = former.container
    key = (former.network, container.runtime, container.id or container.name or former.index, former.ifname)
    return hashlib.blake2b(msgspec.msgpack.encode(key), digest_size=ID_BYTES).digest()


async def reserve_former_address(
    to: AddressRecipient,
    formers: Sequence[FormerAddress],
    allot: Callable[[tuple[bytes, ...]], Awaitable[Allocation]],
) -> Allocation | None:
    """Reserve the first of ``formers`` that is free, by calling ``allot``. Return None if that fails.

    Only one is tried, because the attempt may have to wait for the host that now owns the address.
    """
    holders = to.cluster.usage.of(to.network.id).holders
    for former in formers:
        if former.index not in holders and is_auto_assignable(to.layout, former.index):
            try:
                return await allot(former.ips)
            except (BadRequest, Conflict, Unavailable) as error:
                log.info("former address not available", container=former.container.name, error=error.what)
                break
    return None


def check_not_newly_retired(
    tables: Tables, formers: FormerAddresses, layout: AddressLayout, ips: Sequence[bytes]
) -> None:
    """Raise BadRequest if a container asks for a retired address, unless it was a fixed one on this host.

    Without that exception, a reboot during a move would stop the containers that have a fixed address.
    """
    for ip in filter(layout.is_retired, ips):
        had = (each for each in formers.values() if each.network == layout.network and ip in each.ips)
        if all(each.container.automatic for each in had) or is_reused(tables, layout.network, ip):
            layout.check_not_retired([ip])


def is_reused(tables: Tables, network: NetworkId, ip: bytes) -> bool:
    """Return whether an address is in a vacated subnet that another network has taken."""
    is_own = any(ip_address(ip) in ip_network(each.cidr) for each in tables.networks[network].subnets)
    return not is_own and find_overlap(ip_network(ip), tables.claims.prefixes()) is not None


def is_auto_assignable(layout: AddressLayout, index: int) -> bool:
    """Return whether an index may be assigned to an endpoint that did not ask for it."""
    space = layout.index_space_containing(index)
    return space is not None and space.auto[0] <= index < space.auto[1]
