"""Builds the records of rules and isolations, and derives each network's policy from them. No I/O.

A record's id is a hash of its content, so hosts that write different rules never overwrite each other.

Records arrive in any order, and a host that has only some of them must not allow more than the operator ever
did. A missing rule is safe, because rules only allow. But if isolation B replaces A, the tombstone of A could
arrive before B and leave the endpoints open. So an isolation's tombstone lists the isolations that remain,
and a host ignores the tombstone until it has them all.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from meshd.core.state import edits
from meshd.core.state.store import Change
from meshd.features.policy.model.decide import PermitDelta, Policy
from meshd.features.policy.model.rules import PolicyService
from meshd.model import ID_BYTES, HostId, Isolation, Item, Kind, NetworkId, Rule

KINDS = (Kind.RULE, Kind.ISOLATION, Kind.LOCAL_RULE, Kind.LOCAL_ISOLATION)

Entry = Rule | Isolation


def entry_type_name(entry: Entry) -> str:
    """Return "rule" or "isolation"."""
    return "rule" if isinstance(entry, Rule) else "isolation"


def record_id_of(entry: Entry) -> bytes:
    """Return the id of a rule's or an isolation's record."""
    if isinstance(entry, Rule):
        text = " ".join(("rule", entry.source, entry.destination, *entry.ports))
    else:
        text = f"isolation {entry.selector} {entry.egress:d} {entry.audit:d}"
    return hashlib.blake2b(
        entry.network + text.encode(), digest_size=ID_BYTES, person=b"meshd policy"
    ).digest()


def id_on_network(entry: Entry, network: NetworkId) -> bytes:
    """Return the id that a rule or an isolation would have on another network."""
    return record_id_of(msgspec.structs.replace(entry, network=network))


def record_kind_of(entry: Entry, *, local: bool) -> Kind:
    """Return the record kind of a rule or an isolation. ``local`` means that its network is host-local."""
    if isinstance(entry, Rule):
        return Kind.LOCAL_RULE if local else Kind.RULE
    return Kind.LOCAL_ISOLATION if local else Kind.ISOLATION


def build_policy_record(
    entry: Entry, before: Item | None, writer: HostId, *, local: bool, now_ms: int = 0
) -> Item:
    """Build the record that adds a rule or an isolation. ``before`` is its earlier record or tombstone."""
    version = edits.edit_version(before, writer, now_ms)
    return edits.with_version_history(
        before, Item(record_kind_of(entry, local=local), record_id_of(entry), version, entry)
    )


def build_tombstone(item: Item, writer: HostId, staying: Iterable[Item] = (), *, now_ms: int = 0) -> Item:
    """Return the tombstone of a record. ``staying`` are the isolations that remain on its network.

    Without ``now_ms``, the tombstone outranks only this version of the record, and no later addition.
    """
    body = item.body
    if isinstance(body, Isolation):
        after = tuple(sorted((each.id, each.version.counter) for each in staying))
        body = msgspec.structs.replace(body, after=after)
    version = edits.edit_version(item, writer, now_ms)
    return edits.with_version_history(item, Item(item.kind, item.id, version, body, dead=True))


class PolicyUpdate(NamedTuple):
    """What one record changed in a network's policy."""

    network: NetworkId
    permits: PermitDelta = PermitDelta()
    isolations: bool = False  # the isolations in force, or a service that one names, have changed
    service: str = ""  # the name of a service that has changed


class PoliciesByNetwork:
    """The policies of all networks."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[PolicyUpdate], None]] = []
        """Called after each change that affects what is allowed."""
        self.networks: dict[NetworkId, Policy] = {}
        """The policy of each network that has a rule, a service, or an isolation or its tombstone."""
        self._isolations: dict[NetworkId, dict[bytes, Item]] = {}  # isolation records and their tombstones
        # An empty policy leaves ``networks``, but a caller that still has the object must see later changes.
        self._referenced: WeakValueDictionary[NetworkId, Policy] = WeakValueDictionary()

    def of(self, network: NetworkId) -> Policy:
        """Return a network's policy, which is empty if it has none."""
        return self.networks.get(network) or Policy()

    def follow(self, change: Change) -> None:
        """Update a network's policy after the record of a rule or an isolation has changed."""
        item = change.item
        id_ = change.key.id
        body = getattr(item or change.before, "body", None)
        before = getattr(change.before, "body", None)
        if isinstance(body, Entry) and isinstance(before, Entry) and before.network != body.network:
            # The record has moved to another network (only a forged one can): remove it from the old one.
            self.follow(Change(change.key, None, change.before))
        if isinstance(body, Rule):
            live = item is not None and not item.dead
            delta = self._get_or_create_policy(body.network).put_rule(id_, body if live else None)
            self._notify_listeners(PolicyUpdate(body.network, delta))
        elif isinstance(body, Isolation):
            items = self._isolations.setdefault(body.network, {})
            if item is None:
                items.pop(id_, None)
            else:
                items[id_] = item
            policy = self._get_or_create_policy(body.network)
            now = _isolations_in_force(items)
            changed = _reject_flags(now) != _reject_flags(policy.isolations)
            policy.set_isolations(now)
            self._notify_listeners(PolicyUpdate(body.network, isolations=changed))
            if not items:
                del self._isolations[body.network]
        if isinstance(body, Entry):
            self._drop_if_empty(body.network)

    def put_service(self, network: NetworkId, name: str, service: PolicyService | None) -> None:
        """Apply a change of a service. ``service`` is None if it was removed."""
        policy = self._get_or_create_policy(network)
        if policy.services.get(name) != service:
            isolated = any(each.selector == name for each in policy.isolations.values())
            self._notify_listeners(PolicyUpdate(network, policy.put_service(name, service), isolated, name))
        self._drop_if_empty(network)

    def _drop_if_empty(self, network: NetworkId) -> None:
        policy = self.networks[network]
        if not (policy.rules or policy.services or network in self._isolations):
            del self.networks[network]

    def _get_or_create_policy(self, network: NetworkId) -> Policy:
        if network not in self.networks:
            self.networks[network] = self._referenced.setdefault(network, Policy())
        return self.networks[network]

    def _notify_listeners(self, update: PolicyUpdate) -> None:
        if update != PolicyUpdate(update.network):
            for listener in self.listeners:
                listener(update)


def _reject_flags(isolations: Mapping[bytes, Isolation]) -> dict[bytes, bool]:
    return {id_: each.reject for id_, each in isolations.items()}


def has_same_options(one: Entry, other: object) -> bool:
    """Return whether ``other``, the body of a record with the id of ``one``, has the same options."""
    return other is not None and getattr(one, "reject", False) == getattr(other, "reject", False)


def _isolations_in_force(items: Mapping[bytes, Item]) -> dict[bytes, Isolation]:
    """Return the isolations to enforce, given a network's isolation records and tombstones.

    A tombstone lists the isolations that remain after the removal. Until this host has all of those, the
    removed isolation stays in force.
    """

    def has(id_: bytes, counter: int) -> bool:
        return id_ in items and items[id_].version.counter >= counter

    return {
        id_: item.body
        for id_, item in items.items()
        if isinstance(item.body, Isolation)
        and not (item.dead and all(has(*each) for each in item.body.after))
    }
