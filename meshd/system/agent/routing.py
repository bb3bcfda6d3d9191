"""Keeps the features' routing rules and routes (plan/routing.py) in the kernel.

Each step of the reconciler calls ``begin`` before it changes nftables, and ``finish`` after it changes the
devices. So a packet mark never lacks its routing rule.
"""

import errno
import functools
from collections.abc import Callable, Iterable, Set

from meshd.core.plan import names
from meshd.core.plan.changes.findings import WHY_ABSENT
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.changes.routing import HOST_TABLES, Difference, RoutingState, Wanted, may_be_ours
from meshd.core.plan.objects import Finding
from meshd.core.plan.routing import MAIN_TABLE, Entry, RouteSet, RoutingRule, TableRoute
from meshd.errors import KernelError
from meshd.system.kernel.rtnetlink.routing import Routing

WHY_SURPLUS = "nothing on this host needs it"
WHY_TAKEN = "another cluster on this host has a route in its place, which was left unchanged"

# The errors for an entry that no packet needs: the kernel lacks IPv6 or policy routing, IPv6 is disabled on
# the device, or the device has just gone.
_NOT_APPLICABLE = (errno.EAFNOSUPPORT, errno.EOPNOTSUPP, errno.EACCES, errno.ENODEV, errno.ENETDOWN)
# The kernel deletes the first rule that has at least the given selectors, and only one of two duplicates. So
# the result of a deletion is checked, and corrected up to this many times.
_PASSES = 3


