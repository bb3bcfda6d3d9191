"""A token bucket rate limiter with a burst of one second."""


class TokenBucket:
    """Allows ``per_s`` events per second on average, and as many at once after an idle second."""

    __slots__ = ("_at", "_per_s", "_tokens")

    def __init__(self, per_s: float) -> None:
        self._per_s = per_s
        self._tokens = per_s
        self._at = float("-inf")

    def take(self, now: float) -> bool:
        """Take one token, if there is one. ``now`` in seconds, never decreasing."""
        self._tokens = min(self._per_s, self._tokens + (now - self._at) * self._per_s)
        self._at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True
