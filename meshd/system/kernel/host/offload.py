"""Reads a NIC's checksum offload features, driver name and hardware address by ioctl.

Layouts: linux/ethtool.h (ETHTOOL_GDRVINFO, GSSET_INFO, GSTRINGS, GFEATURES, GPERMADDR), linux/sockios.h,
linux/if.h (struct ifreq).
"""

import array
import contextlib
import fcntl
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames

SIOCGIFHWADDR, SIOCETHTOOL = 0x8927, 0x8946
ETHTOOL_GPERMADDR, MAC_BYTES, LONGEST_MAC = 0x20, 6, 32
ETHTOOL_GDRVINFO, ETHTOOL_GSTRINGS, ETHTOOL_GSSET_INFO, ETHTOOL_GFEATURES = 0x03, 0x1B, 0x37, 0x3A
ETH_SS_FEATURES = 4
_STRING_BYTES = 32
_DRVINFO_BYTES, _DRIVER_AT = 196, 4
_BLOCK = struct.Struct("=4I")  # ethtool_get_features_block: available, requested, active, never changed
_IFREQ = struct.Struct("16sP16x")

CHECKSUMS = ("tx-checksum-ip-generic", "tx-checksum-ipv4", "tx-checksum-ipv6")
TUNNELS = ("tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation")
"""The names of the NIC features that offload UDP tunnels, as ``ethtool -k`` prints them."""


class Device(msgspec.Struct, frozen=True):
    """The offload settings of one device."""

    name: str
    driver: str  # the driver's name, or "" if the kernel does not report one
    active: tuple[str, ...]  # the names of the checksum and UDP tunnel offloads that are turned on

    @property
    def computes(self) -> bool:
        """Return whether the NIC computes transmit checksums, rather than the kernel."""
        return any(name in self.active for name in CHECKSUMS)


def read(any_socket: int, names: Iterable[str]) -> list[Device]:
    """Read these devices, omitting any that are missing or lack ethtool support.

    ``any_socket`` is the descriptor of a socket for the ioctls.
    """
    found = []
    for name in names:
        with contextlib.suppress(OSError):
            active = tuple(_active_features(any_socket, name))
            found.append(Device(name, _driver_name(any_socket, name), active))
    return found


def with_lower_devices(seen: Iterable[linkdump.LinkInfo], tops: Iterable[int]) -> list[str]:
    """Return the names of the devices with the ifindexes ``tops``, and of all devices below them.

    The devices below a bond or bridge are its ports, and the device below a VLAN is its parent. Ports that
    are veth or VXLAN devices are omitted.
    """
    devices = {each.ifindex: each for each in seen}
    found: dict[int, str] = {}
    todo = [*tops]
    while todo:
        index = todo.pop(0)
        if index in found or index not in devices:
            continue
        device = devices[index]
        found[index] = device.name
        todo += [
            at for at, each in devices.items() if each.master == index and each.kind not in ("veth", "vxlan")
        ]
        if device.kind != "veth" and not device.elsewhere:
            todo.append(device.peer)
    return [*found.values()]


def _driver_name(any_socket: int, name: str) -> str:
    try:
        told = _ethtool(any_socket, name, struct.pack("=I", ETHTOOL_GDRVINFO).ljust(_DRVINFO_BYTES, b"\0"))
    except OSError:
        return ""
    return frames.parse_string(told[_DRIVER_AT : _DRIVER_AT + _STRING_BYTES])


def _active_features(any_socket: int, name: str) -> Iterator[str]:
    info = _ethtool(any_socket, name, struct.pack("=IIQI", ETHTOOL_GSSET_INFO, 0, 1 << ETH_SS_FEATURES, 0))
    (count,) = struct.unpack_from("=I", info, 16)
    head = struct.pack("=III", ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count)
    strings = _ethtool(any_socket, name, head + bytes(count * _STRING_BYTES))[len(head) :]
    blocks = (count + 31) // 32
    head = struct.pack("=II", ETHTOOL_GFEATURES, blocks)
    features = _ethtool(any_socket, name, head + bytes(blocks * _BLOCK.size))[len(head) :]
    for number in range(count):
        called = frames.parse_string(strings[number * _STRING_BYTES : (number + 1) * _STRING_BYTES])
        _, _, active, _ = _BLOCK.unpack_from(features, number // 32 * _BLOCK.size)
        if called in CHECKSUMS + TUNNELS and active >> number % 32 & 1:
            yield called


def _ethtool(any_socket: int, name: str, request: bytes) -> bytes:
    buffer = array.array("B", request)
    fcntl.ioctl(any_socket, SIOCETHTOOL, _IFREQ.pack(name.encode(), buffer.buffer_info()[0]))
    return buffer.tobytes()


def address(devices: Sequence[str]) -> bytes:
    """Return a MAC address that identifies this machine even after a reinstall, or b"" if there is none.

    ``devices`` are the underlay's interfaces. The first permanent MAC among them is preferred, because the
    MAC of a bridge or bond changes with its ports. The fallback is the first device's current MAC.
    """
    found = []
    head = struct.pack("=II", ETHTOOL_GPERMADDR, LONGEST_MAC)
    # An OSError means that a device is gone or is not a NIC, or that no file descriptor is left.
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for name in devices:
            with contextlib.suppress(OSError):
                told = _ethtool(sock.fileno(), name, head + bytes(LONGEST_MAC))
                found.append(told[len(head) : len(head) + frames.parse_uint(told[4:8])])
        for name in devices[:1]:
            told = fcntl.ioctl(sock, SIOCGIFHWADDR, struct.pack("16s24x", name.encode()))
            found.append(told[18 : 18 + MAC_BYTES])  # skip the interface name and sa_family in struct ifreq
    return next(filter(any, found), b"")
