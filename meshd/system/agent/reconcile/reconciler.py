"""The reconciler's loop, and the methods by which features use it. Runs on the event loop."""

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Set
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import TypeVar, TypeVarTuple

import msgspec
import structlog
import trio

from meshd.config import EVENT_SETTLE_S, VANISHED_GRACE_S
from meshd.core.plan.barrier import FilterAttachPoint
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.changes.ops import Op
from meshd.core.plan.changes.rowevents import FdbNeighEvent, RowKey
from meshd.core.plan.elements import DynamicElementStats, Elements, SetElementKey
from meshd.core.plan.routing import RouteSet
from meshd.core.plan.rulesets import ExpiringElement, LearnedKeys, Ruleset
from meshd.core.plan.tunnel import Tunnel
from meshd.core.plan.view import View
from meshd.errors import KernelError
from meshd.model import Attachment, Endpoint, EndpointId, NetworkId
from meshd.system.agent import reports, wakeups
from meshd.system.agent.forwarding import ForwardingManager
from meshd.system.agent.reconcile.bypass import FastPathListener
from meshd.system.agent.reconcile.listener import NetlinkEventListener
from meshd.system.agent.reconcile.pending import PendingAttach, PendingChanges
from meshd.system.agent.reconcile.schedule import SWITCH_READ_S, ComparisonSchedule, FirewallCheckSchedule
from meshd.system.agent.reconcile.writer import DesiredState, Findings, KernelWriter
from meshd.system.agent.routing import RouteSets
from meshd.system.agent.rulesets import Rulesets
from meshd.system.agent.singleflight import SingleFlight
from meshd.system.agent.tunnels import Tunnels
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.agent.worker import Worker
from meshd.system.kernel.devices.links import VethPeerSpec
from meshd.system.kernel.firewall.nfttool import UnusableNftError
from meshd.system.kernel.firewall.rulesets import RulesetTables
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink.watch import EventBufferOverrun, KernelEvent

log = structlog.get_logger("meshd.firewall")

T = TypeVar("T")
Args = TypeVarTuple("Args")


