"""The reconciler's work in the kernel thread.

plan/changes/kernelcache.py computes the kernel operations (ops), and kernel/namespace.py applies them.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import NamedTuple

import msgspec

from meshd.core.plan import guard
from meshd.core.plan.barrier import FilterAttachPoint
from meshd.core.plan.changes.kernelcache import KernelCache
from meshd.core.plan.changes.kinds import ROUTE, Named
from meshd.core.plan.changes.ops import (
    DelAddr,
    DelLink,
    Op,
    PutAddr,
    PutLink,
    RemakeLink,
    RenameLink,
    SetFirewall,
    expand_batch_ops,
)
from meshd.core.plan.changes.routing import Wanted
from meshd.core.plan.changes.rowevents import FdbNeighEvent, RowKey
from meshd.core.plan.desired import BRIDGED_DRIVERS, desired_state_by_network
from meshd.core.plan.firewall import render
from meshd.core.plan.objects import Finding
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.core.plan.tunnel import Tunnel
from meshd.core.plan.view import View
from meshd.errors import KernelError
from meshd.model import EndpointId, NetworkId
from meshd.system.agent.forwarding import ForwardingManager
from meshd.system.agent.reconcile.bypass import FastPathListener, WrittenKernelState
from meshd.system.agent.reconcile.pending import ChangeBatch
from meshd.system.agent.routing import RouteReconciler
from meshd.system.agent.rulesets import Rulesets
from meshd.system.agent.tunnels import Tunnels
from meshd.system.kernel.devices.links import VethPeerSpec
from meshd.system.kernel.firewall.nfttool import UnusableNftError
from meshd.system.kernel.namespace import Namespace

Findings = dict[str, list[Finding]]
"""The objects that are ``missing``, ``stale`` (meshd's, but unwanted) and ``foreign`` (not meshd's)."""


class KernelStatus(NamedTuple):
    """A copy of the kernel thread's results, for the event loop to read."""

    failed: dict[Op, KernelError]  # the ops that the kernel has rejected
    refused_filters: dict[
        FilterAttachPoint, KernelError
    ]  # the policy barrier's tc filters that it has rejected
    vanished: dict[EndpointId, float]  # the local endpoints whose device is missing, and since when
    orphans: dict[EndpointId, str]  # those whose device was deleted with its parent interface
    counts: dict[str, int]  # how many objects are ``missing`` and ``stale``
    contested: Set[Named]  # the objects that another program keeps changing
    has_barrier: bool
    routes_failed: bool  # whether one of the features' routing rules or routes could not be written
    deletions_withheld: bool  # whether unwanted objects are kept until this host is in sync


class DesiredState(NamedTuple):
    """A copy of the state to write, taken on the event loop."""

    view: View
    tunnel: Tunnel | None
    elements: Sequence[tuple[Ruleset, Changes]]  # the changes to the features' nftables sets
    routing: Wanted | None  # the features' routing rules and routes, or None if they have not changed
    deletions: bool  # whether kernel objects without a record may be deleted


class ComparisonResult(msgspec.Struct):
    """The outcome of a full comparison. If ``error`` is set, the other fields say what was done before it."""

    repaired: list[Op] = []  # the ops that undid other programs' changes
    repaired_extras: list[Named] = []  # the repaired objects that have no ops: rules, tc filters, the tunnel
    cut_off: list[str] = []  # the containers' devices that were deleted because they have no record
    cost_s: float = 0.0  # CPU time
    error: KernelError | None = None
    nft_error: UnusableNftError | None = None  # the comparison is complete, but nft can load no rules


