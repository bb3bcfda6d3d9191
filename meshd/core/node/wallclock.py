"""Estimates the wall clock from the monotonic time, which is the only time that the gossip core is given."""

from meshd.config import INCARNATION_AHEAD_MAX


class WallClock:
    """``offset_s`` is the wall clock minus the monotonic time, and need not be exact."""

    def __init__(self, offset_s: float) -> None:
        self._offset_s = offset_s

    def unix_ms(self, now: float) -> int:
        """Estimate the wall clock, in unix milliseconds."""
        return int(1000 * (now + self._offset_s))

    def max_plausible_incarnation(self, now: float) -> int:
        """Return the highest incarnation to believe. A host's incarnation begins at its start time."""
        return self.unix_ms(now) + INCARNATION_AHEAD_MAX
