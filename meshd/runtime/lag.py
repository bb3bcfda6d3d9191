"""How late the loop wakes, which shows how busy it and this machine are. It is measured by the gossip's timer, which goes
about once a second."""

from collections import deque

LAG_WINDOW_S = 60.0  # `status` shows the worst of this long


class Lag:
    """``last_s``: the latest measure, seconds."""

    def __init__(self) -> None:
        self.last_s = 0.0
        self._worst: deque[tuple[float, float]] = deque()  # (when, lag), with decreasing lags

    def note(self, now: float, lag: float) -> None:
        """Add one measure."""
        self.last_s = lag
        while self._worst and self._worst[-1][1] <= lag:
            self._worst.pop()
        self._worst.append((now, lag))

    def worst_s(self, now: float) -> float:
        """Return the largest measure within LAG_WINDOW_S before ``now``, 0.0 for none."""
        while self._worst and now - self._worst[0][0] > LAG_WINDOW_S:
            self._worst.popleft()
        return self._worst[0][1] if self._worst else 0.0
