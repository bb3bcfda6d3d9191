"""The desired state of this host's WireGuard tunnel, and the steps to reach it.

The tunnel carries the VXLAN packets of all encrypted networks through a single WireGuard device. Each host's
tunnel address is derived from its id, and those networks' VXLAN devices use tunnel addresses at both ends.
Two independent barriers keep the packets off every other interface: routes (kernel/wireguard/barrier.py) and
a firewall rule (firewall.py).

A relay has a second prefix in the tunnel, in which every host has an address. To reach a peer through the
relay, a host makes the peer's address in that prefix its WireGuard endpoint. The encrypted packet then enters
the device again, and the relay's kernel forwards it without being able to read it.
"""

from collections.abc import Container, Iterator, Mapping

import msgspec

from meshd.config import MTU_DEFAULT, VXLAN_PORT
from meshd.core.plan import names, routing
from meshd.core.plan.objects import Finding
from meshd.core.plan.reserved_numbers import FALLBACK_METRIC, ROUTE_METRIC
from meshd.core.plan.routing import MAIN_TABLE, Entry, NextHop, Prefix, RoutingRule, TableRoute
from meshd.core.plan.topology import NatTopology
from meshd.core.state.networks.encrypted import max_tunnel_packet_size
from meshd.model import HostFacts, HostId, text_ip

SITE = bytes.fromhex("fd6d65736864")  # a unique local prefix (RFC 4193) whose random part is "meshd"
PREFIX_BITS = 80  # a tunnel address is SITE, 32 bits of the cluster's id, and 48 bits of the host's id
_ID_BYTES = 6
_RELAY_BYTES = 4  # in a relay's prefix, this much of its id takes the place of the cluster's
LOCAL_TABLE = routing.LOCAL_TABLE  # the routing table that the kernel consults first

ENABLE_IPV6 = "sysctl -w net.ipv6.conf.all.disable_ipv6=0"
"""The tunnel needs IPv6. Unlike `default`, `all` also changes the devices that already exist."""

MTU_MIN = 1280  # the kernel disables IPv6 on a device with a smaller MTU
KEEPALIVE_S = 25  # NAT routers may forget an idle UDP flow after 30 s
SILENT_S = 180  # WireGuard's session lifetime; it normally repeats the handshake every two minutes


Allowed = frozenset[tuple[bytes, int]]
"""Packed prefixes with their lengths."""


class DesiredPeer(msgspec.Struct, frozen=True, gc=False):
    """The desired WireGuard settings for another host."""

    address: bytes  # the peer's address inside the tunnel
    endpoint: bytes  # the peer's underlay address, or its address at a relay; b"" leaves it as it is
    port: int
    keepalive: int = 0
    source: bytes = b""  # this host's underlay address. If it changes, the peer must be configured again
    # True if the peer is behind NAT. ``endpoint`` is then only a guess, and WireGuard knows better.
    roams: bool = False
    relayed: Allowed = frozenset()  # further allowed addresses, if the peer or this host is a relay

    @property
    def allowed(self) -> Allowed:
        """The source addresses that the peer may use inside the tunnel."""
        return self.relayed | {(self.address, 8 * len(self.address))}


class Device(msgspec.Struct, frozen=True):
    """The WireGuard device."""

    alias: str
    mtu: int
    key: bytes  # the public key
    port: int
    up: bool = True
    master: int = 0  # the ifindex of a VRF into which another program has moved the device


class Tunnel(msgspec.Struct, frozen=True):
    """The complete desired state of the tunnel. Addresses are packed."""

    name: str
    device: Device
    address: bytes
    peers: Mapping[bytes, DesiredPeer]  # by public key
    sink: str  # name of the device that drops the tunnel's packets while WireGuard is down
    sink_peer: str  # name of the other end of the veth pair that drops packets while WireGuard is down
    vxlan_port: int = VXLAN_PORT
    # True if only networks without a record need the tunnel. Their VXLAN devices are left as they are, so
    # they may still use the tunnel of this host's former identity.
    only_kept: bool = False
    relayed: frozenset[bytes] = frozenset()  # this host's addresses in the relays' prefixes

    @property
    def prefix(self) -> bytes:
        """The prefix that contains the tunnel addresses of all the cluster's hosts."""
        return prefix_of_tunnel_address(self.address)


