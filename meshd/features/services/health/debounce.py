"""Tells lasting and recurring faults from passing ones, so that alarms stay quiet and steady. No I/O."""

import math

LASTING_S = 15.0  # a fault lasts once it has been present for this long
# A fault flaps once it has begun FLAPS times within FLAPS_WITHIN_S, until nothing changes for STEADY_S.
FLAPS, FLAPS_WITHIN_S = 3, 60.0
STEADY_S = 20.0


class FaultHistory:
    """The recent history of one fault, such as "this backend is not ready"."""

    def __init__(self) -> None:
        self.present = False
        self.lasting = False
        self.flapping = False
        self._changed_at = -math.inf
        self._began: list[float] = []  # the latest times at which the fault began

    def update(self, now: float, *, present: bool) -> float:
        """Note whether the fault is present. Return when to call again if nothing changes; inf for never."""
        self._began = [each for each in self._began[-FLAPS:] if now < each + FLAPS_WITHIN_S]
        if present != self.present:
            self.present = present
            self._changed_at = now
            if present:
                self._began.append(now)
                self.flapping |= len(self._began) >= FLAPS
        self.lasting = present and now >= self._changed_at + LASTING_S
        self.flapping &= now < self._changed_at + STEADY_S
        if present and not self.lasting:
            return self._changed_at + LASTING_S
        if self.flapping:
            return self._changed_at + STEADY_S
        return self._began[-1] + FLAPS_WITHIN_S if self._began else math.inf

    @property
    def is_over(self) -> bool:
        """Whether the history no longer matters, and can be dropped."""
        return not (self.present or self.flapping or self._began)
