"""How much this host trusts its own observations (Lifeguard IV-A, "local health multiplier").

A score of 0 is healthy. Probe periods, timeouts and the duration of new suspicions are multiplied by the
score plus 1, or by the slowdown under overload if that is more.
"""

from meshd.core.swim.overload import OverloadDetector

HEALTH_MAX = 8  # the worst health score (S in the Lifeguard paper)

PROBE_OK = -1
# Health penalty for having to refute a suspicion, which shows that other hosts could not reach this host in
# time.
SELF_REFUTED = 1
NO_HELPERS = 1  # penalty for a failed probe when no other host could be asked to ping the target
PAUSED = 1
OVERLOADED = 1  # penalty for a probe during which this host's own timers ran late


class Health:
    """This host's health score, from 0 (healthy) to HEALTH_MAX."""

    def __init__(self, overload: OverloadDetector) -> None:
        self.score = 0
        self.overload = overload

    @property
    def scale(self) -> int:
        """The factor (1..HEALTH_MAX + 1) by which poor health stretches probe periods and timeouts."""
        return max(self.score + 1, self.overload.slowdown)

    def adjust(self, delta: int) -> None:
        """Add ``delta`` to the score, clamped to its range."""
        self.score = max(0, min(HEALTH_MAX, self.score + delta))


def failed_probe_penalty(helpers: int, nacks: int) -> int:
    """Return the health penalty for a probe that got no ack.

    A helper is a host that was asked to ping the target. Each helper that did not reply at all costs one
    point, because that suggests a fault in this host's network. A NACK shows that this host's network works.
    """
    return helpers - nacks if helpers else NO_HELPERS