class RouteSets:
    """The route sets of all features. Runs on the event loop; ``on_change`` schedules a write."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._sets: list[RouteSet] = []
        self._changed = False

    def add(self, routes: RouteSet) -> None:
        """Start managing a route set."""
        self._sets.append(routes)
        self._changed, routes.on_change = True, self._note_change

    def _note_change(self) -> None:
        self._changed = True
        self._on_change()

    def take_changes(self) -> Wanted | None:
        """Return the wanted entries of all active sets, or None if none has changed since the last call."""
        changed = self._changed
        self._changed = False
        return {each: each.wanted() for each in self._sets if each.active} if changed else None

    def release(self) -> list[RouteSet]:
        """Stop managing all sets, and return them so that the caller can delete their entries."""
        released = self._sets
        self._sets = []
        return released


class RouteReconciler:
    """Adds, repairs and deletes the entries of the route sets. Runs in the kernel thread.

    ``host_is_shared`` returns whether another cluster runs on this host.
    """

    def __init__(self, kernel: Routing, host_is_shared: Callable[[], bool]) -> None:
        self._kernel = kernel
        self._host_is_shared = host_is_shared
        self._cluster = ""
        self._wanted: Wanted = {}
        self._devices: set[str] = set()  # the devices of the wanted routes
        self._present: set[Entry] = set()  # the wanted entries that were last seen in the kernel
        self._retired: set[Entry] = set()  # the surplus entries that this daemon has wanted before
        self._inherited: set[Entry] = set()  # the surplus entries that an earlier daemon has left
        self._surplus: dict[Entry, RouteSet] = {}
        self._inapplicable: set[Entry] = set()
        self._searched: set[RouteSet] = set()  # the sets whose earlier entries have been looked for
        self._tables_at_start: set[int] | None = None
        self._unfinished = False  # whether ``finish`` has to read the kernel even if no device has changed
        self._repaired: list[Named] = []
        self.refused: dict[Entry, KernelError] = {}  # the additions and deletions that have failed
        self.error: KernelError | None = None  # why the kernel could not be read
        self.deletions_withheld = False  # whether surplus entries are kept until this host is in sync

    def counts(self) -> dict[str, int]:
        """Count the entries that are known to be ``missing`` or ``stale``."""
        missing = len(self.refused.keys() - self._surplus.keys()) + (self.error is not None)
        return {"missing": missing, "stale": len(self._surplus)}

    def take_repaired_entries(self) -> list[Named]:
        """Return the entries that were restored or deleted, since the last call, to undo others' changes."""
        repaired = self._repaired
        self._repaired = []
        return repaired

    def begin(self, wanted: Wanted | None, cluster: str, *, check: bool = False) -> None:
        """Add the missing entries. If nothing has changed (``wanted`` is None), do so only with ``check``."""
        self._cluster = cluster
        if wanted is not None:
            self._wanted = wanted
            routes = (each for some in wanted.values() for each in some if isinstance(each, TableRoute))
            self._devices = {hop.dev for route in routes for hop in route.hops}
        if self._wanted and (check or wanted is not None):
            self._add_missing_entries()
            self._unfinished = bool(self._surplus or self.refused)
            self.deletions_withheld &= bool(self._surplus)

    def finish(self, changed_devices: Iterable[str], *, deletions: bool) -> None:
        """Add the routes of new devices, then delete the surplus entries.

        Without ``deletions``, only entries that this daemon has wanted before are deleted.
        """
        if not self._unfinished and (not self._devices or self._devices.isdisjoint(changed_devices)):
            return
        self._unfinished, refused = False, dict[Entry, KernelError]()
        for _ in range(_PASSES):
            if (found := self._add_missing_entries(as_repair=False)) is None:
                return
            unused = {each for each, owner in found.surplus.items() if _rulesets_are_written(owner)}
            self.deletions_withheld = not deletions and bool(unused - self._retired)
            if not (due := (unused if deletions else unused & self._retired) - refused.keys()):
                break
            refused |= self._kernel.delete(due, found.state.devices)
            self._repaired += _names(due - refused.keys() - self._retired - self._inherited)
        else:
            self._add_missing_entries(as_repair=False)
        self.refused |= refused

    def remove(self, sets: Iterable[RouteSet]) -> None:
        """Delete all entries of these sets, after the host has left the cluster. Raises KernelError."""
        self._wanted = dict.fromkeys(sets, frozenset[Entry]())
        found = self._compare_with_kernel()
        self._wanted = {}
        for entry, error in self._kernel.delete(found.surplus, found.state.devices).items():
            raise KernelError(
                f"{' '.join(entry.named)} was not deleted", errno=error.errno, words=error.words
            )

    def add_findings(self, findings: dict[str, list[Finding]]) -> None:
        """Add the missing, altered, surplus and foreign entries to ``findings``. Raises KernelError."""

        def finding(entry: Entry, why: str) -> Finding:
            error = self.refused.get(entry)
            return Finding(*entry.named, f"{why}; {error.what}" if error else why)

        if not self._wanted:
            return
        found = self._compare_with_kernel()
        for entry in _sort_routes_before_rules(found.missing - self._inapplicable):
            other = found.altered.get(entry)
            why = f"differs: the kernel has {other.named[1]} proto {other.protocol}" if other else WHY_ABSENT
            findings["missing"].append(finding(entry, why))
        surplus = found.surplus.keys() - found.altered.values()
        findings["stale"] += (finding(each, WHY_SURPLUS) for each in _sort_routes_before_rules(surplus))
        findings["foreign"] += (finding(each, "was not created by meshd") for each in found.foreign())

    def _add_missing_entries(self, *, as_repair: bool = True) -> Difference | None:
        """Return the difference that was found, or None if the kernel cannot be read."""
        try:
            found = self._compare_with_kernel()
        except KernelError as error:
            self.error = error
            return None
        refused = self._kernel.add(
            _sort_routes_before_rules(found.missing - found.taken), found.state.devices
        )
        added = found.missing - found.taken - refused.keys()
        self._invalidate_ipv6_route_cache(added, found.present)
        for replaced in added & found.altered.keys():
            found.surplus.pop(found.altered[replaced], None)
        if as_repair:
            self._repaired += _names(added & self._present)
        self._inherited |= {each for each, owner in found.surplus.items() if owner not in self._searched}
        self._inherited &= found.surplus.keys()
        self._retired = (self._retired | self._present) & found.surplus.keys()
        self._present, self._surplus, self._searched = found.present | added, found.surplus, {*self._wanted}
        self._inapplicable = {each for each, error in refused.items() if error.errno in _NOT_APPLICABLE}
        self.refused = {each: refused[each] for each in refused.keys() - self._inapplicable}
        self.refused |= {each: KernelError(WHY_TAKEN) for each in found.taken}
        self.error = None
        return found

    def _invalidate_ipv6_route_cache(self, added: Set[Entry], present: Set[Entry]) -> None:
        """Make new IPv6 routes take effect in a table that already had its rule. IPv4 needs no help."""
        tables = {each.table for each in added if isinstance(each, TableRoute) and each.to.version == 6}
        for each in present if tables else ():
            if isinstance(each, RoutingRule) and each.version == 6 and each.table in tables:
                self._kernel.invalidate_caches(each)
                return

    def _compare_with_kernel(self) -> Difference:
        """Read the rules, and only those tables that may have the features' routes. Raises KernelError."""
        kernel = self._kernel
        wanted = self._wanted
        known = self._present | self._surplus.keys()
        rules = self._read_rules()
        owned = [rule for rule in rules if may_be_ours(rule) and any(each.owns(rule) for each in wanted)]
        tables = {rule.table for rule in owned} - HOST_TABLES
        tables |= {each.table for each in known.union(*wanted.values()) if isinstance(each, TableRoute)}
        for unsearched in wanted.keys() - self._searched:
            if self._tables_at_start is None:
                self._tables_at_start = kernel.tables_in_use() - HOST_TABLES
            tables |= {*self._tables_at_start, *unsearched.tables}
        devices = kernel.devices(
            self._devices | {rule.iif for rule in owned if names.looks_like_meshd_device(rule.iif)}
        )
        routes = kernel.routes(tables - {MAIN_TABLE}, devices)
        if MAIN_TABLE in tables:
            routes += kernel.unreachable_routes()
        state = RoutingState(rules, routes, devices)
        return Difference(wanted, state, self._cluster, known, functools.cache(self._host_is_shared))

    def _read_rules(self) -> list[RoutingRule]:
        try:
            return self._kernel.rules()
        except KernelError as error:
            if error.errno == errno.EOPNOTSUPP:  # the kernel was built without policy routing
                return []
            raise


def _rulesets_are_written(routes: RouteSet) -> bool:
    return all(each.active and each.error is None for each in routes.needed_by)


def _sort_routes_before_rules(entries: Iterable[Entry]) -> list[Entry]:
    """Sort entries by name. That puts routes before rules, so that a new rule finds its table complete."""
    return sorted(entries, key=lambda each: each.named)


def _names(entries: Iterable[Entry]) -> list[Named]:
    return sorted(each.named for each in entries)
