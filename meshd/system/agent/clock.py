"""The daemon's clocks, and the type of its source of randomness."""

import time
from collections.abc import Callable
from dataclasses import dataclass

import trio

Entropy = Callable[[int], bytes]  # returns that many random bytes


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass
class Clock:
    """Tells the time. The defaults are the real clocks."""

    now: Callable[[], float] = trio.current_time  # monotonic seconds
    wall_ms: Callable[[], int] = _unix_ms  # Unix time in milliseconds, for display and for incarnations
