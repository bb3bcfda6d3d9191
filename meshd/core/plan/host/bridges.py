"""Describes the LAN bridges that operators create, and validates their names and ports."""

from collections.abc import Iterator, Sequence

import msgspec

from meshd import shell
from meshd.core.plan import names
from meshd.core.plan.objects import Link
from meshd.errors import BadRequest, Conflict
from meshd.model import Bridge

IFNAME_BYTES = 15  # IFNAMSIZ - 1
RESERVED = ("lo", "all", "default", ".", "..")
"""Names that the kernel reserves: the loopback device, and other entries in /proc/sys/net/ipv4/conf."""


class Nic(msgspec.Struct, frozen=True):
    """A network interface of this host."""

    name: str
    missing: bool = False  # no interface has this name, and the other fields are meaningless
    index: int = 0
    kind: str = ""  # "" for a physical NIC
    alias: str = ""
    up: bool = False
    carrier: bool = False
    loopback: bool = False
    ethernet: bool = True
    wireless: bool = False
    master: str = ""  # the device of which this interface is a port
    master_kind: str = ""
    mtu: int = 0
    mac: bytes = b""
    ports: tuple[str, ...] = ()  # the interfaces whose master is this one, if it is a bridge or bond
    accept_ra: bool = False  # accepts router advertisements, taking the forwarding setting into account


class DeviceConfiguration(msgspec.Struct, frozen=True):
    """The host's configuration of an interface, such as its addresses and routes."""

    packed: bytes = b""  # in the format of kernel/devices/configuration.py
    count: int = 0  # the number of addresses, routes etc., excluding those that every interface has
    fits: bool = True  # the configuration can be moved to another interface in one netlink batch
    leased: tuple[str, ...] = ()  # the IPv4 addresses with a limited lifetime, such as DHCP leases
    advertised: bool = False  # some route or address came from a router advertisement


class NicMoveRequest(msgspec.Struct, frozen=True):
    """A request to move a NIC into or out of a bridge."""

    nic: str
    bridge: str
    mac: bytes  # the bridge's MAC after the move
    index: int = 0  # the NIC's ifindex when it was added to the bridge
    configuration: bytes = b""  # the NIC's addresses and routes before it was added to the bridge
    before: bytes = b""  # the bridge's addresses and routes before the NIC was added
    others: bytes = b""  # the addresses and routes that were moved to the bridge from its other ports
    elapsed_s: int = 0  # seconds since the NIC was added to the bridge
    restore: bool = False  # also restore the NIC's original addresses and routes that have since been lost


def desired_bridge_link(cluster: str, bridge_id: bytes, bridge: Bridge) -> Link:
    """Return a LAN bridge's desired device. ``cluster`` is the cluster's short id, for the device's alias."""
    alias = names.lan_bridge_alias(cluster, bridge_id)
    return Link(bridge.name, "bridge", alias, mtu=0, mac=bridge.mac)


def check_name(name: str) -> None:
    """Raise BadRequest if ``name`` is not valid for a LAN bridge."""
    odd = any(c in "/:%" or c.isspace() or not c.isprintable() for c in name)
    if odd or name in ("", *RESERVED) or len(name.encode()) > IFNAME_BYTES:
        raise BadRequest(
            f"bridge: {name[:64]!r} is not a valid interface name",
            "use 1 to 15 bytes without /, :, % or spaces, such as br0",
        )
    if names.looks_like_meshd_device(name) or name.startswith(
        names.BRIDGE
    ):  # firewall rules match on this prefix
        raise BadRequest(
            f"bridge: {name!r} matches the names that meshd reserves for its own devices",
            "choose another name",
        )


def _port_problems(nic: Nic, above: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each reason why an interface cannot be a bridge port, with a hint."""
    name_another = "specify a NIC"
    if nic.missing:
        yield "does not exist on this host", "`ip link` lists this host's interfaces"
    if nic.loopback:
        yield "is the loopback device, which is not connected to a LAN", name_another
    if nic.alias.startswith(f"{names.MARK}:"):
        yield "is one of meshd's own devices", name_another
    if nic.master:
        what = f"is already a port of {nic.master_kind or 'device'} {nic.master}"
        yield what, "remove it from that device first, or add that device itself if it is a bond or team"
    if nic.kind == "bridge":
        yield "is a bridge itself, and bridges cannot be nested", name_another
    if not nic.ethernet:
        yield "is not an Ethernet device", name_another
    if nic.wireless:
        what = "is wireless: access points only accept frames from the MAC address that associated with them"
        yield what, "use a wired NIC, or attach endpoints to an overlay or bridge network"
    if above:
        hint = (
            "remove those devices first; a macvlan network with --parent BRIDGE does the same job on the "
            "bridge"
        )
        yield f"is the parent of {', '.join(above)}", hint
    if not nic.up:
        yield "is down", f"bring it up with: {shell.quote_command('ip', 'link', 'set', nic.name, 'up')}"


def check_nic_can_be_port(nic: Nic, bridge: str, above: Sequence[str] = ()) -> None:
    """Raise Conflict if an interface cannot be a bridge port. ``above`` lists its macvlans and ipvlans."""
    for words, hint in _port_problems(nic, above):
        raise Conflict(f"{nic.name} cannot be a port of {bridge}: it {words}", hint, unchanged=True)
