"""Feeds the service manager's watchdog (sd_watchdog_enabled(3)) while all essential loops make progress.

Each loop calls ``Loop.beat`` in every iteration, and sleeps at most ``Loop.every_s`` at a time. A loop
that is stuck, for example in a kernel call that never returns, stops reporting.
"""

import math
from collections.abc import Callable, Mapping

import structlog
import trio

from meshd.errors import ConfigError
from meshd.system.agent import wakeups

log = structlog.get_logger()

# The interval between notifications to systemd, as a fraction of the watchdog period. sd_watchdog_enabled(3)
# recommends 1/2.
WATCHDOG_FEED_SHARE = 1 / 4
WATCHDOG_ROUND_SHARE = 1 / 6  # how often an idle loop reports progress, as a fraction of the watchdog period
WATCHDOG_PATIENCE = {  # for each loop: after how many watchdog periods without progress it counts as stalled
    "gossip": 0.5,
    "api": 0.5,
    "cni": 0.5,
    "docker": 0.5,
    # The reconciler's loop gets more time, because one step may wait NFT_TIMEOUT_S for nft and
    # NETLINK_REPLY_S for a netlink reply, while the watchdog period is only 30 s.
    "netlink": 3.0,
}


class Heartbeat:
    """The heartbeat of one of the daemon's loops.

    The loop must call ``beat`` at least once in ``every_s`` seconds, which is inf without a watchdog.
    """

    def __init__(self, every_s: float = math.inf) -> None:
        self.every_s = every_s
        self.last = 0.0  # when the loop last reported, on trio's clock

    def idle_sleep_s(self) -> float:
        """Return how long an idle loop may sleep now. The sleep ends when the daemon wakes up anyway."""
        return wakeups.aligned_deadline_within(self.every_s) - trio.current_time()

    def beat(self) -> None:
        """Tell the watchdog that the loop has made progress."""
        self.last = trio.current_time()


def period_from_environment(environ: Mapping[str, str], pid: int) -> float:
    """Return the watchdog period in seconds, or inf if there is no watchdog. Raises ConfigError."""
    if environ.get("WATCHDOG_PID", str(pid)) != str(pid):
        return math.inf
    text = environ.get("WATCHDOG_USEC", "")
    if not text:
        return math.inf
    if not text.isdecimal() or not int(text):
        raise ConfigError(f"WATCHDOG_USEC={text}: not a time in microseconds")
    return int(text) / 1e6


class Watchdog:
    """Notifies systemd's watchdog as long as no loop that was registered with ``loop`` has stalled."""

    def __init__(self, period_s: float = math.inf) -> None:
        self.period_s = period_s
        self._loops: dict[str, Heartbeat] = {}
        self._stalled: list[str] = []

    def loop(self, name: str) -> Heartbeat:
        """Register and return the loop called ``name``, which must be a key of WATCHDOG_PATIENCE."""
        return self._loops.setdefault(name, Heartbeat(self.period_s * WATCHDOG_ROUND_SHARE))

    def stalled(self, now: float) -> list[str]:
        """Return the names of the loops that have reported no progress for longer than allowed."""
        return [
            name
            for name, loop in self._loops.items()
            if now - loop.last > self.period_s * WATCHDOG_PATIENCE[name]
        ]

    async def run(self, notify: Callable[[str], object]) -> None:
        """Feed the watchdog until cancelled. Returns at once if there is no watchdog."""
        if math.isinf(self.period_s):
            return
        for loop in self._loops.values():
            loop.beat()  # start every loop's timeout now
        while True:
            stalled = self.stalled(trio.current_time())
            if not stalled:
                notify("WATCHDOG=1")
            if stalled != self._stalled:
                self._stalled = stalled
                if stalled:
                    log.error("watchdog notifications stopped: these loops have stalled", loops=stalled)
                else:
                    log.warning("watchdog notifications resumed")
            await trio.sleep_until(wakeups.aligned_deadline_within(self.period_s * WATCHDOG_FEED_SHARE))
