"""Packs the requests that create, adjust and delete a device.

The kernel applies only some attributes when it creates a device (net/core/rtnetlink.c, rtnl_newlink_create),
so creation takes three steps: *new* (name, kind, MAC, MTU, master), *settle* (alias, no IPv6 link-local
address, port flags) and *up*. *Up* comes last, because the device would otherwise generate a link-local
address before that is disabled.

A device with an MTU below 1,280 has no IPv6 (net/ipv6/addrconf.c, addrconf_notify), and the kernel refuses
IPv6 settings for it.
"""

import functools
import struct
from collections.abc import Mapping

from meshd.config import MTU_MIN_V6
from meshd.core.plan import names
from meshd.core.plan.objects import BridgePortFlags, Link, VxlanDeviceSettings
from meshd.core.plan.reserved_numbers import VXLAN_SOURCE_PORTS
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.devices.linkdump import IFLA_BR_MCAST_SNOOPING, IFLA_BR_STP_STATE
from meshd.system.kernel.netlink import frames

ADDR_GEN_MODE_NONE, IFLA_INET6_ADDR_GEN_MODE = 1, 8
IFLA_NET_NS_PID, IFLA_GROUP, VETH_INFO_PEER = 19, 27, 1
IFLA_BR_VLAN_DEFAULT_PVID = 39
IFLA_VXLAN_UDP_CSUM, IFLA_VXLAN_DF = 18, 29
VXLAN_DF_SET = 1

_NO_STP_OR_SNOOPING = frames.pack_u32(IFLA_BR_STP_STATE, 0) + frames.pack_attribute(
    IFLA_BR_MCAST_SNOOPING, b"\0"
)
NO_LINK_LOCAL = frames.pack_attribute(
    linkdump.IFLA_AF_SPEC,
    frames.pack_attribute(
        linkdump.AF_INET6, frames.pack_attribute(IFLA_INET6_ADDR_GEN_MODE, bytes([ADDR_GEN_MODE_NONE]))
    ),
)


def pack_create_and_configure(
    link: Link, master: int, *, inet6: bool, df: bool = True, parent: int = 0
) -> list[bytes]:
    """Pack the requests that create a device, configure it and set it up.

    ``master`` is the ifindex of the device's bridge, or 0. ``parent`` is the ifindex of a macvlan's parent.
    ``inet6`` says whether the kernel has IPv6. ``df`` sets the don't-fragment bit on VXLAN packets.
    """
    # A bridge copies its ports' MTU until its own MTU has been changed once (net/bridge/br_if.c,
    # br_mtu_auto_adjust). So create the bridge with an MTU that is one too low, and then set the right value.
    # If the MTU is IPv6's minimum, start one too high instead, because a lower MTU would disable IPv6.
    mtu = link.mtu
    if link.kind == "bridge" and mtu:
        mtu += 1 if mtu == MTU_MIN_V6 else -1
    new = pack_new_device(
        link.name,
        link.kind,
        _pack_kind_settings(link, df),
        mtu=mtu,
        mac=link.mac,
        master=master,
        parent=parent,
    )
    messages = [new, *_configure_and_set_up(link, 0, inet6)]
    return [*messages, route_localnet_request(link.name, on=True)] if link.localnet else messages


def pack_create_veth_pair(
    link: Link, master: int, peer: str, peer_mac: bytes, peer_mtu: int, pid: int = 0, *, inet6: bool
) -> list[bytes]:
    """Pack the requests that create a veth pair and configure the end ``link``. The other end stays down.

    If ``pid`` is given, the other end (``peer``) is created in that process's namespace. That is ten times as
    fast as moving it there afterwards.
    """
    other = name_attribute(peer) + mtu_attribute(peer_mtu)
    if pid:
        other += frames.pack_u32(IFLA_NET_NS_PID, pid)
    if peer_mac:
        other += frames.pack_attribute(linkdump.IFLA_ADDRESS, peer_mac)
    data = frames.pack_attribute(VETH_INFO_PEER, linkdump.IFINFOMSG.pack(0, 0, 0, 0, 0) + other)
    new = pack_new_device(link.name, "veth", data, mtu=link.mtu, mac=link.mac, master=master)
    return [new, *_configure_and_set_up(link, 0, inet6)]


def pack_new_device(
    name: str,
    kind: str,
    data: bytes = b"",
    *,
    mtu: int = 0,
    mac: bytes | None = None,
    master: int = 0,
    parent: int = 0,
) -> bytes:
    """Pack the request that creates a device.

    ``data`` holds the attributes specific to ``kind``. With ``mtu`` 0 or ``mac`` None, the kernel chooses the
    value. ``master`` and ``parent`` are ifindexes, or 0 for none.
    """
    more = frames.pack_u32(linkdump.IFLA_LINK, parent) if parent else b""
    more += mtu_attribute(mtu) if mtu else b""
    more += b"" if mac is None else frames.pack_attribute(linkdump.IFLA_ADDRESS, mac)
    more += frames.pack_attribute(linkdump.IFLA_LINKINFO, _pack_link_info(kind, data))
    more += frames.pack_u32(linkdump.IFLA_MASTER, master) if master else b""
    return pack_change_request(name_attribute(name) + more, flags=frames.CREATE | frames.EXCL)


