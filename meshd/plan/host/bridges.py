"""Operators' bridges: the device, its allowed names, and which devices may be ports."""

from collections.abc import Iterator, Sequence

import msgspec

from meshd.errors import BadRequest, Conflict
from meshd.model import Bridge
from meshd.plan import names
from meshd.plan.objects import Link

IFNAME_BYTES = 15  # IFNAMSIZ - 1
RESERVED = ("lo", "all", "default", ".", "..")
"""What is the kernel's: its loopback device, and folders of /proc/sys/net/ipv4/conf beside those of devices."""


class Card(msgspec.Struct, frozen=True):
    """A device of this host. ``missing``: there is none of that name, and all else means nothing. ``kind``: "" for
    hardware. ``master``: the device that it is a port of. ``ports``: its own.
    ``accept_ra``: takes router advertisements, forwarding considered."""

    name: str
    missing: bool = False
    index: int = 0
    kind: str = ""
    alias: str = ""
    up: bool = False
    carrier: bool = False
    loopback: bool = False
    ethernet: bool = True
    wireless: bool = False
    master: str = ""
    master_kind: str = ""
    mtu: int = 0
    mac: bytes = b""
    ports: tuple[str, ...] = ()
    accept_ra: bool = False


class DeviceConfiguration(msgspec.Struct, frozen=True):
    """What the host has configured on a device. ``packed``: for kernel/devices/configuration.py. ``count``:
    without what every device has. ``fits``: it moves in one batch. ``leased``: IPv4 addresses that expire.
    ``advertised``: a router's advertisement gave it a route or address."""

    packed: bytes = b""
    count: int = 0
    fits: bool = True
    leased: tuple[str, ...] = ()
    advertised: bool = False


class Move(msgspec.Struct, frozen=True):
    """A card's way into a bridge or out of it. ``mac``: the bridge's afterwards. ``configuration``, ``before``: what
    card and bridge had before the card joined, ``elapsed_s`` seconds ago, when its ifindex was ``index``.
    ``others``: what other ports brought. ``restore``: put back what was lost of it."""

    card: str
    bridge: str
    mac: bytes
    index: int = 0
    configuration: bytes = b""
    before: bytes = b""
    others: bytes = b""
    elapsed_s: int = 0
    restore: bool = False


def lan_link(cluster: str, bridge_id: bytes, bridge: Bridge) -> Link:
    """Return the device. ``cluster``: names.cluster_mark."""
    alias = names.lan_bridge_alias(cluster, bridge_id)
    return Link(bridge.name, "bridge", alias, mtu=0, mac=bridge.mac)


def check_name(name: str) -> None:
    """Refuse what a bridge cannot be called. Raises BadRequest."""
    odd = any(c in "/:%" or c.isspace() or not c.isprintable() for c in name)
    if odd or name in ("", *RESERVED) or len(name.encode()) > IFNAME_BYTES:
        raise BadRequest(
            f"bridge: {name[:64]!r} cannot be an interface's name",
            "1 to 15 bytes, no /, :, % or space; e.g. br0",
        )
    if names.is_ours(name) or name.startswith(names.BRIDGE):  # rules for our bridges name them all by that
        raise BadRequest(f"bridge: {name!r} is named as meshd names its own devices", "choose another name")


def _faults(card: Card, above: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield what keeps a card from being a port, and what to do about it."""
    name_another = "name a network card"
    if card.missing:
        yield "does not exist on this host", "see `ip link` for those it has"
    if card.loopback:
        yield "is the loopback device, which is on no LAN", name_another
    if card.alias.startswith(f"{names.MARK}:"):
        yield "is a device of meshd's own", name_another
    if card.master:
        what = f"is a port of {card.master_kind or 'device'} {card.master} already"
        yield what, "take it out there first, or add that device itself if it is a bond or team"
    if card.kind == "bridge":
        yield "is a bridge itself, and bridges do not nest", name_another
    if not card.ethernet:
        yield "is no Ethernet device", name_another
    if card.wireless:
        what = "is wireless: access points take only frames from the MAC that associated"
        yield what, "use a wired card; or give endpoints an overlay or bridge network"
    if above:
        hint = "remove those first; a macvlan network with --parent BRIDGE does the same on the bridge"
        yield f"is the parent of {', '.join(above)}", hint
    if not card.up:
        yield "is down", "ip link set it up"


def check_port(card: Card, bridge: str, above: Sequence[str] = ()) -> None:
    """Raise Conflict if a device cannot be a port. ``above``: the macvlans and ipvlans on it."""
    for words, hint in _faults(card, above):
        raise Conflict(f"{card.name} cannot be a port of {bridge}: it {words}; nothing was changed", hint)
