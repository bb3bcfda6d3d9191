"""Reads the IP forwarding and router advertisement settings over netlink.

Layouts: linux/netconf.h (RTM_GETNETCONF), linux/if_link.h (IFLA_INET6_CONF: one int for each DEVCONF_* of
linux/ipv6.h).
"""

import socket
import struct

from meshd.core.plan.host.forwarding import Device, ForwardingSettings
from meshd.core.plan.names import is_lan_bridge
from meshd.errors import KernelError
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes

RTM_GETNETCONF = 82
NETCONFA_IFINDEX, NETCONFA_FORWARDING = 1, 2
NETCONFA_IFINDEX_ALL = -1
IFLA_INET6_CONF = 2
DEVCONF_FORWARDING, DEVCONF_ACCEPT_RA = 0, 3

_NETCONF = struct.Struct("=B3x")  # struct netconfmsg, padded to 4
_INT = struct.Struct("=i")


def read_forwarding(link: netlink.Netlink) -> ForwardingSettings:
    """Read the global forwarding settings, and each host interface's IPv6 settings. Raises KernelError."""
    v4, v6 = (_is_global_forwarding_on(link, family) for family in (socket.AF_INET, socket.AF_INET6))
    names = {
        seen.ifindex: seen.name
        for seen in linkdump.read(link)
        if (not linkdump.has_meshd_alias(seen) or is_lan_bridge(seen.alias)) and seen.name != "lo"
    }
    defaults = [route for route in hostroutes.read(link, socket.AF_INET6, table=0) if not route.prefix]
    routed = {index for each in defaults if each.protocol == hostroutes.RTPROT_RA for index in each.devices}
    held = [seen for seen in addresses.read(link, socket.AF_INET6) if seen.scope == addresses.SCOPE_GLOBAL]
    expiring = {seen.ifindex for seen in held if not seen.flags & addresses.IFA_F_PERMANENT}
    devices = [
        Device(names[index], bool(forwarding), accept_ra, index in routed, index in expiring)
        for index, (forwarding, accept_ra) in read_device_ipv6_settings(link).items()
        if index in names
    ]
    return ForwardingSettings(v4, v6, tuple(sorted(devices, key=lambda device: device.name)))


def _is_global_forwarding_on(link: netlink.Netlink, family: int) -> bool:
    """Return ``conf.all.forwarding``, or False if the kernel lacks the address family."""
    body = _NETCONF.pack(family) + frames.pack_s32(NETCONFA_IFINDEX, NETCONFA_IFINDEX_ALL)
    (answer,) = link.get([frames.pack_request(RTM_GETNETCONF, 0, body)])
    if isinstance(answer, KernelError):
        return False
    found = frames.parse_attributes(answer, frames.HEADER_BYTES + _NETCONF.size)
    return NETCONFA_FORWARDING in found and _INT.unpack(found[NETCONFA_FORWARDING])[0] > 0


def read_device_ipv6_settings(link: netlink.Netlink) -> dict[int, tuple[int, int]]:
    """Map the ifindex of each device with IPv6 to its (forwarding, accept_ra) settings."""
    found: dict[int, tuple[int, int]] = {}
    body = linkdump.IFINFOMSG.pack(socket.AF_INET6, 0, 0, 0, 0)
    chunks = link.dump(frames.pack_request(linkdump.RTM_GETLINK, 0, body))
    for (_, _, index, _, _), attrs in frames.parse(chunks, linkdump.RTM_NEWLINK, linkdump.IFINFOMSG):
        conf = frames.nested_attributes(attrs, linkdump.IFLA_PROTINFO).get(IFLA_INET6_CONF, b"")
        if len(conf) >= 4 * (DEVCONF_ACCEPT_RA + 1):
            values = struct.unpack_from(f"={DEVCONF_ACCEPT_RA + 1}i", conf)
            found[index] = (values[DEVCONF_FORWARDING], values[DEVCONF_ACCEPT_RA])
    return found
