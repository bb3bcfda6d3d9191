"""Turns the runs of one health check at one address into a result. No I/O."""

from meshd.core.state.checkresults import HealthCheckResult
from meshd.features.services.model.checkspec import HealthCheck

# How long a backend whose checks time out counts as busy rather than as hung. It covers the longest request
# that common servers and proxies allow by default.
SLOW_MAX_S = 60.0


class CheckStreakCounter:
    """Counts successes and failures in a row. ``result`` starts as the one on record."""

    def __init__(self, check: HealthCheck, result: HealthCheckResult, now: float) -> None:
        self._check = check
        self.result = result
        self.failures = 0
        self._successes = 0
        self._only_timeouts = True  # whether all of the present failures were timeouts
        self._slow_since = now

    def passed(self) -> None:
        """Count a success."""
        self._successes = self._successes + 1
        self.failures = 0
        self._only_timeouts = True
        if self._successes >= self._check.successes:
            self.result = HealthCheckResult.PASSING

    def failed(self, now: float, *, timed_out: bool) -> None:
        """Count a failure."""
        self._successes, self.failures = 0, self.failures + 1
        self._only_timeouts &= timed_out
        if self.failures < self._check.failures:
            return
        if self.result is HealthCheckResult.PASSING:
            self._slow_since = now
        may_be_busy = (
            self.result in (HealthCheckResult.PASSING, HealthCheckResult.SLOW)
            and now - self._slow_since < SLOW_MAX_S
        )
        self.result = (
            HealthCheckResult.SLOW if may_be_busy and self._only_timeouts else HealthCheckResult.FAILING
        )