def pack_adjust_requests(link: Link, seen: linkdump.LinkInfo, master: int, *, inet6: bool) -> list[bytes]:
    """Pack the requests that make an existing device match ``link``.

    The device is added to its bridge first, because only a bridge port accepts port flags.
    """
    first = b""
    if seen.master != master:
        first += frames.pack_u32(linkdump.IFLA_MASTER, master)
    if link.mac is not None and seen.mac != link.mac:
        first += frames.pack_attribute(linkdump.IFLA_ADDRESS, link.mac)
    if link.vxlan is not None and seen.vxlan != link.vxlan:
        first += frames.pack_attribute(
            linkdump.IFLA_LINKINFO, _pack_link_info("vxlan", _pack_mutable_vxlan_settings(link.vxlan))
        )
    messages = [pack_change_request(first, seen.ifindex)] if first else []
    if inet6 and not seen.inet6 and link.mtu >= MTU_MIN_V6:
        # Raising the MTU to 1,280 or more re-enables IPv6. Set the device down in the same request, because
        # the kernel would otherwise give the device a link-local address.
        messages.append(pack_change_request(mtu_attribute(link.mtu), seen.ifindex, up=False))
    messages += _configure_and_set_up(link, seen.ifindex, inet6 and (seen.inet6 or link.mtu > 0))
    if link.localnet != seen.localnet:
        messages.append(route_localnet_request(link.name, on=link.localnet))
    return messages


def route_localnet_request(name: str, *, on: bool) -> bytes:
    """Pack a request that sets route_localnet, which allows routing from 127.0.0.0/8 to a device."""
    return _ipv4_sysctls_request(name, {linkdump.IPV4_DEVCONF_ROUTE_LOCALNET: on})


def pack_change_request(
    attributes: bytes,
    index: int = 0,
    *,
    up: bool | None = None,
    kind: int = linkdump.RTM_NEWLINK,
    flags: int = 0,
) -> bytes:
    """Pack a request for the ifindex ``index`` or, if that is 0, for the device named in ``attributes``.

    ``up`` sets the device up or down. If ``up`` is None, the device stays as it is.
    """
    head = linkdump.IFINFOMSG.pack(0, 0, index, int(up or False), int(up is not None))
    return frames.pack_request(kind, flags, head + attributes)


def pack_delete_request(name: str = "", index: int = 0) -> bytes:
    """Pack the deletion of a device by name, or by ifindex if the name is ""."""
    return pack_change_request(name_attribute(name) if name else b"", index, kind=linkdump.RTM_DELLINK)


def group_attribute(group: int) -> bytes:
    """Encode a device group number, by which several devices can be deleted together.

    Deleting a device is slow, because the kernel waits until nothing uses the device. When one request
    deletes a whole group, the kernel waits only once.
    """
    return frames.pack_u32(IFLA_GROUP, group)


def name_attribute(name: str) -> bytes:
    """Encode a device's name."""
    return frames.pack_string(linkdump.IFLA_IFNAME, name)


def mtu_attribute(mtu: int) -> bytes:
    """Encode an MTU in bytes."""
    return frames.pack_u32(linkdump.IFLA_MTU, mtu)


def alias_attribute(alias: str) -> bytes:
    """Encode the alias that marks a device as ours."""
    return frames.pack_string(linkdump.IFLA_IFALIAS, alias)


def mode_attribute(kind: str, mode: str) -> bytes:
    """Encode the mode of a macvlan or ipvlan, as the ``data`` of ``pack_new_device``."""
    if kind == "macvlan":
        return frames.pack_u32(linkdump.IFLA_MODE, linkdump.MACVLAN_MODES[mode])
    return frames.pack_attribute(linkdump.IFLA_MODE, struct.pack("=H", linkdump.IPVLAN_MODES[mode]))


