"""A dict with a secondary index, for finding values without a scan, and helpers that prune other indexes."""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Set
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")


class IndexedDict(dict[K, V], ABC):
    """A dict that also indexes its values under secondary keys, which ``_index_keys`` returns.

    Modify it only with ``d[key] = value``, ``del`` and ``pop``; other methods bypass the index. ``copy``
    returns a plain dict and is atomic, which plan/view.py relies on.
    """

    def __init__(self) -> None:
        super().__init__()
        self._index: dict[Hashable, dict[K, None]] = {}

    @abstractmethod
    def _index_keys(self, value: V) -> Iterable[Hashable]:
        """Return the secondary keys under which a value is indexed."""

    def _lookup_by_secondary_key(self, label: Hashable) -> Set[K]:
        """Return the dict keys of the values with the secondary key ``label``. Do not modify the result."""
        return self._index.get(label, {}).keys()

    def _add_to_index(self, key: K, value: V) -> None:
        for label in self._index_keys(value):
            self._index.setdefault(label, {})[key] = None

    def _remove_from_index(self, key: K, value: V) -> None:
        for label in self._index_keys(value):
            there = self._index[label]
            del there[key]
            if not there:
                del self._index[label]

    def __setitem__(self, key: K, value: V) -> None:
        if key in self:
            self._remove_from_index(key, self[key])
        self._add_to_index(key, value)
        super().__setitem__(key, value)

    def __delitem__(self, key: K) -> None:
        self._remove_from_index(key, self[key])
        super().__delitem__(key)

    def pop(self, key: K, *default: Any) -> Any:
        """Remove a value and return it, or ``default``."""
        if key in self:
            self._remove_from_index(key, self[key])
        return super().pop(key, *default)


def discard_nested(index: dict[K, set[V]], key: K, value: V) -> None:
    """Remove a value from the set ``index[key]``, and delete that set if it becomes empty."""
    index[key].discard(value)
    if not index[key]:
        del index[key]


def pop_nested(index: dict[K, dict[T, V]], key: K, inner_key: T) -> V:
    """Remove and return ``index[key][inner_key]``, and delete the inner dict if it becomes empty."""
    inner = index[key]
    value = inner.pop(inner_key)
    if not inner:
        del index[key]
    return value