class ActualPeerState(msgspec.Struct, frozen=True, gc=False):
    """A WireGuard peer as the kernel reports it."""

    address: bytes  # the peer's only allowed address; b"" if it has several
    # The peer's underlay address. It may be newer than the peer's record, because WireGuard tracks roaming.
    endpoint: bytes
    port: int
    keepalive: int
    silent_s: float  # seconds since the last handshake
    several: Allowed = frozenset()  # the peer's allowed addresses, if it has more than one


class ActualTunnelState(msgspec.Struct, frozen=True):
    """The actual state of the tunnel."""

    device: Device | None = None  # None if the device does not exist
    routes: frozenset[str] = frozenset()  # which of the tunnel's address, routes and routing rule exist
    peers: Mapping[bytes, ActualPeerState] = {}
    relayed: frozenset[bytes] = frozenset()  # the device's addresses in relays' prefixes


ADDRESS = "address"  # this host's address on the WireGuard device
MAIN_ROUTE = "main-route"  # the route into the tunnel, in the main table
LOCAL_ROUTE = "local-route"  # the route into the tunnel, in the local table
UNREACHABLE = "unreachable"  # a route in the main table that rejects packets while the device is down
# A dead-end device and its route in the local table, which drop packets while WireGuard is down.
SINK = "sink"
RULE = "rule"  # the routing rule that looks up tunnel addresses in the local table
ROUTES = (ADDRESS, UNREACHABLE, MAIN_ROUTE, LOCAL_ROUTE, SINK, RULE)
WITHOUT_DEVICE = frozenset({UNREACHABLE, SINK, RULE})
"""The tunnel's routes and routing rule that can exist without the WireGuard device."""


class TunnelChanges(msgspec.Struct, frozen=True):
    """The changes that bring the actual state to the desired state."""

    device: bool = False  # create or adjust the device
    routes: tuple[str, ...] = ()
    peers: Mapping[bytes, DesiredPeer] = {}
    removed: tuple[bytes, ...] = ()
    # This host's addresses in relays' prefixes that must be added, and those that must be deleted.
    new_addresses: frozenset[bytes] = frozenset()
    old_addresses: frozenset[bytes] = frozenset()

    def __bool__(self) -> bool:
        return self != TunnelChanges()


def barrier_routing_rule(tunnel_prefix: bytes) -> RoutingRule:
    """Return the part RULE, at its usual priority."""
    return RoutingRule(6, LOCAL_TABLE, to=Prefix(tunnel_prefix, PREFIX_BITS))


def unreachable_route(tunnel_prefix: bytes) -> TableRoute:
    """Return the part UNREACHABLE."""
    return TableRoute(MAIN_TABLE, Prefix(tunnel_prefix, PREFIX_BITS), metric=FALLBACK_METRIC)


def barrier_routes_and_rule(want: Tunnel) -> dict[str, Entry]:
    """Return the routes and the routing rule of the routing barrier, by the name of each part."""
    to = Prefix(want.prefix, PREFIX_BITS)
    wireguard = (NextHop(want.name),)
    return {
        UNREACHABLE: unreachable_route(want.prefix),
        MAIN_ROUTE: TableRoute(MAIN_TABLE, to, wireguard, ROUTE_METRIC, want.address),
        LOCAL_ROUTE: TableRoute(LOCAL_TABLE, to, wireguard, ROUTE_METRIC, want.address),
        SINK: TableRoute(LOCAL_TABLE, to, (NextHop(want.sink),), FALLBACK_METRIC),
        RULE: barrier_routing_rule(want.prefix),
    }


def prefix_of_tunnel_address(address: bytes) -> bytes:
    """Return the network address of a packed tunnel address, by setting the host's bits to zero."""
    return address[:-_ID_BYTES] + bytes(_ID_BYTES)


