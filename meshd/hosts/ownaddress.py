"""Follows the address of the underlay: when it is replaced under the running daemon, the sockets move, then every peer
is told (calico #8700: a host whose address changed never recovered).

Sockets move first, so that the news leaves by the new address. The kernel follows from the records. An address that is
gone without another in its place changes nothing but the host's health, since it may come back; so does one that is not
there yet when the daemon starts. Which address it is to be is decided by plan/host/ownaddress.py."""

import socket
from collections.abc import Iterable
from ipaddress import ip_network

import msgspec
import structlog
import trio

from meshd.config import COMPARE_REST, EVENT_SETTLE_S, RECONCILE_REST, UNDERLAY_CHECK_S, Settings
from meshd.errors import ConfigError, KernelError, MeshdError
from meshd.kernel.host import offload
from meshd.kernel.host.underlay import Underlay
from meshd.kernel.namespace import Namespace
from meshd.model import Address, HostFacts, HostId, Kind, MemberFacts, Rank, text_ip
from meshd.plan.host.ownaddress import Wanted, beside
from meshd.runtime.cluster import Cluster
from meshd.runtime.gossip import bind, keep_junk_out
from meshd.state.networks.pools import in_brief, ula48
from meshd.state.store import Store
from meshd.swim.members import State

log = structlog.get_logger()

HOST_ROUTES_MAX = 64  # prefixes by which a host announces what it routes: as many as HostFacts may hold
UNDERLAY_RETRY_S = 1.0  # while this host has no usable address; a default route that returns makes no event

ALARM = "underlay"
TWO_NETWORKS = "two-networks"
CARD_WAIT_S = 60.0  # for a card without address: DHCP takes seconds, a switch that starts most of a minute


def wanted(store: Store, me: HostId, bind_to: str | None, seeds: Iterable[Address]) -> Wanted:
    """Return what is known of the address that this host is to have. Until it has reached somebody by its seeds, nobody
    knows it by any address."""
    members = {
        item.id: item.body.address
        for item in store.all(Kind.MEMBER)
        if isinstance(item.body, MemberFacts) and item.version.counter != Rank.LEFT
    }
    before = members.pop(me, b"")
    greeted = tuple(seed.packed for seed in seeds)
    families = {4 if len(seed) == 4 else 6 for seed in greeted}
    if greeted and not (members and len(before) in map(len, greeted)):
        before = b""
    facts = own_facts(store, me)
    return Wanted(
        bind=bind_to,
        family=families.pop() if len(families) == 1 else 0,
        before=before,
        card="" if facts is None else facts.card,
        seeds=greeted,
        peers=tuple(members.values()),
    )


def published(settings: Settings, here: Address) -> Address:
    """Return where peers reach a host that is at ``here``: behind NAT the operator has set another address."""
    return Address(settings.gossip.advertise or here.host, here.port)


def own_facts(store: Store, me: HostId) -> HostFacts | None:
    """Return this host's own record, if there is one."""
    item = store.get(Kind.HOST, me)
    return item.body if item is not None and isinstance(item.body, HostFacts) else None


def at_start(kernel: Namespace, want: Wanted, facts: HostFacts | None, mark: str) -> Underlay:
    """Find the underlay. Where this host's address is not there yet, it is taken to be as in ``facts``, since
    containers need their daemon all the same. Raises ConfigError where nothing is known of it, KernelError."""
    try:
        return kernel.underlay(want, mark)
    except ConfigError as error:
        was_there = want.bind in (None, want.card) or want.address == want.before
        if want.bind and not was_there:  # perhaps an alternative name
            was_there = kernel.bridging.card(want.bind).name == want.card
        if facts is None or not want.before or not was_there:
            raise
        address = Address.unpack(want.before, 0).host
        log.warning("this host's address is not there yet", address=address, error=error.what)
        return Underlay(address, facts.card, facts.underlay_mtu, facts.routes, up=False)


def host_facts(cluster: Cluster, underlay: Underlay) -> HostFacts:
    """Return this host's own record."""
    pools = cluster.settings.pools
    drawn_from = [*map(ip_network, (*pools.v4, *pools.v6)), ula48(cluster.secret)]
    return HostFacts(
        name=cluster.members[cluster.me].facts.name,
        vtep=published(cluster.settings, Address(underlay.address, 0)).packed,
        vxlan_port=cluster.settings.vxlan.port,
        underlay_mtu=underlay.mtu,
        routes=in_brief(underlay.routes, drawn_from, HOST_ROUTES_MAX),
        card=underlay.device,
        hardware=offload.address(underlay.cards),
        tunnel=cluster.tunnel_key,
        tunnel_port=cluster.settings.wireguard.port,
    )


