"""Runs a file's tests on the future policy, and warns about selectors that match nothing. No I/O."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from meshd.errors import Conflict
from meshd.features.apply.tables import SourceFile
from meshd.features.policy.explain.examine import (
    PolicySnapshot,
    describe_flow_outcome,
    unmatched_selectors_note,
)
from meshd.features.policy.manifest.document import DeclaredPolicy, FlowExpectation
from meshd.features.policy.model import spelling
from meshd.features.policy.model.internal import InternalAddresses
from meshd.features.policy.model.order import State
from meshd.features.policy.model.selectors import Selector
from meshd.features.policy.model.unmatched import (
    has_containers,
    internet_name_clash_note,
    no_match_message,
    selector_mistake_hint,
    unmatched_selectors,
)
from meshd.features.services.manifest import NetworkServiceChanges
from meshd.model import text_first

SHOWN = 20  # the most failed tests, and the most warnings for each network, that are listed


class CheckResult(NamedTuple):
    """The result of checking a file in which no test has failed."""

    passed: int  # the number of tests that passed
    warnings: list[str]


def run_policy_tests(
    source: SourceFile,
    networks: Sequence[tuple[DeclaredPolicy, NetworkServiceChanges, State]],
    resolvers: Sequence[bytes],
    internal: InternalAddresses,
) -> CheckResult:
    """Run the file's tests, and look for selectors that match nothing. Raises Conflict if a test fails.

    A test fails if one of its selectors matches no endpoint. But a new network has no endpoints at all, and
    its file must still apply. There, such a test can fail on its verdict, but never counts as passed.
    """
    failures = []
    warnings = []
    passed = 0
    for wanted, change, policy in networks:
        target = change.target
        services = change.after
        name = target.network.name
        endpoints = target.remaining_endpoints()
        in_tests = (end for test in wanted.tests for end in test.ends())
        missing = set(unmatched_selectors([*wanted.selectors, *in_tests], endpoints, policy.services))
        in_use = has_containers(endpoints)
        unused = {each: place for each, place in wanted.selectors.items() if each in missing}
        if in_use:
            warnings += [
                f"{source.where(unused[each])}: {no_match_message(name, [each])}{selector_mistake_hint(each)}"
                for each in [*unused][:SHOWN]
            ]
            if len(unused) > SHOWN:
                warnings.append(f"{len(unused) - SHOWN} more selectors match no endpoint on {name}")
        elif unused:
            listed = text_first([*map(str, unused)])
            warnings.append(f"network {name} has no endpoints yet, so nothing matches {listed}")
        for rule in (msgspec.structs.replace(each, network=target.id) for each in wanted.rules):
            warnings += spelling.keyword_as_name_warning(
                rule, spelling.resolve_requested_rule(rule, policy.rules, services)
            )
        warnings += internet_name_clash_note(wanted.selectors, endpoints, services)
        if not wanted.tests:
            continue
        published = {service: settings.published for service, settings in services.items()}
        scene = PolicySnapshot(target.network, policy.policy(), endpoints, resolvers, published, internal)
        unproven = 0
        for test in wanted.tests:
            absent = [] if test.future else [end for end in test.ends() if end in missing]
            if failure := next(_test_failure_reasons(source, scene, test, absent if in_use else []), ""):
                failures.append((test.place, failure))
            elif absent:
                unproven += 1
            else:
                passed += 1
        if unproven:
            warnings.append(
                f"{_format_test_count(unproven)} of network {name} cannot pass until it has endpoints; "
                "apply the file again once they run"
            )
    if failures:
        first, *others = (f"{source.where(place)}: {text}" for place, text in failures[:SHOWN])
        count = sum(len(wanted.tests) for wanted, _, _ in networks)
        what = f"{first}; {len(failures)} of {_format_test_count(count)} failed"
        raise Conflict(
            what, "these failed too:" if others else "", code="test-failed", lines=others, unchanged=True
        )
    return CheckResult(passed, warnings)


def _test_failure_reasons(
    source: SourceFile, scene: PolicySnapshot, test: FlowExpectation, absent: Sequence[Selector]
) -> Iterator[str]:
    """Yield the reasons why a test fails. ``absent`` are its selectors that should match, but do not."""
    for caller in test.sources:
        for called in test.destinations:
            with source.at(*test.place):
                outcomes = scene.examine(caller, called, test.ports, direct=not test.allow)
            for wrong in (each for each in outcomes if each.verdict.allowed != test.allow):
                note = unmatched_selectors_note([wrong])
                found = f"expected {'allow' if test.allow else 'deny'}, but {describe_flow_outcome(wrong)}"
                yield f"{found} ({note})" if note else found
    if absent:
        yield (
            f"{no_match_message(scene.network.name, absent)}{selector_mistake_hint(absent[0])} "
            "(to test an endpoint that is not running, add future = true)"
        )


def _format_test_count(count: int) -> str:
    return f"{count} test{'s' * (count > 1)}"