def address(cluster: str, host: HostId) -> bytes:
    """Return a host's packed tunnel address. ``cluster`` comes from names.cluster_alias_mark."""
    return SITE + bytes.fromhex(cluster) + host[:_ID_BYTES]


def address_via_relay(relay: HostId, host: HostId) -> bytes:
    """Return the packed address at which ``relay`` forwards packets to ``host``, inside the tunnel."""
    return SITE + relay[:_RELAY_BYTES] + host[:_ID_BYTES]


def relay_prefix(relay: HostId) -> bytes:
    """Return the network address of the prefix that ``relay`` forwards."""
    return prefix_of_tunnel_address(address_via_relay(relay, relay))


def desired_tunnel(
    me: HostId,
    key: bytes,
    port: int,
    cluster: str,
    hosts: Mapping[HostId, HostFacts],
    called: Container[HostId] = (),
    topology: NatTopology | None = None,
) -> Tunnel | None:
    """Return the desired tunnel, or None until this host's own record is known.

    ``key`` and ``port`` are this host's WireGuard public key and port, and ``cluster`` comes from
    names.cluster_alias_mark.

    All ``hosts`` become peers, so that WireGuard already knows a host's key when that host starts using a
    network. If this host is behind NAT, ``called`` holds the hosts that share an encrypted network with it.
    They get keepalives, because they can reach this host only if it sends first and keeps sending.
    ``topology`` has the paths that lead through NAT or a relay.
    """
    mine = hosts.get(me)
    if mine is None:
        return None
    topology = topology or NatTopology()
    peers = {}
    for host, facts in hosts.items():
        if host != me and facts.tunnel not in (b"", key):
            keepalive = KEEPALIVE_S if host in called or host in topology.keepalive else 0
            peer = DesiredPeer(address(cluster, host), facts.vtep, facts.tunnel_port, keepalive, mine.vtep)
            peers[facts.tunnel] = (
                _adapt_peer_to_topology(peer, me, host, topology) if topology.gossip_uses_tunnel else peer
            )
    mtu = max(MTU_MIN, max_tunnel_packet_size(mine.underlay_mtu or MTU_DEFAULT, mine.vtep))
    device = Device(names.ownership_alias(cluster, me), mtu, key, port)
    sink = names.sink(me), names.blackhole_veth_peer(me)
    own = frozenset(address_via_relay(relay, me) for relay in topology.relays)
    return Tunnel(names.tunnel(me), device, address(cluster, me), peers, *sink, mine.vxlan_port, relayed=own)


def _adapt_peer_to_topology(
    peer: DesiredPeer, me: HostId, host: HostId, topology: NatTopology
) -> DesiredPeer:
    """Adapt a peer's settings to NAT and relays."""
    allowed = {(relay_prefix(host), PREFIX_BITS)} if host in topology.relays else set()
    if me in topology.relays:
        allowed.add((address_via_relay(me, host), 128))
    endpoint = topology.seen_at.get(host, peer.endpoint)
    roams = False
    if host in topology.via:
        endpoint = address_via_relay(topology.via[host], host)
    elif host in topology.punched:
        peer = msgspec.structs.replace(peer, port=topology.punched[host])
    elif host in topology.seen_at:
        roams = len(endpoint) in (0, len(peer.endpoint))  # the other IP version is not NAT's doing
    return msgspec.structs.replace(peer, endpoint=endpoint, roams=roams, relayed=frozenset(allowed))


def plan_tunnel_changes(
    want: Tunnel, seen: ActualTunnelState, told: Tunnel | None, *, deletions: bool
) -> TunnelChanges:
    """Compute the changes needed to turn ``seen`` into ``want``.

    ``told`` is this daemon's previous desired state. A peer that is in neither ``want`` nor ``told`` is
    removed only if ``deletions`` is true. So a daemon that has lost its state does not disconnect any host.
    """
    known = told.peers if told is not None else {}
    relays = {*map(prefix_of_tunnel_address, want.relayed)}
    updates = (
        (key, _peer_settings_to_write(peer, known.get(key), seen.peers.get(key), relays))
        for key, peer in want.peers.items()
    )
    return TunnelChanges(
        device=seen.device != want.device,
        routes=tuple(route for route in ROUTES if route not in seen.routes),
        peers={key: update for key, update in updates if update is not None},
        removed=tuple(key for key in seen.peers if key not in want.peers and (deletions or key in known)),
        new_addresses=want.relayed - seen.relayed,
        old_addresses=seen.relayed - want.relayed if deletions or told is not None else frozenset(),
    )


