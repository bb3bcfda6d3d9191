"""Reads and parses the kernel's descriptions of network devices. Attribute numbers: linux/if_link.h.

Every reconciliation reads all devices, so they are parsed by hand: 15 us per device, against 380 us with
pyroute2.
"""

import errno
import struct
from collections.abc import Iterable
from typing import NamedTuple, cast

from meshd.core.plan import names
from meshd.core.plan.objects import (
    CONTAINER_DEVICE_KINDS,
    BridgePortFlags,
    Link,
    LinkKind,
    VxlanDeviceSettings,
    lan_endpoint_link,
)
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, netlink

RTM_NEWLINK, RTM_DELLINK, RTM_GETLINK = 16, 17, 18
IFF_UP, IFF_RUNNING, IFF_LOWER_UP = 0x1, 0x40, 0x10000
IFLA_ADDRESS, IFLA_IFNAME, IFLA_MTU, IFLA_LINK, IFLA_MASTER, IFLA_PROTINFO = 1, 3, 4, 5, 10, 12
IFLA_LINKINFO, IFLA_IFALIAS, IFLA_AF_SPEC, IFLA_EXT_MASK, IFLA_LINK_NETNSID = 18, 20, 26, 29, 37
IFLA_TXQLEN, IFLA_PROP_LIST = 13, 52  # IFLA_PROP_LIST holds only a device's alternative names
IFLA_INFO_KIND, IFLA_INFO_DATA, IFLA_INFO_SLAVE_KIND, IFLA_INFO_SLAVE_DATA = 1, 2, 4, 5
IFLA_VXLAN_ID, IFLA_VXLAN_LOCAL, IFLA_VXLAN_PORT, IFLA_VXLAN_LOCAL6 = 1, 4, 15, 17
IFLA_VXLAN_TTL, IFLA_VXLAN_LEARNING, IFLA_BR_STP_STATE, IFLA_BR_MCAST_SNOOPING = 5, 7, 5, 23
IFLA_VXLAN_PORT_RANGE = 10
PORT_RANGE = struct.Struct("!HH")  # struct ifla_vxlan_port_range
AF_INET, AF_INET6, IFLA_INET_CONF = 2, 10, 1
IPV4_DEVCONF_ROUTE_LOCALNET = 26  # from linux/ip.h; numbering starts at 1, so its array index is 25
NARROW = {8: 2, 18: 2, 19: 1}
"""The IPv4 sysctls that limit a device to ARP for its own addresses, as IPV4_DEVCONF_* -> value.

They make rp_filter loose, because a reply may arrive on another device than the one that sent the request.
They also set arp_announce and arp_ignore, so that Linux does not answer ARP for all of the host's addresses
on this device.
"""

ACCEPT_LOCAL = {8: 2, 23: 1, 24: 1}
"""The sysctls that let a device accept packets whose source is one of the host's addresses.

They turn on accept_local (number 23), and the loose rp_filter (number 8) that accept_local needs. They also
turn on src_valid_mark (24), so that this filter finds the route back to a client that another host forwards.
"""

QUIET = {6: 0}  # the IPv4 sysctl that stops a device from sending ICMP redirects: send_redirects = 0

# The attributes that make a bridge pass its packets through netfilter: IFLA_BR_NF_CALL_IPTABLES and
# IFLA_BR_NF_CALL_IP6TABLES.
NETFILTER_FLAGS = (36, 37)

TAP_KINDS = ("tun", "veth")  # the devices behind which a guest can be
OUR_KINDS = ("bridge", "vxlan", "veth", "macvlan", "ipvlan")

