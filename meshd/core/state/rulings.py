"""How a feature that enforces a network policy tells `meshctl trace` whether it allows a flow."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from meshd.model import Endpoint


class Flow(NamedTuple):
    """A connection or a ping, as a policy sees it."""

    source: Endpoint | None  # None for a client of a published port that is not on the target's network
    source_ip: str
    target: Endpoint | None  # None for a service's address or an outside address
    target_ip: str
    port: int  # the destination port, or 0 for a ping
    udp: bool = False


class PolicyVerdict(NamedTuple):
    """A policy's verdict on a flow."""

    allowed: bool
    reason: str  # if the flow is denied, this completes the sentence "the policy denies ..."
    # How to allow the flow. An allowed flow has a remedy only if it passes because of audit mode.
    remedy: str = ""


Judge = Callable[[Flow], Awaitable[PolicyVerdict | None]]
"""Returns None if the policy does not apply to the flow, or if its verdict is not known on this host."""