def _peer_settings_to_write(
    peer: DesiredPeer, told: DesiredPeer | None, seen: ActualPeerState | None, relays: Container[bytes]
) -> DesiredPeer | None:
    """Return the settings to write for a peer, if any. An endpoint that WireGuard has learned is kept.

    ``relays`` holds the prefixes of the hosts that relay.
    """
    if seen is None or _must_set_peer_endpoint(peer, told or peer, seen, relays):
        return peer
    allowed = seen.several == peer.allowed if peer.relayed else seen.address == peer.address
    if allowed and seen.keepalive == peer.keepalive:
        return None
    return _without_endpoint(peer)


def _without_endpoint(peer: DesiredPeer) -> DesiredPeer:
    return msgspec.structs.replace(peer, endpoint=b"")


def _must_set_peer_endpoint(
    peer: DesiredPeer, told: DesiredPeer, seen: ActualPeerState, relays: Container[bytes]
) -> bool:
    if not peer.endpoint:
        return False
    moved = (told.endpoint, told.port, told.source) != (peer.endpoint, peer.port, peer.source)
    if not peer.roams and (moved or told.roams):  # while the peer roamed, a new endpoint was not written
        return True
    if (seen.endpoint, seen.port) == (peer.endpoint, peer.port):
        return False
    relayed = seen.endpoint.startswith(SITE)
    # If this host is behind NAT too, WireGuard cannot learn a new address, because no packet from it gets in.
    if peer.roams and peer.keepalive and seen.endpoint != peer.endpoint and (moved or relayed):
        return True
    # A late packet may have moved the peer back to a relay, away from one, or to one that has since stopped.
    misled = relayed != peer.endpoint.startswith(SITE) or (
        relayed and prefix_of_tunnel_address(seen.endpoint) not in relays
    )
    return (misled and not peer.roams) or not seen.endpoint or seen.silent_s > SILENT_S


def unresponsive_peer_keys(want: Tunnel, seen: ActualTunnelState) -> frozenset[bytes]:
    """Return the public keys of peers that ignore the keepalives that this host sends from behind NAT.

    If such a peer is alive, the cause is that both hosts block incoming packets.
    """
    silent = (key for key, peer in seen.peers.items() if peer.silent_s > SILENT_S)
    return frozenset(key for key in silent if key in want.peers and want.peers[key].keepalive)


def diff_findings(want: Tunnel, seen: ActualTunnelState) -> Iterator[Finding]:
    """Yield the missing or different parts of the tunnel, for ``meshctl diff``."""
    todo = plan_tunnel_changes(want, seen, None, deletions=False)
    device = f"dev {want.name}"
    if todo.device:
        yield Finding(
            "link", device, "not in the kernel" if seen.device is None else "is configured differently"
        )
    told = {part: entry.named for part, entry in barrier_routes_and_rule(want).items()}
    told[ADDRESS] = "addr", f"{text_ip(want.address)}/128 {device}"
    for route in todo.routes:
        yield Finding(*told[route], "not in the kernel")
    for own in sorted(todo.new_addresses):
        yield Finding("addr", f"{text_ip(own)}/{PREFIX_BITS} {device}", "not in the kernel")
    for key, peer in todo.peers.items():
        # That NAT has changed the port of a host which is off is not a fault.
        if (
            peer.roams
            and key in seen.peers
            and _peer_settings_to_write(_without_endpoint(peer), None, seen.peers[key], ()) is None
        ):
            continue
        yield Finding(
            "peer", f"{text_ip(peer.address)} {device}", "not in the kernel, or configured differently"
        )
