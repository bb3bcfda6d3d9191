"""Packs requests for macvlan, ipvlan and VLAN devices. Layouts: linux/if_link.h.

An ipvlan shares its parent's MAC, and setting a passthru macvlan's MAC would change the parent's. Neither is
therefore given a MAC.
"""

import struct

from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.devices.linkwrite import (
    NO_LINK_LOCAL,
    alias_attribute,
    mode_attribute,
    name_attribute,
    pack_change_request,
    pack_new_device,
)
from meshd.system.kernel.netlink import frames

IFLA_TARGET_NETNSID = 46
IFLA_VLAN_ID, IFLA_VLAN_PROTOCOL = 1, 5
ETH_P_8021Q = b"\x81\x00"


def new_container_device(name: str, kind: str, mode: str, parent: int, mtu: int, mac: bytes | None) -> bytes:
    """Pack a request that creates an endpoint's device on the ifindex ``parent``. ``mtu`` is in bytes."""
    return pack_new_device(name, kind, mode_attribute(kind, mode), mtu=mtu, mac=mac, parent=parent)


def pack_new_vlan(name: str, parent: int, number: int) -> bytes:
    """Pack the request for the 802.1Q sub-interface ``number`` of the device ``parent``."""
    return pack_new_device(
        name, "vlan", frames.pack_attribute(IFLA_VLAN_ID, struct.pack("=H", number)), parent=parent
    )


def vlan_id(seen: linkdump.LinkInfo) -> int | None:
    """Return the id of an 802.1Q sub-interface, or None for any other device."""
    tagged = seen.kind == "vlan" and seen.data.get(IFLA_VLAN_PROTOCOL, ETH_P_8021Q) == ETH_P_8021Q
    return frames.parse_uint(seen.data.get(IFLA_VLAN_ID)) if tagged else None


def pack_set_alias(name: str, alias: str, *, inet6: bool) -> bytes:
    """Pack a request that sets the alias that marks a device as ours.

    If ``inet6`` is true, the request also stops the kernel from generating an IPv6 link-local address.
    """
    return pack_change_request(
        name_attribute(name) + alias_attribute(alias) + (NO_LINK_LOCAL if inet6 else b"")
    )


def delete_in_namespace(index: int, nsid: int) -> bytes:
    """Pack the deletion of a device in another namespace."""
    return pack_change_request(frames.pack_s32(IFLA_TARGET_NETNSID, nsid), index, kind=linkdump.RTM_DELLINK)


def get_in_namespace(index: int, nsid: int) -> bytes:
    """Pack a lookup of one device in another namespace. If ``index`` is 0, it asks for all devices there."""
    return pack_change_request(frames.pack_s32(IFLA_TARGET_NETNSID, nsid), index, kind=linkdump.RTM_GETLINK)
