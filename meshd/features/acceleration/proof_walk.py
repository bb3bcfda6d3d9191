"""Follows classes of packets through other programs' nftables chains, for the proof. All calls block.

A condition that may or may not hold is followed both ways. A rule may test, count, jump and accept. Anything
else that a packet can reach is an objection, including whatever this module does not know.

rulewalk.py answers the opposite question from the same reader: it ignores what it does not know, to find
where one packet can go. Layouts: linux/netfilter/nf_tables.h.
"""

import errno
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

from meshd.errors import KernelError
from meshd.features.acceleration import proof_matches
from meshd.features.acceleration.proof_packets import Bounds, PacketClasses, exactly
from meshd.system.kernel.firewall import rawrules
from meshd.system.kernel.firewall.rawrules import BaseChain, Expression, NftTable, Rule, SetElement, Verdict
from meshd.system.kernel.firewall.rulewalk import COMPARISONS, register_offset
from meshd.system.kernel.netlink import frames, netlink

DUMP_BYTES_MAX = 1 << 20  # of one chain, one set, or the list of chains
STEPS_MAX = 100_000  # a step takes one or two microseconds
READ_STEPS = 20  # the cost of reading one rule or element
NFT_SET_ANONYMOUS, NFT_SET_CONSTANT, NFT_SET_INTERVAL, NFT_SET_CONCAT = 1, 2, 4, 0x80
NFT_CMP_EQ, NFT_CMP_NEQ, NFT_OBJECT_COUNTER = 0, 1, 1

_NEXT = Verdict(rawrules.CONTINUE)
_EFFECT = Verdict(rawrules.DROP)  # stands for everything that the proof does not allow
_T = TypeVar("_T")

Branches = dict[Bounds, int]
"""The ways through a rule so far: for each content of the registers, the classes that can have it."""


