"""Keeps the kernel as the cluster's state wants it, whoever changes either. Every change of the state is applied at
once; kernel events and a timer lead to a full comparison; and a start is nothing but a recovery.

What each change requires is worked out by plan/changes/kernelcache.py, and carried out by the namespace. Both happen in
one worker thread, from a copy of the state: gossip never waits for the kernel or for 10,000 endpoints, and no dump
races with a write."""

import ipaddress
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import asynccontextmanager, contextmanager
from typing import NamedTuple, Protocol, TypeVar, TypeVarTuple, cast

import msgspec
import trio

from meshd.config import COMPARE_REST, EVENT_SETTLE_S, RECONCILE_REST, RECONCILE_S, VANISHED_GRACE_S
from meshd.errors import KernelError
from meshd.kernel.devices.links import PeerSpec
from meshd.kernel.netlink.watch import KernelEvent, Overrun
from meshd.model import Attachment, Endpoint, EndpointId, NetworkId
from meshd.plan import names
from meshd.plan.changes.kernelcache import KernelCache
from meshd.plan.changes.kinds import Named
from meshd.plan.changes.ops import DelForwardAccepts, Op, PutForwardAccepts, singly
from meshd.plan.changes.rowevents import RowKey, Told
from meshd.plan.desired import desired_parts
from meshd.plan.firewall import render
from meshd.plan.objects import Dump, Finding, Kernel, NeighKey
from meshd.plan.tunnel import Tunnel
from meshd.plan.view import View
from meshd.runtime.shared import Shared
from meshd.runtime.tunnels import Tunnels
from meshd.runtime.watchdog import Loop
from meshd.runtime.worker import Worker

REFUSED_AGAIN_S = 0.5  # what the kernel refused is tried again after this, doubling to RECONCILE_S
ROWS_PUT_BACK_MAX = 256  # rows that are put right as events name them; of more, the comparison finds out
DUMP_AGAIN_S = 1.0  # at most one full compare in this time when the event socket overran
DELETIONS_ASKED_S = 1.0  # while deletions are withheld, ask this often whether they may be done

T = TypeVar("T")
Args = TypeVarTuple("Args")


class Namespace(Protocol):
    """What the reconciler needs of meshd.kernel.namespace.Namespace. ``dump`` and ``apply`` block."""

    def read_ahead(self, by_mac: Set[str] = frozenset()) -> None:
        """Begin to read what takes longest of the next dump, on another thread. ``by_mac``: VXLAN devices of which only
        those rows are read whose MACs the bridge leads there."""
        ...

    def dump(self, cluster_mark: str, firewall: str = "", *, expected: Iterable[Kernel] = ()) -> Dump:
        """Return what the kernel holds. Tables that an earlier daemon made from the text ``firewall`` are recognised, with
        their elements. Rows that are as ``expected`` may be taken out of both. Raises KernelError."""
        ...

    def apply(self, ops: Sequence[Op], peers: Mapping[str, PeerSpec]) -> list[tuple[Op, KernelError]]:
        """Carry ops out in order, also after a refusal; return those refused. ``peers``: of coming endpoints, by their
        host end's name."""
        ...


class _Coming(NamedTuple):
    """An endpoint without a record yet. Once ``mark`` marks are done, it is in the kernel or was refused."""

    endpoint: Endpoint
    attachment: Attachment
    spec: PeerSpec
    mark: int


