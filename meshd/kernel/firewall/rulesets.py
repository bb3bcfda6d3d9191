"""Keeps the tables of one feature's Ruleset (plan/rulesets.py) in the kernel."""

from collections.abc import Iterable, Mapping

from meshd.errors import KernelError
from meshd.kernel.firewall.nft import Firewall
from meshd.plan import elements
from meshd.plan.changes.findings import WHY_ABSENT, WHY_STALE
from meshd.plan.changes.kinds import NFT, Named
from meshd.plan.elements import Element, Elements
from meshd.plan.objects import Finding
from meshd.plan.rulesets import Changes, Ruleset


class RulesetTables:
    """Writes and repairs one feature's nftables tables. Methods block; use one thread at a time."""

    def __init__(self, ruleset: Ruleset, core: Firewall) -> None:
        self._sets = ruleset.sets
        self._firewall = core.sibling(ruleset.name, ruleset.sets)
        self._text = ruleset.text(self._firewall.table)
        self._named = (NFT, " and ".join(f"table {each} {self._firewall.table}" for each in ruleset.chains))
        self._wanted: Elements = {}
        # Set elements that were in the kernel at start-up and that the feature has not asked for yet. None
        # until they have been read.
        self._inherited: Elements | None = None if ruleset.from_records else {}
        self._written = False  # whether the last write to the tables succeeded
        # Set if `meshctl diff` noticed that another program changed nftables. The next write then compares
        # the tables in full.
        self._doubted = False

    @property
    def inherited(self) -> Mapping[Element, bytes]:
        """Set elements left by the previous run, which are kept until this host is in sync."""
        return self._inherited or {}

    def change(self, changes: Changes) -> None:
        """Apply changes in one transaction. Raises KernelError; the next ``change`` or ``repair`` retries."""
        existed = self._is_needed()
        puts = {element: data for element, data in changes.items() if data is not None}
        deletes = dict.fromkeys(changes.keys() - puts.keys(), b"")
        self._wanted.update(puts)
        for element in deletes:
            self._wanted.pop(element, None)
        if self._inherited:
            for element in changes:
                self._inherited.pop(element, None)
        written, self._written = self._written, False
        if written and not self._doubted and existed and self._is_needed():
            self._firewall.change(puts, deletes)
        else:
            self._converge()
        self._written = True

    def repair(self, *, deletions: bool) -> list[Named]:
        """Undo other programs' changes, and return the repaired objects. Raises KernelError.

        With ``deletions``, unwanted set elements left by the previous run are deleted too.
        """
        repaired: list[Named] = []
        if self._doubted or not (self._written and self._firewall.is_untouched()):
            written, self._written = self._written, False
            differences = self._converge()
            repaired, self._written = differences if written else [], True
        if deletions and self._inherited:
            self.change(dict.fromkeys(self._inherited))
        return repaired

    def remove(self) -> None:
        """Delete the tables. Raises KernelError."""
        self._wanted, self._inherited = {}, {}
        self._firewall.set("")

    def findings(self, error: KernelError | None) -> tuple[list[Finding], list[Finding]]:
        """Return the missing and the stale objects, for ``meshctl diff``. Raises KernelError.

        ``error`` is the failure of the last write.
        """
        self._doubted |= not self._firewall.is_untouched()
        text, have = self._firewall.current(self._text)
        refused = f"; {error.what}" if error else ""
        if not self._wanted:
            return [], [Finding(*self._named, WHY_STALE + refused)] if text else []
        if text != self._text:
            why = "differs from the desired ruleset" if text else WHY_ABSENT
            return [Finding(*self._named, why + refused)], []
        missing = [
            Finding(*self._name(element, data), ("differs" if element in have else WHY_ABSENT) + refused)
            for element, data in self._wanted.items()
            if have.get(element) != data
        ]
        stale = sorted(have.keys() - self._wanted.keys())
        return missing, [Finding(*self._name(element, have[element]), WHY_STALE) for element in stale]

    def counters(self, name: str) -> dict[Element, elements.Usage]:
        """Return the elements that the rules have added to a set, with counters. Raises KernelError."""
        return self._firewall.usage(name)

    def unlearn(self, learned: Iterable[Element]) -> None:
        """Delete elements that packets have added to dynamic sets."""
        self._firewall.unlearn(learned)

    def _is_needed(self) -> bool:
        return bool(self._wanted or self._inherited)

    def _converge(self) -> list[Named]:
        """Read the tables, make them match in one transaction, and return the objects that differed."""
        if self._inherited is None:
            held = self._firewall.held()
            self._inherited = {
                element: data
                for element, data in held.items()
                if element not in self._wanted and elements.fits(self._sets[element.set], element.key, data)
            }
        wanted, self._doubted = self._inherited | self._wanted, False
        text, have = self._firewall.current(self._text)
        if text != (self._text if wanted else ""):
            self._firewall.set(self._text if wanted else "", wanted)
            return [self._named]
        puts = {element: data for element, data in wanted.items() if have.get(element) != data}
        deletes = {element: data for element, data in have.items() if element not in wanted}
        self._firewall.change(puts, deletes)
        return [self._name(element, data) for element, data in (puts | deletes).items()]

    def _name(self, element: Element, data: bytes) -> Named:
        where = f"{self._sets[element.set].family} {self._firewall.table} {elements.PREFIX}{element.set}"
        return NFT, f"element {where} {{ {elements.text(element, data, self._sets)} }}"
