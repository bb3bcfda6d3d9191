"""How much this host trusts its own observations (Lifeguard IV-A, "local health multiplier").

A score of 0 is healthy. Probe periods, timeouts and the duration of new suspicions are multiplied by the
score plus 1.
"""

HEALTH_MAX = 8  # the worst score (S in Lifeguard)

PROBE_OK = -1
SELF_REFUTED = 1  # penalty for refuting a suspicion: other hosts could not reach this one in time
NO_HELPERS = 1  # penalty for a failed probe when no other host could be asked to ping the target
PAUSED = 1


class Health:
    """This host's health score, from 0 (healthy) to HEALTH_MAX."""

    score = 0

    @property
    def scale(self) -> int:
        """The factor for periods and timeouts, 1..HEALTH_MAX + 1."""
        return self.score + 1

    def note(self, delta: int) -> None:
        """Add ``delta`` to the score, clamped to its range."""
        self.score = max(0, min(HEALTH_MAX, self.score + delta))


def failed_probe(helpers: int, nacks: int) -> int:
    """Return the health penalty for a probe that got no ack.

    A helper is a host that was asked to ping the target. Each helper that did not reply at all costs one
    point, because that suggests a fault in this host's network. A NACK shows that this host's network works.
    """
    return helpers - nacks if helpers else NO_HELPERS
