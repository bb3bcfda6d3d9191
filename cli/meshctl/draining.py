"""Waits for a drained endpoint's connections to end."""

import time
from typing import Any

from meshctl.client import Client
from meshctl.errors import Failed

FIRST_PAUSE_S = 0.1  # delay before the first count, so that it includes connections still being opened
LONGEST_PAUSE_S = 1.0


def wait_until_idle(client: Client, endpoint: str, timeout_s: float) -> dict[str, Any]:
    """Poll until no host has a connection to the endpoint, or the time is up. Return the last count."""
    deadline, pause = time.monotonic() + timeout_s, FIRST_PAUSE_S
    while True:
        time.sleep(pause)
        try:
            found: dict[str, Any] = client.get("endpoints", "connections", endpoint)
        except Failed as error:
            if error.code != "not-found":
                raise
            found = {"open": 0, "unanswered": []}  # the endpoint has been removed
        left = deadline - time.monotonic()
        if left <= 0 or not (found["open"] or found["unanswered"]):
            return found
        pause = min(1.5 * pause, LONGEST_PAUSE_S, left)
