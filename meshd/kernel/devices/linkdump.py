"""Reads what the kernel says of its devices. By hand it takes 15 us a device, by pyroute2's decoder 380; every
comparison reads all devices. Attribute numbers: linux/if_link.h."""

import functools
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple, cast

from meshd.kernel.netlink import frames, netlink
from meshd.plan import names
from meshd.plan.objects import CONTAINER_DEVICE_KINDS, Link, LinkKind, Port, Vxlan, container_device

RTM_NEWLINK, RTM_DELLINK, RTM_GETLINK = 16, 17, 18
IFF_UP, IFF_RUNNING, IFF_LOWER_UP = 0x1, 0x40, 0x10000
IFLA_ADDRESS, IFLA_IFNAME, IFLA_MTU, IFLA_LINK, IFLA_MASTER, IFLA_PROTINFO = 1, 3, 4, 5, 10, 12
IFLA_LINKINFO, IFLA_IFALIAS, IFLA_AF_SPEC, IFLA_EXT_MASK, IFLA_LINK_NETNSID = 18, 20, 26, 29, 37
IFLA_PROP_LIST, IFLA_ALT_IFNAME = 52, 53
IFLA_INFO_KIND, IFLA_INFO_DATA, IFLA_INFO_SLAVE_KIND, IFLA_INFO_SLAVE_DATA = 1, 2, 4, 5
IFLA_VXLAN_ID, IFLA_VXLAN_LOCAL, IFLA_VXLAN_PORT, IFLA_VXLAN_LOCAL6 = 1, 4, 15, 17
AF_INET, AF_INET6, IFLA_INET_CONF = 2, 10, 1
IPV4_DEVCONF_ROUTE_LOCALNET = 26  # linux/ip.h; the dump's array starts with number 1
NARROW = {8: 2, 18: 2, 19: 1}
"""Link.narrow as IPV4_DEVCONF_* -> value. Answers take the other of two devices, so rp_filter is loose. Linux
answers ARP on every device for all its addresses, which arp_announce and arp_ignore stop."""

ACCEPT_LOCAL = {8: 2, 23: 1}
"""Link.accept_local in the same form: accept_local, and the loose rp_filter without which it has no effect."""

NETFILTER_FLAGS = (36, 37)  # Link.netfilter: IFLA_BR_NF_CALL_IPTABLES and IFLA_BR_NF_CALL_IP6TABLES

OUR_KINDS = ("bridge", "vxlan", "veth", "macvlan", "ipvlan")

_U16 = struct.Struct("=H")
_S32 = struct.Struct("=i")
NOT_ELSEWHERE = -2  # -1 is the kernel's own for a namespace that has no number
IFINFOMSG = struct.Struct("=BxHiII")  # family, device type, ifindex, flags, change
_BODY = frames.HEADER_BYTES + IFINFOMSG.size
_NO_STATS = frames.attribute(IFLA_EXT_MASK, struct.pack("=I", 1 << 3))  # RTEXT_FILTER_SKIP_STATS
IFLA_BRPORT_STATE, BR_STATE_FORWARDING = 1, 3  # linux/if_bridge.h
PORT_FLAGS = {
    "hairpin": 4, "learning": 8, "flood": 9, "mcast_flood": 27, "bcast_flood": 30, "neigh_suppress": 32, "isolated": 33, "locked": 39,
}  # fmt: skip
"""Field of plan.objects.Port -> IFLA_BRPORT_*."""
MACVLAN_MODES = {"private": 1, "vepa": 2, "bridge": 4, "passthru": 8}
IPVLAN_MODES = {"l2": 0, "l3": 1, "l3s": 2}
_MODES = {"macvlan": MACVLAN_MODES, "macvtap": MACVLAN_MODES, "ipvlan": IPVLAN_MODES, "ipvtap": IPVLAN_MODES}
IFLA_MODE = 1  # IFLA_MACVLAN_MODE and IFLA_IPVLAN_MODE
DEVICES_KEPT = 4096
"""Devices that are not parsed again while the kernel says the same of them, which it does of most at each dump."""


