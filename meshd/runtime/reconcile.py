"""The reconciler, which keeps the kernel in line with the cluster state, whichever of the two changes.

A change of the cluster state is applied at once. Kernel events and a timer trigger a full comparison, which
dumps the kernel's objects and repairs every difference. Start-up begins with the same comparison.

plan/changes/kernelcache.py computes the kernel operations (ops), and kernel/namespace.py applies them. Both
run in one worker thread, the *kernel thread*, on a copy of the state. So gossip never waits for the kernel or
for a pass over 10,000 endpoints, and a dump never races with a write.
"""

import ipaddress
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import NamedTuple, TypeVar, TypeVarTuple

import msgspec
import trio

from meshd.config import COMPARE_REST, EVENT_SETTLE_S, RECONCILE_REST, RECONCILE_S, VANISHED_GRACE_S
from meshd.errors import KernelError
from meshd.kernel.devices.links import PeerSpec
from meshd.kernel.namespace import Namespace
from meshd.kernel.netlink.watch import KernelEvent, Overrun
from meshd.model import Attachment, Endpoint, EndpointId, NetworkId
from meshd.plan import names
from meshd.plan.barrier import Slot
from meshd.plan.changes.kernelcache import KernelCache
from meshd.plan.changes.kinds import Named
from meshd.plan.changes.ops import DelLink, Op, PutLink, singly
from meshd.plan.changes.rowevents import EntryEvent, RowKey
from meshd.plan.desired import BRIDGED_DRIVERS, desired_parts
from meshd.plan.elements import Element, Elements, Usage
from meshd.plan.firewall import render
from meshd.plan.host import openings
from meshd.plan.objects import Finding, NeighKey
from meshd.plan.rulesets import Changes, Expiring, Ruleset
from meshd.plan.tunnel import Tunnel
from meshd.plan.view import View
from meshd.runtime import reports, wakeups
from meshd.runtime.passage import Passage
from meshd.runtime.rulesets import Rulesets
from meshd.runtime.singleflight import SingleFlight
from meshd.runtime.tunnels import Tunnels
from meshd.runtime.watchdog import Loop
from meshd.runtime.worker import Worker

# First retry delay for an operation that the kernel rejected; doubles up to RECONCILE_S.
REFUSED_AGAIN_S = 0.5
# Up to this many changed FDB and neighbour entries are repaired individually. More trigger a full comparison.
ROWS_PUT_BACK_MAX = 256
DUMP_AGAIN_S = 1.0  # minimum interval between full comparisons when netlink events are being lost
# While kernel objects without a record await deletion: how often to check whether this host is in sync with
# its peers, which is the condition for deleting them.
DELETIONS_ASKED_S = 1.0
# While the host forwards only meshd's packets: how often to check whether another program has turned
# forwarding on too. The kernel does not always send an event for that.
SWITCH_READ_S = 1.0
TEND_REST_MAX_S = 5.0  # the longest pause between two checks of other firewalls, if those are slow to read

T = TypeVar("T")
Args = TypeVarTuple("Args")


class _Coming(NamedTuple):
    """An endpoint that is being attached and has no record yet."""

    endpoint: Endpoint
    attachment: Attachment
    spec: PeerSpec
    # The sequence number of the change that programs this endpoint. The kernel has accepted or rejected the
    # endpoint once the reconciler has applied that many changes.
    mark: int