_U16 = struct.Struct("=H")
_S32 = struct.Struct("=i")
# The namespace id that we report if a device's veth peer or parent is in the same namespace as the device. It
# is not -1, because the kernel uses -1 for a namespace without an id.
NOT_ELSEWHERE = -2
IFINFOMSG = struct.Struct("=BxHiII")  # family, device type, ifindex, flags, change
_BODY = frames.HEADER_BYTES + IFINFOMSG.size
_NO_STATS = frames.pack_u32(IFLA_EXT_MASK, 1 << 3)  # RTEXT_FILTER_SKIP_STATS
IFLA_BRPORT_STATE, BR_STATE_FORWARDING = 1, 3  # linux/if_bridge.h
PORT_FLAGS = {
    "hairpin": 4, "learning": 8, "flood": 9, "mcast_flood": 27, "bcast_flood": 30,
    "neigh_suppress": 32, "isolated": 33, "locked": 39,
}  # fmt: skip
"""Maps each field of plan.objects.BridgePortFlags to its bridge port attribute (IFLA_BRPORT_*)."""
MACVLAN_MODES = {"private": 1, "vepa": 2, "bridge": 4, "passthru": 8}
IPVLAN_MODES = {"l2": 0, "l3": 1, "l3s": 2}
_MODES = {"macvlan": MACVLAN_MODES, "macvtap": MACVLAN_MODES, "ipvlan": IPVLAN_MODES, "ipvtap": IPVLAN_MODES}
IFLA_MODE = 1  # IFLA_MACVLAN_MODE and IFLA_IPVLAN_MODE


class LinkInfo(NamedTuple):
    """A device as the kernel describes it."""

    ifindex: int
    name: str
    alias: str
    kind: str
    up: bool
    mtu: int
    mac: bytes
    master: int  # the ifindex of the device's bridge or bond, or 0
    peer: int  # the ifindex of the device's veth peer or its parent (IFLA_LINK), or 0
    # The id of the namespace that holds the device's veth peer or parent, or NOT_ELSEWHERE if that is the
    # device's own namespace.
    nsid: int
    inet6: bool  # the device has IPv6
    inet: bytes  # the device's IPv4 sysctls (IPV4_DEVCONF_*), as an array of int32
    data: dict[int, bytes]  # the attributes specific to the device's kind (IFLA_INFO_DATA)
    port: dict[int, bytes] | None  # the device's IFLA_BRPORT_* attributes, or None if it is not a bridge port
    flags: int = 0  # IFF_* flags
    hardware: int = 0  # the ARPHRD_* type
    altnames: tuple[str, ...] = ()
    txqueuelen: int = 0

    @property
    def mode(self) -> str:
        """Return the mode of a macvlan or ipvlan as ip-link(8) names it, or ""."""
        modes = _MODES.get(self.kind, {})
        return next(
            (mode for mode in modes if modes[mode] == frames.parse_uint(self.data.get(IFLA_MODE))), ""
        )

    @property
    def running(self) -> bool:
        """Return whether the device is up and the kernel has registered its carrier (netif_oper_up)."""
        return bool(self.flags & IFF_RUNNING)

    def ipv4_devconf_value(self, number_: int) -> int:
        """Return one of the device's IPV4_DEVCONF_* settings, or 0 if the kernel does not report it."""
        return frames.parse_uint(self.inet[4 * number_ - 4 : 4 * number_])

    @property
    def elsewhere(self) -> bool:
        """Return whether the device's veth peer or parent is in another namespace."""
        return self.nsid != NOT_ELSEWHERE

    @property
    def vxlan(self) -> VxlanDeviceSettings:
        """Return the settings of a VXLAN device."""
        local = self.data.get(IFLA_VXLAN_LOCAL) or self.data.get(IFLA_VXLAN_LOCAL6) or b""
        port = int.from_bytes(self.data.get(IFLA_VXLAN_PORT, b""), "big")
        ttl, learning = (frames.parse_uint(self.data.get(at)) for at in (IFLA_VXLAN_TTL, IFLA_VXLAN_LEARNING))
        return VxlanDeviceSettings(
            frames.parse_uint(self.data.get(IFLA_VXLAN_ID)), local, port, ttl, bool(learning)
        )

    @property
    def localnet(self) -> bool:
        """Return whether this is a bridge or a --host-access device that has route_localnet on."""
        on = self.ipv4_devconf_value(IPV4_DEVCONF_ROUTE_LOCALNET) != 0
        return on and (self.kind == "bridge" or self.name.startswith(names.HOST))