class Reconciler:
    """Level-triggered: it compares states and forgets how they came about, so nothing depends on having seen every
    event. ``trouble``: why the last dump failed, if it did."""

    def __init__(
        self,
        namespace: Namespace,
        events: AsyncIterator[KernelEvent | Overrun],
        view: Callable[[], View],
        *,
        deletions_allowed: Callable[[], bool],
        on_repair: Callable[[Sequence[Op]], None],
        on_fight: Callable[[Set[Named]], None],
        on_others: Callable[[], None] = lambda: None,
        on_unrecorded: Callable[[Sequence[str]], None] = lambda devices: None,
        on_forward_accepts: Callable[[Sequence[PutForwardAccepts | DelForwardAccepts]], None] = lambda ops: (
            None
        ),
        on_tunnel_repair: Callable[[Sequence[Named]], None] = lambda objects: None,
        tunnels: Tunnels | None = None,
        loop: Loop | None = None,
        used: Callable[[], float] = time.thread_time,
    ) -> None:
        """``view``: returns the state now, whose mappings are copied. ``deletions_allowed``: whether this host is in
        sync with peers, so that what no record explains is really gone. ``on_repair``: takes the ops that repaired
        others' changes. ``on_fight``: takes all objects that another program fights over, whenever these change.
        ``on_others``: called when a device or address that is not ours has changed. ``on_unrecorded``: takes
        containers' devices that were deleted for want of a record. ``on_forward_accepts``: takes accepts put
        into others' chains or taken out, except by such repairs. ``on_tunnel_repair``: what ``on_repair`` is, for
        ``tunnels``: encrypted networks' own. ``used``: processor seconds of the calling thread, by
        which a comparison's rest is measured, so that a busy machine does not put off repairs."""
        self._namespace = namespace
        self._events = events
        self._view = view
        self._deletions_allowed = deletions_allowed
        self._on_repair = on_repair
        self._on_fight = on_fight
        self._on_others = on_others
        self._on_unrecorded = on_unrecorded
        self._on_forward_accepts = on_forward_accepts
        self._on_tunnel_repair = on_tunnel_repair
        self._tunnels = tunnels
        self._used = used
        self._cost = 0.0  # of the last comparison
        self._loop = loop or Loop()
        self._worker = Worker("meshd-kernel")
        self._cache = KernelCache()  # touched only by that thread
        self._diff = Shared(self._look)
        self._publish()
        self._dirty: set[NetworkId] = set()
        self._dirty_endpoints: dict[NetworkId, set[EndpointId]] = {}
        self._all_dirty = False
        self._touched: dict[RowKey, Told] = {}  # rows that others have changed, and each one's last event
        self._making: set[str] = set()
        self._coming: dict[EndpointId, _Coming] = {}
        self._marked = self._applied = 0  # how many changes were reported, and how many are done
        self._progress = trio.Event()
        self._ended = False
        self._wake = trio.Event()
        self._compare_at = math.inf  # monotonic seconds: the comparison that events asked for
        self._refused_wait = REFUSED_AGAIN_S
        self._overran = False  # events were lost since the last comparison
        self._others_rows = False  # others may have written FDB rows since the last comparison began
        self._found_none = False  # that comparison has read all FDB rows, and none was another's
        self._quiet_by = math.inf  # a burst of events delays it no further than this
        self._started = self._compared = -math.inf  # when the last comparison began and ended
        self._ask_at = -math.inf  # when to ask again whether deletions are allowed
        self.trouble: KernelError | None = None

    async def start(self) -> None:
        """Read the kernel, adopt what is there and add what is missing, but delete nothing. Raises KernelError if the
        kernel cannot be read."""
        await self._compare(deletions=False)
        if self.trouble is not None:
            self._end()
            raise self.trouble

    async def run(self) -> None:
        """Reconcile for ever, after ``start``."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._listen)
                while True:
                    self._loop.goes_round()
                    await self._step()
        finally:
            self._end()

    def _end(self) -> None:
        """Wake those who wait: nothing more will be done, and some are shielded from being cancelled."""
        self._ended = True
        self._progress.set()

    def changed(self, network_id: NetworkId | None = None, endpoint_id: EndpointId | None = None) -> None:
        """Apply what follows from a change of the view at once. With ``endpoint_id`` only that endpoint of the network
        has changed, or its link was just made, which costs only its own rows. Without it, anything about the network
        may have changed; without ``network_id``, anything at all."""
        if endpoint_id is not None and self._stands(endpoint_id):
            return  # its record has come, and the kernel has it already
        if network_id is not None and endpoint_id is not None:
            self._mark_endpoint(network_id, endpoint_id)
            return
        self._marked += 1
        if network_id is None:
            self._all_dirty = True
        else:
            self._dirty.add(network_id)
        self._wake.set()

    def _mark_endpoint(self, network_id: NetworkId, endpoint_id: EndpointId) -> None:
        self._marked += 1
        self._dirty_endpoints.setdefault(network_id, set()).add(endpoint_id)
        self._vanished.pop(endpoint_id, None)  # it may have been attached anew, by another link
        self._orphans.pop(endpoint_id, None)
        self._wake.set()

    async def settled(self) -> None:
        """Wait until all changes so far have been carried out or refused (see ``failures``), or until ``run`` ends: the
        next daemon's start does the rest."""
        target = self._marked
        while self._applied < target and not self._ended:
            await self._progress.wait()
        if self._ended:
            await trio.lowlevel.checkpoint()  # so that a caller cancelled along with ``run`` does not go on

    async def diff(self) -> dict[str, list[Finding]]:
        """Compare with a fresh dump: ``missing``, ``stale``, ``foreign``. Raises KernelError if there is none. All who
        ask at once share an answer, since each comparison keeps changes waiting."""
        return await self._diff.get()

    async def _look(self) -> dict[str, list[Finding]]:
        """Compare until nothing changed meanwhile, or the view may be older than the dump. On a busy host that may
        never happen; there, what two comparisons in a row find is returned."""
        before: dict[str, list[Finding]] | None = None
        while True:
            await self.settled()
            marked, view = self._marked, self._seen().frozen()
            others_rows = self._others_rows or not self._found_none
            found = await self.in_kernel_thread(self._inspect, view, self._tunnel(), others_rows)
            if marked == self._marked:
                return found
            if before is not None:
                seen = {kind: {*some} for kind, some in before.items()}
                return {kind: [one for one in found[kind] if one in seen[kind]] for kind in found}
            before = found

    @asynccontextmanager
    async def coming(
        self, id_: EndpointId, endpoint: Endpoint, attachment: Attachment, spec: PeerSpec
    ) -> AsyncIterator[None]:
        """Bring an endpoint of this host into the kernel before its record is written, so that what the kernel refuses
        (see ``failures``) never was an endpoint. Left without a record it is undone, and that is waited for."""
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
        """Return whether an endpoint whose record came meanwhile is in the kernel as recorded."""
        coming = self._coming.get(id_)
        if coming is None or self._applied < coming.mark:
            return False
        return self._view().endpoints.get(id_) == coming.endpoint

    def _seen(self) -> View:
        """Return the view with coming endpoints."""
        coming = {id_: (each.endpoint, each.attachment) for id_, each in self._coming.items()}
        return msgspec.structs.replace(self._view(), coming=coming) if coming else self._view()

    @contextmanager
    def making(self, link: str) -> Iterator[None]:
        """Leave a device alone that no record explains yet: attach makes the link before it records the endpoint. Call
        ``changed`` before leaving."""
        self._making.add(link)
        try:
            yield
        finally:
            self._making.discard(link)

    async def in_kernel_thread(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Run blocking kernel work, such as making a veth pair, in turn with the reconciler's own."""
        return await self._worker.run(function, *args)

    def vanished(self, now: float) -> list[EndpointId]:
        """Return local endpoints whose link has been missing for VANISHED_GRACE_S, except ``orphans``. ``now``: trio's
        clock."""
        gone = [id_ for id_, since in self._vanished.items() if now - since >= VANISHED_GRACE_S]
        return [id_ for id_ in gone if id_ not in self._orphans]

    def orphans(self) -> dict[EndpointId, str]:
        """Return local endpoints whose device went with its parent, and why."""
        return self._orphans

    def failures(self) -> dict[Op, KernelError]:
        """Return what the kernel has refused since the last full comparison, which will try it again."""
        return self._failed

    def counts(self) -> dict[str, int]:
        """Return how many objects are ``missing`` and ``stale``, as far as known without a dump."""
        return self._counts

    def tunnel_trouble(self) -> KernelError | None:
        """Return why the tunnel of encrypted networks is not as it should be, if so."""
        return None if self._tunnels is None else self._tunnels.trouble

    def tunnel_barrier_fault(self) -> str:
        """Return why the routing barrier of encrypted networks does not hold; "" while it does."""
        return "" if self._tunnels is None else self._tunnels.barrier_fault

    def tunnel_by(self) -> str:
        """Return whose WireGuard encrypts: "kernel", "wireguard-go", or "" where there is no encrypted network."""
        return "" if self._tunnels is None else self._tunnels.by

    def tunnel_unanswered(self) -> frozenset[bytes]:
        """Return the public keys of hosts that do not answer this one, behind NAT, in the tunnel."""
        return frozenset() if self._tunnels is None else self._tunnels.unanswered

    def _tunnel(self) -> Tunnel | None:
        """Return what there should be of the tunnel now."""
        coming = {each.endpoint.network for each in self._coming.values()}
        return None if self._tunnels is None else self._tunnels.wanted(coming)

    async def _listen(self) -> None:
        """Put single rows right at their events, and ask for a comparison at all others that concern us."""
        async for event in self._events:
            now = trio.current_time()
            self._others_rows |= isinstance(event, Overrun) or (event.what == "fdb" and not event.mine)
            if isinstance(event, Overrun):
                self._overran = True
                self._on_others()
                self._ask_compare(max(now, self._started + DUMP_AGAIN_S))
                continue
            others = event.what in ("link", "address") and not names.is_ours(event.name)
            if others:
                self._on_others()
            if self._overran or not (_concerns_us(event) or (others and self._matters(event))):
                continue  # after an overrun a comparison is coming anyway
            if event.row and event.told and len(self._touched) < ROWS_PUT_BACK_MAX:
                self._touched[event.row] = event.told
                self._wake.set()
                continue
            if self._quiet_by == math.inf:
                self._quiet_by = now + DUMP_AGAIN_S
            self._compare_at = math.inf
            self._ask_compare(min(now + EVENT_SETTLE_S, self._quiet_by))

    def _matters(self, event: KernelEvent) -> bool:
        """Return whether the event is about an operator's bridge that we made, or about a device that ours are on:
        these go with it, and can be made again once it is back. A parent's addresses matter too, because the
        kernel silently drops its IPv4 routes with the last one."""
        view = self._view()
        if event.what == "link" and any(event.name == bridge.name for bridge in view.bridges.values()):
            return True
        affects = event.what == "link" or (event.gone and bool(event.name))
        return affects and any(event.name == each.parent for each in view.attachments.values())

    def _ask_compare(self, when: float) -> None:
        """Ask for a full comparison, with a rest after the last one for the kernel and this process: at 100,000 rows
        one takes half a second of a core."""
        rested = self._compared + COMPARE_REST * self._cost
        self._compare_at = min(self._compare_at, max(when, rested))
        self._wake.set()

    async def _step(self) -> None:
        """Apply what changed, compare if that is due, otherwise sleep until there is something to do."""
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
        due = min(due, now + self._loop.every_s)
        with trio.move_on_at(min(due, self._ask_at) if self._withheld else due):
            await self._wake.wait()

    async def _apply_changes(self) -> None:
        """Carry out what the changes since the last time require."""
        marked = self._marked
        dirty, self._dirty = self._dirty, set()
        endpoints, self._dirty_endpoints = self._dirty_endpoints, {}
        everything, self._all_dirty = self._all_dirty, False
        deletions = self._deletions_allowed()
        whole = dirty or everything
        view = self._seen().frozen() if whole else self._seen().narrow(set().union(*endpoints.values()))
        peers = {each.attachment.host_if: each.spec for each in self._coming.values()}
        tunnel_wanted = self._tunnel()

        def work() -> list[PutForwardAccepts | DelForwardAccepts]:
            networks = dirty
            if everything:
                networks = dirty | view.networks.keys() | view.bridges.keys() | self._cache.networks()
            ops = self._cache.change(view, networks, endpoints, deletions=deletions)
            self._within_tunnel(ops, tunnel_wanted, deletions=deletions, peers=peers)
            self._publish()
            return self._done_to_accepts(ops)

        accepts_changed = await self.in_kernel_thread(work)
        self._try_refused_again()
        self._applied = marked
        self._progress.set()
        self._progress = trio.Event()
        if accepts_changed:
            self._on_forward_accepts(accepts_changed)

    async def _put_back(self) -> None:
        """Repair the rows that events named, without reading all others, which takes half a second at 100,000. Where
        that is not enough, ask for a comparison."""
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
            self._on_repair(repaired)
        if self._fights != fights:
            self._on_fight(self._fights)
        if not clear:
            self._ask_compare(trio.current_time() + EVENT_SETTLE_S)

    async def _compare(self, *, deletions: bool) -> None:
        """Read everything, repair it and report what others had changed since the last comparison."""
        first = self._compared == -math.inf
        self._compare_at = self._quiet_by = math.inf
        self._overran = self._others_rows = self._found_none = False
        self._started = now = trio.current_time()
        view, making, fights = self._seen().frozen(), set(self._making), self._fights
        tunnel_wanted, mended, deleted = self._tunnel(), list[Named](), list[str]()

        def work() -> tuple[list[Op], list[PutForwardAccepts | DelForwardAccepts]]:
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
            deleted.extend(name for name in unrecorded if name not in self._cache.have.links)
            self._publish()
            done = [op for op in repairs if op not in self._cache.failed]
            return done, [op for op in self._done_to_accepts(ops) if op not in done]

        try:
            repaired, accepts_changed = await self.in_kernel_thread(self._counted, work)
            self.trouble = None
        except KernelError as error:
            repaired, accepts_changed, self.trouble = [], [], error
        self._compared = trio.current_time()
        self._try_refused_again()
        if repaired and not first:
            self._on_repair(repaired)
        if deleted:
            self._on_unrecorded(deleted)
        if mended:
            self._on_tunnel_repair(mended)
        if accepts_changed:
            self._on_forward_accepts(accepts_changed)
        if self._fights != fights:
            self._on_fight(self._fights)

    def _counted(self, work: Callable[[], T]) -> T:
        """Do the work of a comparison and note its cost. Runs in the kernel thread."""
        begun = self._used()
        try:
            return work()
        finally:
            self._cost = self._used() - begun

    def _try_refused_again(self) -> None:
        """Compare soon where the kernel has refused something. What it refused while a device was made or deleted it
        takes a moment later. What it keeps refusing waits longer each time."""
        if not self._failed and self.tunnel_trouble() is None:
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
        """Carry ops out between what the tunnel lacks and what it no longer needs. Return what was put right of it after
        others' changes. Runs in the kernel thread."""
        if self._tunnels is None:
            self._carry_out(ops, peers)
            return []
        mended = self._tunnels.ensure(want, deletions=deletions, look=look)
        self._carry_out(ops, peers)
        if not self._cache.failed:
            self._tunnels.drop(want, deletions=deletions)
        return mended

    def _carry_out(self, ops: Sequence[Op], peers: Mapping[str, PeerSpec] | None = None) -> None:
        """Carry ops out and tell the kernel cache the outcome. Runs in the kernel thread."""
        if not ops:
            return
        try:
            refused = self._namespace.apply(ops, peers or {})
        except KernelError as error:
            refused = [(op, error) for op in singly(ops)]  # the next comparison finds out how many were done
        self._cache.done(ops, refused)

    def _done_to_accepts(self, ops: Sequence[Op]) -> list[PutForwardAccepts | DelForwardAccepts]:
        """Return what was done to others' chains. Runs in the kernel thread."""
        kinds = PutForwardAccepts, DelForwardAccepts
        done = [
            op for op in ops if type(op) in kinds and op not in self._cache.failed
        ]  # 300,000: no isinstance
        return cast("list[PutForwardAccepts | DelForwardAccepts]", done)

    def _inspect(
        self, view: View, tunnel_wanted: Tunnel | None, others_rows: bool
    ) -> dict[str, list[Finding]]:
        """Compare the kernel with what is wanted. Runs in the kernel thread.

        To ask large VXLAN devices for their rows takes less than half the time of their list, but does not show rows
        that nobody wants. So the list is read where there may be such rows, and where any FDB row differs."""
        by_mac = set() if others_rows else self._cache.large_vxlans()
        found = self._findings(view, by_mac)
        if by_mac and any(map(_about_fdb, found.values())):
            found = self._findings(view, set())
        if self._tunnels is not None and tunnel_wanted is not None:
            found["missing"] += self._tunnels.findings(tunnel_wanted)
        return found

    def _findings(self, view: View, by_mac: Set[str]) -> dict[str, list[Finding]]:
        """Work out what is wanted while the kernel's rows are read, and compare."""
        self._namespace.read_ahead(by_mac)
        parts = desired_parts(view)
        dump = self._namespace.dump(view.cluster, expected=[part.kernel for part in parts.values()])
        return self._cache.inspect(view, parts, dump)

    def _publish(self) -> None:
        """Copy what the loop's thread asks for. Runs in the kernel thread."""
        self._failed = dict(self._cache.failed)
        self._vanished = dict(self._cache.vanished)
        self._orphans = dict(self._cache.orphans)
        self._counts = self._cache.counts()
        self._withheld = self._cache.withheld
        self._fights: Set[Named] = frozenset(self._cache.fights.going)


def _about_fdb(found: Iterable[Finding]) -> bool:
    return any(finding.object == "fdb" for finding in found)


def _concerns_us(event: KernelEvent) -> bool:
    """Return whether an event may mean that something of ours was changed: not our own doings, others' devices,
    multicast neighbours (the kernel's, by the thousand) and what a caller moves to its namespace. A macvlan or ipvlan
    there has no events; the next full comparison looks after it."""
    if event.mine or event.name.startswith((names.PEER, names.CONTAINER_DEVICE)):
        return False
    if isinstance(event.row, NeighKey) and ipaddress.ip_address(event.row.ip).is_multicast:
        return False
    return not event.name or names.is_ours(event.name) or event.what == "route"