class Reconciler:
    """Applies the cluster state to the kernel.

    It is level-triggered: it compares states and keeps no history, so a missed event does no harm.
    """

    def __init__(
        self,
        namespace: Namespace,
        events: AsyncIterator[KernelEvent | Overrun],
        view: Callable[[], View],
        *,
        deletions_allowed: Callable[[], bool],
        report: Callable[[object], None],
        tunnels: Tunnels,
        loop: Loop | None = None,
        used: Callable[[], float] = time.thread_time,
    ) -> None:
        """Create a reconciler. Nothing is read or written until ``start``.

        * ``view`` returns the current state, whose mappings the reconciler copies.
        * ``deletions_allowed`` returns whether this host is in sync with its peers, so that kernel objects
          without a record are really obsolete.
        * ``report`` receives the events of reports.py.
        * ``used`` returns the calling thread's CPU seconds. The pause after a comparison is based on CPU
          time, so that a busy machine does not delay repairs.
        """
        self._namespace = namespace
        self._events = events
        self._view = view
        self._deletions_allowed = deletions_allowed
        self._report = report
        self.tunnels = tunnels
        self._used = used
        self._cost = 0.0  # CPU seconds that the last full comparison with the kernel took
        self._loop = loop or Loop()
        self._worker = Worker("meshd-kernel")
        self._cache = KernelCache()  # accessed only by the worker thread
        self._rulesets = Rulesets()
        self._barrier = namespace.barrier  # accessed only by the worker thread
        self._passage = Passage(namespace.openings, namespace.transit)
        # When the next check of other firewalls and of IP forwarding is due, and the earliest time for it.
        self._tend_at, self._tend_rested = math.inf, -math.inf
        self._diff = SingleFlight(self._look)
        self._publish()
        self._dirty: set[NetworkId] = set()
        self._dirty_endpoints: dict[NetworkId, set[EndpointId]] = {}
        self._all_dirty = False
        # The latest netlink event for each FDB or neighbour entry that another program has changed.
        self._touched: dict[RowKey, EntryEvent] = {}
        self._making: set[str] = set()
        self._coming: dict[EndpointId, _Coming] = {}
        self._marked = self._applied = 0  # how many changes have been scheduled, and how many applied
        self._progress = trio.Event()
        self._ended = False
        self._wake = trio.Event()
        # When the next requested comparison with the kernel is due, in monotonic seconds.
        self._compare_at = math.inf
        self._refused_wait = REFUSED_AGAIN_S
        self._overran = False  # netlink events were lost since the last comparison
        # True if another program may have written FDB entries since the last comparison with the kernel
        # began.
        self._others_rows = False
        # True if the last comparison read the whole FDB and found no entry of another program.
        self._found_none = False
        # The latest time to which a burst of kernel events can postpone the next comparison.
        self._quiet_by = math.inf
        self._started = self._compared = -math.inf  # when the last comparison began and ended
        self._ask_at = -math.inf  # when to check again whether kernel objects without a record may be deleted
        # The error of the last attempt to read the kernel's objects, or None.
        self.trouble: KernelError | None = None

    def manage(self, ruleset: Ruleset) -> None:
        """Keep a feature's nftables tables in the kernel. Call this before ``start``."""
        self._rulesets.add(ruleset, self._namespace.tables_of(ruleset), self._mark)

    async def learned(self, ruleset: Ruleset, name: str) -> dict[Element, Usage]:
        """Return the elements that packets have added to the dynamic nftables set ``name``.

        Raises KernelError.
        """
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).counters, name)

    async def held(self, ruleset: Ruleset) -> Elements:
        """Return the nftables set elements that a ruleset's tables have in the kernel. Raises KernelError."""
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).held)

    async def unlearn(self, ruleset: Ruleset, learned: Iterable[Element]) -> None:
        """Delete elements that packets have added to a ruleset's dynamic nftables sets."""
        await self.in_kernel_thread(self._rulesets.tables(ruleset).unlearn, learned)

    async def expiring(self, ruleset: Ruleset, name: str) -> dict[Element, Expiring]:
        """Return the elements of a ruleset's dynamic nftables map ``name``. Raises KernelError."""
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).expiring, name)

    async def relearn(self, ruleset: Ruleset, old: Iterable[Element], new: dict[Element, Expiring]) -> bool:
        """Replace elements of a ruleset's dynamic nftables sets. Return False if the kernel refuses."""
        return await self.in_kernel_thread(self._rulesets.tables(ruleset).relearn, old, new)

    async def remove_rulesets(self) -> None:
        """Undo the remaining firewall changes after this host has left the cluster. Raises KernelError."""
        for tables in self._rulesets.release():
            await self.in_kernel_thread(tables.remove)
        await self.in_kernel_thread(self._passage.remove)

    async def remove_barrier(self, *rulesets: Ruleset) -> None:
        """Delete the policy barrier and these rulesets' tables, just before exiting. Raises KernelError."""

        def work() -> None:
            self._barrier.remove(self._cache.have.links)
            for ruleset in rulesets:
                self._rulesets.tables(ruleset).remove()

        await self.in_kernel_thread(work)

    async def release_forwarding(self) -> None:
        """Before the daemon exits, turn off the forwarding that it turned on, unless a network needs it."""

        def work() -> None:
            if not self._cache.have.firewall:
                self._passage.release()

        await self.in_kernel_thread(work)

    async def start(self) -> None:
        """Read the kernel, adopt existing objects and add missing ones, but delete nothing.

        Raises KernelError if the kernel cannot be read.
        """
        await self._compare(deletions=False)
        if self.trouble is not None:
            self._end()
            raise self.trouble
        self._rulesets.offer_inherited()  # so that features notice lost records before the first attach

    async def run(self) -> None:
        """Reconcile until cancelled. Call ``start`` first."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._listen)
                while True:
                    self._loop.goes_round()
                    await self._step()
        finally:
            self._end()

    def _end(self) -> None:
        """Wake the tasks that wait for kernel changes (``settled``), because some cannot be cancelled."""
        self._ended = True
        self._progress.set()

    def changed(self, network_id: NetworkId | None = None, endpoint_id: EndpointId | None = None) -> None:
        """Update the kernel at once, because the cluster state has changed.

        The arguments limit the update to one network, or to one endpoint whose record has changed or whose
        link was created. Without arguments, everything is updated.
        """
        if endpoint_id is not None and self._stands(endpoint_id):
            return  # the attach has already programmed this endpoint (see ``coming``)
        if network_id is None:
            self._all_dirty = True
            self._mark()
        elif endpoint_id is None:
            self._dirty.add(network_id)
            self._mark()
        else:
            self._mark_endpoint(network_id, endpoint_id)

    def _mark(self) -> None:
        self._marked += 1
        self._wake.set()

    def _mark_endpoint(self, network_id: NetworkId, endpoint_id: EndpointId) -> None:
        self._dirty_endpoints.setdefault(network_id, set()).add(endpoint_id)
        self._vanished.pop(endpoint_id, None)  # the endpoint may have been reattached with a new device
        self._orphans.pop(endpoint_id, None)
        self._mark()

    async def settled(self) -> None:
        """Wait until the kernel has accepted or rejected all changes that have been scheduled so far.

        Also returns when the reconciler stops. The remaining changes are then applied at the daemon's next
        start.
        """
        target = self._marked
        while self._applied < target and not self._ended:
            await self._progress.wait()
        if self._ended:
            await trio.lowlevel.checkpoint()  # if the whole daemon is being cancelled, stop the caller here

    async def diff(self) -> dict[str, list[Finding]]:
        """Compare the desired state with a fresh kernel dump, without repairing anything.

        Returns the objects that are ``missing``, ``stale`` (meshd's, but unwanted) and ``foreign`` (not
        meshd's). Concurrent callers share one result, because each comparison delays pending changes. Raises
        KernelError if the dump fails.
        """
        return await self._diff.get()

    async def _look(self) -> dict[str, list[Finding]]:
        """Compare the kernel with the desired state, and compare again if that state changed meanwhile.

        If the state also changes during the second comparison, only the findings common to both are returned.
        """
        before: dict[str, list[Finding]] | None = None
        while True:
            await self.settled()
            marked, view = self._marked, self._seen().frozen()
            others_rows = self._others_rows or not self._found_none
            found = await self.in_kernel_thread(self._inspect, view, self._tunnel(), others_rows)
            await self.in_kernel_thread(self._rulesets.add_findings, self._rulesets.active(), found)
            await self.in_kernel_thread(self._passage.add_findings, found)
            await self.in_kernel_thread(self._add_barrier_findings, found)
            if marked == self._marked:
                return found
            if before is not None:
                seen = {kind: {*some} for kind, some in before.items()}
                return {kind: [one for one in found[kind] if one in seen[kind]] for kind in found}
            before = found

    def _add_barrier_findings(self, found: dict[str, list[Finding]]) -> None:
        missing, stale = self._barrier.findings(self._cache.have.links)
        found["missing"] += missing
        found["stale"] += stale

    @asynccontextmanager
    async def coming(
        self, id_: EndpointId, endpoint: Endpoint, attachment: Attachment, spec: PeerSpec
    ) -> AsyncIterator[None]:
        """Program a local endpoint into the kernel before its record is written.

        So an endpoint that the kernel rejects never gets a record. The caller checks ``failures`` and commits
        the record inside the ``with`` block. If no record is committed, the kernel changes are rolled back on
        exit.

        The features' nftables rulesets are written first. Raises KernelError if they cannot be written.
        """
        with ExitStack() as hooks:
            if changed := self._rulesets.attach(hooks, id_, endpoint, attachment):
                await self.settled()
            for ruleset in changed:
                if ruleset.error is not None and ruleset.guards(id_):
                    raise ruleset.error
            self._coming[id_] = _Coming(endpoint, attachment, spec, self._marked + 1)
            self._mark_endpoint(endpoint.network, id_)
            try:
                await self.settled()
                yield
            finally:
                recorded = self._is_recorded(id_)
                del self._coming[id_]
                if not recorded:
                    self._mark_endpoint(endpoint.network, id_)
                    with trio.CancelScope(shield=True):
                        await self.settled()

    def _is_recorded(self, id_: EndpointId) -> bool:
        view, coming = self._view(), self._coming[id_]
        return view.endpoints.get(id_) == coming.endpoint and view.attachments.get(id_) == coming.attachment

    def _stands(self, id_: EndpointId) -> bool:
        """Return whether an attach in progress has already programmed this endpoint to match its record."""
        coming = self._coming.get(id_)
        if coming is None or self._applied < coming.mark:
            return False
        return self._view().endpoints.get(id_) == coming.endpoint

    def _seen(self) -> View:
        """Return the cluster state, plus the endpoints that are being attached and have no record yet."""
        coming = {id_: (each.endpoint, each.attachment) for id_, each in self._coming.items()}
        return msgspec.structs.replace(self._view(), coming=coming) if coming else self._view()

    @contextmanager
    def making(self, link: str) -> Iterator[None]:
        """Keep the reconciler from deleting the device ``link`` during the ``with`` block.

        An attach creates the device before the endpoint's record. Call ``changed`` before the block exits.
        """
        self._making.add(link)
        try:
            yield
        finally:
            self._making.discard(link)

    async def in_kernel_thread(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Run blocking kernel work, such as creating a veth pair, on the reconciler's worker thread."""
        return await self._worker.run(function, *args)

    def vanished(self, now: float) -> list[EndpointId]:
        """Return local endpoints whose device has been missing for VANISHED_GRACE_S at the trio time ``now``.

        Devices that were deleted together with their parent interface do not count.
        """
        gone = [id_ for id_, since in self._vanished.items() if now - since >= VANISHED_GRACE_S]
        return [id_ for id_ in gone if id_ not in self._orphans]

    def missing(self) -> Set[EndpointId]:
        """Return the local endpoints whose device was missing at the last comparison with the kernel."""
        return self._vanished.keys()

    def orphans(self) -> dict[EndpointId, str]:
        """Return local endpoints whose device was deleted with its parent interface, each with a reason."""
        return self._orphans

    def failures(self) -> dict[Op, KernelError]:
        """Return the operations that the kernel has rejected. The next full comparison retries them."""
        return self._failed

    def blocked(self) -> Mapping[Named, KernelError]:
        """Return the accept rules that could not be added to other firewalls' forward chains, and why."""
        return self._passage.blocked

    def refused_filters(self) -> Mapping[Slot, KernelError]:
        """Return the tc filters of the policy barrier that the kernel has rejected, and why."""
        return self._refused_filters

    async def spare(self, port: str, spared: bool) -> None:
        """Take the policy barrier off a bridge port, or put it back. Raises KernelError."""

        def work() -> None:
            self._barrier.spare(port, self._cache.have.links, spared=spared)
            self._publish()

        await self.in_kernel_thread(work)

    def counts(self) -> dict[str, int]:
        """Count the kernel objects known to be ``missing`` or ``stale`` (unwanted), without a new dump."""
        return self._counts

    def _tunnel(self) -> Tunnel | None:
        return self.tunnels.wanted({each.endpoint.network for each in self._coming.values()})

    async def _listen(self) -> None:
        """For each kernel event, repair the changed FDB or neighbour entry or schedule a full comparison."""
        async for event in self._events:
            now = trio.current_time()
            if isinstance(event, Overrun):
                self._report(reports.PortsChanged(None))
            elif event.what == "carrier":
                self._report(reports.PortsChanged({event.name}))
                continue
            elif event.what == "link" and event.name.startswith(names.VETH):
                self._report(reports.PortsChanged({event.name}))
            if isinstance(event, Overrun) or _changes_host(event):
                self._tend_at = min(self._tend_at, max(now + EVENT_SETTLE_S, self._tend_rested))
                self._wake.set()
            self._others_rows |= isinstance(event, Overrun) or (event.what == "fdb" and not event.mine)
            if isinstance(event, Overrun):
                self._overran = True
                self._report(reports.DevicesChanged())
                self._ask_compare(max(now, self._started + DUMP_AGAIN_S))
                continue
            others = event.what in ("link", "address") and not names.is_ours(event.name)
            if others:
                self._report(reports.DevicesChanged())
            if self._overran or not (_concerns_us(event) or (others and self._matters(event))):
                # The event is irrelevant, or a full comparison is already scheduled because events were lost.
                continue
            if event.row and event.told and len(self._touched) < ROWS_PUT_BACK_MAX:
                self._touched[event.row] = event.told
                self._wake.set()
                continue
            if self._quiet_by == math.inf:
                self._quiet_by = now + DUMP_AGAIN_S
            self._compare_at = math.inf
            self._ask_compare(min(now + EVENT_SETTLE_S, self._quiet_by))

    def _let_pass(self, view: View, changed: Set[NetworkId]) -> None:
        """Let the host forward the packets of its networks among ``changed``. Runs in the kernel thread."""
        here = (view.networks[id_] for id_ in self._cache.networks() & changed if id_ in view.networks)
        bridged = (network for network in here if network.driver in BRIDGED_DRIVERS)
        self._passage.follow(view, bridged, in_use=bool(self._cache.have.firewall))

    def _report_passage(self) -> None:
        for event in self._passage.take_reports():
            self._report(event)

    def _matters(self, event: KernelEvent) -> bool:
        """Return whether a kernel event concerns a LAN bridge, or the parent interface of an endpoint.

        The kernel deletes macvlan and ipvlan devices with their parent interface, and meshd recreates them
        when the parent returns. The removal of a parent's address matters too: when the last IPv4 address is
        removed, the kernel deletes the parent's IPv4 routes without sending an event.
        """
        view = self._view()
        if event.what == "link" and any(event.name == bridge.name for bridge in view.bridges.values()):
            return True
        affects = event.what == "link" or (event.gone and bool(event.name))
        return affects and any(event.name == each.parent for each in view.attachments.values())

    def _ask_compare(self, when: float) -> None:
        """Schedule a full comparison with the kernel for the time ``when``, or later if one ran recently.

        The pause between comparisons limits CPU use: with 100,000 FDB entries, one takes half a second of a
        core.
        """
        rested = self._compared + COMPARE_REST * self._cost
        self._compare_at = min(self._compare_at, max(when, rested))
        self._wake.set()

    async def _step(self) -> None:
        """Apply pending changes to the kernel. Then run a full comparison if one is due, or wait for work."""
        self._wake = trio.Event()
        if self._applied < self._marked:
            await self._apply_changes()
        if self._touched:
            await self._put_back()
        rested = self._compared + RECONCILE_REST * self._cost
        now, due = trio.current_time(), min(self._compare_at, max(self._started + RECONCILE_S, rested))
        if now >= due:
            await self._compare(deletions=self._deletions_allowed())
            return
        if self._withheld and now >= self._ask_at:
            self._ask_at = now + DELETIONS_ASKED_S
            if self._deletions_allowed():
                await self._compare(deletions=True)
                return
        transit = self._namespace.transit
        if now >= self._tend_at or (transit.limited and now >= self._tend_rested and transit.is_outdated()):
            await self._tend()
            return
        due = min(due, now + self._loop.every_s, self._tend_at)
        if transit.limited:
            due = min(due, wakeups.after(SWITCH_READ_S))
        with trio.move_on_at(min(due, self._ask_at) if self._withheld else due):
            await self._wake.wait()

    async def _apply_changes(self) -> None:
        marked = self._marked
        dirty, self._dirty = self._dirty, set()
        endpoints, self._dirty_endpoints = self._dirty_endpoints, {}
        everything, self._all_dirty = self._all_dirty, False
        deletions = self._deletions_allowed()
        whole = dirty or everything
        view = self._seen().frozen() if whole else self._seen().narrow(set().union(*endpoints.values()))
        peers = {each.attachment.host_if: each.spec for each in self._coming.values()}
        tunnel_wanted, elements = self._tunnel(), self._rulesets.take_changes()

        def work() -> None:
            self._write_rulesets(elements)
            networks = dirty
            if everything:
                networks = dirty | view.networks.keys() | view.bridges.keys() | self._cache.networks()
            ops = self._cache.change(view, networks, endpoints, deletions=deletions)
            self._within_tunnel(ops, tunnel_wanted, deletions=deletions, peers=peers)
            devices = (op.key for op in ops if isinstance(op, (PutLink, DelLink)))
            self._barrier.extend(self._cache.have.links, devices, has_rules=self._rulesets.marks_packets())
            self._let_pass(view, networks | endpoints.keys())
            self._publish()

        await self.in_kernel_thread(work)
        self._try_refused_again()
        self._applied = marked
        self._progress.set()
        self._progress = trio.Event()
        self._report_passage()

    def _write_rulesets(self, elements: Sequence[tuple[Ruleset, Changes]]) -> None:
        """Write the features' set elements, after lifting the policy barrier where an isolation ends."""
        for _, changes in elements:
            self._barrier.lift(changes, self._cache.have.links)
        self._rulesets.write(elements)

    async def _put_back(self) -> None:
        """Repair the FDB and neighbour entries that netlink events reported as changed.

        A full comparison (0.5 s with 100,000 entries) is scheduled only if these repairs are not enough.
        """
        touched, self._touched = self._touched, {}
        now, fights = trio.current_time(), self._fights

        def work() -> tuple[list[Op], bool]:
            ops, clear = self._cache.touched(touched, now)
            self._carry_out(ops)
            done = [op for op in ops if op not in self._cache.failed]
            self._cache.repaired(done, now)
            self._publish()
            return done, clear and len(done) == len(ops)

        repaired, clear = await self.in_kernel_thread(work)
        if repaired:
            self._report(reports.KernelRepaired(repaired))
        if self._fights != fights:
            self._report(reports.KernelFight(self._fights))
        if not clear:
            self._ask_compare(trio.current_time() + EVENT_SETTLE_S)

    async def _tend(self) -> None:
        """Follow other programs' changes to their firewalls and to IP forwarding.

        A full comparison would do that too, but is too slow to run for every rule that Docker adds.
        """
        self._tend_at, now, fights = math.inf, trio.current_time(), self._fights

        def work() -> None:
            self._cache.fights.note_rules(self._passage.repair(), now)
            self._publish()

        await self.in_kernel_thread(work)
        took = trio.current_time() - now
        rest = SWITCH_READ_S if self._passage.failed else min(COMPARE_REST * took, TEND_REST_MAX_S)
        self._tend_rested = now + took + rest
        self._tend_at = max(self._tend_at, self._tend_rested)
        self._try_refused_again()
        self._report_passage()
        if self._fights != fights:
            self._report(reports.KernelFight(self._fights))

    async def _compare(self, *, deletions: bool) -> None:
        """Dump the kernel, repair all differences, and report changes made by other programs."""
        first = self._compared == -math.inf
        self._compare_at = self._quiet_by = math.inf
        self._overran = self._others_rows = self._found_none = False
        self._started = now = trio.current_time()
        view, making, fights = self._seen().frozen(), set(self._making), self._fights
        tunnel_wanted, mended, deleted = self._tunnel(), list[Named](), list[str]()
        if deletions:
            self._rulesets.offer_inherited()
        elements, rulesets = self._rulesets.take_changes(), self._rulesets.active()

        def work() -> list[Op]:
            self._write_rulesets(elements)  # write firewall rules first, since they may protect containers
            mended.extend(self._rulesets.repair(rulesets, deletions=deletions))
            rules = render(gossip_port=view.gossip_port, vxlan_port=view.vxlan_port)
            dump = self._namespace.dump(view.cluster, rules)
            self._found_none = not _about_fdb(dump.foreign)
            for name in making:
                dump.ours.links.pop(name, None)
            ops, repairs = self._cache.compare(
                view, dump.ours, now, deletions=deletions, devices=dump.devices
            )
            unrecorded = self._cache.unrecorded()
            mended.extend(self._within_tunnel(ops, tunnel_wanted, deletions=deletions, look=True))
            links, has_rules = self._cache.have.links, self._rulesets.marks_packets()
            mended.extend(self._barrier.repair(links, has_rules=has_rules, deletions=deletions))
            deleted.extend(name for name in unrecorded if name not in self._cache.have.links)
            self._let_pass(view, view.networks.keys())
            self._cache.fights.note_rules(self._passage.repair(), now)
            self._publish()
            return [op for op in repairs if op not in self._cache.failed]

        try:
            repaired = await self.in_kernel_thread(self._counted, work)
            self.trouble = None
        except KernelError as error:
            repaired, self.trouble = [], error
        self._compared = trio.current_time()
        self._try_refused_again()
        if repaired and not first:
            self._report(reports.KernelRepaired(repaired))
        if missing := self.missing() & view.attachments.keys():
            self._report(reports.PortsChanged({view.attachments[id_].host_if for id_ in missing}))
        if deleted:
            self._report(reports.DevicesCutOff(deleted))
        if mended:
            self._report(reports.ExtrasRepaired(mended))
        self._report_passage()
        if self._fights != fights:
            self._report(reports.KernelFight(self._fights))

    def _counted(self, work: Callable[[], T]) -> T:
        """Run a comparison and record its CPU time. Runs in the kernel thread."""
        begun = self._used()
        try:
            return work()
        finally:
            self._cost = self._used() - begun

    def _try_refused_again(self) -> None:
        """Schedule a comparison to retry operations that the kernel rejected, with exponential backoff.

        An operation that was rejected while a device was being created or deleted usually succeeds a moment
        later.
        """
        refused = self._failed or self._rulesets.failed() or self._passage.failed or self._passage.blocked
        if not refused and not self._refused_filters and self.tunnels.trouble is None:
            self._refused_wait = REFUSED_AGAIN_S
        elif self._compare_at == math.inf:
            self._ask_compare(trio.current_time() + self._refused_wait)
            self._refused_wait = min(2 * self._refused_wait, RECONCILE_S)

    def _within_tunnel(
        self,
        ops: Sequence[Op],
        want: Tunnel | None,
        *,
        deletions: bool,
        look: bool = False,
        peers: Mapping[str, PeerSpec] | None = None,
    ) -> Sequence[Named]:
        """Set up the WireGuard tunnel, apply the kernel operations, then remove the tunnel if it is unneeded.

        Returns the tunnel objects that were repaired after another program changed them. Runs in the kernel
        thread.
        """
        mended = self.tunnels.ensure(want, deletions=deletions, look=look)
        self._carry_out(ops, peers)
        if not self._cache.failed:
            self.tunnels.drop(want, deletions=deletions)
        return mended

    def _carry_out(self, ops: Sequence[Op], peers: Mapping[str, PeerSpec] | None = None) -> None:
        """Apply kernel operations and record the outcome in the kernel cache. Runs in the kernel thread."""
        if not ops:
            return
        try:
            refused = self._namespace.apply(ops, peers or {})
        except KernelError as error:
            # Count all operations as failed. The next comparison with the kernel finds out which of them
            # succeeded.
            refused = [(op, error) for op in singly(ops)]
        self._cache.done(ops, refused)

    def _inspect(
        self, view: View, tunnel_wanted: Tunnel | None, others_rows: bool
    ) -> dict[str, list[Finding]]:
        """Compare the kernel with the desired state. Runs in the kernel thread.

        A VXLAN device with a large FDB is normally queried for each expected MAC, which takes less than half
        as long as dumping the FDB. But such queries cannot find extra FDB entries. So the whole FDB is dumped
        if another program may have added entries (``others_rows``), or if the queries find a difference.
        """
        by_mac = set() if others_rows else self._cache.large_vxlans()
        found = self._findings(view, by_mac)
        if by_mac and any(map(_about_fdb, found.values())):
            found = self._findings(view, set())
        if tunnel_wanted is not None:
            found["missing"] += self.tunnels.findings(tunnel_wanted)
        return found

    def _findings(self, view: View, by_mac: Set[str]) -> dict[str, list[Finding]]:
        """Compare the kernel with the desired state, which is computed while another thread reads the FDB."""
        self._namespace.read_ahead(by_mac)
        parts = desired_parts(view)
        dump = self._namespace.dump(view.cluster, expected=[part.kernel for part in parts.values()])
        return self._cache.inspect(view, parts, dump)

    def _publish(self) -> None:
        """Copy the kernel cache's results for the event loop's thread to read. Runs in the kernel thread."""
        self._failed = dict(self._cache.failed)
        self._vanished = dict(self._cache.vanished)
        self._orphans = dict(self._cache.orphans)
        self._counts = self._cache.counts()
        self._counts["missing"] += self._rulesets.failed() + len(self._passage.blocked)
        self.has_barrier = self._barrier.in_use
        self._refused_filters = dict(self._barrier.refused)
        self._counts["missing"] += len(self._refused_filters)
        self._withheld = self._cache.withheld or self._rulesets.inherit() or bool(self._barrier.inherited)
        self._fights: Set[Named] = frozenset(self._cache.fights.going)


def _about_fdb(found: Iterable[Finding]) -> bool:
    return any(finding.object == "fdb" for finding in found)


def _changes_host(event: KernelEvent) -> bool:
    """Return whether another program has changed its firewall or a device that meshd's rules there name."""
    others_device = event.what == "link" and openings.needs_exception(event.name)
    return not event.mine and (others_device or event.what == "other firewall")


def _concerns_us(event: KernelEvent) -> bool:
    """Return whether an event may mean that another program changed one of our objects.

    Events are ignored if they concern our own changes, other programs' devices, multicast neighbour entries
    (the kernel creates thousands), or devices that are being moved into a container. A macvlan or ipvlan in a
    container produces no events here, so the next full comparison checks it.
    """
    if (
        event.mine
        or event.what == "other firewall"
        or event.name.startswith((names.PEER, names.CONTAINER_DEVICE))
    ):
        return False
    if isinstance(event.row, NeighKey) and ipaddress.ip_address(event.row.ip).is_multicast:
        return False
    return not event.name or names.is_ours(event.name) or event.what == "route"