def pack_dump_request(kind: str = "") -> bytes:
    """Pack a dump request for the devices of one kind, or for all devices if ``kind`` is "".

    Old kernels ignore the kind, and answer with all devices.
    """
    info = frames.pack_attribute(IFLA_LINKINFO, frames.pack_string(IFLA_INFO_KIND, kind)) if kind else b""
    return frames.pack_request(RTM_GETLINK, 0, IFINFOMSG.pack(0, 0, 0, 0, 0) + _NO_STATS + info)


def pack_get_request(name: str, index: int = 0) -> bytes:
    """Pack a lookup of one device by name, or by ifindex if the name is ""."""
    named = frames.pack_string(IFLA_IFNAME, name) if name else b""
    return frames.pack_request(RTM_GETLINK, 0, IFINFOMSG.pack(0, 0, index, 0, 0) + named + _NO_STATS)


def read_device(link: netlink.Netlink, name: str, index: int = 0) -> LinkInfo | None:
    """Read a device by name, or by ifindex if the name is "". Return None if it does not exist.

    Raises KernelError.
    """
    (answer,) = link.get([pack_get_request(name, index)])
    if isinstance(answer, bytes):
        return parse(answer)
    failures.raise_first_error(f"device {name or index}", [answer], {errno.ENODEV})
    return None


def parse_ifindex(message: bytes) -> int:
    """Return only the ifindex of an RTM_NEWLINK message, which must include its header."""
    return int(IFINFOMSG.unpack_from(message, frames.HEADER_BYTES)[2])


def parse(message: bytes) -> LinkInfo:
    """Read one RTM_NEWLINK message, header included."""
    return parse_body(message[frames.HEADER_BYTES :])


def parse_body(attrs: bytes) -> LinkInfo:
    """Read one RTM_NEWLINK message without its netlink header."""
    _, hardware, index, flags, _ = IFINFOMSG.unpack_from(attrs)
    found = frames.parse_attributes(attrs, IFINFOMSG.size)
    info = frames.nested_attributes(found, IFLA_LINKINFO)
    families = frames.nested_attributes(found, IFLA_AF_SPEC)
    port = (
        info.get(IFLA_INFO_SLAVE_DATA)
        if frames.parse_string(info.get(IFLA_INFO_SLAVE_KIND)) == "bridge"
        else None
    )
    return LinkInfo(
        ifindex=index,
        name=frames.parse_string(found.get(IFLA_IFNAME)),
        alias=frames.parse_string(found.get(IFLA_IFALIAS)),
        kind=frames.parse_string(info.get(IFLA_INFO_KIND)),
        up=bool(flags & IFF_UP),
        mtu=frames.parse_uint(found.get(IFLA_MTU)),
        mac=found.get(IFLA_ADDRESS, b""),
        master=frames.parse_uint(found.get(IFLA_MASTER)),
        peer=frames.parse_uint(found.get(IFLA_LINK)),
        nsid=_S32.unpack(found[IFLA_LINK_NETNSID])[0] if IFLA_LINK_NETNSID in found else NOT_ELSEWHERE,
        inet6=AF_INET6 in families,
        inet=frames.nested_attributes(families, AF_INET).get(IFLA_INET_CONF, b""),
        data=frames.nested_attributes(info, IFLA_INFO_DATA),
        port=None if port is None else frames.parse_attributes(port),
        flags=flags,
        hardware=hardware,
        altnames=tuple(map(frames.parse_string, frames.attribute_values(found.get(IFLA_PROP_LIST, b"")))),
        txqueuelen=frames.parse_uint(found.get(IFLA_TXQLEN)),
    )


def find_by_name(devices: Iterable[LinkInfo], name: str) -> LinkInfo | None:
    """Return the device with this name or alternative name."""
    return next((seen for seen in devices if name == seen.name or name in seen.altnames), None)


# The devices of the latest complete dump, by their messages, most of which recur unchanged in the next dump.
_parsed: dict[bytes, LinkInfo] = {}


