"""The kernel resources that well-known other programs use, for the manual and for the test that meshd avoids them."""

from collections.abc import Iterator
from typing import NamedTuple

from meshd.core.plan import marks, names, reserved_numbers
from meshd.core.plan.inventory import Claim, Space, Value


class Overlap(NamedTuple):
    """Resources that meshd knowingly shares with another program, or uses for two purposes."""

    owner: str
    space: Space
    value: Value
    consequence: str


def _of(owner: str, *rows: tuple[Space, Value, str]) -> Iterator[Claim]:
    return (Claim(owner, *row) for row in rows)


NEIGHBOURS = (
    *_of(
        "iptables-nft",
        *((Space.NFT_TABLE, name, "Shared by its users") for name in ("filter", "mangle", "nat", "raw")),
    ),
    *_of(
        "Docker",
        (Space.DEVICE, "docker*", "Default bridges"),
        (Space.DEVICE, "br-*", "Networks' bridges"),
        (Space.DEVICE, "veth*", "Bridge ports"),
        (Space.ADDRESS, "172.16.0.0/12", "Default pools"),
        (Space.ADDRESS, "192.168.0.0/16", "Default pools"),
    ),
    *_of(
        "Swarm",
        (Space.MARK_BITS, 0xD0C4E3, "The whole mark of packets to encrypt"),
        (Space.PORT, 2377, "Management"),
        (Space.PORT, 4789, "VXLAN"),
        (Space.PORT, 7946, "Gossip"),
        (Space.ADDRESS, "10.0.0.0/8", "Default pool"),
    ),
    *_of(
        "podman",
        (Space.MARK_BITS, 0x2000, "netavark masquerades the packet"),
        (Space.NFT_TABLE, "netavark", "Firewall and NAT"),
        (Space.DEVICE, "podman*", "Bridges"),
        (Space.ADDRESS, "10.88.0.0/15", "The default network, and the first pool"),
    ),
    *_of("CNI portmap", (Space.MARK_BITS, 0x2000, "Masquerade the packet")),
    *_of(
        "kube-proxy",
        (Space.MARK_BITS, 0x4000, "Masquerade the packet"),
        (Space.MARK_BITS, 0x8000, "Drop the packet, in older versions"),
        (Space.NFT_TABLE, "kube-proxy", "Services in nftables mode"),
        (Space.DEVICE, "kube-ipvs0", "Services in IPVS mode"),
        (Space.PORT, range(30000, 32768), "NodePorts"),
    ),
    *_of(
        "Tailscale",
        (Space.MARK_BITS, 0xFF_0000, "Forwarded packets, and its own"),
        (Space.ROUTING_TABLE, 52, "Routes into the tailnet"),
        (Space.RULE_PRIORITY, range(5200, 5300), "Routing into the tailnet"),
        (Space.DEVICE, "tailscale*", "The tunnel"),
        (Space.PORT, 41641, "WireGuard"),
        (Space.ADDRESS, "100.64.0.0/10", "The tailnet"),
        (Space.ADDRESS, "fd7a:115c:a1e0::/48", "The tailnet"),
    ),
    *_of(
        "wg-quick",
        (Space.MARK_BITS, 51820, "The whole mark of a full tunnel's encrypted packets"),
        (Space.NFT_TABLE, "wg-quick-*", "Restores that mark on replies"),
        (Space.ROUTING_TABLE, 51820, "A full tunnel's default route"),
        (Space.RULE_PRIORITY, range(32764, 32766), "A full tunnel, if it starts before meshd"),
        (Space.RULE_PRIORITY, range(51, 53), "A full tunnel, if it starts after meshd"),
        (Space.PORT, 51820, "WireGuard, by convention"),
    ),
    *_of("firewalld", (Space.NFT_TABLE, "firewalld*", "The firewall")),
    *_of(
        "Calico",
        (Space.MARK_BITS, 0xFFFF_0000, "Policy verdicts and endpoint numbers"),
        (Space.ROUTING_TABLE, range(1, 251), "Reserved for its routes"),
        (Space.RULE_PRIORITY, 99, "WireGuard"),
        (Space.PROTOCOL, 80, "Its routes"),
        (Space.LOG_GROUP, range(1, 4), "Flow and DNS logs"),
        (Space.DEVICE, "*cali*", "Pods' interfaces, and tunnels"),
        (Space.PORT, 4789, "VXLAN"),
    ),
    *_of(
        "Cilium",
        (Space.MARK_BITS, 0x0F00, "The kind of packet"),
        (Space.MARK_BITS, 0xFFFF_F080, "Node and key numbers, and NodePorts"),
        (Space.ROUTING_TABLE, range(200, 203), "IPsec, WireGuard and VTEPs"),
        *((Space.RULE_PRIORITY, each, "Encryption, proxy or local routes") for each in (1, 9, 20, 100)),
        (Space.RULE_PRIORITY, range(109, 113), "NodePorts, egress and VTEPs"),
        (Space.DEVICE, "cilium_*", "Host and tunnel devices"),
    ),
    *_of(
        "flannel",
        (Space.NFT_TABLE, "flannel-ipv?", "Forwarding and NAT"),
        (Space.DEVICE, "flannel*", "Tunnels"),
        (Space.PORT, 8472, "VXLAN"),
        (Space.PORT, range(51820, 51822), "WireGuard"),
        (Space.ADDRESS, "10.244.0.0/16", "Pods"),
    ),
    *_of(
        "systemd-networkd",
        (Space.NFT_TABLE, "io.systemd.nat", "Masquerading"),
        (Space.PROTOCOL, 16, "Routes from DHCP"),
        (Space.METRIC, 1024, "Routes from DHCP"),
    ),
    *_of("FRR", (Space.PROTOCOL, 11, "zebra"), (Space.PROTOCOL, range(186, 199), "One per routing protocol")),
    *_of("BIRD", (Space.PROTOCOL, 12, "Its routes")),
    *_of("keepalived", (Space.PROTOCOL, 18, "Its routes")),
    *_of(
        "libvirt",
        (Space.NFT_TABLE, "libvirt_network", "Firewall and NAT"),
        (Space.DEVICE, "virbr*", "Bridges"),
    ),
)
"""What other programs use with their default settings."""

