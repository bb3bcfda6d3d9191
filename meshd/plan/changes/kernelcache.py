"""Caches the desired and the last known kernel state, so that applying a change needs no netlink dump.

The cache decides which kernel operations (ops) a change requires, which objects may be deleted immediately,
and which ops are repairs (they undo another program's changes). It has no clock or threads and applies
nothing: the reconciler reports the outcome of the ops.

An object is deleted immediately only if this daemon saw the local record that it belonged to, and then saw
that record removed. So a daemon that restarts without its records deletes nothing. All other unwanted objects
are kept until the caller passes ``deletions=True``.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any

import msgspec

from meshd.errors import KernelError
from meshd.model import HOST_NETNS, Attachment, Endpoint, EndpointId, HostFacts, HostId, NetworkId
from meshd.plan import desired, elements, firewall, names, objects
from meshd.plan.changes import kernels, kinds, ops, rowevents
from meshd.plan.changes.diff import diff
from meshd.plan.changes.findings import findings
from meshd.plan.changes.flapping import Fights
from meshd.plan.changes.rowevents import EntryEvent, RowKey
from meshd.plan.elements import Elements
from meshd.plan.host.orphans import orphans
from meshd.plan.objects import Kernel
from meshd.plan.part import (
    Part,
    add_local,
    add_remote,
    add_service,
    has_conflict,
    remote_rows,
    remove_local,
    remove_remote,
    remove_service,
)
from meshd.plan.view import View
from meshd.state.networks.lan import is_routed

LARGE_ENDPOINTS = 20_000  # with fewer remote endpoints than this, dumping a VXLAN FDB takes under 0.2 s


class KernelCache:
    """The desired and the believed state of this host's kernel."""

    def __init__(self) -> None:
        self.have = Kernel()  # the objects that the kernel is believed to have
        # Kernel operations that were refused or postponed since the last full comparison with the kernel.
        self.failed: dict[ops.Op, KernelError] = {}
        # Local endpoints whose device is missing, and since when (monotonic seconds).
        self.vanished: dict[EndpointId, float] = {}
        # Local endpoints whose device was deleted with its parent interface, each with an explanation.
        self.orphans: dict[EndpointId, str] = {}
        self.withheld = False  # true if unwanted objects were kept because deletions were not allowed
        self.fights = Fights()  # objects that another program keeps changing
        self._unwanted = Kernel()  # objects that are believed to exist but are not desired
        self._want: dict[NetworkId, Part] = {}
        # Per network, how many endpoints could not be given FDB and neighbour entries (Part.omitted).
        self._omitting: dict[NetworkId, int] = {}
        self._gone = Kernel()  # unwanted objects whose local record was removed; safe to delete at once
        # The FDB entries that the kernel is believed to have, by the name of the endpoint's device.
        self._of_port: dict[str, set[objects.FdbKey]] = {}
        self._plugged: dict[EndpointId, Attachment] = {}
        self._members: Elements = {}
        self._text = ""  # the desired definition of meshd's nftables tables, in nft's syntax
        self._hosts: dict[HostId, HostFacts] = {}

    def compare(
        self,
        view: View,
        found: Kernel,
        now: float,
        *,
        deletions: bool,
        devices: Mapping[int, str] | None = None,
    ) -> tuple[list[ops.Op], list[ops.Op]]:
        """Compare a dump of the kernel's state with the desired state, and return the operations to apply.

        ``found`` holds meshd's objects and ``devices`` all devices (see objects.Dump). Returns all ops, and
        the subset that repairs changes made by other programs. Ops that failed earlier are retried, except on
        objects that another program keeps changing.
        """
        parts = desired.desired_parts(view)
        known = self._want.keys() | {id_ for id_, part in parts.items() if _is_here(part)}
        for network_id in known:
            self._replace(view, network_id, parts.get(network_id) or Part(network_id), found)
        self._note_omitted(known)
        self._hosts = dict(view.hosts)
        whole = desired.merged(view, self._want)
        self._text, self._members = whole.firewall, desired.member_elements(view) if whole.firewall else {}
        before, self.have, self.failed = self.have, found, {}
        self._note_vanished(view, whole, now)
        self._of_port, self._plugged = _by_port(found), dict(view.attachments)
        self.orphans = orphans(self.vanished, view.attachments, devices or {})
        self._gone = kernels.overlap(self._gone, found)
        self._unwanted = kernels.beyond(found, whole)
        self.withheld = not deletions and kernels.size(self._unwanted) > 0
        todo = diff(whole, found, deletions=deletions, gone=self._gone)
        held = self.fights.held(todo, found, now)
        self.failed = {op: _flapping(wait) for op, wait in held.items()}
        todo = [op for op in todo if op not in held]
        repairs: list[ops.Op] = []
        # At start-up the cache is empty, so nothing can be recognised as another program's change.
        if todo and before != Kernel():
            owed = set(diff(whole, before, deletions=True))
            repairs = [op for op in todo if op not in owed]
        self.fights.note(repairs, found, now)
        kernels.let_go(before)
        if not any(op.kind is kinds.FDB or op.kind is kinds.NEIGH for op in itertools.chain(todo, held)):
            self._share_rows(whole)
        return todo, repairs

    def unrecorded(self) -> list[str]:
        """Return the names of containers' devices that exist, but whose endpoint this daemon never knew."""
        links = self._unwanted.links.items()
        return [name for name, link in links if objects.made_by_attach(link) and name not in self._gone.links]

    def _share_rows(self, whole: Kernel) -> None:
        """Save memory by sharing the dicts of FDB and neighbour entries with the desired state, if equal.

        This saves 30 MB at 100,000 endpoints. Call it only if no pending op concerns an FDB or neighbour
        entry.
        """
        have, read = self.have, Kernel()
        # Compare the sizes too: a desired FDB entry whose bridge port is missing is absent from the kernel,
        # although no operation is pending for it.
        if not self._unwanted.fdb and len(have.fdb) == len(whole.fdb):
            read.fdb, have.fdb = have.fdb, whole.fdb
        if not self._unwanted.neigh:
            read.neigh, have.neigh = have.neigh, whole.neigh
        kernels.let_go(read)

    def touched(self, rows: Mapping[RowKey, EntryEvent], now: float) -> tuple[list[ops.Op], bool]:
        """Process events about FDB and neighbour entries that another program has changed.

        Returns the ops that repair the entries, and a flag. If the flag is false, the ops are not enough and
        the caller must also run ``compare``. After applying the ops, pass them to ``repaired``.
        """
        todo: dict[ops.Op, None] = {}
        clear = True
        for key, told in rows.items():
            key, told = self._as_ours(key, told)
            op, have = rowevents.wanted(self._want.values(), key), rowevents.put_of(self.have, key)
            if op is None and told.gone:
                if have is not None:
                    self.done([rowevents.delete_of(key)], ())
            elif op is None:
                # meshd does not want this entry. If it looks like one of meshd's, a full comparison is
                # needed. Otherwise it belongs to another program and is ignored.
                clear = clear and told.says is None
            elif told.says == op.value:
                self.done([op], ())
            elif op == have:
                todo |= dict.fromkeys(rowevents.put_right(op, told))
            else:
                clear = False
        held = self.fights.held([*todo], self.have, now)
        self.failed.update({op: _flapping(wait) for op, wait in held.items()})
        return [op for op in todo if op not in held], clear

    def repaired(self, repairs: Sequence[ops.Op], now: float) -> None:
        """Count repairs of single FDB and neighbour entries, to detect entries that keep being changed."""
        self.fights.note(repairs, self.have, now)

    def _as_ours(self, key: RowKey, told: EntryEvent) -> tuple[RowKey, EntryEvent]:
        """Translate an event about a MAC that moved to another bridge port into one about meshd's FDB entry.

        Any other event is returned unchanged.
        """
        moved = None if told.gone else rowevents.moved_from(self._want.values(), key, told.bridge)
        return (key, told) if moved is None else (moved, EntryEvent(bridge=told.bridge))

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
        wanted, touched, whole = Kernel(), Kernel(), set(networks)
        for network_id, some in endpoints.items():
            for id_ in some & view.attachments.keys():
                if self._attached(network_id, id_, view.attachments[id_]):
                    whole.add(network_id)
            for id_ in (some & self._plugged.keys()) - view.attachments.keys():
                self._detached(self._plugged.pop(id_))
        new_hosts = view.hosts != self._hosts
        if new_hosts:
            self._hosts = dict(view.hosts)
        for network_id, some in endpoints.items():
            if not (network_id in whole or self._change_endpoints(view, network_id, some, wanted, touched)):
                whole.add(network_id)
        if whole:
            view = view.whole()
            for network_id, members in desired.members_of_each(view, whole).items():
                self._change_network(view, network_id, members, wanted, touched)
        self._note_omitted(whole | endpoints.keys())
        actual = kernels.overlap(self.have, touched)
        kernels.join(actual, kernels.overlap(self.have, wanted))
        for element in actual.elements.keys() - wanted.elements.keys():
            others = (part.kernel.elements for part in self._want.values())
            if not elements.device(element) and any(element in each for each in others):
                del actual.elements[element]  # another network still needs the same nftables set element
        if whole or new_hosts:
            self._firewall(view, wanted, actual)
        unwanted = kernels.beyond(actual, wanted)
        kernels.subtract(self._unwanted, wanted)
        kernels.join(self._unwanted, unwanted)
        self.withheld |= not deletions and kernels.size(unwanted) > 0
        todo = diff(wanted, actual, deletions=deletions, gone=self._gone, in_bulk=not self.failed)
        return [op for op in todo if op not in self.failed] if self.failed else todo

    def _firewall(self, view: View, wanted: Kernel, actual: Kernel) -> None:
        """Add the nftables rules, and the set elements for member hosts, to ``wanted`` and ``actual``.

        If the nftables tables must be recreated, the set elements of all networks are added too.
        """
        self._text = wanted.firewall = desired.firewall_text(view, self._want)
        actual.firewall = self.have.firewall
        before, self._members = self._members, desired.member_elements(view) if wanted.firewall else {}
        if wanted.firewall != actual.firewall:
            wanted.elements = dict(self._members)
            for part in self._want.values():
                wanted.elements |= part.kernel.elements
            actual.elements = dict(self.have.elements)
        elif before != self._members:
            wanted.elements.update(self._members)
            for element in before.keys() | self._members.keys():
                if element in self.have.elements:
                    actual.elements[element] = self.have.elements[element]

    def done(self, todo: Iterable[ops.Op], refused: Iterable[tuple[ops.Op, KernelError]]) -> None:
        """Update the cache with the outcome of ops, in the order in which they were applied."""
        failures, gone = dict(refused), set[str]()
        for kind, alike in itertools.groupby(ops.singly(todo) if failures else todo, type):
            if kind in (ops.PutFdb, ops.PutNeigh) and not failures:
                self._written(kind, alike)  # fast path, because there may be 300,000 such ops
                continue
            for op in alike:
                error = failures.get(op) if failures else None
                if error is None and isinstance(op, ops.DelLink):
                    gone.add(op.key)
                elif error is None:
                    self._done(op)
                else:
                    self.failed[op] = error
                    if isinstance(op, ops.PutLink) and objects.made_by_attach(op.link):
                        # The cache assumed that the attach had created this device, but it may not exist.
                        self.have.links.pop(op.link.name, None)
        self._deleted(gone)

    def _written(self, kind: type, written: Iterable[Any]) -> None:
        fdb, neigh = self.have.fdb, self.have.neigh
        for op in written:
            if kind is ops.PutNeigh:
                neigh[op.key] = op.value
            else:
                fdb[op.key] = op.value
                if op.value.local:
                    self._of_port.setdefault(op.key.dev, set()).add(op.key)

    def _done(self, op: ops.Op) -> None:
        if isinstance(op, (ops.PutFdb, ops.PutNeigh)):
            self._written(type(op), [op])
            return
        kernels.carry_out(self.have, op)
        if isinstance(op, ops.PutRows):
            self._of_port = _by_port(self.have)
        if isinstance(op, ops.RenameLink):
            kernels.rename(self._unwanted, {op.old: op.new})
            for part in self._want.values():
                kernels.subtract(self._unwanted, part.kernel)
            self._of_port = _by_port(self.have)
            back = [id_ for id_ in self.vanished if op.new in (names.veth(id_), names.container_device(id_))]
            self.vanished = {id_: at for id_, at in self.vanished.items() if id_ not in back}
        if isinstance(op, ops.Delete):
            kernels.carry_out(self._unwanted, op)
        elif isinstance(op, ops.SetFirewall):
            self._unwanted.firewall, self._unwanted.elements = "", {}

    def _deleted(self, gone: Set[str]) -> None:
        """Remove deleted devices, and all objects on them, from the cache.

        Endpoints' devices are deleted often and one at a time, so they are handled without scanning all
        entries.
        """
        links = [self.have.links[name] for name in gone if name in self.have.links]
        if any(link.kind not in objects.ATTACHED_KINDS for link in links):
            kernels.drop_devices(self.have, gone)
            kernels.drop_devices(self._unwanted, gone)
            self._of_port = _by_port(self.have)
            return
        # Containers' veths have no addresses or routes on the host; only --host-access devices do.
        hosts = {link.name for link in links if not objects.made_by_attach(link)}
        entries = [key for name in gone for key in self._of_port.pop(name, ())]
        for kernel in (self.have, self._unwanted):
            if hosts:
                kernel.addrs = {addr: None for addr in kernel.addrs if addr.dev not in hosts}
                kernel.routes = {route: None for route in kernel.routes if route.dev not in hosts}
            for name in gone:
                kernel.links.pop(name, None)
            for key in entries:
                kernel.fdb.pop(key, None)

    def networks(self) -> set[NetworkId]:
        """Return the networks that have desired state on this host."""
        return set(self._want)

    def large_vxlans(self) -> set[str]:
        """Return the VXLAN devices whose FDB is so large that looking up each MAC is faster than a dump.

        A device qualifies only if all its entries belong to remote endpoints. Each of its MACs is then in the
        bridge's FDB too.
        """
        if self.failed or self._unwanted.fdb:
            return set()
        parts = (part for part in self._want.values() if not (part.broadcast or part.served))
        return {part.device for part in parts if len(part.remote) >= LARGE_ENDPOINTS}

    def inspect(
        self, view: View, parts: Mapping[NetworkId, Part], dump: objects.Dump
    ) -> dict[str, list[objects.Finding]]:
        """Compare a fresh dump with the desired state, for ``meshctl diff`` (findings.py).

        ``parts`` is the result of desired_parts(view), and its entries are emptied. The cached state is not
        used for the comparison, because it may be wrong.
        """
        for part in parts.values():
            if part.unknown:
                _leave(part, dump.ours, view.cluster)
        refused = {
            op.named: f"the kernel refused: {error.words or error.what}" if error.errno else error.what
            for op, error in self.failed.items()
        }
        wanted = desired.merged(view, parts)
        result = findings(wanted, dump, refused, names.table(view.vxlan_port))
        lost = orphans(view.attachments, view.attachments, dump.devices)
        why = {kinds.LINK.named(view.attachments[id_].host_if): told for id_, told in lost.items()}
        result["missing"] = [
            objects.Finding(one.object, one.what, why.get((one.object, one.what), one.why))
            for one in result["missing"]
        ]
        result["missing"] += [finding for part in parts.values() for finding in part.omitted.values()]
        for kernel in (dump.ours, *(part.kernel for part in parts.values())):
            kernels.let_go(kernel)
        return result

    def counts(self) -> dict[str, int]:
        """Return how many objects are ``missing`` and ``stale``, as far as is known without a dump."""
        missing = sum(self._omitting.values()) + len(self.failed) + len(self.vanished)
        return {"missing": missing, "stale": kernels.size(self._unwanted)}

    def _note_omitted(self, networks: Iterable[NetworkId]) -> None:
        for network_id in networks:
            part = self._want.get(network_id)
            if part is not None and part.omitted:
                self._omitting[network_id] = len(part.omitted)
            else:
                self._omitting.pop(network_id, None)

    def _change_endpoints(
        self,
        view: View,
        network_id: NetworkId,
        endpoints: Iterable[EndpointId],
        wanted: Kernel,
        touched: Kernel,
    ) -> bool:
        """Recompute the kernel objects of only these endpoints and services.

        Returns False, leaving ``wanted`` unchanged, if the whole network must be recomputed.
        """
        part, rows = self._want.get(network_id), Kernel()
        if part is None and not any(_is_local(view, id_) for id_ in endpoints):
            return True  # this host has no endpoint of the network, so it needs no entries for remote ones
        if part is None or part.unknown or not (part.local or part.served):
            return False
        if network_id not in view.networks or view.me not in view.hosts:
            return False
        if is_routed(view.networks[network_id]):
            return False  # in ipvlan l3 modes remote endpoints need routes, which are computed per network
        # On macvlan and ipvlan networks, remote endpoints are reached over the LAN and need no FDB entries.
        if view.networks[network_id].driver in objects.CONTAINER_DEVICE_KINDS:
            return not any(id_ in part.local or _is_local(view, id_) for id_ in endpoints)
        local: dict[EndpointId, Endpoint | None] = {}
        for id_ in endpoints:
            endpoint = view.endpoints.get(id_)
            if endpoint is not None and endpoint.network != network_id:
                endpoint = None
            if has_conflict(part, id_, endpoint):
                return False
            if id_ in part.services or id_ in view.services:
                kernels.join(touched, remove_service(part, id_))
                if id_ in view.services:
                    kernels.join(rows, add_service(part, view.networks[network_id], id_, view.services[id_]))
                continue
            here = endpoint is not None and endpoint.host == view.me
            if here or id_ in part.local:
                local[id_] = endpoint if here else None
            kernels.join(touched, remove_remote(part, id_))
            if endpoint is not None and not here:
                add_remote(part, view, id_, endpoint)
                kernels.join(rows, remote_rows(part, id_))
        if local and not self._change_local(view, part, local, rows, touched):
            return False
        kernels.join(wanted, rows)
        return True

    def _change_local(
        self,
        view: View,
        part: Part,
        endpoints: Mapping[EndpointId, Endpoint | None],
        wanted: Kernel,
        touched: Kernel,
    ) -> bool:
        """Recompute the objects of local endpoints that were added, changed or removed (None).

        The network's own devices are also recomputed if they depend on these endpoints. Returns False if the
        whole network must be recomputed instead.
        """
        removed = {id_ for id_, endpoint in endpoints.items() if endpoint is None}
        if self.have.firewall != self._text or part.local.keys() <= removed:
            return False
        network, before, after = view.networks[part.id], Kernel(), Kernel()
        was = bool(part.own), bool(part.publishing)
        for id_, endpoint in endpoints.items():
            kernels.join(before, part.ends.pop(id_, Kernel()))
            if id_ in part.local:
                remove_local(part, id_)
            if endpoint is not None:
                if has_conflict(part, id_, endpoint):
                    return False  # another endpoint in this batch has the same MAC or address
                add_local(part, id_, endpoint)
                kernels.join(after, desired.add_end(part, view, id_, endpoint, network))
        now, host = (bool(part.own), bool(part.publishing)), names.host(part.id)
        if now != was:
            kernels.join(before, part.devices)
            part.devices = desired.devices(view, part, network)
            kernels.join(after, part.devices)
            if host in part.kernel.links:
                return False
        if host in before.links or host in after.links:
            return False
        kernels.subtract(part.kernel, before)
        kernels.join(part.kernel, after)
        kernels.join(self._gone, _locally_gone(before, after))
        kernels.subtract(self._gone, after)
        kernels.join(touched, before)
        kernels.join(wanted, after)
        self._presume(view, after)
        return True

    def _attached(self, network_id: NetworkId, id_: EndpointId, attachment: Attachment) -> bool:
        """Note that a local endpoint was attached, so that its device no longer counts as missing.

        Failed ops on that device, its network's devices or the firewall may now be retried. Returns whether
        there were any.
        """
        self.vanished.pop(id_, None)
        self.orphans.pop(id_, None)
        link = attachment.host_if
        if self._plugged.get(id_) is not attachment and attachment.netns_cookie != HOST_NETNS:
            self._plugged[id_] = attachment
            # The attach created a new device, so forget any cached device of the same name.
            self._deleted({link} & self.have.links.keys())
        concerned = {link, names.vxlan(network_id), names.bridge(network_id)}
        again = [op for op in self.failed if op.device in concerned or isinstance(op, ops.SetFirewall)]
        for op in again:
            del self.failed[op]
        return bool(again)

    def _detached(self, attachment: Attachment) -> None:
        for op in [op for op in self.failed if op.device == attachment.host_if]:
            del self.failed[op]

    def _change_network(
        self, view: View, network_id: NetworkId, members: desired.Members, wanted: Kernel, touched: Kernel
    ) -> None:
        if network_id in self._want:
            kernels.join(touched, self._want[network_id].kernel)
        part = desired.network_part(view, network_id, members)
        self._replace(view, network_id, part, self.have)
        kernels.join(wanted, part.kernel)
        self._presume(view, part.kernel)

    def _presume(self, view: View, share: Kernel) -> None:
        """Add local endpoints' devices to the cache: an attach creates the device before the record."""
        missing = {view.attachments[id_].host_if for id_ in self.vanished if id_ in view.attachments}
        for name, link in share.links.items():
            presumed = objects.made_by_attach(link) and name not in self.have.links and name not in missing
            if presumed and ops.PutLink(link) not in self.failed:
                unset = objects.Link(name, "veth", alias="", mtu=0, up=False)
                self.have.links[name] = unset if link.kind == "veth" else link

    def _replace(self, view: View, network_id: NetworkId, part: Part, found: Kernel) -> None:
        """Replace a network's desired state, and note which old objects may be deleted immediately."""
        if part.unknown:
            _leave(part, found, view.cluster)
        before = self._want.pop(network_id, Part(network_id))
        if _is_here(part):
            self._want[network_id] = part
        # If the network's record has only just arrived, its attachments may follow, so delete nothing yet.
        if not (before.unknown and network_id in view.networks):
            kernels.join(self._gone, _locally_gone(before.kernel, part.kernel))
        kernels.subtract(self._gone, part.kernel)
        kernels.let_go(before.kernel)

    def _note_vanished(self, view: View, whole: Kernel, now: float) -> None:
        missing = {
            id_
            for id_, attachment in view.attachments.items()
            if attachment.netns_cookie != HOST_NETNS
            and attachment.host_if in whole.links
            and attachment.host_if not in self.have.links
        }
        self.vanished = {id_: self.vanished.get(id_, now) for id_ in missing}


