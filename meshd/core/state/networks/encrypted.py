"""The option ``--opt encrypted``, which encrypts traffic between hosts, and the MTU arithmetic for it.

A host that does not know the option refuses such networks, so it never sends their packets in clear text.
A request may say ``encrypted=no``, but a record never does, because earlier releases would refuse it. The
record has that choice in its field ``clear_text``.
"""

import msgspec

from meshd import config, shell
from meshd.core.state.internet import is_on_internet
from meshd.model import HostFacts, Network

OPTION = "encrypted"

# The values of Network.clear_text.
BY_DEFAULT = "default"  # the network is plain because all hosts were private when it was created
CHOSEN = "chosen"  # the user has accepted clear text
ENDING = "ending"  # the network has been encrypted, but not all of its hosts have confirmed that

TUNNEL_OVERHEAD = {4: 60, 16: 80}
"""WireGuard's overhead per packet (IP and UDP headers plus 32 bytes), keyed by underlay address length."""
PADDED_TO = 16
"""WireGuard pads packets to a multiple of this many bytes, up to the device's MTU."""


def is_encrypted(network: Network) -> bool:
    """Return whether a network's packets may travel between hosts only through the WireGuard tunnel."""
    return OPTION in network.options


def with_encryption(network: Network) -> Network:
    """Return a plain overlay's settings with encryption turned on. The containers keep their MTU."""
    options = network.options | {OPTION: "yes"}
    return msgspec.structs.replace(network, options=options, clear_text=ENDING, oversized=True)


def update_command(network: Network) -> str:
    """Return the command that encrypts a network in use."""
    return shell.meshctl("network", "update", network.name, "--encrypted")


def is_plain_by_default(network: Network) -> bool:
    """Return whether a network is a plain overlay, although no user has chosen clear text for it."""
    return network.driver == "overlay" and not is_encrypted(network) and network.clear_text != CHOSEN


def excludes_host(network: Network, host: HostFacts) -> bool:
    """Return whether a host must stay off a network, whose clear text would otherwise cross the internet.

    If both date from release 0.2.2314 or an earlier one, the host may be using the network, and so stays on.
    """
    is_new = network.clear_text == BY_DEFAULT or host.avoids_clear_text
    return is_new and is_plain_by_default(network) and is_on_internet(host.vtep)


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
