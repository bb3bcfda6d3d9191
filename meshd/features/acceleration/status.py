"""The state of acceleration, as `meshctl status` and the next daemon learn it."""

import msgspec

from meshd.alarms import AlarmKind

MARKER = "accelerated"  # a file in the run directory, which exists while filters or tables may be left
INACTIVE = AlarmKind("acceleration-inactive", check="acceleration")


class AccelerationShape(msgspec.Struct, frozen=True):
    """Whether this host accelerates packets.

    If the setting is ``enabled`` but acceleration is not ``active``, ``problem`` says why. ``kernel_tunnel``
    is the reason why packets skip only the bridge and still pass the VXLAN device, or empty. ``endpoints`` is
    the number of this host's accelerated endpoints, and ``excluded`` counts the others by reason.
    """

    enabled: bool = False
    active: bool = False
    problem: str = ""
    kernel_tunnel: str = ""
    endpoints: int = 0
    excluded: dict[str, int] = {}
