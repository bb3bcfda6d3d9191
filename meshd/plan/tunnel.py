"""This host's end of the tunnel between hosts, by which encrypted networks' VXLAN packets leave: what there should be,
and what must be done where the kernel has something else.

One WireGuard device serves all these networks. Its address follows from the host's id, and their VXLAN
devices use such addresses at both ends. Two independent barriers keep those packets off every other
interface: routes (kernel/wireguard/barrier.py) and a firewall rule (firewall.py)."""

from collections.abc import Container, Iterator, Mapping

import msgspec

from meshd.config import MTU_DEFAULT, VXLAN_PORT
from meshd.model import HostFacts, HostId, text_ip
from meshd.plan import names
from meshd.plan.objects import Finding
from meshd.state.networks.encrypted import tunnel_room

SITE = bytes.fromhex("fd6d65736864")  # a unique local prefix (RFC 4193) whose random part is "meshd"
PREFIX_BITS = 80  # SITE and the cluster's mark; the rest is the beginning of a host's id
_ID_BYTES = 6
LOCAL_TABLE = 255  # the routing table that the kernel consults first

MTU_MIN = 1280  # a device with less has no IPv6
KEEPALIVE_S = 25  # routers forget a UDP connection after 30 s and more
SILENT_S = 180  # WireGuard ends a session without a new handshake after this; it makes one every two minutes


class Peer(msgspec.Struct, frozen=True, gc=False):
    """Another host. ``address``: the only one that it may use in the tunnel. ``endpoint``, ``port``: where it is.
    ``source``: this host's own address when that was said: after a change WireGuard has to be told again."""

    address: bytes
    endpoint: bytes
    port: int
    keepalive: int = 0
    source: bytes = b""


class Device(msgspec.Struct, frozen=True):
    """The WireGuard device. ``key``: the public half."""

    alias: str
    mtu: int
    key: bytes
    port: int
    up: bool = True
    master: int = 0  # ifindex of a VRF that somebody has put it into


class Tunnel(msgspec.Struct, frozen=True):
    """All that there should be, addresses packed. ``peers``: by public key."""

    name: str
    device: Device
    address: bytes
    peers: Mapping[bytes, Peer]
    sink: str  # name of the device that drops the tunnel's packets while WireGuard is down
    sink_peer: str  # name of the other end of that veth pair
    vxlan_port: int = VXLAN_PORT

    @property
    def prefix(self) -> bytes:
        """Where the route into the tunnel leads, and the barrier."""
        return prefix(self.address)


class SeenPeer(msgspec.Struct, frozen=True, gc=False):
    """A peer as the kernel tells it. ``silent_s``: seconds since its last handshake. WireGuard follows a peer that
    speaks from another address, so ``endpoint`` may be newer than any record."""

    address: bytes
    endpoint: bytes
    port: int
    keepalive: int
    silent_s: float


class Seen(msgspec.Struct, frozen=True):
    """What there is. ``device`` None: no such device. ``routes``: those of ROUTES that are there."""

    device: Device | None = None
    routes: frozenset[str] = frozenset()
    peers: Mapping[bytes, SeenPeer] = {}


ADDRESS = "address"  # this host's address on the WireGuard device
MAIN_ROUTE = "main-route"  # the route into the tunnel, in the main table
LOCAL_ROUTE = "local-route"  # the same route in the local table
UNREACHABLE = "unreachable"  # the main table's fallback while the device is down
SINK = "sink"  # the local table's fallback: a device that leads nowhere, and the route to it
RULE = "rule"  # looks the tunnel's prefix up in the local table
ROUTES = (ADDRESS, UNREACHABLE, MAIN_ROUTE, LOCAL_ROUTE, SINK, RULE)
WITHOUT_DEVICE = frozenset({UNREACHABLE, SINK, RULE})
"""The parts that can exist without the WireGuard device."""


class Steps(msgspec.Struct, frozen=True):
    """What makes the one into the other. ``device``: make or adjust it."""

    device: bool = False
    routes: tuple[str, ...] = ()
    peers: Mapping[bytes, Peer] = {}
    removed: tuple[bytes, ...] = ()

    def __bool__(self) -> bool:
        return self != Steps()