def _configure_and_set_up(link: Link, index: int, inet6: bool) -> list[bytes]:
    """Pack the requests that configure a device and set it up.

    The requests identify the device by the ifindex ``index``, or by name if ``index`` is 0.
    """
    name = b"" if index else name_attribute(link.name)
    inet6 = inet6 and (not link.mtu or link.mtu >= MTU_MIN_V6)
    more = (
        (mtu_attribute(link.mtu) if link.mtu else b"")
        + alias_attribute(link.alias)
        + (NO_LINK_LOCAL if inet6 else b"")
    )
    info = _pack_bridge_settings(netfilter=link.netfilter) if link.kind == "bridge" else b""
    if link.port is not None and link.master is not None:
        info += _pack_bridge_port_flags(link.port)
    if info:
        more += frames.pack_attribute(linkdump.IFLA_LINKINFO, info)
    return [
        pack_change_request(name + more, index),
        *([_ipv4_sysctls_request(link.name, linkdump.NARROW)] if link.narrow else []),
        *([_ipv4_sysctls_request(link.name, linkdump.ACCEPT_LOCAL)] if link.accept_local else []),
        *([_ipv4_sysctls_request(link.name, linkdump.QUIET)] if link.quiet else []),
        pack_change_request(name, index, up=link.up),
    ]


def _pack_bridge_settings(*, netfilter: bool) -> bytes:
    """Pack a bridge's settings: no STP and no multicast snooping.

    If ``netfilter`` is true, bridged packets also go through netfilter. Otherwise that setting is left as it
    is.
    """
    data = _NO_STP_OR_SNOOPING
    if netfilter:
        data += b"".join(frames.pack_attribute(flag, b"\1") for flag in linkdump.NETFILTER_FLAGS)
    return _pack_link_info("bridge", data)


def _pack_link_info(kind: str, data: bytes) -> bytes:
    specific = frames.pack_attribute(linkdump.IFLA_INFO_DATA, data) if data else b""
    return frames.pack_string(linkdump.IFLA_INFO_KIND, kind) + specific


def _ipv4_sysctls_request(name: str, knobs: Mapping[int, int]) -> bytes:
    """Pack a request that sets a device's IPv4 sysctls, because the daemon cannot write to /proc/sys."""
    values = b"".join(frames.pack_u32(at, value) for at, value in knobs.items())
    inet = frames.pack_attribute(linkdump.AF_INET, frames.pack_attribute(linkdump.IFLA_INET_CONF, values))
    return pack_change_request(name_attribute(name) + frames.pack_attribute(linkdump.IFLA_AF_SPEC, inet))


def _pack_kind_settings(link: Link, df: bool) -> bytes:
    if link.kind == "bridge":
        # With a default VLAN, the kernel stores every FDB entry twice, so turn the default VLAN off. A bridge
        # with the host's NICs as ports keeps it, because the operator may need it.
        no_vlan = frames.pack_attribute(IFLA_BR_VLAN_DEFAULT_PVID, bytes(2))
        return _NO_STP_OR_SNOOPING + (b"" if names.is_lan_bridge(link.alias) else no_vlan)
    if link.mode is not None:
        return mode_attribute(link.kind, link.mode)
    return b"" if link.vxlan is None else _pack_vxlan_settings(link.vxlan, df)


def _pack_mutable_vxlan_settings(vxlan: VxlanDeviceSettings) -> bytes:
    """Pack the VXLAN settings that we change in place."""
    kind = linkdump.IFLA_VXLAN_LOCAL if len(vxlan.local) == 4 else linkdump.IFLA_VXLAN_LOCAL6
    return (
        frames.pack_attribute(kind, vxlan.local)
        + frames.pack_attribute(linkdump.IFLA_VXLAN_TTL, bytes([vxlan.ttl]))
        + frames.pack_attribute(linkdump.IFLA_VXLAN_LEARNING, bytes([vxlan.learning]))
    )


def _pack_vxlan_settings(vxlan: VxlanDeviceSettings, df: bool) -> bytes:
    settings = {IFLA_VXLAN_UDP_CSUM: 1}
    if df:
        settings[IFLA_VXLAN_DF] = VXLAN_DF_SET
    data = frames.pack_u32(linkdump.IFLA_VXLAN_ID, vxlan.vni) + _pack_mutable_vxlan_settings(vxlan)
    data += frames.pack_attribute(linkdump.IFLA_VXLAN_PORT, vxlan.port.to_bytes(2, "big"))
    # The plan omits this range: it cannot be changed in place, and recreating a device would lose packets.
    sources = linkdump.PORT_RANGE.pack(VXLAN_SOURCE_PORTS[0], VXLAN_SOURCE_PORTS[-1])
    data += frames.pack_attribute(linkdump.IFLA_VXLAN_PORT_RANGE, sources)
    return data + b"".join(frames.pack_attribute(kind, bytes([value])) for kind, value in settings.items())


@functools.cache
def _pack_bridge_port_flags(port: BridgePortFlags) -> bytes:
    flags = b"".join(
        frames.pack_attribute(at, bytes([getattr(port, field)])) for field, at in linkdump.PORT_FLAGS.items()
    )
    return frames.pack_string(linkdump.IFLA_INFO_SLAVE_KIND, "bridge") + frames.pack_attribute(
        linkdump.IFLA_INFO_SLAVE_DATA, flags
    )
