"""Aligns periodic work with gossip probes, which wake the process anyway.

A separate wake-up would cost more than the work itself.
"""

import math

import trio

from meshd.config import PROBE_PERIOD_S

_PHASE: trio.lowlevel.RunVar[float] = trio.lowlevel.RunVar("phase", 0.0)


def follow_probes(starts: float) -> None:
    """Align ``after`` with the next gossip probe, which is due at ``starts``. Does nothing for inf."""
    if math.isfinite(starts):
        _PHASE.set(starts % PROBE_PERIOD_S)


def after(seconds: float) -> float:
    """Return a deadline about ``seconds`` from now on trio's clock, rounded to the nearest gossip probe."""
    phase = _PHASE.get()
    periods = round((trio.current_time() + seconds - phase) / PROBE_PERIOD_S)
    return phase + periods * PROBE_PERIOD_S
