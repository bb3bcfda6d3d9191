"""Checks whether the programs can send and receive VXLAN packets on this host's NIC."""

import fcntl
import socket
import struct
from pathlib import Path

from meshd.core.plan.reserved_numbers import EARLY_RULE_PRIORITIES, FLUSH_RULE_PRIORITY
from meshd.core.plan.routing import KERNEL_PROTOCOL
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.host import sysctls
from meshd.system.kernel.netlink.netlink import Netlink, connect
from meshd.system.kernel.rtnetlink.routing import Routing

SIOCGIFHWADDR, ARPHRD_ETHER = 0x8927, 1
SIOCGIFFLAGS, IFF_NOARP = 0x8913, 0x80

_IFREQ = struct.Struct("=16sH22x")  # struct ifreq (linux/if.h): name, and flags or the hardware type
_LOOPBACK_FORWARDING = Path("/proc/sys/net/ipv4/conf/lo/forwarding")
_EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
_OWN_PRIORITIES = range(EARLY_RULE_PRIORITIES.start, FLUSH_RULE_PRIORITY + 1)
_ECMP_POLICY = "net.ipv4.fib_multipath_hash_policy"


def why_nic_unsupported(nic: str) -> str:
    """Return why the VXLAN devices must do all tunnelling on a NIC, or "". Raises KernelError."""
    with failures.as_kernel_error(f"device {nic}"), socket.socket(type=socket.SOCK_DGRAM) as sock:
        _, kind = _IFREQ.unpack(fcntl.ioctl(sock, SIOCGIFHWADDR, _IFREQ.pack(nic.encode(), 0)))
        _, flags = _IFREQ.unpack(fcntl.ioctl(sock, SIOCGIFFLAGS, _IFREQ.pack(nic.encode(), 0)))
        forwards = int(_LOOPBACK_FORWARDING.read_text())
    if kind != ARPHRD_ETHER:
        return "the host's interface is not Ethernet"  # the programs would misread its packets
    if flags & IFF_NOARP:
        return "the host's interface is a dummy device, or does not use ARP"
    # The VXLAN device caches one next hop for each peer, but the programs would choose one for each flow.
    if sysctls.read(_ECMP_POLICY):
        return f"ECMP routes could reorder packets ({_ECMP_POLICY} is not 0)"
    # The programs' packets skip the firewall, so they would be routed without the mark that it gives them.
    if priorities := _foreign_mark_rules():
        return f"the host routes by firewall mark (ip rule {priorities[0]})"
    # bpf_fib_lookup answers only for an input device that forwards, and the host's own packets count as lo's.
    return "" if forwards else "IPv4 forwarding is off (net.ipv4.conf.lo.forwarding)"


def _foreign_mark_rules() -> list[int]:
    """Return the priorities of other programs' IPv4 routing rules that match a firewall mark."""
    with connect("reading the routing rules") as link:
        return [
            rule.priority
            for rule in Routing(link).rules(4)
            if rule.mask and not (rule.protocol == KERNEL_PROTOCOL and rule.priority in _OWN_PRIORITIES)
        ]


def vxlan_source_port_range(link: Netlink, vxlan: int) -> tuple[int, int]:
    """Return the first and last source port of the VXLAN device with this ifindex. Raises KernelError."""
    device = linkdump.read_device(link, "", vxlan)
    packed = device.data.get(linkdump.IFLA_VXLAN_PORT_RANGE) if device else None
    first, last = linkdump.PORT_RANGE.unpack(packed) if packed else (0, 0)
    if first >= last:  # an earlier version has created the device without a range
        with failures.as_kernel_error(f"reading {_EPHEMERAL_PORTS}"):
            first, last = map(int, _EPHEMERAL_PORTS.read_text().split())
    return first, last
