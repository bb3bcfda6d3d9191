"""The kernel resources that well-known other programs use, for the manual and for the test that meshd avoids them."""

from collections.abc import Iterator
from typing import NamedTuple

from meshd.core.plan import marks, names, reserved_numbers
from meshd.core.plan.inventory import ResourceClaim, ResourceKind, Value


class Overlap(NamedTuple):
    """Resources that meshd knowingly shares with another program, or uses for two purposes."""

    owner: str
    space: ResourceKind
    value: Value
    consequence: str


def _of(owner: str, *rows: tuple[ResourceKind, Value, str]) -> Iterator[ResourceClaim]:
    return (ResourceClaim(owner, *row) for row in rows)


NEIGHBOURS = (
    *_of(
        "iptables-nft",
        *(
            (ResourceKind.NFT_TABLE, name, "Shared by its users")
            for name in ("filter", "mangle", "nat", "raw")
        ),
    ),
    *_of(
        "Docker",
        (ResourceKind.DEVICE, "docker*", "Default bridges"),
        (ResourceKind.DEVICE, "br-*", "Networks' bridges"),
        (ResourceKind.DEVICE, "veth*", "Bridge ports"),
        (ResourceKind.ADDRESS, "172.16.0.0/12", "Default pools"),
        (ResourceKind.ADDRESS, "192.168.0.0/16", "Default pools"),
    ),
    *_of(
        "Swarm",
        (ResourceKind.MARK_BITS, 0xD0C4E3, "The whole mark of packets to encrypt"),
        (ResourceKind.PORT, 2377, "Management"),
        (ResourceKind.PORT, 4789, "VXLAN"),
        (ResourceKind.PORT, 7946, "Gossip"),
        (ResourceKind.ADDRESS, "10.0.0.0/8", "Default pool"),
    ),
    *_of(
        "podman",
        (ResourceKind.MARK_BITS, 0x2000, "netavark masquerades the packet"),
        (ResourceKind.NFT_TABLE, "netavark", "Firewall and NAT"),
        (ResourceKind.DEVICE, "podman*", "Bridges"),
        (ResourceKind.ADDRESS, "10.88.0.0/15", "The default network, and the first pool"),
    ),
    *_of("CNI portmap", (ResourceKind.MARK_BITS, 0x2000, "Masquerade the packet")),
    *_of(
        "kube-proxy",
        (ResourceKind.MARK_BITS, 0x4000, "Masquerade the packet"),
        (ResourceKind.MARK_BITS, 0x8000, "Drop the packet, in older versions"),
        (ResourceKind.NFT_TABLE, "kube-proxy", "Services in nftables mode"),
        (ResourceKind.DEVICE, "kube-ipvs0", "Services in IPVS mode"),
        (ResourceKind.PORT, range(30000, 32768), "NodePorts"),
    ),
    *_of(
        "Tailscale",
        (ResourceKind.MARK_BITS, 0xFF_0000, "Forwarded packets, and its own"),
        (ResourceKind.ROUTING_TABLE, 52, "Routes into the tailnet"),
        (ResourceKind.RULE_PRIORITY, range(5200, 5300), "Routing into the tailnet"),
        (ResourceKind.DEVICE, "tailscale*", "The tunnel"),
        (ResourceKind.PORT, 41641, "WireGuard"),
        (ResourceKind.ADDRESS, "100.64.0.0/10", "The tailnet"),
        (ResourceKind.ADDRESS, "fd7a:115c:a1e0::/48", "The tailnet"),
    ),
    *_of(
        "wg-quick",
        (ResourceKind.MARK_BITS, 51820, "The whole mark of a full tunnel's encrypted packets"),
        (ResourceKind.NFT_TABLE, "wg-quick-*", "Restores that mark on replies"),
        (ResourceKind.ROUTING_TABLE, 51820, "A full tunnel's default route"),
        (ResourceKind.RULE_PRIORITY, range(32764, 32766), "A full tunnel, if it starts before meshd"),
        (ResourceKind.RULE_PRIORITY, range(51, 53), "A full tunnel, if it starts after meshd"),
        (ResourceKind.PORT, 51820, "WireGuard, by convention"),
    ),
    *_of("firewalld", (ResourceKind.NFT_TABLE, "firewalld*", "The firewall")),
    *_of(
        "Calico",
        (ResourceKind.MARK_BITS, 0xFFFF_0000, "Policy verdicts and endpoint numbers"),
        (ResourceKind.ROUTING_TABLE, range(1, 251), "Reserved for its routes"),
        (ResourceKind.RULE_PRIORITY, 99, "WireGuard"),
        (ResourceKind.PROTOCOL, 80, "Its routes"),
        (ResourceKind.LOG_GROUP, range(1, 4), "Flow and DNS logs"),
        (ResourceKind.DEVICE, "*cali*", "Pods' interfaces, and tunnels"),
        (ResourceKind.PORT, 4789, "VXLAN"),
    ),
    *_of(
        "Cilium",
        (ResourceKind.MARK_BITS, 0x0F00, "The kind of packet"),
        (ResourceKind.MARK_BITS, 0xFFFF_F080, "Node and key numbers, and NodePorts"),
        (ResourceKind.ROUTING_TABLE, range(200, 203), "IPsec, WireGuard and VTEPs"),
        *(
            (ResourceKind.RULE_PRIORITY, each, "Encryption, proxy or local routes")
            for each in (1, 9, 20, 100)
        ),
        (ResourceKind.RULE_PRIORITY, range(109, 113), "NodePorts, egress and VTEPs"),
        (ResourceKind.DEVICE, "cilium_*", "Host and tunnel devices"),
    ),
    *_of(
        "flannel",
        (ResourceKind.NFT_TABLE, "flannel-ipv?", "Forwarding and NAT"),
        (ResourceKind.DEVICE, "flannel*", "Tunnels"),
        (ResourceKind.PORT, 8472, "VXLAN"),
        (ResourceKind.PORT, range(51820, 51822), "WireGuard"),
        (ResourceKind.ADDRESS, "10.244.0.0/16", "Pods"),
    ),
    *_of(
        "systemd-networkd",
        (ResourceKind.NFT_TABLE, "io.systemd.nat", "Masquerading"),
        (ResourceKind.PROTOCOL, 16, "Routes from DHCP"),
        (ResourceKind.METRIC, 1024, "Routes from DHCP"),
    ),
    *_of(
        "FRR",
        (ResourceKind.PROTOCOL, 11, "zebra"),
        (ResourceKind.PROTOCOL, range(186, 199), "One per routing protocol"),
    ),
    *_of("BIRD", (ResourceKind.PROTOCOL, 12, "Its routes")),
    *_of("keepalived", (ResourceKind.PROTOCOL, 18, "Its routes")),
    *_of(
        "libvirt",
        (ResourceKind.NFT_TABLE, "libvirt_network", "Firewall and NAT"),
        (ResourceKind.DEVICE, "virbr*", "Bridges"),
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
    Overlap(names.MARK, ResourceKind.ZONE, reserved_numbers.DNS_ZONE, "None: no host is given this zone"),
    Overlap(names.MARK, ResourceKind.ZONE, reserved_numbers.REFUSAL_ZONE, "None: no host is given this zone"),
    Overlap(
        "wg-quick", ResourceKind.RULE_PRIORITY, range(51, 53), "None: meshd's copies take a lower number"
    ),
    Overlap(
        "Tailscale",
        ResourceKind.MARK_BITS,
        marks.POD_VERDICT,
        "None: it is in Tailscale's mask, but never set",
    ),
    Overlap(
        "Swarm", ResourceKind.MARK_BITS, marks.POD_VERDICT, "None: Swarm marks only its own VXLAN packets"
    ),
    Overlap("Calico", ResourceKind.MARK_BITS, 0xFF80_0000, _SHARED_BITS + "Use separate hosts"),
    Overlap("Cilium", ResourceKind.MARK_BITS, 0xFF80_1000, _SHARED_BITS + "Use separate hosts"),
    Overlap("Calico", ResourceKind.PORT, 4789, _SHARED_PORT),
    Overlap(
        "Swarm",
        ResourceKind.PORT,
        4789,
        "Both work [side by side](../internals/docker.md#beside-a-swarm), but two overlays cannot share "
        "a VNI. Avoid `--vni`, or set another `[vxlan] port`",
    ),
    Overlap(
        "Swarm",
        ResourceKind.ADDRESS,
        "10.128.0.0/9",
        "A container cannot join two networks whose subnets overlap. Set another `[pools] v4`",
    ),
    Overlap("flannel", ResourceKind.ADDRESS, "10.244.0.0/16", _SHARED_POOL),
)
