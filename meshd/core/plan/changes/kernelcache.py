"""Caches the desired and the last known kernel state, so that applying a change needs no netlink dump.

The cache decides which kernel operations (ops) a change requires, which objects may be deleted immediately,
and which ops are repairs (they undo another program's changes). It has no clock or threads and applies
nothing: the reconciler reports the outcome of the ops.

An object is deleted immediately only if this daemon saw the local record that it belonged to, and then saw
that record removed. So a daemon that restarts without its records deletes nothing. All other unwanted objects
are kept until the caller passes ``deletions=True``.

The state is kept by desired_state.py, actual_state.py and local_devices.py. This module compares them.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence, Set

from meshd.core.plan import desired, names, objects
from meshd.core.plan.changes import kinds, ops, rowevents, set_operations
from meshd.core.plan.changes.actual_state import ActualState
from meshd.core.plan.changes.desired_state import DesiredState, treat_existing_as_desired
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.findings import list_kernel_differences
from meshd.core.plan.changes.flapping import FlapDetector
from meshd.core.plan.changes.local_devices import LocalDevices
from meshd.core.plan.changes.rowevents import FdbNeighEvent, RowKey
from meshd.core.plan.host.orphans import orphans
from meshd.core.plan.network_state import DesiredNetworkState
from meshd.core.plan.objects import KernelObjects
from meshd.core.plan.view import View
from meshd.errors import KernelError
from meshd.model import Attachment, EndpointId, NetworkId


class KernelCache:
    """Computes the ops that bring this host's kernel to the desired state, and tracks their outcome."""

    def __init__(self) -> None:
        self.desired = DesiredState()
        self._actual = ActualState()
        self.local = LocalDevices()
        self.flapping = FlapDetector()  # objects that another program keeps changing
        # Kernel operations that were refused or postponed since the last full comparison with the kernel.
        self.failed: dict[ops.Op, KernelError] = {}
        # True if unwanted objects were kept because deletions were not allowed.
        self.deletions_withheld = False

    @property
    def have(self) -> KernelObjects:
        """The objects that the kernel is believed to have."""
        return self._actual.kernel

    def compare(
        self,
        view: View,
        actual: KernelObjects,
        now: float,
        *,
        deletions: bool,
        devices: Mapping[int, str] | None = None,
    ) -> tuple[list[ops.Op], list[ops.Op]]:
        """Compare a dump of the kernel's state with the desired state, and return the operations to apply.

        ``actual`` holds meshd's objects and ``devices`` all devices (see objects.KernelDump). Returns all
        ops, and the subset that repairs changes made by other programs. Ops that failed earlier are retried,
        except on objects that another program keeps changing.
        """
        self._actual.reuse_equal_entries(actual)
        wanted = self.desired.recompute(view, actual)
        cached = self._actual.replace(actual, wanted)
        self.local.compare(view, wanted, actual, devices or {}, now)
        self.deletions_withheld = not deletions and set_operations.count_objects(self._actual.unwanted) > 0
        needed_ops = diff(wanted, actual, deletions=deletions, gone=self.desired.removed)
        postponed = self.flapping.postponed_ops(needed_ops, actual, now)
        self.failed = {op: _flapping_error(wait) for op, wait in postponed.items()}
        needed_ops = [op for op in needed_ops if op not in postponed]
        repairs: list[ops.Op] = []
        # At start-up the cache is empty, so nothing can be recognised as another program's change.
        if needed_ops and cached != KernelObjects():
            outstanding_ops = set(diff(wanted, cached, deletions=True))
            repairs = [op for op in needed_ops if op not in outstanding_ops]
        self.flapping.note(repairs, actual, now)
        set_operations.clear_gradually(cached)
        if not any(
            op.kind is kinds.FDB or op.kind is kinds.NEIGH for op in itertools.chain(needed_ops, postponed)
        ):
            self._actual.share_entries_with_desired(wanted)
        return needed_ops, repairs

    def unrecorded_devices(self) -> list[str]:
        """Return the names of containers' devices that exist, but whose endpoint this daemon never knew."""
        links = self._actual.unwanted.links.items()
        return [
            name
            for name, link in links
            if objects.made_by_attach(link) and name not in self.desired.removed.links
        ]

    def handle_entry_events(
        self, events: Mapping[RowKey, FdbNeighEvent], now: float
    ) -> tuple[list[ops.Op], bool]:
        """Process events about FDB and neighbour entries that another program has changed.

        Returns the ops that repair the entries, and a flag. If the flag is false, the ops are not enough and
        the caller must also run ``compare``. After applying the ops, pass them to ``record_entry_repairs``.
        """
        needed_ops: dict[ops.Op, None] = {}
        is_complete = True
        for key, event in events.items():
            key, event = self._as_displaced_entry(key, event)
            op = rowevents.desired_put_op(self.desired.parts.values(), key)
            cached_op = rowevents.put_op_for_entry(self.have, key)
            if op is None and event.gone:
                if cached_op is not None:
                    self.done([rowevents.delete_op_for_entry(key)], ())
            elif op is None:
                # meshd does not want this entry. If it looks like one of meshd's, a full comparison is
                # needed. Otherwise it belongs to another program and is ignored.
                if event.value is not None:
                    is_complete = False
            elif event.value == op.value:
                self.done([op], ())
            elif op == cached_op:
                needed_ops |= dict.fromkeys(rowevents.repair_ops(op, event))
            else:
                is_complete = False
        postponed = self.flapping.postponed_ops([*needed_ops], self.have, now)
        self.failed.update({op: _flapping_error(wait) for op, wait in postponed.items()})
        return [op for op in needed_ops if op not in postponed], is_complete

    def record_entry_repairs(self, repairs: Sequence[ops.Op], now: float) -> None:
        """Count repairs of single FDB and neighbour entries, to detect entries that keep being changed."""
        self.flapping.note(repairs, self.have, now)

    def _as_displaced_entry(self, key: RowKey, event: FdbNeighEvent) -> tuple[RowKey, FdbNeighEvent]:
        """Translate an event about a MAC that moved to another bridge port into one about meshd's FDB entry.

        Any other event is returned unchanged.
        """
        if event.gone:
            return key, event
        displaced_key = rowevents.displaced_fdb_entry(self.desired.parts.values(), key, event.bridge)
        if displaced_key is None:
            return key, event
        return displaced_key, FdbNeighEvent(bridge=event.bridge)

    def change(
        self,
        view: View,
        networks: Set[NetworkId],
        endpoints: Mapping[NetworkId, Set[EndpointId]],
        *,
        deletions: bool,
    ) -> list[ops.Op]:
        """Return the ops needed after records have changed. Ops that already failed are not repeated.

        The ``networks`` are recomputed completely. ``endpoints`` holds the changed endpoints, by network.

        If only remote endpoints changed, only their FDB and neighbour entries are compared. ``view`` may then
        hold just those endpoints (View.narrow), and the firewall is not examined.
        """
        networks_to_recompute = set(networks)
        for network_id, endpoint_ids in endpoints.items():
            for id_ in endpoint_ids & view.attachments.keys():
                if self._handle_attach(network_id, id_, view):
                    networks_to_recompute.add(network_id)
            for id_ in (endpoint_ids & self.local.attachments.keys()) - view.attachments.keys():
                self._handle_detach(self.local.remove(id_))
        cached = self._actual.kernel
        view, delta = self.desired.update(view, networks_to_recompute, endpoints, cached)
        self._cache_attached_devices(view, delta.wanted)
        wanted, actual = self.desired.objects_to_compare(view, delta, cached)
        unwanted = set_operations.difference(actual, wanted)
        set_operations.subtract_in_place(self._actual.unwanted, wanted)
        set_operations.merge_into(self._actual.unwanted, unwanted)
        if not deletions and set_operations.count_objects(unwanted) > 0:
            self.deletions_withheld = True
        needed_ops = diff(
            wanted, actual, deletions=deletions, gone=self.desired.removed, in_bulk=not self.failed
        )
        if not self.failed:
            return needed_ops
        return [op for op in needed_ops if op not in self.failed]

    def _handle_attach(self, network_id: NetworkId, id_: EndpointId, view: View) -> bool:
        """Note that a local endpoint was attached or changed.

        Failed ops on its device, its network's devices or the firewall may now be retried. Returns whether
        there were any.
        """
        attachment = view.attachments[id_]
        link = attachment.host_if
        if self.local.update(id_, view.endpoints.get(id_), attachment):
            # The attach created a new device, so forget any cached device of the same name.
            self._actual.drop_devices({link} & self.have.links.keys())
        devices = {link, names.vxlan(network_id), names.bridge(network_id)}
        retryable_ops = [op for op in self.failed if op.device in devices or isinstance(op, ops.SetFirewall)]
        for op in retryable_ops:
            del self.failed[op]
        return bool(retryable_ops)

    def _handle_detach(self, attachment: Attachment) -> None:
        for op in [op for op in self.failed if op.device == attachment.host_if]:
            del self.failed[op]

    def _cache_attached_devices(self, view: View, wanted: KernelObjects) -> None:
        """Add local endpoints' devices to the cache: an attach creates the device before the record."""
        missing = self.local.missing_names(view)
        for name, link in wanted.links.items():
            presumed = objects.made_by_attach(link) and name not in self.have.links and name not in missing
            if presumed and ops.PutLink(link) not in self.failed:
                unconfigured = objects.Link(name, "veth", alias="", mtu=0, up=False)
                self.have.links[name] = unconfigured if link.kind == "veth" else link

    def done(self, applied_ops: Iterable[ops.Op], refused: Iterable[tuple[ops.Op, KernelError]]) -> None:
        """Update the cache with the outcome of ops, in the order in which they were applied."""
        failures = dict(refused)
        deleted_devices = set[str]()
        if failures:
            applied_ops = ops.expand_batch_ops(applied_ops)
        for kind, group in itertools.groupby(applied_ops, type):
            if kind in (ops.PutFdb, ops.PutNeigh) and not failures:
                self._actual.record_written_entries(
                    kind, group
                )  # fast path, because there may be 300,000 such ops
                continue
            for op in group:
                error = failures.get(op) if failures else None
                if error is None and isinstance(op, ops.DelLink):
                    deleted_devices.add(op.key)
                elif error is None:
                    self._actual.record(op, self.desired.parts.values())
                    if isinstance(op, ops.RenameLink):
                        self.local.restored(op.new)
                else:
                    self.failed[op] = error
                    if isinstance(op, ops.PutLink) and objects.made_by_attach(op.link):
                        # The cache assumed that the attach had created this device, but it may not exist.
                        self.have.links.pop(op.link.name, None)
        self._actual.drop_devices(deleted_devices)

    def networks(self) -> set[NetworkId]:
        """Return the networks that have desired state on this host."""
        return set(self.desired.parts)

    def inspect(
        self, view: View, parts: Mapping[NetworkId, DesiredNetworkState], dump: objects.KernelDump
    ) -> dict[str, list[objects.Finding]]:
        """Compare a fresh dump with the desired state, for ``meshctl diff`` (findings.py).

        ``parts`` is the result of desired_state_by_network(view), and its entries are emptied. The cached
        state is not used for the comparison, because it may be wrong.
        """
        for part in parts.values():
            if part.unknown:
                treat_existing_as_desired(part, dump.ours, view.cluster)
        refused = {op.named: _failure_reason(error) for op, error in self.failed.items()}
        wanted = desired.merge_network_states(view, parts)
        for id_, reason in orphans(view.attachments, view.attachments, dump.devices).items():
            refused[kinds.LINK.named(view.attachments[id_].host_if)] = reason
        result = list_kernel_differences(wanted, dump, refused, names.nft_table_name(view.vxlan_port))
        for part in parts.values():
            result["missing"].extend(part.omitted.values())
        for kernel in (dump.ours, *(part.kernel for part in parts.values())):
            set_operations.clear_gradually(kernel)
        return result

    def counts(self) -> dict[str, int]:
        """Return how many objects are ``missing`` and ``stale``, as far as is known without a dump."""
        missing = sum(self.desired.omitted.values()) + len(self.failed) + len(self.local.orphans)
        return {"missing": missing, "stale": set_operations.count_objects(self._actual.unwanted)}


def _failure_reason(error: KernelError) -> str:
    if error.errno:
        return f"the kernel refused: {error.words or error.what}"
    return error.what


def _flapping_error(wait: float) -> KernelError:
    return KernelError(f"{kinds.FOUGHT_OVER}; retrying in {wait:.0f} s")
