"""Repeats a request to another host for long enough to outlast packet loss or a restart of its daemon."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

T = TypeVar("T")

# No attempt starts later than this after the first. It covers a restart on a busy host, and is well below the
# 30 s for which Docker and meshctl wait.
RETRY_S = 8.0
PAUSE_FIRST_S = 0.05
PAUSE_LAST_S = 0.4


async def retry(attempt: Callable[[], Awaitable[T]], is_transient: Callable[[Exception], bool]) -> T:
    """Return the result of ``attempt``. Call it again, for up to RETRY_S, while its error is transient."""
    deadline = trio.current_time() + RETRY_S
    pause_s = PAUSE_FIRST_S
    while True:
        try:
            return await attempt()
        except Exception as error:
            if not is_transient(error) or trio.current_time() + pause_s >= deadline:
                raise
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_LAST_S)