class Seen(NamedTuple):
    """A device as the kernel describes it. Indices are 0 where there is none. ``nsid``: the number of the
    namespace in which ``peer`` is, NOT_ELSEWHERE for this one. ``inet6``: IPv6 runs on it. ``inet``: its IPv4
    settings, an int32 each. ``flags``: IFF_*; ``hardware``: ARPHRD_*."""

    ifindex: int
    name: str
    alias: str
    kind: str
    up: bool
    mtu: int
    mac: bytes
    master: int
    peer: int
    nsid: int
    inet6: bool
    inet: bytes
    data: dict[int, bytes]
    port: dict[int, bytes] | None
    flags: int = 0
    hardware: int = 0
    altnames: tuple[str, ...] = ()

    @property
    def mode(self) -> str:
        """Return the mode of a macvlan or ipvlan as ip-link(8) names it, or ""."""
        modes = _MODES.get(self.kind, {})
        return next((mode for mode in modes if modes[mode] == number(self.data.get(IFLA_MODE))), "")

    @property
    def running(self) -> bool:
        """Tell whether it is up, with a carrier that the kernel has taken note of (netif_oper_up)."""
        return bool(self.flags & IFF_RUNNING)

    def knob(self, number_: int) -> int:
        """Return an IPV4_DEVCONF_* of the device; 0 where the kernel does not tell it."""
        return number(self.inet[4 * number_ - 4 : 4 * number_])

    @property
    def elsewhere(self) -> bool:
        """Tell whether the device that ``peer`` names is in another namespace than this one."""
        return self.nsid != NOT_ELSEWHERE

    @property
    def localnet(self) -> bool:
        """Tell whether packets from 127.0.0.0/8 may be routed to it."""
        return self.knob(IPV4_DEVCONF_ROUTE_LOCALNET) != 0


def dump_request() -> bytes:
    """Pack the dump request for all devices."""
    return frames.request(RTM_GETLINK, 0, IFINFOMSG.pack(0, 0, 0, 0, 0) + _NO_STATS)


def dump_kind(kind: str) -> bytes:
    """Pack the dump request for devices of a kind. Kernels that cannot filter answer with all."""
    info = frames.attribute(IFLA_LINKINFO, frames.attribute(IFLA_INFO_KIND, kind.encode() + b"\0"))
    return frames.request(RTM_GETLINK, 0, IFINFOMSG.pack(0, 0, 0, 0, 0) + _NO_STATS + info)


def get_request(name: str, index: int = 0) -> bytes:
    """Pack the request for one device by name, or by ifindex with the name ""."""
    named = frames.attribute(IFLA_IFNAME, name.encode() + b"\0") if name else b""
    return frames.request(RTM_GETLINK, 0, IFINFOMSG.pack(0, 0, index, 0, 0) + named + _NO_STATS)


def index_of(message: bytes) -> int:
    """Read the ifindex alone of one RTM_NEWLINK message, header included."""
    return int(IFINFOMSG.unpack_from(message, frames.HEADER_BYTES)[2])


def parse(chunk: bytes, start: int, end: int) -> Seen:
    """Read one RTM_NEWLINK message, header included."""
    return _parse(chunk[start + frames.HEADER_BYTES : end])


def _parse(said: bytes) -> Seen:
    _, hardware, index, flags, _ = IFINFOMSG.unpack_from(said)
    found = frames.attributes(said, IFINFOMSG.size, len(said))
    info = _nested(found.get(IFLA_LINKINFO))
    families = _nested(found.get(IFLA_AF_SPEC))
    port = info.get(IFLA_INFO_SLAVE_DATA) if _text(info.get(IFLA_INFO_SLAVE_KIND)) == "bridge" else None
    return Seen(
        ifindex=index,
        name=_text(found.get(IFLA_IFNAME)),
        alias=_text(found.get(IFLA_IFALIAS)),
        kind=_text(info.get(IFLA_INFO_KIND)),
        up=bool(flags & IFF_UP),
        mtu=number(found.get(IFLA_MTU)),
        mac=found.get(IFLA_ADDRESS, b""),
        master=number(found.get(IFLA_MASTER)),
        peer=number(found.get(IFLA_LINK)),
        nsid=_S32.unpack(found[IFLA_LINK_NETNSID])[0] if IFLA_LINK_NETNSID in found else NOT_ELSEWHERE,
        inet6=AF_INET6 in families,
        inet=_nested(families.get(AF_INET)).get(IFLA_INET_CONF, b""),
        data=_nested(info.get(IFLA_INFO_DATA)),
        port=None if port is None else _nested(port),
        flags=flags,
        hardware=hardware,
        altnames=tuple(_altnames(found.get(IFLA_PROP_LIST, b""))),
    )


def _altnames(properties: bytes) -> Iterator[str]:
    while len(properties) > frames.ATTRIBUTE.size:
        size, kind = frames.ATTRIBUTE.unpack_from(properties)
        if kind == IFLA_ALT_IFNAME:
            yield _text(properties[frames.ATTRIBUTE.size : size])
        properties = properties[max((size + 3) & ~3, frames.ATTRIBUTE.size) :]


