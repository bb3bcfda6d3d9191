"""A dict with a secondary index, for finding values by other attributes without a scan."""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Set
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class IndexedDict(dict[K, V], ABC):
    """A dict that also indexes its values under secondary keys, which ``_labels`` returns.

    Modify it only with ``d[key] = value``, ``del`` and ``pop``; other methods bypass the index. ``copy``
    returns a plain dict and is atomic, which plan/view.py relies on.
    """

    def __init__(self) -> None:
        super().__init__()
        self._index: dict[Hashable, dict[K, None]] = {}

    @abstractmethod
    def _labels(self, value: V) -> Iterable[Hashable]:
        """Return the secondary keys under which a value is indexed."""

    def _under(self, label: Hashable) -> Set[K]:
        """Return the dict keys of the values with the secondary key ``label``. Do not modify the result."""
        return self._index.get(label, {}).keys()

    def _list(self, key: K, value: V) -> None:
        for label in self._labels(value):
            self._index.setdefault(label, {})[key] = None

    def _unlist(self, key: K, value: V) -> None:
        for label in self._labels(value):
            there = self._index[label]
            del there[key]
            if not there:
                del self._index[label]

    def __setitem__(self, key: K, value: V) -> None:
        if key in self:
            self._unlist(key, self[key])
        self._list(key, value)
        super().__setitem__(key, value)

    def __delitem__(self, key: K) -> None:
        self._unlist(key, self[key])
        super().__delitem__(key)

    def pop(self, key: K, *default: Any) -> Any:
        """Remove a value and return it, or ``default``."""
        if key in self:
            self._unlist(key, self[key])
        return super().pop(key, *default)
