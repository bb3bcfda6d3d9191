"""Checks whether the programs can send and receive VXLAN packets on this host's NIC."""

import fcntl
import socket
import struct
from pathlib import Path

from meshd.kernel import failures

SIOCGIFHWADDR, ARPHRD_ETHER = 0x8927, 1

_IFREQ = struct.Struct("=16sH22x")  # struct ifreq (linux/if.h): name, the type of its hardware address
_LOOPBACK_FORWARDING = Path("/proc/sys/net/ipv4/conf/lo/forwarding")


def obstacle(nic: str) -> str:
    """Return why the VXLAN devices must do all tunnelling on a NIC, or "". Raises KernelError."""
    with failures.as_kernel_error(f"device {nic}"), socket.socket(type=socket.SOCK_DGRAM) as sock:
        _, kind = _IFREQ.unpack(fcntl.ioctl(sock, SIOCGIFHWADDR, _IFREQ.pack(nic.encode(), 0)))
        forwards = int(_LOOPBACK_FORWARDING.read_text())
    if kind != ARPHRD_ETHER:
        return "the host's interface is not Ethernet"  # the programs would misread its packets
    # bpf_fib_lookup answers only for an input device that forwards, and the host's own packets count as lo's.
    return "" if forwards else "IPv4 forwarding is off (net.ipv4.conf.lo.forwarding)"