def _is_here(part: Part) -> bool:
    """Return whether a network has anything to track on this host: devices, or problems to report."""
    return bool(part.kernel.links or part.omitted)


def _leave(part: Part, found: Kernel, mark: str) -> None:
    """Make a network's existing kernel objects its desired state, so that they are left unchanged.

    This is for a network that cannot be computed, because its record or this host's is missing.

    If the kernel has lost the network's nftables set elements, the elements for its endpoints are restored,
    and the network is isolated like an internal one.
    """
    guards, part.kernel = part.kernel.elements, kernels.of_network(found, mark, part.id)
    guards |= firewall.closed_elements(part.kernel.links.values())
    if part.kernel.elements:
        guards = {element: data for element, data in guards.items() if element in found.elements}
    part.kernel.elements |= guards


def _flapping(wait: float) -> KernelError:
    return KernelError(f"{kinds.FOUGHT_OVER}; retrying in {wait:.0f} s")


def _is_local(view: View, id_: EndpointId) -> bool:
    endpoint = view.endpoints.get(id_)
    return endpoint is not None and endpoint.host == view.me


def _by_port(kernel: Kernel) -> dict[str, set[objects.FdbKey]]:
    by_port: dict[str, set[objects.FdbKey]] = {
        name: set() for name, link in kernel.links.items() if link.kind in objects.ATTACHED_KINDS
    }
    for key in kernel.fdb:
        if key.dev in by_port:
            by_port[key.dev].add(key)
    return by_port


def _locally_gone(before: Kernel, after: Kernel) -> Kernel:
    """Return the objects that are in ``before`` but not in ``after`` because a local record was removed.

    If the network has left this host, that is all of ``before``. Otherwise it is the devices, FDB entries,
    routes and nftables set elements of local endpoints.
    """
    if not after.links:
        return msgspec.structs.replace(before, firewall="")
    gone = kernels.beyond(msgspec.structs.replace(before, fdb={}, neigh={}), after)
    return Kernel(
        routes=gone.routes,
        addrs={addr: None for addr in gone.addrs if addr.dev.startswith(names.SHIM)},
        elements=gone.elements,
        links={name: link for name, link in gone.links.items() if link.kind in objects.ATTACHED_KINDS},
        fdb={key: target for key, target in before.fdb.items() if target.local and key not in after.fdb},
    )
