"""The bits of the packet mark (fwmark) that meshd uses. No I/O.

All programs on a host share the mark. So meshd's rules change only these bits, and clear them once they have
served. Numbers travel in the packet's priority instead. A veth into a container clears both, so a container
can neither set nor see them.

Some programs set the whole mark to a constant that has several of these bits, such as Mullvad's 0x6d6f6c65.
So a single bit proves little. A routing rule needs a combination, and a tc filter accepts a label only
without RETURN, which the rules clear when they set the label (``nft_set_label``).

Two rules in the bridge family borrow the whole mark, where no IP firewall or routing rule sees it: the check
of link-local addresses (linklocal.py), and the last step of a forwarded client's reply
(services/balancing/rules.py).
"""

from typing import NamedTuple

JUDGED_IN, JUDGED_OUT = 0x1000_0000, 0x2000_0000
POD_IN, POD_OUT = 0x0200_0000, 0x0400_0000
POD_REPLY = 0x0100_0000
RETURN = 0x0800_0000
ACCESS = 0x8000_0000
OWN = 0x0000_1000


class MarkBitField(NamedTuple):
    """Bits of the mark that have one purpose."""

    name: str
    mask: int
    purpose: str


FIELDS = (
    MarkBitField(
        "host access",
        ACCESS,
        "Lets a container's packet on a --host-access network pass a strict reverse-path rule. "
        "Inside the bridge, it labels frames for a narrow path.",
    ),
    MarkBitField(
        "policy", JUDGED_IN | JUDGED_OUT, "The policy has judged a packet to or from an isolated endpoint."
    ),
    MarkBitField(
        "return path", RETURN, "Lets a client that another host forwards pass reverse-path filters."
    ),
    MarkBitField(
        "NetworkPolicy", POD_IN | POD_OUT, "NetworkPolicy has judged a packet to or from an isolated pod."
    ),
    MarkBitField("pod reply", POD_REPLY, "Lets a reply through a Kubernetes Service reach an isolated pod."),
    MarkBitField(
        "own packet",
        OWN,
        "Lets health checks and replies to forwarded clients pass a firewall that denies outgoing traffic. "
        "It also accompanies the bits for host access and for forwarded clients.",
    ),
)
ALL = sum(field.mask for field in FIELDS)

# ACCESS, RETURN and OWN serve only in the IP hooks, so the bridge's rules reuse them. With br_netfilter, the
# IP hook postrouting sees SECOND_PASS, and must leave it alone.
SECOND_PASS = ACCESS | OWN  # a frame between its two passes through the bridge (clamp.py)
STAYS_BRIDGED = ACCESS  # an IPv4 fragment that services must not have the host route (clamp.py)

FORWARDED_REQUEST = RETURN | OWN
"""The bits of a request that another host has forwarded. The rest of ALL is clear."""

GUARDED = 0x4000_0000
"""Shows the network guard (guard.py) that the firewall is loaded.

It is set after other programs' firewalls and routing rules have seen the packet, and cleared before they see
it again. The exceptions stay inside a network: a translated packet that returns there has the mark while it
is routed, and br_netfilter shows it to the hook postrouting on a frame for the host's own port.
"""

POD_VERDICT = 0x0080_0000
"""Stands for POD_REPLY inside the policy's bridge table, which also sets it to have a pod's packet refused.

No IP firewall sees it: the packet enters the pod, or is refused first (policy/nftables/kubeproxy.py).
"""


def nft_set_bits(bits: int) -> str:
    """Return the nft statement that sets these bits and keeps the others."""
    return f"meta mark set meta mark | {bits:#010x}"


def nft_set_label(bits: int, *, clearing: int = 0) -> str:
    """Return the nft statement that sets a label for a tc filter, and clears RETURN and ``clearing``."""
    return f"meta mark set meta mark & {0xFFFF_FFFF & ~(RETURN | clearing) | bits:#010x} | {bits:#010x}"


def clear_bits_statement(bits: int) -> str:
    """Return the nft statement that clears these bits and keeps the others."""
    return f"meta mark set meta mark & {0xFFFF_FFFF ^ bits:#010x}"
