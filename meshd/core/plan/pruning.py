"""Leaves out the parts of an nftables script that a host does not use. No I/O.

A script is written once, with all its rules. The kernel gets it without:

* the rules that need a match in an optional set (SetSpec.optional) that is empty. Such a rule can have no
  effect, provided that it has no statement before that lookup;
* the tests that an interface is not in such a set, which always pass;
* the rules that end in ``# with A, B``, unless one of those conditions holds. ``@m_name`` holds while that
  optional set has elements, and ``inet _name`` while this cluster's table ``inet meshd_name`` exists;
* the base chains that have no rules left, the chains that no rule leads to, and the empty optional sets that
  no rule names. A chain that is written without any rules is a marker, and stays.

Tables start in the first column, their chains and sets after one tab, and each rule has a line of its own.
"""

import functools
import re
from collections.abc import Iterator, Mapping, Set

from meshd.core.plan.elements import PREFIX, SetSpec

_WITH = " # with "
_TABLE = re.compile(r"^table .*?^}", re.MULTILINE | re.DOTALL)
_BLOCK = re.compile(r"^\t(chain|set|map) (\w+) {\n(.*?)^\t}\n+", re.MULTILINE | re.DOTALL)
_SET = re.compile(rf"@{PREFIX}\w+")
_MATCH = re.compile(rf"(?<!!= ){_SET.pattern}")
_NO_MATCH = re.compile(rf"(?<!\. )\b[io]ifname != ({_SET.pattern}) ")
_TARGET = re.compile(r"\b(?:jump|goto) (\w+)")


def nonempty_set_condition(name: str) -> str:
    """Return the condition that the set ``name`` has elements."""
    return f"@{PREFIX}{name}"


class NftScriptPruner:
    """Prunes the scripts that declare ``sets``."""

    def __init__(self, sets: Mapping[str, SetSpec]) -> None:
        optional = {nonempty_set_condition(name): spec for name, spec in sets.items() if spec.optional}
        self._optional = frozenset(optional)
        # Only the kernel knows whether a learned set is empty.
        self._managed = frozenset(name for name, spec in optional.items() if not spec.learned)

    def script_conditions(self, script: str) -> frozenset[str]:
        """Return all conditions on which parts of a script depend."""
        return self._managed | _named_conditions(script)

    def prune(self, script: str, holding: Set[str]) -> str:
        """Return the parts of a script that are needed while just these conditions hold."""
        if not self.script_conditions(script):
            return script
        return _TABLE.sub(lambda table: self._prune_table(table[0], holding), script)

    def _prune_table(self, table: str, holding: Set[str]) -> str:
        blocks = _BLOCK.findall(table)
        chains = {
            name: "".join(self._needed_rules(body, holding)) for kind, name, body in blocks if kind == "chain"
        }
        reached = [name for name, body in chains.items() if " hook " in body and body.count("\n") > 1]
        for name in reached:  # the list grows meanwhile
            reached += {*_TARGET.findall(chains[name])} - {*reached}
        unused = self._optional - holding - {each for name in reached for each in _SET.findall(chains[name])}

        def remains(block: re.Match[str]) -> str:
            kind, name, body = block.groups()
            if kind == "chain" and body:
                return f"\tchain {name} {{\n{chains[name]}\t}}\n\n" if name in reached else ""
            return "" if f"@{name}" in unused else block[0]

        return _BLOCK.sub(remains, table)

    def _needed_rules(self, chain: str, holding: Set[str]) -> Iterator[str]:
        empty = self._managed - holding
        for line in chain.splitlines():
            rule, _, conditions = line.partition(_WITH)
            wanted = not conditions or not holding.isdisjoint(conditions.split(", "))
            if wanted and empty.isdisjoint(_MATCH.findall(rule)):
                yield _NO_MATCH.sub(lambda test: "" if test[1] in empty else test[0], rule) + "\n"


@functools.lru_cache(maxsize=32)
def _named_conditions(script: str) -> frozenset[str]:
    return frozenset(each for found in re.findall(f"{_WITH}(.*)", script) for each in found.split(", "))