def prefix(address: bytes) -> bytes:
    """Return the prefix that an address of the tunnel is in, packed with zeros."""
    return address[:-_ID_BYTES] + bytes(_ID_BYTES)


def address(cluster: str, host: HostId) -> bytes:
    """Return a host's address in the tunnel, packed. ``cluster``: names.cluster_mark."""
    return SITE + bytes.fromhex(cluster) + host[:_ID_BYTES]


def wanted(
    me: HostId,
    key: bytes,
    port: int,
    cluster: str,
    hosts: Mapping[HostId, HostFacts],
    called: Container[HostId] = (),
) -> Tunnel | None:
    """Return what there should be here; None while this host's own record is not known, and so no network programmed.
    ``key``, ``port``: this host's own. ``cluster``: names.cluster_mark.

    All ``hosts`` are peers, so that the first packet of one that comes to a network finds its key known. ``called``:
    where this host is behind NAT, those that share an encrypted network with it. They do not reach it unless it speaks
    first, and goes on doing so."""
    mine = hosts.get(me)
    if mine is None:
        return None
    peers = {
        facts.tunnel: Peer(
            address(cluster, host),
            facts.vtep,
            facts.tunnel_port,
            KEEPALIVE_S if host in called else 0,
            mine.vtep,
        )
        for host, facts in hosts.items()
        if host != me and facts.tunnel not in (b"", key)
    }
    mtu = max(MTU_MIN, tunnel_room(mine.underlay_mtu or MTU_DEFAULT, mine.vtep))
    device = Device(names.alias(cluster, me), mtu, key, port)
    sink = names.sink(me), names.sink_peer(me)
    return Tunnel(names.tunnel(me), device, address(cluster, me), peers, *sink, mine.vxlan_port)


def steps(want: Tunnel, seen: Seen, told: Tunnel | None, *, deletions: bool) -> Steps:
    """Work out what must be done. ``told``: what this daemon wanted last. A peer that it did not want then is removed
    only with ``deletions``: a daemon whose state was lost cuts nobody off."""
    known = told.peers if told is not None else {}
    return Steps(
        device=seen.device != want.device,
        routes=tuple(route for route in ROUTES if route not in seen.routes),
        peers={
            key: peer
            for key, peer in want.peers.items()
            if known.get(key, peer) != peer or _differs(peer, seen.peers.get(key))
        },
        removed=tuple(key for key in seen.peers if key not in want.peers and (deletions or key in known)),
    )


def _differs(peer: Peer, seen: SeenPeer | None) -> bool:
    if seen is None or (seen.address, seen.keepalive) != (peer.address, peer.keepalive):
        return True
    return (seen.endpoint, seen.port) != (peer.endpoint, peer.port) and seen.silent_s > SILENT_S


def unanswered(want: Tunnel, seen: Seen) -> frozenset[bytes]:
    """Return the keys of peers that this host, behind NAT, has called in vain. Both ends have to be shut for that."""
    found = seen.peers.items()
    return frozenset(
        key
        for key, peer in found
        if peer.silent_s > SILENT_S and key in want.peers and want.peers[key].keepalive
    )


def findings(want: Tunnel, seen: Seen) -> Iterator[Finding]:
    """Yield what is missing or different, as ``meshctl diff`` shows it."""
    todo, device = steps(want, seen, None, deletions=False), f"dev {want.name}"
    if todo.device:
        yield Finding("link", device, "not in the kernel" if seen.device is None else "is set otherwise")
    to = f"{text_ip(want.prefix)}/{PREFIX_BITS}"
    told = {
        ADDRESS: ("addr", f"{text_ip(want.address)}/128 {device}"),
        UNREACHABLE: ("route", f"unreachable {to}"),
        MAIN_ROUTE: ("route", f"{to} {device}"),
        LOCAL_ROUTE: ("route", f"{to} {device} table local"),
        SINK: ("route", f"{to} dev {want.sink} table local"),
        RULE: ("rule", f"to {to} lookup local"),
    }
    for route in todo.routes:
        yield Finding(*told[route], "not in the kernel")
    for peer in todo.peers.values():
        yield Finding("peer", f"{text_ip(peer.address)} {device}", "not in the kernel, or set otherwise")
