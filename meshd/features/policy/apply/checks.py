"""Runs a file's tests on the future policy, and warns about selectors that match nothing. No I/O."""

from collections.abc import Iterator, Mapping, Sequence, Set
from typing import NamedTuple

import msgspec

from meshd.errors import Conflict
from meshd.features.policy.apply.document import Document, Expectation
from meshd.features.policy.apply.plan import Target
from meshd.features.policy.apply.tables import UNCHANGED, Source
from meshd.features.policy.explain.examine import PolicySnapshot, explain, unmatched_note
from meshd.features.policy.model import spelling
from meshd.features.policy.model.selectors import Selector
from meshd.features.policy.model.unmatched import advice, has_containers, keyword_note, no_match, unmatched
from meshd.model import text_first

SHOWN = 20  # the most failed tests, and the most warnings for each network, that are listed
NAMED = 5  # the most selectors that one warning names


class Checked(NamedTuple):
    """The result of checking a file in which no test has failed."""

    passed: int  # the number of tests that passed
    warnings: list[str]


def check(
    document: Document, targets: Mapping[str, Target], resolvers: Sequence[bytes], hosts: Set[bytes]
) -> Checked:
    """Run the file's tests, and look for selectors that match nothing. Raises Conflict if a test fails.

    A test fails if one of its selectors matches no endpoint. But a new network has no endpoints at all, and
    its file must still apply. There, such a test can fail on its verdict, but never counts as passed.
    """
    source, failures, warnings, passed = document.source, [], [], 0
    for name, section in document.networks.items():
        present, services, policy = targets[name][:3]
        in_tests = (end for test in section.tests for end in test.ends())
        missing = set(unmatched([*section.selectors, *in_tests], present.endpoints, policy.services))
        in_use = has_containers(present.endpoints)
        unused = {each: place for each, place in section.selectors.items() if each in missing}
        if in_use:
            warnings += [
                f"{source.where(unused[each])}: {no_match(name, [each])}{advice(each)}"
                for each in [*unused][:SHOWN]
            ]
            if len(unused) > SHOWN:
                warnings.append(f"{len(unused) - SHOWN} more selectors match no endpoint on {name}")
        elif unused:
            listed = text_first([*map(str, unused)], NAMED)
            warnings.append(f"network {name} has no endpoints yet, so nothing matches {listed}")
        for rule in (msgspec.structs.replace(each, network=present.id) for each in section.rules):
            warnings += spelling.keyword_warning(rule, spelling.existing(rule, policy.rules, services))
        warnings += keyword_note(section.selectors, present.endpoints, services)
        if not section.tests:
            continue
        published = {service: settings.published for service, settings in services.items()}
        scene = PolicySnapshot(
            present.network, policy.policy(), present.endpoints, resolvers, published, hosts
        )
        unproven = 0
        for test in section.tests:
            absent = [] if test.future else [end for end in test.ends() if end in missing]
            if failure := next(_failures(source, scene, test, absent if in_use else []), ""):
                failures.append((test.place, failure))
            elif absent:
                unproven += 1
            else:
                passed += 1
        if unproven:
            warnings.append(
                f"{_tests(unproven)} of network {name} cannot pass until it has endpoints; "
                "apply the file again once they run"
            )
    if failures:
        first, *others = (f"{source.where(place)}: {text}" for place, text in failures[:SHOWN])
        count = sum(len(section.tests) for section in document.networks.values())
        what = f"{first}; {len(failures)} of {_tests(count)} failed{UNCHANGED}"
        raise Conflict(what, "these failed too:" if others else "", code="test-failed", lines=others)
    return Checked(passed, warnings)


def _failures(
    source: Source, scene: PolicySnapshot, test: Expectation, absent: Sequence[Selector]
) -> Iterator[str]:
    """Yield the reasons why a test fails. ``absent`` are its selectors that should match, but do not."""
    for caller in test.sources:
        for called in test.destinations:
            with source.at(*test.place):
                outcomes = scene.examine(caller, called, test.ports, direct=not test.allow)
            for wrong in (each for each in outcomes if each.verdict.allowed != test.allow):
                note = unmatched_note([wrong])
                found = f"expected {'allow' if test.allow else 'deny'}, but {explain(wrong)}"
                yield f"{found} ({note})" if note else found
    if absent:
        yield (
            f"{no_match(scene.network.name, absent)}{advice(absent[0])} "
            "(to test an endpoint that is not running, add future = true)"
        )


def _tests(count: int) -> str:
    return f"{count} test{'s' * (count > 1)}"
