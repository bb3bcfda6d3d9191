"""Keeps a restored backup from undoing policy changes that this host has already enforced.

The kernel outlives a restore. So the daemon lists the removed rules and the live isolations in an nftables
table without rules, ``inet meshd_ledger``, and compares its records with that list when it starts. A reboot
empties the list, and then only the other hosts can tell that the records are old.
"""

from collections.abc import Container, Mapping

import structlog

from meshd.core.plan.elements import SetElementKey, SetSpec, unpack_key_fields
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.store import Change, Store
from meshd.features.policy.enforce.enforcer import Enforcer
from meshd.features.policy.model import records, requests
from meshd.model import Isolation, Item, Kind, NetworkId, Rule, text_id
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.policy")

ENTRIES_MAX = 20_000  # per network; beyond that, the oldest removals are no longer listed
_ENTRY = SetSpec("inet", ("ipv6_addr",) * 3)  # as 128-bit numbers: network id, record id, version counter
SETS = {"removed": _ENTRY, "isolations": _ENTRY}
_KINDS = {"removed": (Kind.RULE, Kind.LOCAL_RULE), "isolations": (Kind.ISOLATION, Kind.LOCAL_ISOLATION)}


class EnforcedChangeLedger(Ruleset):
    """The nftables table ``inet meshd_ledger``. ``lost`` holds the networks whose policy records are lost."""

    def __init__(self, store: Store, networks: Container[NetworkId], lost: Container[NetworkId]) -> None:
        super().__init__("ledger", SETS, {"inet": ""})
        self._store = store
        self._networks = networks
        self._lost = lost
        self._entries: dict[NetworkId, dict[bytes, SetElementKey]] = {}
        self._stale: set[tuple[NetworkId, bytes]] = set()

    def follow(self, change: Change) -> None:
        """List a rule that was removed or an isolation that was added, or take it off the list."""
        item = change.item
        id_ = change.key.id
        body = getattr(item or change.before, "body", None)
        if not isinstance(body, (Rule, Isolation)):
            return
        entries = self._entries.setdefault(body.network, {})
        is_rule = isinstance(body, Rule)
        changed = [id_] if entries.pop(id_, None) else []
        if item is not None and item.dead == is_rule:
            name = "removed" if is_rule else "isolations"
            entries[id_] = self.key(name, body.network, id_, item.version.counter)
            changed.append(id_)
        if len(entries) > ENTRIES_MAX:
            changed.append(next(each for each, element in entries.items() if element.set == "removed"))
            del entries[changed[-1]]
        if not entries:
            del self._entries[body.network]
        if not is_rule:
            self.put(("lost", body.network), {})
        self._note(body.network, changed)

    def network_changed(self, change: Change) -> None:
        """List a network's entries only while the network exists."""
        if (change.body is None) != (change.former is None):
            self._note(change.key.id, [*self._entries.get(change.key.id, ())])
            self.put(("lost", change.key.id), {})

    def keep_inherited(self, inherited: Mapping[SetElementKey, bytes]) -> None:
        """Keep listing the isolations whose records are lost, so that another restart notices that too."""
        kept: dict[NetworkId, dict[SetElementKey, bytes]] = {}
        for element in inherited:
            if element.set == "isolations" and (network := unpack_key_fields(element, SETS)[0]) in self._lost:
                kept.setdefault(network, {})[element] = b""
        for network, elements in kept.items():
            self.put(("lost", network), elements)

    def compare(self, held: Mapping[SetElementKey, bytes]) -> tuple[list[Item], set[NetworkId]]:
        """Return the live rules that ``held`` lists as removed, and the networks that lack an isolation."""
        revived = []
        incomplete = set()
        for element in held:
            network, id_, counter = unpack_key_fields(element, SETS)
            item = next(filter(None, (self._store.get(kind, id_) for kind in _KINDS[element.set])), None)
            if item is not None and item.version.counter >= int.from_bytes(counter, "big"):
                continue
            if element.set == "isolations":
                incomplete.add(network)
            elif item is not None and not item.dead:
                revived.append(item)
        return revived, incomplete

    def _note(self, network: NetworkId, ids: list[bytes]) -> None:
        if ids:
            self._stale.update((network, id_) for id_ in ids)
            self.defer_until_next_write(self._flush)

    def _flush(self) -> None:
        stale = self._stale
        self._stale = set()
        for network, id_ in stale:
            element = self._entries.get(network, {}).get(id_) if network in self._networks else None
            self.put(id_, {} if element is None else {element: b""})


async def remove_restored_rules(cluster: Cluster, enforcer: Enforcer, ledger: EnforcedChangeLedger) -> None:
    """Remove the rules that a restore has brought back. Call this before the first write to the kernel.

    If the restore has dropped an isolation, the network's policy counts as lost, so running endpoints keep
    their rules. Raises KernelError, or Unavailable on a disk error.
    """
    revived, incomplete = ledger.compare(await cluster.reconciler.read_elements(ledger))
    enforcer.tables.recorded -= incomplete
    for item in revived:
        if isinstance(item.body, Rule):
            rule = requests.describe_entry(item.body)
            log.warning("the stored state has a rule that was removed", id=text_id(item.id), rule=rule)
    if revived:
        await cluster.writer.commit([records.build_tombstone(item, cluster.me) for item in revived])
