"""Decodes the nftables sets in which the kernel records denied flows (nftables/chains.py). No I/O."""

import sys
from typing import NamedTuple

from meshd.core.plan.elements import DynamicElementStats, SetElementKey, unpack_key_fields
from meshd.features.policy.model.decide import INGRESS
from meshd.features.policy.model.selectors import protocol_name
from meshd.features.policy.nftables.chains import DENIED_S, OUTCOMES, SETS
from meshd.features.policy.nftables.tables import DIRECTIONS, bridge_port_of_element

_KINDS = ("denied", "denied_portless", "audited_group", "dropped_group")
DENIED_SETS = tuple(f"{kind}{version}" for kind in _KINDS for version in (4, 6))
_OUTCOME_OF = {number: (DIRECTIONS[way], audit) for (way, audit), number in OUTCOMES.items()}


class KernelDeniedFlow(NamedTuple):
    """A flow that the kernel has denied."""

    device: str  # the bridge port of the isolated local endpoint
    direction: str  # INGRESS or EGRESS
    ip: bytes  # the address of the other end or, if there is a ``sender``, the packets' destination
    protocol: str  # "tcp", "udp", "sctp", "icmp", or the number of another IP protocol
    port: int  # the server's port, or 0
    audit: bool  # the packets were delivered, because the isolation is in audit mode
    packets: int
    idle_s: float  # the time since the last packet
    sender: bytes = b""  # for incoming multicast and broadcast frames, their source MAC
    by_other: bool = False  # another policy has denied the flow (otherpolicy.py)
    remote: bytes = b""  # instead of ``device``, the id of the endpoint behind another host's published port


def parse_denied_element(element: SetElementKey, usage: DynamicElementStats) -> KernelDeniedFlow:
    """Decode an element of one of DENIED_SETS."""
    _, second, ip, (number,), *port = unpack_key_fields(element, SETS)
    if "_group" in element.set:
        sender = second
        direction = INGRESS
        audit = element.set.startswith("audited")
    else:
        sender = b""
        (direction, audit) = _OUTCOME_OF[int.from_bytes(second, sys.byteorder)]
    return KernelDeniedFlow(
        bridge_port_of_element(element), direction, ip, protocol_name(number),
        int.from_bytes(b"".join(port), "big"),
        audit, usage.packets, max(DENIED_S - usage.expires_s, 0), sender,
    )  # fmt: skip
