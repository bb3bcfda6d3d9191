"""Aligns periodic work with gossip probes, which wake the process anyway.

A separate wake-up would cost more than the work itself.
"""

import math

import trio

from meshd.config import PROBE_PERIOD_S

_PHASE: trio.lowlevel.RunVar[float] = trio.lowlevel.RunVar("phase", 0.0)


def follow_probes(starts: float) -> None:
    """Record the time of the next probe, or inf if there is none. Later probes follow a period apart."""
    if math.isfinite(starts):
        _PHASE.set(starts % PROBE_PERIOD_S)


def after(seconds: float) -> float:
    """Return the probe time nearest to ``seconds`` from now, on trio's clock (within half a period)."""
    phase = _PHASE.get()
    periods = round((trio.current_time() + seconds - phase) / PROBE_PERIOD_S)
    return phase + periods * PROBE_PERIOD_S
