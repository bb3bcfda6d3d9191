"""Label selectors, and an index that finds the few selectors that can match a pod."""

import bisect
import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Generic, NamedTuple, TypeVar

from meshd.core.state.indexed import pop_nested
from meshd.runtimes.kubewatch.objects import LabelSelector, Operator

Labels = Mapping[str, str]
Term = tuple[str, str]
"""A label's key and value."""

# The API server gives every namespace this label, with the namespace's name as its value.
NAMESPACE_NAME = "kubernetes.io/metadata.name"

ANCHORS_MAX = 16  # a longer list of values is not indexed, because two such lists would multiply
_ANY: Term = ("", "")
T = TypeVar("T")


class LabelRequirement(NamedTuple):
    """A condition on one label."""

    key: str
    operator: Operator
    values: tuple[str, ...] = ()  # sorted

    def holds(self, labels: Labels) -> bool:
        """Return whether the labels meet the condition."""
        match self.operator:
            case "In":
                return self._has_value(labels.get(self.key))
            case "NotIn":  # also holds if the label is missing
                return not self._has_value(labels.get(self.key))
            case "Exists":
                return self.key in labels
            case "DoesNotExist":
                return self.key not in labels

    def _has_value(self, value: str | None) -> bool:
        at = bisect.bisect_left(self.values, value or "")
        return self.values[at : at + 1] == (value,)


Requirements = tuple[LabelRequirement, ...]


def sorted_requirements(selector: LabelSelector | None) -> Requirements:
    """Return a selector's conditions in a canonical order, so that equal selectors compare equal."""
    if selector is None:
        return ()
    found = {LabelRequirement(key, "In", (value,)) for key, value in selector.match_labels.items()}
    for each in selector.match_expressions:
        found.add(LabelRequirement(each.key, each.operator, tuple(sorted(set(each.values)))))
    return tuple(sorted(found))


def namespace_requirements(name: str) -> Requirements:
    """Return the conditions that select one namespace."""
    return (LabelRequirement(NAMESPACE_NAME, "In", (name,)),)


def labels_match(conditions: Requirements, labels: Labels) -> bool:
    """Return whether the labels meet every condition."""
    return all(each.holds(labels) for each in conditions)


def index_labels(conditions: Requirements) -> list[Term]:
    """Return labels of which everything that matches has one, or an empty list if there are none."""
    choices = [each for each in conditions if each.operator == "In" and len(each.values) <= ANCHORS_MAX]
    if not choices:
        return []
    best = min(choices, key=lambda each: (len(each.values), each.key != NAMESPACE_NAME))
    return [(best.key, value) for value in best.values]


class PodSelector(NamedTuple):
    """Selects pods by their namespace's labels and their own."""

    namespace: Requirements
    pod: Requirements

    def matches(self, namespace: Labels, pod: Labels) -> bool:
        """Return whether a pod with these labels is selected."""
        return labels_match(self.pod, pod) and labels_match(self.namespace, namespace)


class SelectorIndex(Generic[T]):
    """Values that each have a selector. A lookup skips the selectors that require a label the pod lacks."""

    def __init__(self) -> None:
        self._buckets: dict[tuple[Term, Term], dict[T, PodSelector]] = {}

    def add(self, value: T, selector: PodSelector) -> None:
        """Add a value."""
        for bucket in _index_keys_of(selector):
            self._buckets.setdefault(bucket, {})[value] = selector

    def remove(self, value: T, selector: PodSelector) -> None:
        """Remove a value that was added with this selector."""
        for bucket in _index_keys_of(selector):
            pop_nested(self._buckets, bucket, value)

    def matching(self, namespace: Labels, pod: Labels) -> set[T]:
        """Return the values whose selector matches a pod with these labels."""
        buckets: Iterable[tuple[Term, Term]] = self._buckets
        if len(namespace) * len(pod) <= max(len(self._buckets), ANCHORS_MAX**2):  # labels have no limit
            buckets = itertools.product((_ANY, *namespace.items()), (_ANY, *pod.items()))
        return {
            value
            for bucket in buckets
            for value, selector in self._buckets.get(bucket, {}).items()
            if selector.matches(namespace, pod)
        }


def _index_keys_of(selector: PodSelector) -> Iterator[tuple[Term, Term]]:
    return itertools.product(index_labels(selector.namespace) or [_ANY], index_labels(selector.pod) or [_ANY])