def read(link: netlink.Netlink, request: bytes = b"") -> list[LinkInfo]:
    """Read all devices, or those that a dump ``request`` selects. Raises KernelError.

    The result may include a device that has just been deleted. That is because a dump is accepted even if a
    concurrent change interrupted it: on a host that constantly starts and stops containers, every dump is
    interrupted.
    """
    chunks = link.dump(request or pack_dump_request(), settled=False)
    found = {
        body: _parsed.get(body) or parse_body(body) for body in frames.payloads_of_type(chunks, RTM_NEWLINK)
    }
    if not request:
        _parsed.clear()
        _parsed.update(found)
    return [*{seen.ifindex: seen for seen in found.values()}.values()]


def alias_search_pattern(head: str) -> bytes:
    """Return the bytes that a raw link message contains if the device's alias starts with ``head``."""
    return _U16.pack(IFLA_IFALIAS) + head.encode()


def parse_bridge_port_event(chunk: bytes, start: int, end: int) -> tuple[int, dict[int, bytes]]:
    """Parse an AF_BRIDGE link event into the port's ifindex and its bridge port attributes."""
    index = IFINFOMSG.unpack_from(chunk, start + frames.HEADER_BYTES)[2]
    return index, frames.nested_attributes(frames.parse_attributes(chunk, start + _BODY, end), IFLA_PROTINFO)


def has_meshd_alias(seen: LinkInfo) -> bool:
    """Return whether a device's alias shows that meshd created it, for any cluster."""
    return seen.alias.startswith(f"{names.MARK}:")


def to_container_device(seen: LinkInfo, mark: str) -> Link | None:
    """Convert an endpoint's macvlan or ipvlan device into a Link. Return None for any other device.

    The endpoint is identified by the device's alias, because the container may rename the device. ``mark`` is
    the string that identifies this cluster in aliases.
    """
    endpoint = names.endpoint_id_from_alias(seen.alias, mark) if seen.kind in CONTAINER_DEVICE_KINDS else None
    return lan_endpoint_link(names.container_device(endpoint), seen.kind, seen.alias) if endpoint else None


def to_link(seen: LinkInfo, master: str | None, parent: str | None = None) -> Link | None:
    """Convert a device into a Link, or return None if meshd never creates devices of that kind.

    ``master`` is the name of the device's bridge. ``parent`` is the name of a macvlan's or ipvlan's parent.
    """
    if seen.kind not in OUR_KINDS:
        return None
    port = None
    if seen.port is not None:
        flags = {field: frames.parse_uint(seen.port.get(at)) == 1 for field, at in PORT_FLAGS.items()}
        if PORT_FLAGS["locked"] not in seen.port:  # before Linux 5.18
            # This kernel has no "locked" flag for bridge ports. Report the desired value, because the
            # reconciler would otherwise keep trying to set the flag.
            flags["locked"] = seen.kind == "vxlan"
        port = BridgePortFlags(**flags)
    # On a LAN bridge, the operator may turn on STP and multicast snooping.
    bridge = seen.data if seen.kind == "bridge" and not names.is_lan_bridge(seen.alias) else {}
    return Link(
        name=seen.name,
        kind=cast("LinkKind", seen.kind),
        alias=seen.alias,
        mtu=seen.mtu,
        mac=seen.mac,
        master=master,
        port=port,
        vxlan=seen.vxlan if seen.kind == "vxlan" else None,
        up=seen.up,
        narrow=all(seen.ipv4_devconf_value(at) == value for at, value in NARROW.items()),
        accept_local=all(seen.ipv4_devconf_value(at) == value for at, value in ACCEPT_LOCAL.items()),
        quiet=all(seen.ipv4_devconf_value(at) == value for at, value in QUIET.items()),
        parent=parent if seen.kind in CONTAINER_DEVICE_KINDS else None,
        mode=seen.mode or None,
        stp=bool(frames.parse_uint(bridge.get(IFLA_BR_STP_STATE))),
        mcast_snooping=bool(frames.parse_uint(bridge.get(IFLA_BR_MCAST_SNOOPING))),
        localnet=seen.localnet,
        netfilter=seen.kind == "bridge"
        and all(frames.parse_uint(seen.data.get(flag)) for flag in NETFILTER_FLAGS),
    )
