"""Decides which paths are tested next. No I/O.

A new path is tested at once. After that, each round tests the paths to the least recently tested host and
one broken path, so the cost does not grow with the cluster.
"""

from collections.abc import Collection, Set
from typing import NamedTuple

from meshd.model import HostId

# The most new paths tested per round. A host's first endpoint or a published service makes a path to every
# other host new, and the tests must not delay the work that the operator is waiting for.
NEW_PER_ROUND = 8


class Path(NamedTuple):
    """The data path between this host and another."""

    host: HostId
    encrypted: bool  # whether the path uses WireGuard rather than plain VXLAN


class PathProbeSchedule:
    """The paths to test, in the order in which they are due."""

    def __init__(self, me: HostId) -> None:
        self._me = me
        self._new: dict[Path, None] = {}
        # The paths that have been tested before, least recently tested first.
        self._known: dict[Path, None] = {}

    @property
    def has_untested_paths(self) -> bool:
        """Whether a path waits for its first test."""
        return bool(self._new)

    def update(self, paths: Set[Path]) -> None:
        """Replace the paths to test with ``paths``. Those that were not tested before count as new."""
        self._known = {path: None for path in self._known if path in paths}
        # Start after this host's own id, so that the hosts do not all test the same peer at once.
        new = sorted(paths - self._known.keys(), key=lambda path: (path.host < self._me, path))
        self._new = dict.fromkeys(new)

    def schedule_immediate_test(self, paths: Collection[Path]) -> None:
        """Schedule these paths for an immediate test, like new paths."""
        for path in self._known.keys() & set(paths):
            del self._known[path]
            self._new[path] = None

    def take_untested_paths(self) -> list[Path]:
        """Return up to NEW_PER_ROUND paths that await their first test, and mark them as tested."""
        return self._take([*self._new][:NEW_PER_ROUND])

    def take_round_paths(self, broken: Collection[Path]) -> list[Path]:
        """Return one round's paths: all paths to the least recently tested host, and one broken path."""
        first = next(iter(self._known), None)
        due = [path for path in self._known if first is not None and path.host == first.host]
        due += [path for path in self._known if path in broken and path not in due][:1]
        return self._take(due)

    def _take(self, paths: list[Path]) -> list[Path]:
        for path in paths:
            self._new.pop(path, None)
            self._known.pop(path, None)
            self._known[path] = None
        return paths
