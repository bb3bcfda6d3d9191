"""Orders the changes that take one network's policy from its present state to another. No I/O.

The order is safe at every moment, even halfway through a step: a flow that both states allow stays allowed,
and a flow that both drop stays dropped.

A rule that names a service changes its meaning when the service changes. So while services change, such a
rule is replaced by temporary rules that name the old and the new backends and ports directly.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshd.features.policy.model import records
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.records import Entry
from meshd.features.policy.model.rules import PolicyService, expand
from meshd.features.policy.model.selectors import ALL_PORTS, PORTS_MAX, ProtocolPortRange
from meshd.model import Isolation, Rule


class State(NamedTuple):
    """One network's policy. Isolations and rules are keyed by record id, and services by name."""

    isolations: Mapping[bytes, Isolation] = {}
    rules: Mapping[bytes, Rule] = {}
    services: Mapping[str, PolicyService] = {}

    def policy(self) -> Policy:
        """Build the ``Policy`` object that ``decide`` needs to judge flows."""
        return Policy.of(*self)


class Step(NamedTuple):
    """Changes that may take effect in any order. Every host must have them before the next step begins."""

    add: tuple[Entry, ...] = ()
    remove: tuple[Entry, ...] = ()


class PolicyChangeOrder(NamedTuple):
    """The policy steps to take before the network's services are changed, and those to take afterwards."""

    before: tuple[Step, ...]
    after: tuple[Step, ...]


def order(old: State, new: State) -> PolicyChangeOrder:
    """Return the steps that turn the policy ``old`` into ``new``.

    There are always three steps before the network's services are changed, and two afterwards.
    """
    names = old.services.keys() | new.services.keys()
    changing = {name for name in names if old.services.get(name) != new.services.get(name)}
    # The rules in force while services change. They allow the flows of both the old and the new policy.
    interim: dict[bytes, Rule] = {}
    for state in (old, new):
        for id_, rule in state.rules.items():
            if changing & {rule.source, rule.destination}:
                interim |= {
                    records.record_id_of(each): each for each in _without_service_names(rule, state.services)
                }
            else:
                interim[id_] = rule
    before = (
        Step(add=missing_entries(interim, old.rules)),
        Step(add=entries_to_write(new.isolations, old.isolations)),
        Step(remove=missing_entries(old.isolations, new.isolations) + missing_entries(old.rules, interim)),
    )
    return PolicyChangeOrder(
        before,
        (Step(add=missing_entries(new.rules, interim)), Step(remove=missing_entries(interim, new.rules))),
    )


def missing_entries(wanted: Mapping[bytes, Entry], there: Mapping[bytes, Entry]) -> tuple[Entry, ...]:
    """Return the rules or isolations of ``wanted`` whose ids are not in ``there``."""
    return tuple(entry for id_, entry in wanted.items() if id_ not in there)


def entries_to_write(wanted: Mapping[bytes, Entry], there: Mapping[bytes, Entry]) -> tuple[Entry, ...]:
    """Return the rules or isolations of ``wanted`` that ``there`` lacks, or has with other options."""
    return tuple(
        entry for id_, entry in wanted.items() if not records.has_same_options(entry, there.get(id_))
    )


def _without_service_names(rule: Rule, services: Mapping[str, PolicyService]) -> Iterable[Rule]:
    """Yield rules that allow the same flows as ``rule``, but name no service."""
    ends: dict[tuple[str, str], list[ProtocolPortRange]] = {}
    for permit in sorted(expand(rule, services)):
        ends.setdefault((str(permit.source), str(permit.destination)), []).append(permit.ports)
    for (source, destination), ports in ends.items():
        for start in range(0, len(ports), PORTS_MAX):
            texts = () if ALL_PORTS in ports else tuple(map(str, ports[start : start + PORTS_MAX]))
            yield Rule(rule.network, source, destination, texts)
