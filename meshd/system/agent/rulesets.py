"""Passes changes to the features' nftables rulesets from the event loop to the kernel thread."""

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack

from meshd.core.plan import barrier
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.kerneloptions import MissingOptionError
from meshd.core.plan.objects import Finding
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.errors import KernelError
from meshd.model import Attachment, Endpoint, EndpointId
from meshd.system.kernel.firewall.nfttool import UnusableNftError
from meshd.system.kernel.firewall.rulesets import RulesetTables


class Rulesets:
    """The nftables rulesets of all features.

    If a ruleset cannot be written, the error is stored in its ``error`` attribute, and the other rulesets are
    still written.
    """

    def __init__(self) -> None:
        self._tables: dict[Ruleset, RulesetTables] = {}
        self._changed: dict[Ruleset, None] = {}
        self._released = False

    def add(self, ruleset: Ruleset, tables: RulesetTables, on_change: Callable[[], None]) -> None:
        """Start managing a ruleset. ``on_change`` is called whenever it has changes to write."""

        def changed() -> None:
            self._changed[ruleset] = None
            on_change()

        self._tables = {**self._tables, ruleset: tables}  # a copy, because the kernel thread may be iterating
        ruleset.on_change = changed
        if ruleset.revision:
            changed()

    def tables(self, ruleset: Ruleset) -> RulesetTables:
        """Return the object that reads and writes a ruleset's nftables tables, for the kernel thread."""
        return self._tables[ruleset]

    def elements(self) -> Iterator[tuple[str, SetElementKey]]:
        """Yield the set elements that are kept in the kernel, by ruleset name. Runs in the kernel thread."""
        for ruleset, tables in self._tables.items():
            yield from ((ruleset.name, each) for some in (tables.wanted, tables.inherited) for each in some)

    def failed(self) -> int:
        """Return how many rulesets could not be written, without those that the host does without."""
        return sum(
            ruleset.error is not None and not ruleset.is_skipped_as_unsupported for ruleset in self._tables
        )

    def has_barrier_mark_rules(self) -> bool:
        """Return whether the rules on which the policy barrier depends were written without an error.

        Rules also count as written after a lasting error, so that the barrier cuts their endpoints off.
        """
        errors = (each.error for each in self._tables if barrier.ALL_SETS.keys() & each.sets.keys())
        return all(error is None or _is_lasting(error) for error in errors)

    def are_pod_rules_pending(self) -> bool:
        """Return whether the NetworkPolicy rules that the barrier's filters serve are still unknown."""
        return any(each.pending for each in self._tables)

    def has_pre_restart_elements(self) -> bool:
        """Return whether nftables sets hold elements from before the daemon's restart that await review.

        Once this host is in sync with its peers, the elements that no feature wants are deleted.
        """
        return any(tables.inherited for tables in self._tables.values())

    def review_pre_restart_elements(self) -> None:
        """Ask each ruleset which of the set elements from before the daemon's restart it wants to keep.

        Call this on the event loop, while the kernel thread is not writing rulesets.
        """
        for ruleset, tables in self._tables.items():
            if tables.inherited:
                ruleset.keep_inherited(tables.inherited)

    def attach(
        self, stack: ExitStack, id_: EndpointId, endpoint: Endpoint, attachment: Attachment
    ) -> list[Ruleset]:
        """Tell each ruleset about an endpoint that is being attached. Return the rulesets that changed.

        The rulesets' ``on_attach`` context managers stay open until ``stack`` is closed.
        """
        revisions = {ruleset: ruleset.revision for ruleset in self._tables}
        for ruleset in self._tables:
            if ruleset.on_attach is not None:
                stack.enter_context(ruleset.on_attach(id_, endpoint, attachment))
        return [ruleset for ruleset, revision in revisions.items() if ruleset.revision != revision]

    def take_changes(self) -> list[tuple[Ruleset, Changes]]:
        """Return the rulesets' changes since the last call, to pass to ``write``. Call on the event loop."""
        changed = self._changed
        self._changed = {}
        return [(ruleset, ruleset.take_changes()) for ruleset in _in_writing_order(changed)]

    def active(self) -> list[Ruleset]:
        """Return the rulesets that are in use, and so need checking and repair. Call on the event loop."""
        return _in_writing_order(each for each in self._tables if each.active and not self._released)

    def write(self, changes: Iterable[tuple[Ruleset, Changes]]) -> None:
        """Write changes, in one transaction for each ruleset. Runs in the kernel thread."""
        for ruleset, some in changes:
            try:
                self._tables[ruleset].change(ruleset.adapt(some))
                ruleset.error = None
            except KernelError as error:
                ruleset.error = error

    def repair(self, rulesets: Iterable[Ruleset], *, deletions: bool) -> list[Named]:
        """Undo other programs' changes, and return the repaired objects. Runs in the kernel thread."""
        repaired: list[Named] = []
        for ruleset in rulesets:
            try:
                repaired += self._tables[ruleset].repair(deletions=deletions)
                ruleset.error = None
            except KernelError as error:
                ruleset.error = error
        return repaired

    def add_findings(self, rulesets: Iterable[Ruleset], found: dict[str, list[Finding]]) -> None:
        """Add the rulesets' missing and stale (unwanted) nftables objects to ``found``.

        Runs in the kernel thread. Raises KernelError.
        """
        for ruleset in rulesets:
            missing, stale = self._tables[ruleset].findings(ruleset.error)
            found["missing"] += missing
            found["stale"] += stale

    def release(self) -> list[RulesetTables]:
        """Stop managing all rulesets, and return their nftables tables so that the caller can delete them."""
        self._released = True
        self._changed = {}
        for ruleset in self._tables:
            ruleset.on_change = lambda: None
        return [*self._tables.values()]


def _in_writing_order(rulesets: Iterable[Ruleset]) -> list[Ruleset]:
    return sorted(rulesets, key=lambda ruleset: not ruleset.restricts_others)


def _is_lasting(error: KernelError) -> bool:
    """Return whether the rules were refused or nft is unusable, so that a retry is unlikely to help."""
    is_refusal = error.errno in (errno.EINVAL, errno.EPERM)
    return is_refusal or isinstance(error, (MissingOptionError, UnusableNftError))
