"""The option ``--opt encrypted``, which encrypts traffic between hosts, and the MTU arithmetic for it.

A host that does not know the option refuses such networks, so it never sends their packets in clear text.
"""

from meshd import config
from meshd.model import Network

OPTION = "encrypted"

TUNNEL_OVERHEAD = {4: 60, 16: 80}
"""WireGuard's overhead per packet (IP and UDP headers plus 32 bytes), keyed by underlay address length."""
PADDED_TO = 16
"""WireGuard pads packets to a multiple of this many bytes, up to the device's MTU."""


def is_encrypted(network: Network) -> bool:
    """Return whether a network's packets may travel between hosts only through the WireGuard tunnel."""
    return OPTION in network.options


def max_tunnel_packet_size(underlay_mtu: int, address: bytes) -> int:
    """Return the size of the largest packet that fits the WireGuard tunnel.

    ``address`` is the host's packed underlay address, whose IP version determines the overhead.

    The size is a multiple of PADDED_TO. WireGuard pads packets to such a multiple, so a peer with a larger
    MTU would otherwise send packets that are too large for this host.
    """
    return (underlay_mtu - TUNNEL_OVERHEAD[len(address)]) // PADDED_TO * PADDED_TO


def required_underlay_mtu(mtu: int, address: bytes, *, encrypted: bool) -> int:
    """Return how many bytes the underlay must carry for containers' packets of ``mtu`` bytes."""
    if encrypted:
        in_tunnel = mtu + config.VXLAN_OVERHEAD_V6
        return -(-in_tunnel // PADDED_TO) * PADDED_TO + TUNNEL_OVERHEAD[len(address)]
    return mtu + overlay_overhead(0, address, encrypted=False)


def overlay_overhead(underlay_mtu: int, address: bytes, *, encrypted: bool) -> int:
    """Return how many bytes of the underlay's MTU the encapsulation takes."""
    if encrypted:  # inside the WireGuard tunnel, VXLAN always runs over IPv6
        return underlay_mtu - max_tunnel_packet_size(underlay_mtu, address) + config.VXLAN_OVERHEAD_V6
    return config.VXLAN_OVERHEAD_V4 if len(address) == 4 else config.VXLAN_OVERHEAD_V6
