"""Follows changes to this host's underlay address while the daemon runs.

The sockets are rebound first, so that the announcement to the peers is sent from the new address. The
reconciler then updates the kernel from the new records. If the address disappears without a replacement, or
is missing at start, only an alarm is raised, since it may come back. plan/host/ownaddress.py chooses the
address.
"""

import socket
from collections import defaultdict
from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import COMPARE_REST, EVENT_SETTLE_S, RECONCILE_REST, UNDERLAY_CHECK_S, Settings
from meshd.core.plan.host.ownaddress import AddressCriteria, peer_on_other_subnet
from meshd.core.state.internet import HOST_ADDRESSES_MAX, is_on_internet, is_public, is_public_interface
from meshd.core.state.networks.pools import cluster_ula_prefix, summarise_routes
from meshd.core.state.store import Store
from meshd.core.swim.members import State
from meshd.errors import ConfigError, KernelError, MeshdError, Unavailable
from meshd.features.hosts.checksums import ChecksumOffloadTester
from meshd.features.hosts.own_record import OwnRecordPublisher
from meshd.features.hosts.seeds import Seeds
from meshd.model import Address, HostFacts, HostId, Kind, MemberFacts, Rank, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.gossip import attach_session_filter, bind
from meshd.system.agent.reports import ForeignDevicesChanged
from meshd.system.kernel.host import offload
from meshd.system.kernel.host.underlay import Underlay
from meshd.system.kernel.namespace import Namespace

log = structlog.get_logger()

HOST_ROUTES_MAX = 64  # the most route prefixes that a host lists in its record (HostFacts.routes)
# Polling interval while this host has no usable address, because a restored default route sends no event.
UNDERLAY_RETRY_S = 1.0

ALARM = AlarmKind("underlay", check="address", fatal=True)
TWO_NETWORKS = AlarmKind("two-networks", check="address")
# How long to wait for a NIC to regain its address before considering another NIC. DHCP takes seconds, and a
# booting switch takes almost a minute.
CARD_WAIT_S = 60.0


def address_criteria(
    store: Store, me: HostId, bind_to: str | None, seeds: Iterable[Address]
) -> AddressCriteria:
    """Return the criteria for choosing this host's address.

    The host's previous address is normally preferred, because peers know it. If seeds are configured, it is
    preferred only if this host knows a peer, and some seed has the same IP version as the previous address.
    """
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
    facts = stored_own_host_facts(store, me)
    return AddressCriteria(
        bind=bind_to,
        family=families.pop() if len(families) == 1 else 0,
        before=before,
        nic="" if facts is None else facts.nic,
        seeds=greeted,
        peers=tuple(members.values()),
        additional=() if facts is None else facts.nic_addresses,
        lost=b"" if facts is None else facts.lost_address,
    )


def advertised_address(settings: Settings, here: Address) -> Address:
    """Return the address at which peers reach this host: [gossip] advertise if set, or else ``here``."""
    return Address(settings.gossip.advertise or here.host, here.port)


def stored_own_host_facts(store: Store, me: HostId) -> HostFacts | None:
    """Return this host's own record, if there is one."""
    item = store.get(Kind.HOST, me)
    return item.body if item is not None and isinstance(item.body, HostFacts) else None


def find_initial_underlay(
    kernel: Namespace, want: AddressCriteria, facts: HostFacts | None, mark: str
) -> Underlay:
    """Find this host's underlay address and interface at start-up.

    If the address is not assigned yet, the previous one is assumed, so that the daemon can start and serve
    local containers. Raises KernelError, or ConfigError if there is no previous address.
    """
    try:
        return kernel.underlay(want, mark)
    except ConfigError as error:
        was_there = want.bind in (None, want.nic) or want.address == want.before
        # The setting [gossip] bind may be an alternative name (altname) of the previous NIC.
        if want.bind and not was_there:
            was_there = kernel.bridging.nic(want.bind).name == want.nic
        if facts is None or not want.before or not was_there:
            raise
        address = Address.unpack(want.before, 0).host
        log.warning("this host's address is not available yet", address=address, error=error.what)
        return Underlay(address, facts.nic, facts.underlay_mtu, facts.routes, up=False, lost=want.lost)


