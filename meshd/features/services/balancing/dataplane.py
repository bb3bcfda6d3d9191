"""Programs services into the kernel: set elements, published ports and conntrack cleanup."""

import itertools
import math
from collections.abc import Set

import structlog
import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.config import GUEST_HANDOVER_S
from meshd.core.plan.changes.kinds import NFT
from meshd.core.plan.changes.stale_flows import ConntrackEntry, FlowInvalidatingChanges, TcpConnection
from meshd.core.plan.kerneloptions import MissingOptionError
from meshd.core.plan.service_devices import PublishedPortClaim, ServiceIndex
from meshd.core.state.families import ip_version_of
from meshd.errors import KernelError
from meshd.features.services.balancing import flows, resets
from meshd.features.services.balancing.balancer import Balancer
from meshd.features.services.model import lanspec
from meshd.features.services.model.table import ServiceId, ServiceTable
from meshd.features.services.ports import hostports
from meshd.model import Withheld
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reports import AuxiliaryObjectsRepaired
from meshd.system.kernel.firewall.nfttool import UnusableNftError

log = structlog.get_logger("meshd.services")

PORT_TAKEN = AlarmKind("service-port-taken", check="services", conflict=True)
HANDED_OVER_S = 5.0  # how long two services of one LAN address may publish the same port without an alarm
ANSWERED_WITHIN_S = 1.0  # how long a drained backend may take to answer a new flow, before the flow moves
REFRESHED_AT_ONCE = 200  # services recomputed before yielding to the event loop


