"""When the reconciler next compares the whole kernel, and when it next checks other firewalls.

Times are monotonic seconds. ``wake`` is called when a deadline may have moved forward.
"""

import math
from collections.abc import Callable

from meshd.config import COMPARE_REST, EVENT_SETTLE_S, RECONCILE_REST, RECONCILE_S

# First retry delay for an operation that the kernel rejected; doubles up to RECONCILE_S.
REFUSED_AGAIN_S = 0.5
DUMP_AGAIN_S = 1.0  # minimum interval between full comparisons when netlink events are being lost
# While kernel objects without a record await deletion: how often to check whether this host is in sync with
# its peers, which is the condition for deleting them.
DELETIONS_ASKED_S = 1.0
# While the host forwards only meshd's packets: how often to check whether another program has turned
# forwarding on too. The kernel does not always send an event for that.
SWITCH_READ_S = 1.0
FIREWALL_REST_MAX_S = (
    5.0  # the longest pause between two checks of other firewalls, if those are slow to read
)


class ComparisonSchedule:
    """Schedules the full comparisons with the kernel.

    A pause follows each one, to limit CPU use: with 100,000 FDB entries, one takes half a second of a core.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._began = self._ended = -math.inf  # when the last comparison began and ended
        self._cost_s = 0.0  # the CPU time that it took
        self._requested_for = math.inf
        self._postpone_limit = math.inf  # a burst of kernel events cannot postpone the comparison beyond this
        self._retry_delay_s = REFUSED_AGAIN_S
        self.sync_check_at = -math.inf  # when to check again whether objects without a record may be deleted

    @property
    def has_run(self) -> bool:
        """Whether any comparison has ended."""
        return self._ended != -math.inf

    def due_at(self) -> float:
        """Return when the next comparison is due, whether it is a requested or a periodic one."""
        rested = self._ended + RECONCILE_REST * self._cost_s
        return min(self._requested_for, max(self._began + RECONCILE_S, rested))

    def request(self, when: float) -> None:
        """Request a comparison for the time ``when``, or later if one ran recently."""
        rested = self._ended + COMPARE_REST * self._cost_s
        self._requested_for = min(self._requested_for, max(when, rested))
        self._wake()

    def request_after_burst(self, now: float) -> None:
        """Request a comparison for when the current burst of kernel events is over."""
        if self._postpone_limit == math.inf:
            self._postpone_limit = now + DUMP_AGAIN_S
        self._requested_for = math.inf
        self.request(min(now + EVENT_SETTLE_S, self._postpone_limit))

    def request_after_overrun(self, now: float) -> None:
        """Request a comparison because netlink events were lost."""
        self.request(max(now, self._began + DUMP_AGAIN_S))

    def retry(self, now: float, *, failed: bool) -> None:
        """If the kernel has rejected operations, retry them by a comparison, with exponential backoff.

        An operation that was rejected while a device was being created or deleted usually succeeds a moment
        later.
        """
        if not failed:
            self._retry_delay_s = REFUSED_AGAIN_S
        elif self._requested_for == math.inf:
            self.request(now + self._retry_delay_s)
            self._retry_delay_s = min(2 * self._retry_delay_s, RECONCILE_S)

    def take_sync_check(self, now: float) -> bool:
        """Return whether it is time to check again if objects without a record may be deleted."""
        due = now >= self.sync_check_at
        if due:
            self.sync_check_at = now + DELETIONS_ASKED_S
        return due

    def begin(self, now: float) -> None:
        """Note that a comparison begins, which satisfies all requests so far."""
        self._requested_for = self._postpone_limit = math.inf
        self._began = now

    def end(self, now: float, cost_s: float) -> None:
        """Note that the comparison has ended, and took ``cost_s`` of CPU time."""
        self._ended = now
        self._cost_s = cost_s


class FirewallCheckSchedule:
    """Schedules the checks of other programs' firewalls and of IP forwarding."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self.due_at = math.inf
        self.not_before = -math.inf  # the end of the pause after the last check

    def request(self, now: float) -> None:
        """Request a check, because of a kernel event."""
        self.due_at = min(self.due_at, max(now + EVENT_SETTLE_S, self.not_before))
        self._wake()

    def begin(self) -> None:
        """Note that a check begins, which satisfies all requests so far."""
        self.due_at = math.inf

    def end(self, began: float, now: float, *, failed: bool) -> None:
        """Note that the check has ended, and start the pause."""
        rest = SWITCH_READ_S if failed else min(COMPARE_REST * (now - began), FIREWALL_REST_MAX_S)
        self.not_before = now + rest
        self.due_at = max(self.due_at, self.not_before)
