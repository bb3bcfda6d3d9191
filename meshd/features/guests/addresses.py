"""Chooses a guest's addresses, so that it keeps its first one on whichever host it starts.

A guest that resumes from a saved state never asks for its address again. So a gossiped record names the guest
that had each address last. There is one record per address, not per guest, so a subnet's size bounds them.
The record reserves nothing: the address's owner must grant it like any other.

meshd cannot configure IPv6 in a guest, and callers would wait for an address that it lacks. So a guest with
IPv4 gets an IPv6 address only on request.
"""

import hashlib
import re
from collections.abc import Hashable, Iterable, Iterator
from functools import partial

from meshd import shell
from meshd.core.plan import names
from meshd.core.state.addresses.singles import Allocation, index_or_hash
from meshd.core.state.attachments import GUEST_IFNAME
from meshd.core.state.indexed import IndexedDict
from meshd.core.state.store import Change
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.addresses import per_family
from meshd.features.addresses.former import is_auto_assignable
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.request import ChosenAddresses
from meshd.model import (
    ID_BYTES,
    ContainerRef,
    Endpoint,
    GuestAddress,
    Item,
    Kind,
    NetworkId,
    Version,
    text_ip,
    text_mac,
)
from meshd.system.agent.hooks import Hooks

_GENERATED_NAME = re.compile(f"ep-[0-9a-f]{{{names.NAME_HEX}}}")


def guest_identity(mac: bytes, name: str) -> ContainerRef:
    """Return the identity by which a restarted guest gets its address back. A clone has another name."""
    given = "" if _GENERATED_NAME.fullmatch(name) else name  # a migration passes such a name on
    return ContainerRef("guest", f"{text_mac(mac)} {given}", restartable=True)


