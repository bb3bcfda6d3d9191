"""How much this host trusts its own observations (Lifeguard IV-A, "local health multiplier").

A score of 0 is healthy. Each point lengthens probe periods, timeouts and new suspicions by their base value.
"""

HEALTH_MAX = 8  # Lifeguard's S: local health scores 0..8, periods and timeouts scale by score + 1

PROBE_OK = -1
SELF_REFUTED = 1  # others could not reach this host in time
NO_HELPERS = 1  # a probe failed, and there was no helper to verify it
PAUSED = 1


class Health:
    """The score, 0..HEALTH_MAX."""

    __slots__ = ("score",)

    def __init__(self) -> None:
        self.score = 0

    @property
    def scale(self) -> int:
        """The factor for periods and timeouts, 1..HEALTH_MAX + 1."""
        return self.score + 1

    def note(self, delta: int) -> None:
        """Add ``delta`` to the score, clamped to its range."""
        self.score = max(0, min(HEALTH_MAX, self.score + delta))


def failed_probe(helpers: int, nacks: int) -> int:
    """Return the health penalty for a probe that got no ack.

    Each helper that did not reply at all costs one point, because that suggests a fault in this host's
    network and not in the target. A helper's NACK shows that this host's network works.
    """
    return helpers - nacks if helpers else NO_HELPERS