class RuleReader:
    """Reads other programs' rules on demand, and limits the proof's work. Methods raise KernelError."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._link = link
        self._steps = 0
        self.read: dict[tuple[str, ...], Any] = {}  # everything that has been read

    def spend(self, steps: int) -> None:
        """Count some work, and fail if it has become too much."""
        self._steps += steps
        if self._steps > STEPS_MAX:
            raise KernelError("reading nftables", errno=errno.E2BIG, words="the ruleset is too large")

    def base_chains(self, family: str) -> Sequence[BaseChain]:
        """Return the base chains of one family."""
        return self._once(
            (family,), lambda: [*rawrules.foreign_base_chains(self._link, family, DUMP_BYTES_MAX)]
        )

    def rules(self, base: BaseChain, chain: str) -> Sequence[tuple[int, Rule]]:
        """Return the handles and the rules of a chain in the table of ``base``."""
        return self._once(
            (*base[:2], "chain", chain), lambda: [*self._table(base).rules_by_handle(chain).items()]
        )

    def fixed_set(self, base: BaseChain, name: str) -> tuple[int, Sequence[SetElement]] | None:
        """Return the flags and elements of a set that is part of its rule. Any other can change unnoticed."""
        (flags,) = self._once((*base[:2], "flags", name), lambda: [self._table(base).set_flags(name)])
        if not (flags & NFT_SET_ANONYMOUS and flags & NFT_SET_CONSTANT):
            return None
        return flags, self._once((*base[:2], "set", name), lambda: self._table(base).members(name))

    def _table(self, base: BaseChain) -> NftTable:
        return NftTable(self._link, base.family, base.table, DUMP_BYTES_MAX)

    def _once(self, key: tuple[str, ...], read: Callable[[], Sequence[_T]]) -> Sequence[_T]:
        if key not in self.read:
            if "\N{REPLACEMENT CHARACTER}" in "".join(key):  # the kernel would find nothing under this name
                raise KernelError("reading nftables", errno=errno.EILSEQ, words="a name is not UTF-8")
            self.read[key] = read()
            self.spend(READ_STEPS * len(self.read[key]))
        found: Sequence[_T] = self.read[key]
        return found


def objections(reader: RuleReader, base: BaseChain, classes: PacketClasses) -> dict[str, str]:
    """Return, by owner, why a base chain may not accept all its packets unchanged. Raises KernelError."""
    walk = _Walk(reader, base, classes)
    undecided = walk.chain(base.name, classes.all)
    if base.policy != rawrules.ACCEPT:
        walk.object(
            undecided, f"the policy of chain {base.family} {base.table} {base.name} may drop its packets"
        )
    return walk.reasons


class _Walk:
    def __init__(self, reader: RuleReader, base: BaseChain, classes: PacketClasses) -> None:
        self._reader = reader
        self._base = base
        self._classes = classes
        self._open = classes.all  # the classes whose owner has no objection yet
        self._loads: dict[Hashable, dict[Bounds | Verdict, int]] = {}
        self.reasons: dict[str, str] = {}

    def object(self, packets: int, reason: str) -> None:
        """Record an objection for the owners of some classes."""
        for owner, subset in self._classes.by("owner").items():
            if packets & subset & self._open:
                self.reasons[owner] = reason
                self._open &= ~subset

    def chain(self, name: str, packets: int) -> int:
        """Follow some classes through a chain, and return those that can return from it."""
        returning = 0
        for handle, rule in self._reader.rules(self._base, name):
            verdicts = self._verdicts(rule, packets & self._open)
            packets = 0
            for verdict, subset in verdicts.items():
                match verdict:
                    case rawrules.CONTINUE, _:
                        packets |= subset
                    case rawrules.JUMP, to:
                        packets |= self.chain(to, subset)
                    case rawrules.GOTO, to:
                        returning |= self.chain(to, subset)
                    case rawrules.RETURN, _:
                        returning |= subset
                    case code, _ if code != rawrules.ACCEPT:
                        where = f"{self._base.family} {self._base.table} {name}"
                        self.object(
                            subset, f"the rule with handle {handle} in chain {where} may apply to its packets"
                        )
            if not packets & self._open:
                break
        return packets | returning

    def _verdicts(self, rule: Rule, packets: int) -> dict[Verdict, int]:
        """Return the verdicts of one rule, each with the classes that can get it."""
        verdicts: dict[Verdict, int] = defaultdict(int)
        branches: Branches = {Bounds(): packets}
        for part in rule:
            after: Branches = defaultdict(int)
            for registers, reaching in branches.items():
                outcomes = [*self._evaluate(part, registers)]
                self._reader.spend(len(outcomes) + 2)
                for outcome, subset in outcomes:
                    if not (subset := subset & reaching):
                        continue
                    if isinstance(outcome, Verdict):
                        verdicts[outcome] |= subset
                    else:
                        after[outcome] |= subset
            if not (branches := after):
                break
        for subset in branches.values():
            verdicts[_NEXT] |= subset
        return verdicts

    def _evaluate(
        self, part: Expression | Verdict, registers: Bounds
    ) -> Iterator[tuple[Bounds | Verdict, int]]:
        """Yield how an expression can end its rule, or the registers with which the rule goes on."""
        everything = self._classes.all
        if isinstance(part, Verdict):
            yield registers if part == _NEXT else part, everything
        elif part.name == "counter" or (part.name == "objref" and part.number("type") == NFT_OBJECT_COUNTER):
            yield registers, everything
        elif part.incomplete or part.is_target:
            yield _EFFECT, everything
        elif part.name in proof_matches.MATCHES:
            for holds, subset in proof_matches.match_results(part, self._classes):
                yield from ((each, subset) for each in _given(holds, registers))
        elif part.name in proof_matches.LOADS and "dreg" in part.fields:
            yield from self._load(part, registers.cut(0, register_offset(part.number("dreg")))).items()
        else:
            yield from ((each, everything) for each in self._evaluate_on_registers(part, registers))

    def _load(self, part: Expression, before: Bounds) -> dict[Bounds | Verdict, int]:
        """Evaluate a load that follows the registers ``before``. Most rules repeat the loads of others."""
        key = (part.name, *part.fields.items(), before)
        if key not in self._loads:
            outcomes = self._loads[key] = defaultdict(int)
            for value, subset in proof_matches.loaded_values(part, self._classes):
                outcomes[_append(before, value)] |= subset
                if value is None:
                    outcomes[_NEXT] |= subset
        return self._loads[key]

    def _evaluate_on_registers(self, part: Expression, registers: Bounds) -> list[Bounds | Verdict]:
        load = partial(registers.cut, register_offset(part.number("sreg")))
        operator = part.number("op")
        match part.name:
            case "cmp":
                value = part.value("data")
                return _given(_compare(load(len(value)), operator, value), registers)
            case "range":
                first = part.value("first")
                return _given(
                    _invert(load(len(first)).within(first, part.value("last")), operator), registers
                )
            case "bitwise" if not operator:
                result = _mask_and_xor(load(part.number("len")), part.value("mask"), part.value("xor"))
                return [_append(registers.cut(0, register_offset(part.number("dreg"))), result)]
            case "lookup":
                return self._look_up(part, registers, load)
        return [_EFFECT]

    def _look_up(
        self, part: Expression, registers: Bounds, load: Callable[[int], Bounds]
    ) -> list[Bounds | Verdict]:
        is_map = "dreg" in part.fields
        has_verdicts = is_map and not part.number("dreg")
        if is_map and not has_verdicts:
            registers = registers.cut(0, register_offset(part.number("dreg")))  # its data is unknown
        fixed = self._reader.fixed_set(self._base, frames.parse_string(part.fields["set"]))
        if fixed is None:
            return [_EFFECT] if has_verdicts else _given(None, registers)
        flags, elements = fixed
        self._reader.spend(len(elements))
        if any(each.stateful for each in elements):
            return [_EFFECT]
        hits = [(each, hit) for each, hit in _test_elements(flags, elements, load) if hit is not False]
        found = True if any(hit for _, hit in hits) else None if hits else False
        if not has_verdicts:
            return _given(_invert(found, part.number("flags")), registers)
        verdicts = [each.data if isinstance(each.data, Verdict) else _EFFECT for each, _ in hits]
        return [registers if each == _NEXT else each for each in verdicts] + ([] if found else [_NEXT])


def _given(holds: bool | None, registers: Bounds) -> list[Bounds | Verdict]:
    """Return the ways after a condition. None means that it may or may not hold."""
    return [registers, _NEXT] if holds is None else [registers if holds else _NEXT]


def _invert(holds: bool | None, inverted: int) -> bool | None:
    return None if holds is None else holds != bool(inverted)


def _append(registers: Bounds, value: Bounds | None) -> Bounds:
    """Fill the next registers, and pad the last one with zeros. All later ones count as unknown."""
    return registers if value is None else registers.join(value).join(exactly(bytes(-len(value.low) % 4)))


def _compare(bounds: Bounds, operator: int, value: bytes) -> bool | None:
    if operator in (NFT_CMP_EQ, NFT_CMP_NEQ):
        return _invert(bounds.equals(value), operator)
    lowest, highest = (bool(COMPARISONS[operator](each, value)) for each in bounds)
    return lowest if lowest == highest else None


def _mask_and_xor(bounds: Bounds, mask: bytes, xor: bytes) -> Bounds:
    low, high, kept, flipped = map(int.from_bytes, (*bounds, mask, xor))
    unknown = (low ^ high) & kept
    value = low & kept ^ flipped
    return Bounds((value & ~unknown).to_bytes(len(mask)), (value | unknown).to_bytes(len(mask)))


def _test_elements(
    flags: int, elements: Sequence[SetElement], load: Callable[[int], Bounds]
) -> list[tuple[SetElement, bool | None]]:
    """Return whether a lookup finds each element."""
    is_interval = flags & NFT_SET_INTERVAL
    if any(each.uncertain or not each.key for each in elements) or (is_interval and flags & NFT_SET_CONCAT):
        return [(each, None) for each in elements if not each.ends_interval]
    key = load(len(elements[0].key) if elements else 0)
    if not is_interval:
        return [(each, key.equals(each.key)) for each in elements]
    # An interval reaches up to the next element, whether that ends it or starts another.
    ordered = sorted(elements, key=lambda each: (each.key, not each.ends_interval))
    ends = [*(int.from_bytes(each.key) for each in ordered[1:]), 1 << 8 * len(key.low)]
    return [
        (each, key.within(each.key, (end - 1).to_bytes(len(each.key))))
        for each, end in zip(ordered, ends, strict=False)
        if not each.ends_interval
    ]
