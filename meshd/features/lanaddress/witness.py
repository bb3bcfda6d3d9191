"""Finds out whether this host is cut off from its LAN although its NIC has a carrier. No I/O.

Silence on the LAN can mean that the address is free, or that this host's switch port forwards nothing. An
answer from a witness, which is the gateway or another host on the LAN, tells the two apart. A witness is
probed once at first, and then only while that question is open.
"""

import math
from collections.abc import Sequence

from meshd.features.lanaddress.election import PROBE_S, VERIFY_S, WATCH_S
from meshd.model import LanClaim

SILENT_PROBES = 2  # fewer than the election needs to take an address
HOSTS_MAX = 3  # the number of other hosts that are probed
RECENT_S = 120.0  # a host that failed earlier is no witness; longer than the election's longest wait


def expects_answer(others: Sequence[LanClaim]) -> bool:
    """Return whether a working link would get an answer from a witness, given the other hosts' claims.

    The holder's silence is explained by its failure. The gateway's silence says nothing either if the holder
    did not hear the gateway, as on a LAN whose router is off.
    """
    return any(not (claim.term and claim.cut_off) for claim in others)


class WitnessProbeState:
    """The probes of one witness."""

    def __init__(self) -> None:
        self.deadline = math.inf
        """When to call ``count`` and ``is_probe_due`` again."""
        self.is_probing = False
        self._misses = 0
        self._is_new = True

    @property
    def is_silent(self) -> bool:
        """Whether the witness has stopped answering."""
        return self._misses >= SILENT_PROBES

    def count(self, now: float, *, answered: bool) -> None:
        """Evaluate the last probe, once it has had its time."""
        if self.is_probing and now >= self.deadline:
            self.is_probing, self._misses = False, 0 if answered else self._misses + 1
            self.deadline = now + (VERIFY_S if answered else WATCH_S if self.is_silent else 0)

    def is_probe_due(self, now: float, *, in_doubt: bool) -> bool:
        """Return whether to send a probe now. A silent witness is probed until it answers."""
        if self.is_probing:
            return False
        if not (in_doubt or self._misses or self._is_new):
            self.deadline = math.inf
            return False
        if now < self.deadline < math.inf:
            return False
        self.is_probing, self._is_new, self.deadline = True, False, now + PROBE_S
        return True
