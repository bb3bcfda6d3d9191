"""Finds other programs' VXLAN devices, whose VNI or UDP port may conflict with ours.

The kernel allows one device for each (VNI, port, address family). It has one socket for each port and family,
which devices can share only if their settings agree (drivers/net/vxlan, vxlan_config_validate,
vxlan_sock_add).
"""

from typing import NamedTuple

from meshd.core.plan import names
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.devices.linkdump import IFLA_VXLAN_LOCAL6
from meshd.system.kernel.netlink import frames, netlink

IFLA_VXLAN_GROUP6, IFLA_VXLAN_COLLECT_METADATA = 16, 25


class ForeignVxlan(NamedTuple):
    """A VXLAN device that does not belong to this cluster."""

    name: str
    vni: int
    port: int
    family: int  # the IP version of the device's socket: 4, 6, or 0 for both
    external: bool  # the device is in "external" mode, and so receives every VNI on its UDP port

    def uses_udp_port(self, port: int, family: int) -> bool:
        """Return whether the device uses this UDP port in this address family."""
        return self.port == port and self.family in (0, family)


def read_foreign_vxlans(link: netlink.Netlink, mark: str) -> list[ForeignVxlan]:
    """Return the VXLAN devices that do not belong to this cluster, sorted by name. Raises KernelError.

    ``mark`` is the string that identifies this cluster in device aliases.
    """
    found = []
    ours = linkdump.alias_search_pattern(names.alias_prefix(mark))
    chunks = link.dump(linkdump.pack_dump_request("vxlan"), settled=False)
    for message in frames.payloads_of_type(chunks, linkdump.RTM_NEWLINK):
        if ours in message:
            continue  # skip our own devices unparsed: they are the majority, and each parse takes 15 us
        seen = linkdump.parse_body(message)
        if seen.kind != "vxlan" or names.network_id_from_alias(seen.alias, mark) is not None:
            continue
        external = seen.data.get(IFLA_VXLAN_COLLECT_METADATA, b"\0") != b"\0"
        v6 = any(any(seen.data.get(number, b"")) for number in (IFLA_VXLAN_GROUP6, IFLA_VXLAN_LOCAL6))
        family = 0 if external else 6 if v6 else 4
        found.append(ForeignVxlan(seen.name, seen.vxlan.vni, seen.vxlan.port, family, external))
    return sorted({*found})
