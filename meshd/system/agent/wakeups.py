"""Aligns periodic work with gossip probes, because a separate wake-up costs more than the work itself."""

import math

import trio

from meshd.config import PROBE_PERIOD_S

SHIFT_S = PROBE_PERIOD_S / 2  # the most by which ``aligned_deadline_after`` moves a deadline

_PHASE: trio.lowlevel.RunVar[float] = trio.lowlevel.RunVar("phase", 0.0)
_ROUNDING_S = 1e-6


def set_next_probe_time(starts: float) -> None:
    """Set the time of the next gossip probe, to which periodic work is aligned. Infinity is ignored."""
    if math.isfinite(starts) and abs(starts % PROBE_PERIOD_S - _PHASE.get()) > _ROUNDING_S:
        _PHASE.set(starts % PROBE_PERIOD_S)


def aligned_deadline_after(seconds: float) -> float:
    """Return a deadline about ``seconds`` from now on trio's clock, rounded to the nearest gossip probe."""
    phase = _PHASE.get()
    periods = round((trio.current_time() + seconds - phase) / PROBE_PERIOD_S)
    return phase + periods * PROBE_PERIOD_S


def aligned_deadline_within(seconds: float) -> float:
    """Return the time of the last gossip probe in the next ``seconds``, or their end if they are few."""
    if 2 * PROBE_PERIOD_S <= seconds < math.inf:
        return aligned_deadline_after(seconds - SHIFT_S + _ROUNDING_S)
    return trio.current_time() + seconds