_SHARED_PORT = "Overlays cannot share a VNI, and each program's firewall rules can drop the other's packets. "
_SHARED_PORT += "Set another `[vxlan] port`"
_SHARED_POOL = "A network can get a subnet that the other program uses later. Set another `[pools] v4`"
_SHARED_BITS = (
    "Either program can misread or clear the other's bits, and so drop or accept a packet wrongly. "
)

OVERLAPS = (
    Overlap(names.MARK, Space.ZONE, reserved_numbers.DNS_ZONE, "None: no host is given this zone"),
    Overlap(names.MARK, Space.ZONE, reserved_numbers.REFUSAL_ZONE, "None: no host is given this zone"),
    Overlap("wg-quick", Space.RULE_PRIORITY, range(51, 53), "None: meshd's copies take a lower number"),
    Overlap(
        "Tailscale", Space.MARK_BITS, marks.POD_VERDICT, "None: it is in Tailscale's mask, but never set"
    ),
    Overlap("Swarm", Space.MARK_BITS, marks.POD_VERDICT, "None: Swarm marks only its own VXLAN packets"),
    Overlap("Calico", Space.MARK_BITS, 0xBF80_0000, _SHARED_BITS + "Leave them out of `iptablesMarkMask`"),
    Overlap("Cilium", Space.MARK_BITS, 0xBF80_1000, _SHARED_BITS + "Use separate hosts"),
    Overlap("Calico", Space.PORT, 4789, _SHARED_PORT),
    Overlap("Swarm", Space.PORT, 4789, _SHARED_PORT),
    Overlap("Swarm", Space.ADDRESS, "10.128.0.0/9", _SHARED_POOL),
    Overlap("flannel", Space.ADDRESS, "10.244.0.0/16", _SHARED_POOL),
)