class DataPlane:
    """Programs this host's services. There is one per daemon."""

    def __init__(self, cluster: Cluster, served: ServiceIndex, table: ServiceTable) -> None:
        self._served = served
        self._cluster = cluster
        self._table = table
        self.balancer = Balancer(cluster.me, table, served, cluster.networks, cluster.endpoints)
        self._refused = resets.ResetConnections(self.balancer.rules)
        self._running = False
        self._dirty: dict[ServiceId, None] = {}
        self._changed = trio.Event()
        self._chores = trio.Event()
        self._tidying = trio.Lock()
        self._ports_due = False
        self._bypass_possible = False  # whether flows may have begun while the tables were missing
        # The backends that were just drained, and until which trio time their unanswered flows stay.
        self._answering: dict[tuple[ServiceId, bytes], float] = {}
        self._alarm_subjects: set[str] = set()  # the subjects of the alarms about published ports
        self._shared_since: dict[
            PublishedPortClaim, float
        ] = {}  # the claims that are passing to another service
        table.listeners.append(self._mark_dirty)

    def _mark_dirty(self, id_: ServiceId) -> None:
        if self._running:  # defer, so that a burst of endpoint records recomputes each service only once
            self._dirty[id_] = None
            self._changed.set()
        else:  # at start-up, don't defer: the reconciler would delete the service's nftables set elements
            self._refresh_service(id_)

    def update_entry_hosts(self) -> None:
        """Give the load balancer the current list of hosts, any of which may forward clients here."""
        self.balancer.set_hosts(self._cluster.hosts)

    def translate(self, lan_ips: Set[bytes]) -> None:
        """Set the LAN addresses that this host translates, and move the UDP flows that go to their holder."""
        if lan_ips != self.balancer.publishing.lan_ips:
            self.balancer.publishing.translate(lan_ips)
            self._review_all_flows()

    def withhold(self, record: Withheld) -> None:
        """Keep the services in this host's WITHHELD record closed, and open the others."""
        self.balancer.withhold(record)
        self._ports_due |= bool(self.balancer.publishing.closed)
        self._chores.set()

    def _refresh_service(self, id_: ServiceId) -> None:
        served = self._served
        balancer = self.balancer
        before = served.services.get(id_)
        service = self._table.get(id_)
        known = service or before
        if known is None or before is service:
            balancer.refresh(id_)
            return
        self._ports_due |= any(each is not None and each.published for each in (before, service))
        state = served.networks.get(known.network)
        balancer.refresh(id_)
        if state != served.networks.get(known.network):
            self._cluster.reprogram(known.network)
        else:
            self._cluster.reprogram(known.network, id_)

    async def follow(self) -> None:
        """Recompute the services that have changed, until cancelled."""
        self._running = self.balancer.publishing.checks_first = True
        self._review_all_flows()
        while True:
            self._changed = trio.Event()
            await self._refresh_dirty_services()
            self._chores.set()
            await self._changed.wait()

    def repaired(self, event: AuxiliaryObjectsRepaired) -> None:
        """Find the flows that went astray while another program had flushed or replaced the tables."""
        if any(kind == NFT for kind, _ in event.objects):
            self._review_all_flows()

    def _review_all_flows(self) -> None:
        for id_ in self._served.services:
            self.balancer.schedule_flow_cleanup(id_)
        self._bypass_possible = bool(self._served.services)
        self._chores.set()

    async def _refresh_dirty_services(self) -> None:
        while self._dirty:
            for id_ in list(itertools.islice(self._dirty, REFRESHED_AT_ONCE)):
                del self._dirty[id_]
                self._refresh_service(id_)
            await trio.lowlevel.checkpoint()

    async def run_cleanup(self) -> None:
        """After each change, check that newly published ports are free and delete stale conntrack entries."""
        while True:
            deadlines = (*self._answering.values(), *self.balancer.gone_guests.values())
            with trio.move_on_at(min(deadlines, default=math.inf)):
                await self._chores.wait()
            self._chores = trio.Event()
            for id_, ip in [key for key, until in self._answering.items() if until <= trio.current_time()]:
                del self._answering[id_, ip]
                self.balancer.schedule_flow_cleanup(id_)
            self._give_up_on_guests()
            try:
                await self._check_ports_and_flows()
            except KernelError as error:
                log.warning("services not fully programmed", error=error.what, seldom=True)

    def _give_up_on_guests(self) -> None:
        """Have a detached guest's connections reset, once it has had the time to migrate."""
        guests = self.balancer.gone_guests
        for ip, until in [*guests.items()]:
            guests[ip] = min(until, trio.current_time() + GUEST_HANDOVER_S)
            if until <= trio.current_time():
                del guests[ip]
                self.balancer.gone.add(ip)

    async def settled(self) -> list[str]:
        """Wait until this host's kernel reflects all changes so far. Return warnings about failures."""
        await self._refresh_dirty_services()
        try:
            await self._check_ports_and_flows()
        except KernelError as error:
            errors = [error]
        else:
            await self._cluster.reconciler.settled()
            errors = [each.error for each in self.balancer.rulesets if each.error is not None]
        if unusable := [each.alarm.text for each in errors if isinstance(each, UnusableNftError)]:
            return unusable[:1]
        retried = "this host's kernel refused a change, which is retried: "
        return [each.what if isinstance(each, MissingOptionError) else retried + each.what for each in errors]

    async def withdraw(self) -> None:
        """Remove all services from this host's kernel, including the devices created for published ports."""
        self._table.close()
        for warning in await self.settled():
            log.warning(warning)

    async def recheck(self) -> None:
        """Look for new conflicts over published ports. Raises KernelError."""
        self.update_entry_hosts()
        self._ports_due |= bool(self.balancer.publishing.closed)
        await self._check_ports_and_flows()

    async def _check_ports_and_flows(self) -> None:
        async with self._tidying:
            if self._ports_due:
                self._ports_due = False
                await self._forward_free_ports()
            await self._delete_bypassing_flows()
            await self._delete_stale_flows()
            self._refused.expire(self._cluster.clock.now() if self._table else math.inf)

    async def _forward_free_ports(self) -> None:
        """Start forwarding the published ports that are free on this host, and report the others."""
        served = self._served
        claims = [*self.balancer.publishing.closed]
        users = await hostports.PortUsers.read(self._cluster)
        holders = {
            claim: users.holders(claim.ports, map(ip_version_of, served.services[claim.service].ips))
            for claim in claims
            if claim in self.balancer.publishing.closed
        }
        served.absent = {claim for claim in holders if not users.has_own_address(claim.ports)}
        self.balancer.forward_free_ports({claim: {*ports} for claim, ports in holders.items()})
        self._report_port_conflicts(holders)

    def _report_port_conflicts(self, holders: dict[PublishedPortClaim, dict[int, str]]) -> None:
        """Update the alarms for published ports that another program, endpoint or service also uses."""
        cluster = self._cluster
        publishing = self.balancer.publishing
        services = self._served.services
        here = cluster.host_name(cluster.me)
        alarms = {}
        now = cluster.clock.now()
        shared_since = self._shared_since
        self._shared_since = {}
        for claim, taken in holders.items():
            ports = claim.ports
            name = services[claim.service].name
            winners = publishing.older_conflicting_claims(claim)
            if not (winners or taken):
                continue
            if winners and {*services[claim.service].lan_addresses} & {
                *services[winners[0].service].lan_addresses
            }:
                self._shared_since[claim] = shared_since.get(claim, now)  # see services/manifest.py
                if now < self._shared_since[claim] + HANDED_OVER_S:
                    continue
            closed = publishing.closed[claim]
            port = ports.shared(winners[0].ports)[0] if winners else min(closed or taken)
            where = f"port {ports._replace(port=port, size=1).called()} on {here}"
            if winners:
                winner = services[winners[0].service].name
                summary = f"service {name} cannot publish {where}: service {winner} has it"
            elif closed:
                summary = f"service {name} cannot publish {where}: it is taken by {taken[port]}"
            else:
                summary = f"{taken[port]} gets no traffic to {where}: service {name} publishes it"
            remedy = shell.meshctl("service", "inspect", claim.service.hex())
            hint = "free the port, or publish the service on another one; see"
            if winners or ports.called() not in alarms:
                alarms[ports.called()] = PORT_TAKEN(summary, hint, remedy=remedy, subject=ports.called())
        for subject in self._alarm_subjects - alarms.keys():
            cluster.alarms.clear(PORT_TAKEN, subject)
        for alarm in alarms.values():
            cluster.alarms.report(alarm)
        self._alarm_subjects = {*alarms}

    async def _delete_bypassing_flows(self) -> None:
        """Delete the conntrack entries that lead to a service's own address instead of a backend."""
        if not self._bypass_possible:
            return
        self._bypass_possible = False
        cluster = self._cluster
        untranslated = FlowInvalidatingChanges(released_ips=self._service_ips())
        try:
            await cluster.reconciler.settled()
            await cluster.reconciler.in_kernel_thread(cluster.kernel.forget_connections, untranslated)
        except KernelError:
            self._bypass_possible = True
            raise

    def _service_ips(self) -> frozenset[bytes]:
        return frozenset(ip for each in self._served.services.values() for ip in each.ips)

    async def _delete_stale_flows(self) -> None:
        """Wait until nftables no longer chooses former backends, then delete their conntrack entries."""
        await (
            self._refresh_dirty_services()
        )  # or ``take_removed_backend_ips`` would take a detached backend for a present one
        balancer = self.balancer
        if balancer.drained:
            self._answering |= dict.fromkeys(balancer.drained, trio.current_time() + ANSWERED_WITHIN_S)
            balancer.drained.clear()
            self._chores.set()
        if not (balancer.stale_flows or balancer.gone or balancer.ending.ips()):
            return
        ending = balancer.ending
        balancer.ending = resets.PendingResets()
        stale = balancer.stale_flows
        balancer.stale_flows = flows.StaleUdpFlowTracker()
        gone = balancer.take_removed_backend_ips()
        try:
            await self._delete_conntrack_entries(ending, stale, gone)
        except KernelError:
            balancer.ending.restore(ending)
            balancer.stale_flows.restore(stale)
            # An endpoint may have taken one of the addresses in the meantime.
            balancer.gone |= gone.difference(*(each.ips for each in self._cluster.endpoints.values()))
            raise

    async def _delete_conntrack_entries(
        self, ending: resets.PendingResets, stale: flows.StaleUdpFlowTracker, gone: frozenset[bytes]
    ) -> None:
        kernel = self._cluster.kernel
        reconciler = self._cluster.reconciler
        answering = {ip for _, ip in self._answering} - gone
        services = self._served.services.values() if stale else ()
        lan_ips = {ip for each in services for ip in lanspec.packed_addresses(each.lan_addresses)}
        translated = self.balancer.publishing.lan_ips

        def awaits_answer(flow: ConntrackEntry) -> bool:
            return flow.reply_src in answering and not flow.replied

        def is_stale(flow: ConntrackEntry, local: Set[bytes]) -> bool:
            if flow.is_dnat_applied and flow.dst in lan_ips:  # this host may get the address back
                local = lan_ips
            elif flow.dst in translated and flow.src not in local:
                local = translated
            return stale.is_stale(flow, local) and not awaits_answer(flow)

        def find_ended(ips: Set[bytes], service_ips: Set[bytes]) -> list[TcpConnection]:
            found = (each for each in kernel.redirected_tcp(ips) if not awaits_answer(each.tracked))
            return [each for each in found if ending.ends(each, service_ips)]

        await reconciler.settled()
        ending.detached = gone
        if ips := ending.ips():
            ended = await reconciler.in_kernel_thread(find_ended, ips, self._service_ips())
            if ended:
                keys = await reconciler.in_kernel_thread(self._refused.keys_of, ended)
                self._refused.add(keys, self._cluster.clock.now())
                await reconciler.settled()
                await reconciler.in_kernel_thread(kernel.forget_tcp, ended)
        if gone:
            await reconciler.in_kernel_thread(
                kernel.forget_connections, FlowInvalidatingChanges(released_ips=gone)
            )
        if stale:
            await reconciler.in_kernel_thread(kernel.forget_udp_flows, stale.ports(), is_stale)
