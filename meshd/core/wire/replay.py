"""Replay protection for one session: a sliding window of counters, as in RFC 6479 and WireGuard.

Call ``mark`` only for authenticated datagrams, or a forger could move the window past the real counters.
"""

REPLAY_WINDOW = 1024  # a datagram whose counter is this far behind the highest one seen is rejected

_MASK = (1 << REPLAY_WINDOW) - 1


class ReplayWindow:
    """Accepts each counter once, and only those less than REPLAY_WINDOW behind the highest one marked."""

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = -1
        self._seen = 0  # a bitmap: bit i is set if the counter that is i below the highest one has been seen

    def is_fresh(self, counter: int) -> bool:
        """Return whether ``counter`` (>= 0) is unseen and not older than the window."""
        age = self._highest - counter
        return age < 0 or (age < REPLAY_WINDOW and not self._seen >> age & 1)

    def mark(self, counter: int) -> None:
        """Record ``counter`` as seen. Call only if ``is_fresh`` has accepted it."""
        step = counter - self._highest
        if step <= 0:
            self._seen |= 1 << -step
            return
        # If the counter jumps by more than the window, clear the bitmap instead of shifting it. Otherwise a
        # sender could force a huge shift.
        self._seen = (self._seen << step & _MASK) | 1 if step < REPLAY_WINDOW else 1
        self._highest = counter