def host_facts(cluster: Cluster, underlay: Underlay, *, is_new: bool = False) -> HostFacts:
    """Build this host's record from its settings and its underlay. ``is_new`` marks its first start."""
    pools = cluster.settings.pools
    drawn_from = [*map(ip_network, (*pools.v4, *pools.v6)), cluster_ula_prefix(cluster.secret)]
    vtep = advertised_address(cluster.settings, Address(underlay.address, 0)).packed
    held = sorted(underlay.held, key=lambda each: (not each.outward, not each.lasting, each.ip))
    public = dict.fromkeys(each.ip for each in held if each.ip != vtep and is_public(each.ip))
    on_nics = dict.fromkeys(each.ip for each in held if each.ip != vtep and each.outward and each.lasting)
    return HostFacts(
        name=cluster.members[cluster.me].facts.name,
        vtep=vtep,
        vxlan_port=cluster.settings.vxlan.port,
        underlay_mtu=underlay.mtu,
        routes=summarise_routes(underlay.routes, drawn_from, HOST_ROUTES_MAX),
        nic=underlay.device,
        hardware=offload.address(underlay.nics),
        tunnel=cluster.tunnel_key,
        tunnel_port=cluster.settings.wireguard.port,
        addresses=tuple(public)[:HOST_ADDRESSES_MAX],
        nic_addresses=tuple(on_nics)[:HOST_ADDRESSES_MAX],
        lost_address=underlay.lost,
        avoids_clear_text=is_new,
    )


def private_lan(settings: Settings, underlay: Underlay) -> IPv4Network | IPv6Network | None:
    """Return the subnet in which this host gossips, or None if that is a VPN's or the host is public."""
    by_nic = defaultdict[str, list[bytes]](list)
    for each in underlay.held:
        by_nic[each.nic].append(each.ip)
    told = advertised_address(settings, Address(underlay.address, 0)).packed
    exposed = [told, *(ip for ips in by_nic.values() if is_public_interface(ips) for ip in ips)]
    if any(map(is_on_internet, exposed)) or not offload.address(underlay.nics):
        return None
    own = (each for each in underlay.held if each.ip == told)
    return next((ip_network((each.ip, each.prefix), strict=False) for each in own), None)


def bind_gossip_sockets(address: Address) -> tuple[socket.socket, socket.socket]:
    """Bind the UDP and the TCP socket for gossip, or neither. Raises ConfigError."""
    udp = bind(address, socket.SOCK_DGRAM)
    try:
        return udp, bind(address, socket.SOCK_STREAM)
    except ConfigError:
        udp.close()
        raise