class KernelWriter:
    """Reads and writes the kernel. All methods run in the kernel thread; the event loop reads ``status``."""

    def __init__(
        self,
        namespace: Namespace,
        rulesets: Rulesets,
        passage: ForwardingManager,
        tunnels: Tunnels,
        cpu_time: Callable[[], float],
    ) -> None:
        self._namespace = namespace
        self._rulesets = rulesets
        self._forwarding = passage
        self._tunnels = tunnels
        self._cpu_time = cpu_time
        self._cache = KernelCache()
        self._barrier = namespace.barrier
        self.routes = RouteReconciler(namespace.routing, namespace.has_other_cluster)
        self._bypass: FastPathListener | None = None
        self._publish_status()

    def set_bypass(self, bypass: FastPathListener | None) -> None:
        """Tell ``bypass`` of all writes from now on, and close the former one, which would miss them."""
        if self._bypass is not None:
            self._bypass.close()
        self._bypass = bypass

    def _written_state(self, view: View) -> WrittenKernelState:
        barred = {each.port for each in self._barrier.inherited}
        return WrittenKernelState(view, self._cache.desired.parts, self._rulesets.elements, barred)

    def _publish_status(self) -> None:
        cache = self._cache
        barrier = self._barrier
        counts = cache.counts()
        counts["missing"] += self._rulesets.failed() + len(self._forwarding.blocked) + barrier.missing
        for what, count in self.routes.counts().items():
            counts[what] += count
        self.status = KernelStatus(
            failed=dict(cache.failed),
            refused_filters=dict(barrier.refused),
            vanished=dict(cache.local.vanished),
            orphans=dict(cache.local.orphans),
            counts=counts,
            contested=frozenset(cache.flapping.contested),
            has_barrier=barrier.in_use,
            routes_failed=bool(self.routes.refused or self.routes.error),
            deletions_withheld=cache.deletions_withheld
            or self.routes.deletions_withheld
            or self._rulesets.has_pre_restart_elements()
            or bool(barrier.expendable(keep_pods=self._rulesets.are_pod_rules_pending())),
        )

    # --- changes and repairs --------------------------------------------------------------------------------
    def apply(self, batch: ChangeBatch, desired: DesiredState, peers: Mapping[str, VethPeerSpec]) -> None:
        """Write a batch of changes without reading the kernel. ``peers`` has the veth pairs to create."""
        view = desired.view
        networks = batch.networks
        self.routes.begin(desired.routing, view.cluster)
        self._write_rulesets(desired.elements)
        if batch.everything:
            networks = networks | view.networks.keys() | view.bridges.keys() | self._cache.networks()
        ops = self._cache.change(view, networks, batch.endpoints, deletions=desired.deletions)
        self._apply_with_tunnel(ops, desired, peers=peers)
        if any(map(_affects_guard, ops)):
            self._guard_networks(view)
        devices = (op.key for op in ops if isinstance(op, (PutLink, RemakeLink, DelLink)))
        self._barrier.extend(
            self._cache.have.links, devices, has_rules=self._rulesets.has_barrier_mark_rules()
        )
        self.routes.finish(_devices_affecting_routes(ops), deletions=desired.deletions)
        if self._bypass is not None:
            changed = {**dict.fromkeys(networks, frozenset[EndpointId]()), **batch.endpoints}
            self._bypass.after_changes(self._written_state(view), changed)
        self._enable_forwarding(view, networks | batch.endpoints.keys())
        if (batch.networks or batch.everything) and desired.deletions:
            self._disable_forwarding(view)
        self._publish_status()

    def repair_fdb_neigh_entries(
        self, entries: Mapping[RowKey, FdbNeighEvent], now: float
    ) -> tuple[list[Op], bool]:
        """Repair changed FDB and neighbour entries. Return the applied ops, and whether they were enough."""
        ops, enough = self._cache.handle_entry_events(entries, now)
        self._apply_ops(ops)
        done = [op for op in ops if op not in self._cache.failed]
        self._cache.record_entry_repairs(done, now)
        self._publish_status()
        return done, enough and len(done) == len(ops)

    def repair_foreign_firewalls(self, now: float) -> None:
        """Follow other programs' changes to their firewalls and to IP forwarding."""
        self._cache.flapping.count_rule_repairs(self._forwarding.repair(), now)
        self._publish_status()

    def compare(
        self, desired: DesiredState, rulesets: Sequence[Ruleset], protected: Set[str], now: float
    ) -> ComparisonResult:
        """Dump the kernel and repair all differences. The devices in ``protected`` are left alone."""
        result = ComparisonResult()
        began = self._cpu_time()
        try:
            self._compare_and_repair(desired, rulesets, protected, now, result)
        except KernelError as error:
            result.error = error
        result.cost_s = self._cpu_time() - began
        return result

    def _compare_and_repair(
        self,
        desired: DesiredState,
        rulesets: Sequence[Ruleset],
        protected: Set[str],
        now: float,
        result: ComparisonResult,
    ) -> None:
        view = desired.view
        deletions = desired.deletions
        cache = self._cache
        self.routes.begin(desired.routing, view.cluster, check=True)
        self._write_rulesets(desired.elements)  # before the devices, since the rules may protect containers
        result.repaired_extras += self._rulesets.repair(rulesets, deletions=deletions)
        rules = render(gossip_port=view.gossip_port, vxlan_port=view.vxlan_port)
        dump = self._namespace.dump(view.cluster, rules)
        for name in protected:
            dump.ours.links.pop(name, None)
        ops, repairs = cache.compare(view, dump.ours, now, deletions=deletions, devices=dump.devices)
        restored = self._namespace.restore_subnet_routes(dump.lost_routes) if dump.lost_routes else []
        unrecorded = cache.unrecorded_devices()
        result.repaired_extras += self._apply_with_tunnel(ops, desired, read_tunnel=True)
        links = cache.have.links
        self._guard_networks(view)
        has_rules = self._rulesets.has_barrier_mark_rules()
        result.repaired_extras += self._barrier.repair(
            links, has_rules=has_rules, deletions=deletions, keep_pods=self._rulesets.are_pod_rules_pending()
        )
        self.routes.finish(_devices_affecting_routes(ops), deletions=deletions)
        rerouted = [*map(ROUTE.named, restored), *self.routes.take_repaired_entries()]
        cache.flapping.count_rule_repairs(rerouted, now)
        result.repaired_extras += rerouted
        if self._bypass is not None:
            self._bypass.after_comparison(self._written_state(view))
        result.cut_off = [name for name in unrecorded if name not in links]
        self._enable_forwarding(view, view.networks.keys())
        if deletions:
            self._disable_forwarding(view)
        self.repair_foreign_firewalls(now)
        result.repaired = [op for op in repairs if op not in cache.failed]
        if not any(isinstance(op, SetFirewall) for op in cache.failed):
            try:
                self._namespace.prune_rules()
            except UnusableNftError as error:
                result.nft_error = error

    def _guard_networks(self, view: View) -> None:
        """Update the network guard, unless the kernel lacks the rules without which it drops everything."""
        have = self._cache.have
        if have.firewall == render(gossip_port=view.gossip_port, vxlan_port=view.vxlan_port):
            self._barrier.guard_networks(have)

    def _write_rulesets(self, elements: Sequence[tuple[Ruleset, Changes]]) -> None:
        """Write the features' set elements, after lifting the policy barrier where an isolation ends."""
        if self._bypass is not None:
            self._bypass.before_rules(elements)
        for _, changes in elements:
            self._barrier.lift(changes, self._cache.have.links)
        self._rulesets.write(elements)
        if elements:
            with suppress(KernelError):  # the next comparison tries again, and reports a failure
                self._namespace.follow_tables()

    def _apply_with_tunnel(
        self,
        ops: Sequence[Op],
        desired: DesiredState,
        *,
        read_tunnel: bool = False,
        peers: Mapping[str, VethPeerSpec] | None = None,
    ) -> Sequence[Named]:
        """Set up the WireGuard tunnel, apply the kernel operations, then remove the tunnel if it is unneeded.

        Returns the tunnel objects that were repaired after another program changed them.
        """
        repaired = self._tunnels.ensure(desired.tunnel, deletions=desired.deletions, look=read_tunnel)
        self._apply_ops(ops, peers)
        if not self._cache.failed:
            self._tunnels.drop(desired.tunnel, deletions=desired.deletions)
        return repaired

    def _apply_ops(self, ops: Sequence[Op], peers: Mapping[str, VethPeerSpec] | None = None) -> None:
        """Apply kernel operations and record the outcome in the kernel cache."""
        if not ops:
            return
        try:
            refused = self._namespace.apply(ops, peers or {})
        except KernelError as error:
            # Count all operations as failed. The next comparison with the kernel finds out which of them
            # succeeded.
            refused = [(op, error) for op in expand_batch_ops(ops)]
        self._cache.done(ops, refused)

    def _enable_forwarding(self, view: View, changed: Set[NetworkId]) -> None:
        """Let the host forward the packets of its networks among ``changed``."""
        here = (view.networks[id_] for id_ in self._cache.networks() & changed if id_ in view.networks)
        bridged = (network for network in here if network.driver in BRIDGED_DRIVERS)
        self._forwarding.follow(view, bridged, in_use=bool(self._cache.have.firewall))

    def _disable_forwarding(self, view: View) -> None:
        """Stop forwarding the IP versions that no network has, unless a network's record is missing."""
        if view.enable_forwarding and not any(part.unknown for part in self._cache.desired.parts.values()):
            bridged = (network for network in view.networks.values() if network.driver in BRIDGED_DRIVERS)
            self._forwarding.keep_only(bridged)

    def set_barrier_exemption(self, port: str, exempt: bool) -> None:
        """Take the policy barrier off a bridge port, or put it back. Raises KernelError."""
        if self._bypass is not None:
            self._bypass.spare(port, spared=exempt)
        self._barrier.spare(port, self._cache.have.links, spared=exempt)
        self._publish_status()

    # --- findings -------------------------------------------------------------------------------------------
    def inspect(self, view: View, tunnel: Tunnel | None) -> Findings:
        """Compare the kernel with the desired state, which is computed while another thread reads the FDB."""
        self._namespace.read_ahead()
        parts = desired_state_by_network(view)
        dump = self._namespace.dump(view.cluster, expected=[part.kernel for part in parts.values()])
        found = self._cache.inspect(view, parts, dump)
        if tunnel is not None:
            found["missing"] += self._tunnels.findings(tunnel)
        return found

    def add_filter_findings(self, found: Findings) -> None:
        """Add the missing and stale tc filters to ``found``."""
        missing, stale = self._barrier.findings(self._cache.have.links)
        found["missing"] += missing + (self._bypass.missing() if self._bypass else [])
        found["stale"] += stale

    # --- before the daemon exits ----------------------------------------------------------------------------
    def release_forwarding(self) -> None:
        """Turn off the forwarding that the daemon turned on, unless a network or relaying needs it."""
        if not self._cache.have.firewall and not self._forwarding.relay_device:
            self._forwarding.release()


def _affects_guard(op: Op) -> bool:
    if isinstance(op, (PutLink, RemakeLink, RenameLink, PutAddr, DelAddr)):
        return guard.is_guarded(op.device)
    return isinstance(op, SetFirewall)


def _devices_affecting_routes(ops: Iterable[Op]) -> Iterator[str]:
    """Yield the devices that may have lost their routes through these ops, or can only now get routes."""
    return (op.device for op in ops if isinstance(op, (PutLink, RenameLink, DelLink, DelAddr)))