def find(devices: Iterable[Seen], name: str) -> Seen | None:
    """Return the device with this name or alternative name."""
    return next((seen for seen in devices if name == seen.name or name in seen.altnames), None)


_parse_again = functools.lru_cache(DEVICES_KEPT)(_parse)


def read(link: netlink.Netlink, request: bytes = b"") -> list[Seen]:
    """Read all devices, or those that a dump ``request`` asks for. One that has just gone may be among them: where
    containers come and go all the time, no dump is left undisturbed. Raises KernelError."""
    chunks = link.dump(request or dump_request(), settled=False)
    found = (_parse_again(chunk[start + frames.HEADER_BYTES : end]) for chunk, start, end in messages(chunks))
    return [*{seen.ifindex: seen for seen in found}.values()]


def messages(chunks: Iterable[bytes]) -> Iterator[tuple[bytes, int, int]]:
    """Yield where in a dump each device is: buffer, start and end."""
    for chunk in chunks:
        for kind, _, start, end in frames.split(chunk):
            if kind == RTM_NEWLINK:
                yield chunk, start, end


def alias_bytes(head: str) -> bytes:
    """Return the bytes that a message has only where a device's alias begins with ``head``."""
    return _U16.pack(IFLA_IFALIAS) + head.encode()


def parse_port(chunk: bytes, start: int, end: int) -> tuple[int, dict[int, bytes]]:
    """Read (ifindex, port attributes) of an AF_BRIDGE link event: what a bridge says of its port."""
    index = IFINFOMSG.unpack_from(chunk, start + frames.HEADER_BYTES)[2]
    return index, _nested(frames.attributes(chunk, start + _BODY, end).get(IFLA_PROTINFO))


def marked(seen: Seen) -> bool:
    """Tell whether a device carries our mark, of whichever cluster."""
    return seen.alias.startswith(f"{names.MARK}:")


def to_container_device(seen: Seen, mark: str) -> Link | None:
    """Turn an endpoint's macvlan or ipvlan device into a Link; None for all others. The mark tells whose it is,
    since the container may rename it."""
    endpoint = names.alias_endpoint(seen.alias, mark) if seen.kind in CONTAINER_DEVICE_KINDS else None
    return (
        None
        if endpoint is None
        else container_device(names.container_device(endpoint), cast("LinkKind", seen.kind), seen.alias)
    )


def to_link(seen: Seen, master: str | None, parent: str | None = None) -> Link | None:
    """Turn a device into a Link; None for a kind that is never ours. ``master``: name of the device that it is a
    port of; ``parent``: of the one that a macvlan is on."""
    if seen.kind not in OUR_KINDS:
        return None
    port = None
    if seen.port is not None:
        flags = {field: number(seen.port.get(at)) == 1 for field, at in PORT_FLAGS.items()}
        if PORT_FLAGS["locked"] not in seen.port:  # before 5.18
            # as it should be, or it would be repaired for ever
            flags["locked"] = seen.kind == "vxlan"
        port = Port(**flags)
    vxlan = None
    if seen.kind == "vxlan":
        local = seen.data.get(IFLA_VXLAN_LOCAL) or seen.data.get(IFLA_VXLAN_LOCAL6) or b""
        udp_port = int.from_bytes(seen.data.get(IFLA_VXLAN_PORT, b""), "big")
        vxlan = Vxlan(vni=number(seen.data.get(IFLA_VXLAN_ID)), local=local, port=udp_port)
    return Link(
        name=seen.name,
        kind=cast("LinkKind", seen.kind),
        alias=seen.alias,
        mtu=seen.mtu,
        mac=seen.mac,
        master=master,
        port=port,
        vxlan=vxlan,
        up=seen.up,
        narrow=all(seen.knob(at) == value for at, value in NARROW.items()),
        accept_local=all(seen.knob(at) == value for at, value in ACCEPT_LOCAL.items()),
        parent=parent if seen.kind in CONTAINER_DEVICE_KINDS else None,
        mode=seen.mode or None,
        localnet=seen.localnet and (seen.kind == "bridge" or seen.name.startswith(names.HOST)),
        netfilter=seen.kind == "bridge" and all(number(seen.data.get(flag)) for flag in NETFILTER_FLAGS),
    )


def _nested(value: bytes | None) -> dict[int, bytes]:
    return frames.attributes(value, 0, len(value)) if value else {}


def number(value: bytes | None) -> int:
    """Read an attribute that is an unsigned integer; 0 where it is missing."""
    return int.from_bytes(value, "little" if LITTLE else "big") if value else 0


def _text(value: bytes | None) -> str:
    return value.rstrip(b"\0").decode(errors="replace") if value else ""


LITTLE = struct.pack("=H", 1) == b"\x01\0"
