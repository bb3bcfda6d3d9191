"""Tracks how late the event loop wakes up, which shows how busy the daemon and the machine are.

The samples come from the gossip timer, which fires about once a second.
"""

from collections import deque

LAG_WINDOW_S = 60.0  # `status` shows the largest lag within this window


class EventLoopLag:
    """The latest and the largest recent lag of the event loop, in seconds."""

    def __init__(self) -> None:
        self.last_s = 0.0
        self._worst: deque[tuple[float, float]] = deque()  # (time, lag) samples, in order of decreasing lag

    def note(self, now: float, lag: float) -> None:
        """Record that the event loop woke up ``lag`` seconds late at the time ``now``."""
        self.last_s = lag
        while self._worst and self._worst[-1][1] <= lag:
            self._worst.pop()
        self._worst.append((now, lag))

    def max_recent_lag_s(self, now: float) -> float:
        """Return the largest lag in the LAG_WINDOW_S before ``now``, or 0.0 if none was recorded."""
        while self._worst and now - self._worst[0][0] > LAG_WINDOW_S:
            self._worst.popleft()
        return self._worst[0][1] if self._worst else 0.0