class GuestAddresses(IndexedDict[bytes, GuestAddress]):
    """The cluster's records of guests' addresses, by record id."""

    def __init__(self, ctx: EndpointContext) -> None:
        super().__init__()
        self._ctx = ctx
        self._cluster = ctx.cluster

    def hooks(self) -> Iterator[Hooks]:
        """Follow the records."""
        yield Hooks(index={Kind.GUEST_ADDRESS: self._changed})

    def _changed(self, change: Change) -> None:
        if isinstance(change.body, GuestAddress) and change.body.guest:
            self[change.key.id] = change.body
        else:
            self.pop(change.key.id, None)

    def _index_keys(self, value: GuestAddress) -> list[Hashable]:
        return [(value.network, value.guest)]

    def _records_of(self, network: NetworkId, guest: ContainerRef) -> list[GuestAddress]:
        """Return a guest's records, newest first. It has several only if it was started in a partition."""
        ids = self._lookup_by_secondary_key((network, guest.id))
        return [self[id_] for id_ in sorted(ids, key=self._written_ms, reverse=True)]

    def _written_ms(self, id_: bytes) -> int:
        item = self._cluster.store.get(Kind.GUEST_ADDRESS, id_)
        return item.version.incarnation if item else 0

    def _last_addresses(self, network: NetworkId, guest: ContainerRef) -> tuple[bytes, ...]:
        """Return the addresses that a guest had last, or none if another guest has had them since."""
        if records := self._records_of(network, guest):
            return records[0].ips
        # There are no records for a `bridge` network, or for a guest that last ran under 0.2.2314.
        for former in self._ctx.former_addresses.of(network, guest, GUEST_IFNAME):
            if self._cluster.store.get(Kind.GUEST_ADDRESS, _record_id(network, former.ips)) is None:
                return former.ips
        return ()

    def identify(self, adopted: Endpoint) -> ContainerRef:
        """Return the identity of an adopted guest, whose rebuilt endpoint may lack its name."""
        record = self.get(_record_id(adopted.network, adopted.ips))
        mac, _, name = record.guest.partition(" ") if record else ("", "", "")
        return guest_identity(adopted.mac, name if mac == text_mac(adopted.mac) else adopted.name)

    async def remember(self, guests: Iterable[tuple[ContainerRef, Endpoint]]) -> None:
        """Record the addresses of local guests, where that is not done yet. Raises Unavailable (disk)."""
        cluster = self._cluster
        changed: dict[bytes, GuestAddress] = {}
        for guest, endpoint in guests:
            wanted = GuestAddress(endpoint.network, endpoint.ips, guest.id)
            known = self._records_of(endpoint.network, guest)
            if known != [wanted] and cluster.store.get(Kind.NETWORK, endpoint.network) is not None:
                for each in known:
                    changed.setdefault(
                        _record_id(each.network, each.ips), GuestAddress(each.network, each.ips, "")
                    )
                changed[_record_id(wanted.network, wanted.ips)] = wanted
        if changed:
            await cluster.writer.commit([self._item(id_, body) for id_, body in changed.items()])

    def _item(self, id_: bytes, body: GuestAddress) -> Item:
        written_ms = max(self._cluster.clock.wall_ms(), self._written_ms(id_) + 1)
        return Item(Kind.GUEST_ADDRESS, id_, Version(written_ms, 0, self._cluster.me), body)

    async def choose(
        self,
        guest: ContainerRef,
        recipient: AddressRecipient,
        requested: tuple[bytes, ...],
        *,
        restored: bool,
    ) -> ChosenAddresses:
        """Reserve the requested addresses, and the guest's last ones unless a request replaces them.

        A guest that boots can do with another address, but a ``restored`` one cannot. Raises as
        ``per_family.allocate`` does.
        """
        layout = recipient.layout
        lengths = {*map(len, requested)}
        last = self._last_addresses(recipient.network.id, guest)
        warnings = []
        if not restored:
            layout.check_not_retired([ip for ip in requested if ip not in last])
            if last[1:] and len(last[1]) not in lengths:
                ipv6 = text_ip(last[1])
                warnings.append(
                    f"the guest no longer has the address {ipv6}; if it uses it, pass --ip {ipv6}"
                )
            last = tuple(ip for ip in last[:1] if is_auto_assignable(layout, index_or_hash(layout, ip)))
        elif not last and min(each.prefix.max_prefixlen // 8 for each in layout.subnets) not in lengths:
            what = f"the restored guest's address on network {layout.name} is unknown, or is another guest's"
            raise Conflict(what, "give its address with --ip, or boot it instead", unchanged=True)
        if kept := tuple(ip for ip in last if len(ip) not in lengths):
            try:
                wanted = tuple(sorted(kept + requested, key=len))
                return ChosenAddresses(await self._allocate(recipient, wanted), True, tuple(warnings))
            except (BadRequest, Conflict, Unavailable) as error:
                what = f"the guest cannot keep its address {text_ip(kept[0])}: {error.what}"
                if restored:
                    raise Conflict(what, _restore_hint(recipient, kept[0]), unchanged=True) from None
                warnings.append(what)
        return ChosenAddresses(await self._allocate(recipient, requested), bool(requested), tuple(warnings))

    async def _allocate(self, recipient: AddressRecipient, wanted: tuple[bytes, ...]) -> Allocation:
        has_ipv6 = any(len(ip) == 16 for ip in wanted)
        allocate = partial(per_family.allocate, recipient, wanted, alone=not has_ipv6)
        found = await self._ctx.address_ctx.grant_requests.with_retries(allocate)
        return found if has_ipv6 else Allocation(found.index, found.ips[:1], found.apart[:1])


def _restore_hint(recipient: AddressRecipient, ip: bytes) -> str:
    cluster = recipient.cluster
    owner = cluster.grants.owner_of(recipient.network.id, index_or_hash(recipient.layout, ip))
    hint = "boot the guest instead, which gives it a new address, or restore it once the address is available"
    if owner and owner in cluster.members and owner not in cluster.alive():
        name = cluster.host_name(owner)
        hint += f"; if {name} is permanently off: {shell.forget_host_command(name)}"
    return hint


def _record_id(network: NetworkId, ips: tuple[bytes, ...]) -> bytes:
    return hashlib.blake2b(network + ips[0], digest_size=ID_BYTES).digest()