class OwnAddress:
    """Watches this host's address. ``bound``: where the daemon's sockets are."""

    def __init__(self, cluster: Cluster, bound: Address) -> None:
        self._cluster = cluster
        self._bound = bound
        self._told = published(cluster.settings, bound)
        self._wake = trio.Event()
        self._lost_at: float | None = None

    def changed(self) -> None:
        """Look soon: some device or address has changed."""
        self._wake.set()

    async def run(self) -> None:
        """Look now, after every change and every UNDERLAY_CHECK_S, for ever. To read thousands of routes and devices
        takes the kernel's thread a tenth of a second and more, for which attaches wait. So a look is followed by a rest
        of COMPARE_REST times as long, and where nothing changes of RECONCILE_REST times."""
        while True:
            self._wake = trio.Event()
            began = trio.current_time()
            await self._look()
            took = trio.current_time() - began
            await trio.sleep(COMPARE_REST * took)
            lost = ALARM in self._cluster.alarms
            rest = UNDERLAY_RETRY_S if lost else max(UNDERLAY_CHECK_S, RECONCILE_REST * took)
            with trio.move_on_after(rest):
                await self._wake.wait()
                await trio.sleep(EVENT_SETTLE_S)  # an address is replaced in several steps

    async def _look(self) -> None:
        """Read the underlay and follow it."""
        cluster = self._cluster
        in_kernel_thread = cluster.reconciler.in_kernel_thread
        try:
            underlay = await in_kernel_thread(cluster.kernel.underlay, self._wanted(), cluster.mark)
            self._lost_at = None
            if underlay.address != self._bound.host:
                self._rebind(Address(underlay.address, self._bound.port))
            self._tell(published(cluster.settings, self._bound))
            facts = await in_kernel_thread(host_facts, cluster, underlay)  # there may be thousands of routes
            await cluster.publish_facts(facts)
            cluster.gossip.underlay(underlay.mtu)
            cluster.offload.devices = await in_kernel_thread(cluster.kernel.offload, underlay.cards)
            cluster.forwarding = await in_kernel_thread(cluster.kernel.forwarding)
        except KernelError as error:
            cluster.alarm(ALARM, f"whether peers can reach this host is not known: {error.what}")
            return
        except MeshdError as error:
            if isinstance(error, ConfigError) and self._lost_at is None:
                self._lost_at = trio.current_time()
            remedy = f": {error.hint}" if error.hint else ""
            cluster.alarm(ALARM, f"peers cannot reach this host: {error.what}{remedy}")
            return
        if warning := self._two_networks(underlay):
            cluster.alarm(TWO_NETWORKS, warning)
        else:
            cluster.calm(TWO_NETWORKS)
        if underlay.up:
            cluster.calm(ALARM)
        else:
            cluster.alarm(ALARM, f"peers cannot reach this host: {underlay.device} is down or has no carrier")

    def _two_networks(self, underlay: Underlay) -> str:
        """Return a warning where a peer is in a network in which this host has another address, otherwise "". This host does
        not move there by itself, since others know it by the address that it has. With ``bind`` the operator has decided."""
        cluster = self._cluster
        if cluster.settings.gossip.bind is not None:
            return ""
        alive = {
            member.facts.address: member.facts.name
            for member in cluster.members.values()
            if member.state == State.ALIVE and member.id != cluster.me
        }
        found = beside(self._bound.packed, underlay.held, alive)
        if found is None:
            return ""
        peer, here = found
        return (
            f"{alive[peer]} is at {text_ip(peer)}, in the network of {here.card}, and this host is at {underlay.address} "
            f"({underlay.device}): the overlay between them takes both networks; set [gossip] bind to {here.card}, or, if it is "
            f"to be so, to {underlay.device}, then: systemctl restart meshd"
        )

    def _wanted(self) -> Wanted:
        """Return what is known by now. The address family stays until a restart: a vxlan device has one, and while a
        lease is renewed the IPv4 route may be gone for a moment, but IPv4 peers do not reach an IPv6 host."""
        cluster = self._cluster
        want = wanted(cluster.store, cluster.me, cluster.settings.gossip.bind, cluster.named_seeds.addresses)
        lost_for = 0.0 if self._lost_at is None else trio.current_time() - self._lost_at
        return msgspec.structs.replace(
            want,
            family=6 if ":" in self._bound.host else 4,
            before=self._bound.packed if want.before else b"",
            waited=lost_for >= CARD_WAIT_S,
        )

    def _rebind(self, address: Address) -> None:
        """Move the sockets to another address. Raises ConfigError with nothing moved."""
        udp = bind(address, socket.SOCK_DGRAM)
        try:
            tcp = bind(address, socket.SOCK_STREAM)
        except MeshdError:
            udp.close()
            raise
        cluster = self._cluster
        keep_junk_out(udp, cluster.node.sealer.tag)
        cluster.gossip.rebind(udp)
        cluster.streams.rebind(trio.SocketListener(trio.socket.from_stdlib_socket(tcp)))
        log.warning("the underlay's address changed", before=str(self._bound), now=str(address))
        self._bound = address
        cluster.own_vtep(address.packed)

    def _tell(self, address: Address) -> None:
        """Tell the peers where they reach this host, if that has changed."""
        if address == self._told:
            return
        cluster = self._cluster
        log.warning("peers reach this host elsewhere", before=str(self._told), now=str(address))
        cluster.events.publish("address-changed", before=self._told.host, address=address.host)
        self._told = address
        cluster.node.move(address, cluster.now())
        cluster.gossip.pump()
