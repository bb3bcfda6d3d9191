"""Converts between a rule's record and the words that an operator uses for it. No I/O.

The two differ only around the word ``internet``. In a record it is the name of an endpoint or a service, and
the keyword is recorded as ``internet:all`` (selectors.py).
"""

from collections.abc import Container
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.features.policy.model import records
from meshd.features.policy.model.selectors import (
    INTERNET,
    INTERNET_WORD,
    NAME_PREFIX,
    SERVICE_INTERNET,
    Selector,
    SelectorKind,
)
from meshd.model import Rule

_NAMED = NAME_PREFIX + INTERNET_WORD


class RuleArguments(NamedTuple):
    """The ends of a rule as `policy allow` and the files of `apply` take them."""

    source: str
    destination: str
    exceptions: tuple[str, ...] = ()


def rule_arguments(rule: Rule, services: Container[str] = ()) -> RuleArguments:
    """Return the words for a rule, given the names of its network's services."""
    ends = []
    exceptions = list[str]()
    for text in (rule.source, rule.destination):
        if text == INTERNET_WORD:
            ends.append(SERVICE_INTERNET if INTERNET_WORD in services else _NAMED)
        elif text.partition("-")[0] == INTERNET.value:
            ends.append(INTERNET_WORD)
            exceptions += text.split("-")[1:]
        else:
            ends.append(text)
    return RuleArguments(ends[0], ends[1], tuple(exceptions))


def selector_text(selector: Selector) -> str:
    """Return the text that ``parse_operator_selector`` reads as this selector."""
    if selector == Selector(SelectorKind.NAME_OR_SERVICE, INTERNET_WORD):
        return SERVICE_INTERNET
    return INTERNET_WORD if selector == INTERNET else str(selector)


def resolve_requested_rule(rule: Rule, rules: Container[bytes], services: Container[str] = ()) -> Rule:
    """Return the rule that a request stands for, if its network has the rules with the ids ``rules``.

    A script or a file that once allowed an endpoint called ``internet`` must not open the real internet when
    it is used again. So the word keeps its earlier meaning in a rule that already exists with that meaning.
    """
    meant = (INTERNET.value,) if INTERNET_WORD in services else (INTERNET.value, _NAMED)
    if rule.source not in meant and rule.destination not in meant:
        return rule
    source, destination = (INTERNET_WORD if end in meant else end for end in (rule.source, rule.destination))
    earlier = msgspec.structs.replace(rule, source=source, destination=destination)
    return (
        earlier
        if records.record_id_of(earlier) in rules and records.record_id_of(rule) not in rules
        else rule
    )


def keyword_as_name_warning(asked: Rule, rule: Rule) -> list[str]:
    """Return a warning if ``resolve_requested_rule`` has taken the keyword in ``asked`` for a name."""
    if rule == asked or INTERNET.value not in (asked.source, asked.destination):
        return []
    id_ = records.record_id_of(rule).hex()[:8]
    warning = (
        f"rule {id_} is about the endpoint or service called {INTERNET_WORD}, and keeps that meaning; "
        f"to allow the real internet, first run: {shell.meshctl('policy', 'rm', id_)}"
    )
    return [warning]