class OwnAddressWatch:
    """Watches this host's underlay address. ``bound`` is the address of the gossip sockets."""

    def __init__(
        self,
        cluster: Cluster,
        seeds: Seeds,
        offload: ChecksumOffloadTester,
        own_record: OwnRecordPublisher,
        bound: Address,
    ) -> None:
        self._offload = offload
        self._own_record = own_record
        self._seeds = seeds
        self._cluster = cluster
        self._bound = bound
        self._told = advertised_address(cluster.settings, bound)
        self._wake = trio.Event()
        self._lost_at: float | None = None
        self._used: set[str] = set()  # the devices that have an address or carry the underlay, or may by now

    def changed(self) -> None:
        """Check the underlay soon."""
        self._wake.set()

    def device_changed(self, event: ForeignDevicesChanged) -> None:
        """Check the underlay soon, unless the change is to a tap or veth that the host does not use.

        A check reads all devices, and each guest that starts causes several such events.
        """
        if not event.of_tap or event.device in self._used:
            self._used.add(event.device)
            self.changed()

    async def run(self) -> None:
        """Check the underlay now, after every change and every UNDERLAY_CHECK_S, for ever.

        Reading thousands of routes and devices occupies the kernel thread for 0.1 s or more, which delays
        attaches. So the pause after a check is at least the check's duration times COMPARE_REST, or times
        RECONCILE_REST if nothing has changed.
        """
        while True:
            self._wake = trio.Event()
            began = trio.current_time()
            await self._look()
            took = trio.current_time() - began
            await trio.sleep(COMPARE_REST * took)
            lost = self._cluster.alarms.is_active(ALARM)
            rest = UNDERLAY_RETRY_S if lost else max(UNDERLAY_CHECK_S, RECONCILE_REST * took)
            with trio.move_on_after(rest):
                await self._wake.wait()
                await trio.sleep(EVENT_SETTLE_S)  # let the other events of an address change arrive

    async def _look(self) -> None:
        cluster = self._cluster
        in_kernel_thread = cluster.reconciler.in_kernel_thread
        try:
            public = await in_kernel_thread(cluster.kernel.public_interfaces)
            if public != cluster.public_interfaces:
                cluster.public_interfaces = public
                cluster.reprogram(None)
            underlay = await in_kernel_thread(cluster.kernel.underlay, self._address_criteria(), cluster.mark)
            self._lost_at = None
            if not self._wake.is_set():
                self._used.clear()
            self._used.update(
                underlay.nics, (each.nic for each in underlay.held if each.ip[:2] != b"\xfe\x80")
            )
            if underlay.address != self._bound.host:
                self._rebind_gossip_sockets(Address(underlay.address, self._bound.port))
            self._announce_address(advertised_address(cluster.settings, self._bound))
            # Build this host's record in the kernel thread, because it may have to summarise thousands of
            # routes.
            facts, cluster.private_lan = await in_kernel_thread(
                lambda: (host_facts(cluster, underlay), private_lan(cluster.settings, underlay))
            )
            await self._own_record.publish(facts)
            cluster.gossip.set_underlay_mtu(underlay.mtu)
            self._offload.devices, cluster.forwarding = await in_kernel_thread(
                lambda: (cluster.kernel.offload(underlay.nics), cluster.kernel.forwarding())
            )
        except KernelError as error:
            cluster.alarms.report(ALARM(f"cannot tell whether peers can reach this host: {error.what}"))
            return
        except Unavailable as error:  # the disk has failed, and has an alarm of its own with the advice
            cluster.alarms.report(ALARM(f"cannot publish this host's address, MTU or routes: {error.what}"))
            return
        except MeshdError as error:
            if isinstance(error, ConfigError) and self._lost_at is None:
                self._lost_at = trio.current_time()
            cluster.alarms.report(ALARM(f"peers cannot reach this host: {error.what}", error.hint))
            return
        cluster.alarms.update(TWO_NETWORKS, self._second_subnet_alarm(underlay))
        if underlay.up:
            cluster.alarms.clear(ALARM)
        else:
            summary = f"peers cannot reach this host: {underlay.device} is down or has no carrier"
            set_up = shell.quote_command("ip", "link", "set", underlay.device, "up")
            cluster.alarms.report(ALARM(summary, "check the cable, or run", remedy=set_up))

    def _second_subnet_alarm(self, underlay: Underlay) -> Alarm | None:
        """Return an alarm if a peer is on the subnet of a second local address, which gossip does not use.

        meshd does not switch to the second address by itself, because peers know this host by the current
        address. There is no alarm if the operator has set [gossip] bind.
        """
        cluster = self._cluster
        if cluster.settings.gossip.bind is not None:
            return None
        alive = {
            member.facts.address: member.facts.name
            for member in cluster.members.values()
            if member.state == State.ALIVE and member.id != cluster.me
        }
        found = peer_on_other_subnet(self._bound.packed, underlay.held, alive)
        if found is None:
            return None
        peer, here = found
        return TWO_NETWORKS(
            f"{alive[peer]} is at {text_ip(peer)}, on the network of {here.nic}, "
            f"but this host is at {underlay.address} ({underlay.device}): "
            "overlay traffic between them uses both networks",
            f"set [gossip] bind to {here.nic}, or to {underlay.device} if this is intended, then",
            remedy="systemctl restart meshd",
        )

    def _address_criteria(self) -> AddressCriteria:
        """Return the current criteria for choosing the underlay address.

        The address family is fixed until a restart, because a VXLAN device supports only one. Otherwise,
        losing the IPv4 route briefly during a lease renewal could move this host to IPv6, where its IPv4
        peers could not reach it.
        """
        cluster = self._cluster
        want = address_criteria(
            cluster.store, cluster.me, cluster.settings.gossip.bind, self._seeds.addresses
        )
        lost_for = 0.0 if self._lost_at is None else trio.current_time() - self._lost_at
        return msgspec.structs.replace(
            want,
            family=6 if ":" in self._bound.host else 4,
            before=self._bound.packed if want.before else b"",
            waited=lost_for >= CARD_WAIT_S,
        )

    def _rebind_gossip_sockets(self, address: Address) -> None:
        """Move the gossip sockets to another address. On ConfigError, the old sockets stay in use."""
        udp, tcp = bind_gossip_sockets(address)
        cluster = self._cluster
        attach_session_filter(udp, cluster.node.sealer.tag)
        cluster.gossip.rebind(udp)
        cluster.peers.streams.rebind(trio.SocketListener(trio.socket.from_stdlib_socket(tcp)))
        log.warning("the underlay's address changed", before=str(self._bound), now=str(address))
        self._bound = address
        cluster.set_own_vtep(address.packed)

    def _announce_address(self, address: Address) -> None:
        """Announce this host's address to the peers, if it has changed."""
        if address == self._told:
            return
        cluster = self._cluster
        log.warning("this host's advertised address changed", before=str(self._told), now=str(address))
        cluster.events.publish("address-changed", before=self._told.host, address=address.host)
        self._told = address
        cluster.node.move(address, cluster.clock.now())
        cluster.gossip.pump()
