"""Keeps the tc filters of the policy barrier (plan/barrier.py) and the network guard (plan/guard.py)."""

from collections.abc import Iterable, Mapping

from meshd.core.plan import barrier, guard, names
from meshd.core.plan.barrier import FilterAttachPoint, GuardedDirection
from meshd.core.plan.changes.findings import WHY_ABSENT, WHY_STALE
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.kerneloptions import MissingOptionError
from meshd.core.plan.objects import Finding, KernelObjects, Link
from meshd.core.plan.reserved_numbers import BARRIER_PREFERENCE
from meshd.core.plan.rulesets import Changes
from meshd.errors import KernelError
from meshd.system.kernel.firewall import tcfilters
from meshd.system.kernel.netlink.netlink import Netlink


class BarrierFilterManager:
    """Writes and repairs the filters. Methods block; use one thread at a time.

    A filter drops everything that the nftables rules have not marked. So call ``lift`` before a write to the
    rules' sets, and ``extend`` after it. ``links`` are always meshd's devices, as the kernel has them.
    """

    def __init__(self, link: Netlink) -> None:
        self._netlink = link
        self._guarded: set[GuardedDirection] = set()
        self._pending: set[GuardedDirection] = set()  # the endpoints whose rules are not in the kernel yet
        self._installed: dict[FilterAttachPoint, bytes] = {}
        # The network guard's filters. None while the kernel may have rules that do not label packets for it.
        self._guards: dict[FilterAttachPoint, bytes] | None = None
        self._guards_changed = False
        self._was_read = False
        self._exempt_ports: set[str] = set()
        self.inherited: set[GuardedDirection] = set()
        """The endpoints that the daemon's previous run protected, and that have no record so far."""
        self.refused: dict[FilterAttachPoint, KernelError] = {}
        """The filters that could not be written or deleted."""

    @property
    def in_use(self) -> bool:
        """Whether any endpoint is behind the barrier."""
        return bool(self._guarded or self.inherited)

    @property
    def missing(self) -> int:
        """The number of refused filters, without those for which the kernel lacks an option."""
        return sum(not isinstance(error, MissingOptionError) for error in self.refused.values())

    def expendable(self, *, keep_pods: bool) -> set[GuardedDirection]:
        """Return the inherited endpoints whose filters may go. ``keep_pods`` exempts NetworkPolicy's."""
        return {each for each in self.inherited if not (keep_pods and each.pod)}

    def guard_networks(self, have: KernelObjects) -> None:
        """Have the next ``extend`` or ``repair`` guard these devices. Call only once the rules are loaded."""
        self._guards = guard.desired_filters(have)
        self._guards_changed = True

    def lift(self, changes: Changes, links: Mapping[str, Link]) -> None:
        """Note changes of the policy's sets, and remove the filters of endpoints whose isolation ends."""
        lifted = False
        for element, data in changes.items():
            if element.set in barrier.ALL_SETS:
                barred = barrier.decode_guarded_direction(element)
                if data is None:
                    lifted |= barred in self._guarded or barred in self.inherited
                    for each in (self._guarded, self._pending, self.inherited):
                        each.discard(barred)
                else:
                    self._pending.add(barred)
        if lifted:
            self._sync_filters(links)

    def extend(self, links: Mapping[str, Link], changed: Iterable[str], *, has_rules: bool) -> None:
        """Add the filters for newly isolated endpoints, and for the devices that were ``changed``.

        ``has_rules`` says whether the last write to the policy's nftables table succeeded.
        """
        added = has_rules and self._mark_pending_as_guarded()
        if (devices := {*changed}) and self._installed:
            self._installed = {
                slot: each for slot, each in self._installed.items() if slot.device not in devices
            }
        if added or self._guards_changed or (devices and self.in_use):
            self._sync_filters(links)

    def spare(self, port: str, links: Mapping[str, Link], *, spared: bool) -> None:
        """Leave a new bridge port without the qdisc, so that another program can add its own, or end that."""
        if not spared:
            self._exempt_ports.discard(port)
            self._sync_filters(links)
            return
        self._exempt_ports.add(port)
        if any(slot.device == port for slot in self._installed):
            self._installed = {slot: each for slot, each in self._installed.items() if slot.device != port}
            tcfilters.delete_qdiscs(self._netlink, self._ifindexes_by_name([port]).values())

    def repair(
        self, links: Mapping[str, Link], *, has_rules: bool, deletions: bool, keep_pods: bool = False
    ) -> list[Named]:
        """Undo other programs' changes, and return the repaired filters. Raises KernelError.

        If ``deletions`` is true, also delete the unwanted filters that the daemon's previous run left.
        """
        if has_rules:
            self._mark_pending_as_guarded()
        before = self._installed
        if self._was_read and not self.in_use and all(slot.handle == barrier.GUARD for slot in before):
            links = {name: link for name, link in links.items() if guard.is_guarded(name)}
        self._installed = self._read(links)
        if not self._was_read:
            self.inherited = barrier.guarded_directions_in_filters(self._installed, links) - self._guarded
            self._was_read = True
        if deletions:
            self.inherited -= self.expendable(keep_pods=keep_pods)
        damaged = [slot for slot, program in before.items() if self._installed.get(slot) != program]
        self._sync_filters(links)
        return [_filter_display_name(slot) for slot in damaged if slot in self._installed]

    def findings(self, links: Mapping[str, Link]) -> tuple[list[Finding], list[Finding]]:
        """Return the missing and the unwanted filters, for ``meshctl diff``. Raises KernelError."""
        barred = self._guarded | self._pending
        have = self._read(links)
        wanted = barrier.desired_filters(barred, links) | self._guard_filters(links)

        def finding(slot: FilterAttachPoint, why: str) -> Finding:
            return Finding(
                *_filter_display_name(slot),
                why + (f"; {self.refused[slot].what}" if slot in self.refused else ""),
            )

        missing = [
            finding(slot, "differs" if slot in have else WHY_ABSENT)
            for slot in sorted(wanted)
            if have.get(slot) != wanted[slot] and not isinstance(self.refused.get(slot), MissingOptionError)
        ]
        return missing, [finding(slot, WHY_STALE) for slot in sorted(have.keys() - wanted.keys())]

    def _mark_pending_as_guarded(self) -> bool:
        coming = self._pending
        self._pending = set()
        self._guarded |= coming
        self.inherited -= coming
        return bool(coming)

    def _ifindexes_by_name(self, devices: Iterable[str]) -> dict[str, int]:
        found = ((name, self._netlink.index_of(name)) for name in {*devices})
        return {name: index for name, index in found if index is not None}

    def _read(self, links: Mapping[str, Link]) -> dict[FilterAttachPoint, bytes]:
        # A device that another program has renamed is left alone, and so keeps its filters.
        devices = self._ifindexes_by_name(filter(names.looks_like_meshd_device, links))
        return tcfilters.read(self._netlink, devices) if devices else {}

    def _guard_filters(self, links: Mapping[str, Link]) -> dict[FilterAttachPoint, bytes]:
        """Return the network guard's filters or, until its rules are loaded, those of the previous run."""
        if self._guards is None:
            handles = (barrier.GUARD, barrier.GUESTS)  # 0.2.2314 guards only the bridges of guests
            return {slot: program for slot, program in self._installed.items() if slot.handle in handles}
        return {slot: program for slot, program in self._guards.items() if slot.device in links}

    def _sync_filters(self, links: Mapping[str, Link]) -> None:
        wanted = barrier.desired_filters(self._guarded | self.inherited, links) | self._guard_filters(links)
        self._guards_changed = False
        puts = {
            slot: program
            for slot, program in wanted.items()
            if self._installed.get(slot) != program and slot.device not in self._exempt_ports
        }
        stale = [slot for slot in self._installed if slot not in wanted]
        try:
            index = self._ifindexes_by_name(slot.device for slot in (*puts, *stale))
            puts = {slot: program for slot, program in puts.items() if slot.device in index}
            refused = tcfilters.put(self._netlink, puts, index)
            refused |= tcfilters.delete(
                self._netlink, [slot for slot in stale if slot.device in index], index
            )
        except KernelError as error:
            refused = dict.fromkeys((*puts, *stale), error)
        self._installed |= {slot: program for slot, program in puts.items() if slot not in refused}
        for slot in stale:
            if slot not in refused:
                del self._installed[slot]
        self.refused = refused


def _filter_display_name(slot: FilterAttachPoint) -> Named:
    where = f"dev {slot.device} {slot.hook} pref {BARRIER_PREFERENCE} handle {slot.handle}"
    purpose = "network guard" if slot.handle == barrier.GUARD else "policy barrier"
    return "tc", f"filter {where} ({purpose})"
