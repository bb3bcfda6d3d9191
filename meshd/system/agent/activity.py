"""Tells periodic work whether anything has happened lately, so that an idle daemon can skip it."""

from collections.abc import Callable, Sized

import trio

QUIET_AFTER_S = 30.0


class ActivityTracker:
    """A daemon is quiet once no record has changed and no event has occurred for QUIET_AFTER_S.

    It is never quiet while it has ``alarms``, which should end soon after their cause.
    """

    def __init__(self, now: Callable[[], float], alarms: Sized = ()) -> None:
        self._now = now
        self._alarms = alarms
        self._waiting = trio.lowlevel.ParkingLot()
        self._noted_at = now()

    def note(self) -> None:
        """Note that something has happened."""
        self._noted_at = self._now()
        if self._waiting:
            self._waiting.unpark_all()

    @property
    def is_quiet(self) -> bool:
        """Whether nothing has happened lately."""
        return self._now() - self._noted_at >= QUIET_AFTER_S and not self._alarms

    async def wait_for_activity(self) -> None:
        """If the daemon is quiet, wait for the next change to a record or the next event."""
        if self.is_quiet:
            await self._waiting.park()