class Reconciler:
    """Applies the cluster state to the kernel.

    It is level-triggered: it compares states and keeps no history, so a missed event does no harm.
    """

    def __init__(
        self,
        namespace: Namespace,
        events: AsyncIterator[KernelEvent | EventBufferOverrun],
        view: Callable[[], View],
        *,
        deletions_allowed: Callable[[], bool],
        report: Callable[[object], None],
        tunnels: Tunnels,
        loop: Heartbeat | None = None,
        cpu_time: Callable[[], float] = time.thread_time,
    ) -> None:
        """Create a reconciler. Nothing is read or written until ``start``.

        * ``view`` returns the current state, whose mappings the reconciler copies.
        * ``deletions_allowed`` returns whether this host is in sync with its peers, so that kernel objects
          without a record are really obsolete.
        * ``report`` receives the events of reports.py.
        * ``cpu_time`` returns the calling thread's CPU seconds. The pause after a comparison is based on CPU
          time, so that a busy machine does not delay repairs.
        """
        self._namespace = namespace
        self._events = events
        self._view = view
        self._deletions_allowed = deletions_allowed
        self._report = report
        self.tunnels = tunnels
        self._heartbeat = loop or Heartbeat()
        self._worker = Worker("meshd-kernel")
        self._rulesets = Rulesets()
        self._forwarding = ForwardingManager(namespace.openings, namespace.transit)
        self._writer = KernelWriter(namespace, self._rulesets, self._forwarding, tunnels, cpu_time)
        self._wakeup = trio.Event()
        self._changes = PendingChanges(self._wake)
        self._route_sets = RouteSets(self._changes.add)
        self._comparisons = ComparisonSchedule(self._wake)
        self._firewall_checks = FirewallCheckSchedule(self._wake)
        self._listener = NetlinkEventListener(
            view, self._comparisons, self._firewall_checks, report, self._wake
        )
        self._attaches: dict[EndpointId, PendingAttach] = {}
        self._protected: set[str] = set()  # devices that must not be deleted, although they have no record
        self._diff = SingleFlight(self._find_differences)
        # The error of the last attempt to read the kernel's objects, or None.
        self.trouble: KernelError | None = None
        self._nft_error: UnusableNftError | None = None  # of the last comparison
        self._has_bypass = False

    # --- the features' rulesets and route sets --------------------------------------------------------------
    def manage(self, ruleset: Ruleset) -> None:
        """Keep a feature's nftables tables in the kernel. With ``from_records``, call before ``start``."""
        self._rulesets.add(ruleset, self._namespace.tables_of(ruleset), self._changes.add)

    def manage_routes(self, routes: RouteSet) -> None:
        """Keep a feature's routing rules and routes in the kernel. Call this before ``start``."""
        self._route_sets.add(routes)

    def rulesets(self) -> list[Ruleset]:
        """Return the features' rulesets that are in use."""
        return self._rulesets.active()

    def unusable_nft(self) -> UnusableNftError | None:
        """Return the reason why nft can load no rules, if that is so."""
        refusals = (*self.failures().values(), *(each.error for each in self.rulesets()))
        errors = (self._nft_error, self.trouble, *refusals)
        return next((each for each in errors if isinstance(each, UnusableNftError)), None)

    async def remove_ruleset(self, ruleset: Ruleset) -> None:
        """Delete a ruleset's tables at once, even if the reconciler has stopped. Raises KernelError."""
        await self.in_kernel_thread(self._rulesets.tables(ruleset).remove)

    async def learned(self, ruleset: Ruleset, name: str) -> dict[SetElementKey, DynamicElementStats]:
        """Return the elements that packets have added to the dynamic nftables set ``name``.

        Raises KernelError.
        """
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).counters, name)

    async def read_elements(self, ruleset: Ruleset) -> Elements:
        """Return the nftables set elements that a ruleset's tables have in the kernel. Raises KernelError."""
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).held)

    def tables_of(self, ruleset: Ruleset) -> RulesetTables:
        """Return a ruleset's tables, which only the kernel thread may use."""
        return self._rulesets.tables(ruleset)

    async def learn(self, ruleset: Ruleset, learned: LearnedKeys) -> None:
        """Add keys to a ruleset's large dynamic nftables set, if it exists and has room."""
        await self.in_kernel_thread(self._rulesets.tables(ruleset).learn, learned)

    async def unlearn(self, ruleset: Ruleset, learned: Iterable[SetElementKey]) -> None:
        """Delete elements that packets have added to a ruleset's dynamic nftables sets."""
        await self.in_kernel_thread(self._rulesets.tables(ruleset).unlearn, learned)

    async def relearn(
        self,
        ruleset: Ruleset,
        old: dict[SetElementKey, ExpiringElement],
        new: dict[SetElementKey, ExpiringElement],
    ) -> bool:
        """Replace elements of a ruleset's dynamic nftables sets. Return False if the kernel refuses."""
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).relearn, old, new)

    # --- start and end --------------------------------------------------------------------------------------
    async def start(self) -> None:
        """Read the kernel, adopt existing objects and add missing ones, but delete nothing.

        Raises KernelError if the kernel cannot be read.
        """
        await self._run_full_comparison(deletions=False)
        if self.trouble is not None:
            self._changes.close()
            raise self.trouble
        # So that features notice lost records before the first attach.
        self._rulesets.review_pre_restart_elements()

    async def run(self) -> None:
        """Reconcile until cancelled. Call ``start`` first."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._listener.run, self._events)
                while True:
                    self._heartbeat.beat()
                    await self._reconcile_once()
        finally:
            self._changes.close()

    async def clean_up_after_leave(self) -> None:
        """Undo the remaining firewall and routing changes after leaving the cluster. Raises KernelError."""
        for tables in self._rulesets.release():
            await self.in_kernel_thread(tables.remove)
        await self.in_kernel_thread(self._forwarding.remove)
        await self.in_kernel_thread(self._writer.routes.remove, self._route_sets.release())

    async def release_forwarding(self) -> None:
        """Before the daemon exits, turn off the forwarding that it turned on, unless a network needs it."""
        await self.in_kernel_thread(self._writer.release_forwarding)

    # --- changes --------------------------------------------------------------------------------------------
    def changed(self, network_id: NetworkId | None = None, endpoint_id: EndpointId | None = None) -> None:
        """Update the kernel at once, because the cluster state has changed.

        The arguments limit the update to one network, or to one endpoint whose record has changed or whose
        link was created. Without arguments, everything is updated.
        """
        if endpoint_id is not None and self._is_programmed_by_attach(endpoint_id):
            return  # the attach has already programmed this endpoint (see ``attaching``)
        if network_id is None:
            self._changes.mark_all_networks_changed()
        elif endpoint_id is None:
            self._changes.mark_network_changed(network_id)
        else:
            self._endpoint_changed(network_id, endpoint_id)

    def _endpoint_changed(self, network_id: NetworkId, endpoint_id: EndpointId) -> None:
        # The endpoint may have a new device, so it must not be released before the kernel thread has looked.
        status = self._writer.status
        status.vanished.pop(endpoint_id, None)
        status.orphans.pop(endpoint_id, None)
        self._changes.add_endpoint(network_id, endpoint_id)

    async def settled(self) -> None:
        """Wait until the kernel has accepted or rejected all changes that have been scheduled so far.

        Also returns when the reconciler stops. The remaining changes are then applied at the daemon's next
        start.
        """
        await self._changes.wait()

    @asynccontextmanager
    async def attaching(
        self, id_: EndpointId, endpoint: Endpoint, attachment: Attachment, spec: VethPeerSpec
    ) -> AsyncIterator[None]:
        """Program a local endpoint into the kernel before its record is written.

        So an endpoint that the kernel rejects never gets a record. The caller checks ``failures`` and commits
        the record inside the ``with`` block. If no record is committed, the kernel changes are rolled back on
        exit.

        The features' nftables rulesets are written first. Raises KernelError if they cannot be written.
        """
        with ExitStack() as hooks:
            changed_rulesets = self._rulesets.attach(hooks, id_, endpoint, attachment)
            if changed_rulesets:
                await self.settled()
            for ruleset in changed_rulesets:
                if ruleset.error is not None and ruleset.guards(id_):
                    raise ruleset.error
            self._attaches[id_] = PendingAttach(endpoint, attachment, spec, self._changes.scheduled + 1)
            self._endpoint_changed(endpoint.network, id_)
            try:
                await self.settled()
                yield
            finally:
                recorded = self._is_attach_recorded(id_)
                del self._attaches[id_]
                if not recorded:
                    self._endpoint_changed(endpoint.network, id_)
                    with trio.CancelScope(shield=True):
                        await self.settled()

    def _is_attach_recorded(self, id_: EndpointId) -> bool:
        view = self._view()
        attach = self._attaches[id_]
        return view.endpoints.get(id_) == attach.endpoint and view.attachments.get(id_) == attach.attachment

    def _is_programmed_by_attach(self, id_: EndpointId) -> bool:
        """Return whether an attach in progress has already programmed this endpoint to match its record."""
        attach = self._attaches.get(id_)
        if attach is None or self._changes.applied < attach.change:
            return False
        return self._view().endpoints.get(id_) == attach.endpoint

    def view_with_attaches(self) -> View:
        """Return the cluster state, plus the endpoints that are being attached and have no record yet."""
        view = self._view()
        if not self._attaches:
            return view
        pending = {id_: (attach.endpoint, attach.attachment) for id_, attach in self._attaches.items()}
        return msgspec.structs.replace(view, pending_attaches=pending)

    @contextmanager
    def protecting(self, link: str) -> Iterator[None]:
        """Keep the reconciler from deleting the device ``link`` during the ``with`` block.

        An attach creates the device before the endpoint's record. Call ``changed`` before the block exits.
        """
        self._protected.add(link)
        try:
            yield
        finally:
            self._protected.discard(link)

    async def in_kernel_thread(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Run blocking kernel work, such as creating a veth pair, on the reconciler's worker thread."""
        return await self._worker.run(function, *args)

    async def set_bypass(self, bypass: FastPathListener | None) -> None:
        """Let ``bypass`` follow all writes to the kernel, beginning with a comparison. None ends that."""
        self._has_bypass = bypass is not None
        await self.in_kernel_thread(self._writer.set_bypass, bypass)
        if bypass is not None:
            self.request_full_comparison()

    def request_full_comparison(self) -> None:
        """Request a full comparison with the kernel."""
        self._comparisons.request(trio.current_time())

    async def exempt_from_barrier(self, port: str, exempt: bool) -> None:
        """Take the policy barrier off a bridge port, or put it back. Raises KernelError."""
        await self.in_kernel_thread(self._writer.set_barrier_exemption, port, exempt)

    # --- the kernel's state ---------------------------------------------------------------------------------
    def vanished(self, now: float) -> list[EndpointId]:
        """Return local endpoints whose device has been missing for VANISHED_GRACE_S at the trio time ``now``.

        Devices that were deleted together with their parent interface do not count.
        """
        status = self._writer.status
        gone = [id_ for id_, since in status.vanished.items() if now - since >= VANISHED_GRACE_S]
        return [id_ for id_ in gone if id_ not in status.orphans]

    def missing(self) -> Set[EndpointId]:
        """Return the local endpoints whose device was missing at the last comparison with the kernel."""
        return self._writer.status.vanished.keys()

    def orphans(self) -> dict[EndpointId, str]:
        """Return local endpoints whose device was deleted with its parent interface, each with a reason."""
        return self._writer.status.orphans

    def failures(self) -> dict[Op, KernelError]:
        """Return the operations that the kernel has rejected. The next full comparison retries them."""
        return self._writer.status.failed

    def blocked(self) -> Mapping[Named, KernelError]:
        """Return the accept rules that could not be added to other firewalls' forward chains, and why."""
        return self._forwarding.blocked

    def refused_filters(self) -> Mapping[FilterAttachPoint, KernelError]:
        """Return the tc filters of the policy barrier that the kernel has rejected, and why."""
        return self._writer.status.refused_filters

    def counts(self) -> dict[str, int]:
        """Count the kernel objects known to be ``missing`` or ``stale`` (unwanted), without a new dump."""
        return self._writer.status.counts

    @property
    def filters_ports(self) -> bool:
        """Whether a new bridge port may get tc filters: those of the policy barrier, or of a bypass."""
        return self._writer.status.has_barrier or self._has_bypass

    async def diff(self) -> Findings:
        """Compare the desired state with a fresh kernel dump, without repairing anything.

        Returns the objects that are ``missing``, ``stale`` (meshd's, but unwanted) and ``foreign`` (not
        meshd's). Concurrent callers share one result, because each comparison delays pending changes. Raises
        KernelError if the dump fails.
        """
        return await self._diff.get()

    async def _find_differences(self) -> Findings:
        """Compare the kernel with the desired state, and compare again if that state changed meanwhile.

        If the state also changes during the second comparison, only the findings common to both are returned.
        """
        before: Findings | None = None
        while True:
            await self.settled()
            scheduled = self._changes.scheduled
            view = self.view_with_attaches().frozen()
            findings = await self.in_kernel_thread(self._writer.inspect, view, self._desired_tunnel())
            await self.in_kernel_thread(self._rulesets.add_findings, self._rulesets.active(), findings)
            await self.in_kernel_thread(self._forwarding.add_findings, findings)
            await self.in_kernel_thread(self._writer.add_filter_findings, findings)
            await self.in_kernel_thread(self._writer.routes.add_findings, findings)
            if scheduled == self._changes.scheduled:
                return findings
            if before is not None:
                return _common_findings(before, findings)
            before = findings

    async def check_tunnel(self) -> None:
        """Compare the WireGuard tunnel with its desired state now, and repair it."""
        tunnel = self._desired_tunnel()
        if tunnel is not None and self._changes.applied == self._changes.scheduled:
            await self.in_kernel_thread(lambda: self.tunnels.ensure(tunnel, deletions=False, look=True))

    def _desired_tunnel(self) -> Tunnel | None:
        return self.tunnels.wanted({each.endpoint.network for each in self._attaches.values()})

    # --- the loop -------------------------------------------------------------------------------------------
    def _wake(self) -> None:
        self._wakeup.set()

    async def _reconcile_once(self) -> None:
        """Apply pending changes to the kernel. Then run a full comparison if one is due, or wait for work."""
        self._wakeup = trio.Event()
        if self._changes.applied < self._changes.scheduled:
            await self._apply_changes()
        if entries := self._listener.take_changed_entries():
            await self._repair_fdb_neigh_entries(entries)
        now = trio.current_time()
        due = self._comparisons.due_at()
        if now >= due:
            await self._run_full_comparison(deletions=self._deletions_allowed())
            return
        if self._writer.status.deletions_withheld:
            if self._comparisons.take_sync_check(now) and self._deletions_allowed():
                await self._run_full_comparison(deletions=True)
                return
            due = min(due, self._comparisons.sync_check_at)
        if self._is_firewall_check_due(now):
            await self._check_foreign_firewalls()
            return
        due = min(due, wakeups.aligned_deadline_within(self._heartbeat.every_s), self._firewall_checks.due_at)
        if self._namespace.transit.limited:
            due = min(due, wakeups.aligned_deadline_after(SWITCH_READ_S))
        with trio.move_on_at(due):
            await self._wakeup.wait()

    def _is_firewall_check_due(self, now: float) -> bool:
        if now >= self._firewall_checks.due_at:
            return True
        transit = self._namespace.transit
        if not transit.limited:
            return False
        return now >= self._firewall_checks.not_before and transit.is_outdated()

    async def _apply_changes(self) -> None:
        batch = self._changes.take()
        deletions = self._deletions_allowed()
        view = self.view_with_attaches()
        if batch.networks or batch.everything:
            view = view.frozen()
        else:
            view = view.narrow(set().union(*batch.endpoints.values()))
        peers = {each.attachment.host_if: each.spec for each in self._attaches.values()}
        desired = self._take_desired_state(view, deletions=deletions)
        await self.in_kernel_thread(self._writer.apply, batch, desired, peers)
        self._schedule_retry_if_failed()
        self._changes.done(batch)
        self._report_forwarding_events()

    def _take_desired_state(self, view: View, *, deletions: bool) -> DesiredState:
        elements = self._rulesets.take_changes()  # first, because deferred work may put routes too
        return DesiredState(
            view, self._desired_tunnel(), elements, self._route_sets.take_changes(), deletions
        )

    async def _repair_fdb_neigh_entries(self, entries: Mapping[RowKey, FdbNeighEvent]) -> None:
        """Repair the FDB and neighbour entries that netlink events reported as changed.

        A full comparison (0.5 s with 100,000 entries) is scheduled only if these repairs are not enough.
        """
        now = trio.current_time()
        contested = self._writer.status.contested
        repaired, is_complete = await self.in_kernel_thread(
            self._writer.repair_fdb_neigh_entries, entries, now
        )
        if repaired:
            self._report(reports.KernelRepaired(repaired))
        self._report_contested_objects(contested)
        if not is_complete:
            self._comparisons.request(trio.current_time() + EVENT_SETTLE_S)

    async def _check_foreign_firewalls(self) -> None:
        """Follow other programs' changes to their firewalls and to IP forwarding.

        A full comparison would do that too, but is too slow to run for every rule that Docker adds.
        """
        now = trio.current_time()
        contested = self._writer.status.contested
        self._firewall_checks.begin()
        self._report(reports.ForeignFirewallsChanged())
        await self.in_kernel_thread(self._writer.repair_foreign_firewalls, now)
        self._firewall_checks.end(now, trio.current_time(), failed=self._forwarding.failed)
        self._schedule_retry_if_failed()
        self._report_forwarding_events()
        self._report_contested_objects(contested)

    async def _run_full_comparison(self, *, deletions: bool) -> None:
        """Dump the kernel, repair all differences, and report changes made by other programs."""
        now = trio.current_time()
        contested = self._writer.status.contested
        is_first = not self._comparisons.has_run
        self._comparisons.begin(now)
        self._listener.reset_for_comparison()
        view = self.view_with_attaches().frozen()
        protected = set(self._protected)
        if deletions:
            self._rulesets.review_pre_restart_elements()
        desired = self._take_desired_state(view, deletions=deletions)
        result = await self.in_kernel_thread(
            self._writer.compare, desired, self._rulesets.active(), protected, now
        )
        self.trouble = result.error
        self._nft_error = result.nft_error
        if error := self.unusable_nft():
            log.warning("firewall rules cannot be loaded", error=error.words, hint=error.hint, seldom=True)
        self._comparisons.end(trio.current_time(), result.cost_s)
        self._schedule_retry_if_failed()
        if result.repaired and not is_first:
            self._report(reports.KernelRepaired(result.repaired))
        if missing := self.missing() & view.attachments.keys():
            self._report(reports.VethStateChanged({view.attachments[id_].host_if for id_ in missing}))
        if result.cut_off:
            self._report(reports.OrphanDevicesDeleted(result.cut_off))
        if result.repaired_extras:
            self._report(reports.AuxiliaryObjectsRepaired(result.repaired_extras))
        self._report_forwarding_events()
        self._report_contested_objects(contested)

    def _schedule_retry_if_failed(self) -> None:
        status = self._writer.status
        failed = bool(
            status.failed
            or status.refused_filters
            or self._rulesets.failed()
            or self._forwarding.blocked
            or status.routes_failed
            or self._forwarding.failed
            or self.tunnels.trouble is not None
        )
        self._comparisons.retry(trio.current_time(), failed=failed)

    def _report_forwarding_events(self) -> None:
        for event in self._forwarding.take_pending_events():
            self._report(event)

    def _report_contested_objects(self, before: Set[Named]) -> None:
        if (contested := self._writer.status.contested) != before:
            self._report(reports.ContestedObjectsChanged(contested))


def _common_findings(first: Findings, second: Findings) -> Findings:
    """Return the findings that two comparisons share, in the order of the second."""
    common: Findings = {}
    for kind, findings in second.items():
        earlier = set(first[kind])
        common[kind] = [finding for finding in findings if finding in earlier]
    return common
