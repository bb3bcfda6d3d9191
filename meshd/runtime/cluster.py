"""The Cluster object: this host's view of the cluster, which all features share.

Features change the store only through ``commit``, which writes to disk before it notifies peers. Every
change, local or remote, then passes through ``on_event`` exactly once. That is the only place that updates
the lookup tables (tables.py), the journal and the reconciler, and it calls the features' hooks last.
"""

import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar, TypeVarTuple

import msgspec
import structlog
import trio

from meshd.alarms import Alarm
from meshd.config import Settings
from meshd.errors import MeshdError
from meshd.kernel.host import brnetfilter
from meshd.kernel.namespace import Namespace
from meshd.kernel.wireguard.tunnel import Wireguard
from meshd.messages import Message
from meshd.model import (
    Address,
    EndpointId,
    HostId,
    Item,
    Key,
    Kind,
    NetworkId,
    Version,
    carries_authority,
    text_id,
)
from meshd.node import (
    AdmissionChanged,
    Changed,
    FetchWanted,
    Node,
    NodeEvent,
    Renewed,
    StreamProbeWanted,
    SyncWanted,
    Withdrawn,
)
from meshd.plan import tunnel
from meshd.plan.host.forwarding import Forwarding
from meshd.plan.view import View
from meshd.runtime import running
from meshd.runtime.alarms import Alarms
from meshd.runtime.diskwriter import DiskWriter
from meshd.runtime.events import EventBus
from meshd.runtime.gossip import Gossip
from meshd.runtime.hooks import Hooks, Registry
from meshd.runtime.lag import Lag
from meshd.runtime.locks import Locks
from meshd.runtime.reconcile import Reconciler
from meshd.runtime.reports import Outranked
from meshd.runtime.streams import Streams
from meshd.runtime.tables import Tables
from meshd.state.networks.encrypted import is_encrypted
from meshd.state.store import Change, Store
from meshd.swim.members import Member, State
from meshd.wire.codec import decode_item, encode_item

log = structlog.get_logger()

T = TypeVar("T")
Args = TypeVarTuple("Args")


class Drivers(NamedTuple):
    """The objects through which a cluster reaches the other hosts and the kernel."""

    gossip: Gossip
    streams: Streams
    reconciler: Reconciler
    wireguard: Wireguard


class Cluster(Tables):
    """One host's view of the cluster.

    The drivers (gossip, streams, reconciler, WireGuard) need a reference to this object, so the constructor
    creates them by calling ``connect``. The lookup tables stay empty until ``load``.
    """

    def __init__(
        self,
        *,
        me: HostId,
        settings: Settings,
        source: Path,
        store: Store,
        disk: DiskWriter,
        entropy: Callable[[int], bytes],
        boot_id: str,
        mark: str,
        secret: bytes,
        operator: bytes,
        bound: Address,
        kernel: Namespace,
        connect: Callable[["Cluster"], Drivers],
        former_operators: tuple[bytes, ...] = (),
        tunnel_key: bytes = b"",
    ) -> None:
        super().__init__(me, store, bound.packed)
        self.settings = settings
        self.source = source
        self.entropy = entropy
        self.boot_id = boot_id
        self.secret = secret
        self.operator = operator  # the operator's public key that this host trusts, or b"" if there is none
        self.former_operators = former_operators
        """The operator's earlier public keys. This host still accepts expulsions signed with them."""
        self.tunnel_key = tunnel_key  # this host's public WireGuard key
        self.mark = mark
        self.kernel = kernel
        self.hooks = Registry()
        self.events = EventBus(time.time)
        self.alarms = Alarms(self.events.publish)
        self.aged: frozenset[HostId] = frozenset()
        """The hosts that have been failed for so long that their FDB and neighbour entries are deleted."""
        self.lag = Lag()
        self.disk = disk
        self.bound = bound  # the address to which the gossip sockets were bound at start-up
        # The records that ``commit`` has just written, so that ``on_event`` does not write them again.
        self._durable: set[tuple[Key, Version]] = set()
        self._sequence = store.own_sequence(me)
        self._nursery: trio.Nursery | None = None
        self.locks = Locks()
        self.forwarding: Forwarding | None = None
        self.ready = False
        self.kept: frozenset[NetworkId] = frozenset()
        """Networks that have running containers but no record. Their devices are kept in the kernel."""
        self._keeps_tunnel = False
        self.held: dict[EndpointId, Item] = {}
        """The records of running endpoints that only the lookup tables still have (running.py)."""
        self.bridge_netfilter = brnetfilter.is_loaded()
        self.left = trio.Event()
        self.gossip, self.streams, self.reconciler, self.wireguard = connect(self)
        self.started_at = self.now()

    def load(self, features: Iterable[Hooks]) -> None:
        """Register the features' hooks, then fill all lookup tables from the store."""
        for hooks in features:
            self.hooks.add(hooks)
            for ruleset in hooks.rulesets:
                self.reconciler.manage(ruleset)
        for item in self.store.everything():
            change = Change(item.key, item, None)
            self.derive(change, self.started_at)
            self.hooks.index(change)

    def part(self, form: type[T]) -> T:
        """Return the object of class ``form`` in which a feature keeps its state (Hooks.parts)."""
        return self.hooks.part(form)

    def start(self, nursery: trio.Nursery) -> None:
        """Set the nursery in which event handlers start their tasks."""
        self._nursery = nursery

    @property
    def node(self) -> Node:
        """The I/O-free gossip core."""
        return self.gossip.node

    @property
    def cluster_id(self) -> bytes:
        """The cluster's public 16-byte id, which is the same on all hosts."""
        return cluster_id(self.secret)

    @property
    def members(self) -> Mapping[HostId, Member]:
        """All known hosts, this one included."""
        return self.node.swim.members

    @property
    def allocation_stopped(self) -> str:
        """The reason why this host must not allocate addresses, or "" if it may.

        Allocation stops while this host is leaving, and while another daemon has its identity. It also stops
        after this host has lost state, until it has learnt from its peers which addresses it handed out
        (Node.in_sync).
        """
        return self.alarms.allocation_stopped

    def background(self, job: Callable[[*Args], Awaitable[object]], *args: *Args) -> None:
        """Run a job in the background. A MeshdError from it is logged and does not stop the daemon."""

        async def guarded() -> None:
            try:
                await job(*args)
            except MeshdError as error:
                name = (job.func if isinstance(job, partial) else job).__name__
                log.warning("background task failed", task=name, error=error.what, seldom=True)

        self.spawn(guarded)

    def in_background(self, job: Callable[[*Args], Awaitable[object]]) -> Callable[[*Args], None]:
        """Return an event handler that passes its arguments to ``job``, and runs it in the background."""
        return lambda *args: self.background(job, *args)

    def now(self) -> float:
        """Monotonic seconds."""
        return self.gossip.now()

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, for display and for incarnations."""
        return time.time_ns() // 1_000_000

    def view(self) -> View:
        """Return the cluster state as the reconciler reads it. The view's mappings are live, not copies."""
        view = View(
            me=self.me,
            cluster=self.mark,
            networks=self.networks,
            endpoints=self.endpoints,
            hosts=self.hosts,
            attachments=self.attachments,
            vxlan_port=self.settings.vxlan.port,
            gossip_port=self.bound.port,
            aged=self.aged,
            open_forward=self.settings.firewall.open_forward,
            enable_forwarding=self.settings.firewall.enable_forwarding,
            bridges=self.bridges,
            kept=self.kept,
            bridge_netfilter=self.bridge_netfilter,
        )
        for extend in self.hooks.extend_view:
            view = extend(view)
        return view

    def deletions_allowed(self) -> bool:
        """Return whether the reconciler may delete the kernel objects that no record accounts for."""
        return self.node.in_sync(self.now()) and not any(blocks() for blocks in self.hooks.blocks_deletions)

    def check_bridge_netfilter(self) -> None:
        """Reprogram the kernel if br_netfilter was loaded or unloaded. Call periodically."""
        if (loaded := brnetfilter.is_loaded()) != self.bridge_netfilter:
            self.bridge_netfilter = loaded
            self.reprogram(None)

    def networks_in_use(self) -> set[NetworkId]:
        """Return the networks on which this host has an endpoint, or which a feature needs here."""
        return {*self.endpoints.networks_of(self.me)}.union(*(each() for each in self.hooks.networks_in_use))

    def tunnel(self, coming: Iterable[NetworkId] = ()) -> tunnel.Tunnel | None:
        """Return the desired state of the WireGuard tunnel, or None if no encrypted network is in use here.

        ``coming`` lists networks that count as in use because an endpoint is being attached to them.
        """
        here = {*self.networks_in_use(), *coming}
        encrypted = [id_ for id_ in here if id_ in self.networks and is_encrypted(self.networks[id_])]
        if not encrypted and not self._keeps_tunnel:
            return None
        behind_nat = self.settings.gossip.advertise is not None
        called = {host for id_ in encrypted for host in self.endpoints.hosts_on(id_)} if behind_nat else ()
        port = self.settings.wireguard.port
        wanted = tunnel.wanted(self.me, self.tunnel_key, port, self.mark, self.hosts, called)
        return wanted if encrypted or wanted is None else msgspec.structs.replace(wanted, only_kept=True)

    def keep(self, networks: Iterable[NetworkId], *, encrypted: bool) -> None:
        """Keep the devices of these networks in the kernel, although the networks have no record.

        ``encrypted`` is true if one of the networks needs the WireGuard tunnel.
        """
        before, self.kept, self._keeps_tunnel = self.kept, frozenset(networks), encrypted
        for network in before ^ self.kept:
            self.reprogram(network)

    def use(self, settings: Settings) -> None:
        """Apply new settings. hosts/reload.py lists the settings that can change at run time."""
        before, self.settings = self.settings, settings
        if before.firewall != settings.firewall:
            self.reprogram(None)

    # --- changing -------------------------------------------------------------------------------------------
    async def commit(self, items: Sequence[Item], forget: Sequence[Key] = ()) -> None:
        """Write records to disk, then put them in the in-memory store and broadcast them.

        ``forget`` names host-local records to delete in the same write. The commit completes even if the
        caller is cancelled, because the store must match the disk.

        Raises Unavailable if the write fails, in which case nothing has changed.
        """
        items = [self.node.authority.sign(item) if carries_authority(item) else item for item in items]
        for item in items:
            # Raises if a field is out of range, since peers would reject such a record.
            decode_item(encode_item(item), local=True)

        def put() -> None:
            for key in forget:
                self._follow(Change(key, None, self.store.drop(key)), None)
            self._durable = {(item.key, item.version) for item in items}
            self.node.put(items, self.now())
            self.gossip.pump()
            # Drop leftovers: records that the store rejected as not newer caused no event.
            self._durable.clear()
            for item in items:
                if (stored := self.store.lookup(item.key)) is not None and stored.version > item.version:
                    self._report(Outranked(item))

        with trio.CancelScope(shield=True):
            await self.disk.commit([*items, *forget], put)

    async def on_disk(self) -> None:
        """Wait until all queued journal entries are on disk. Raises Unavailable."""
        await self.disk.commit(())

    def next_seq(self) -> int:
        """Return the sequence number for this host's next ENDPOINT write. Numbers are never reused."""
        self._sequence = max(self._sequence, self.store.own_sequence(self.me)) + 1
        return self._sequence

    async def collect_tombstones(self) -> None:
        """If this host's endpoints have left many tombstones, write the records that let hosts drop them.

        Call periodically: one call renumbers the live endpoint records, and a later call raises the floor.
        """
        items = self.store.collect(self.me)
        if items:
            # ``Store.collect`` has used new sequence numbers, which ``next_seq`` must not return again.
            self._sequence = max(self._sequence, *(item.seq for item in items))
            await self.commit(items)

    # --- other hosts ----------------------------------------------------------------------------------------
    def send(self, to: HostId, messages: Sequence[Message]) -> None:
        """Send messages to one host, in this order."""
        self.node.send(to, *messages, now=self.now())
        self.gossip.pump()

    def alive(self) -> list[HostId]:
        """Return the hosts that are alive, this one included."""
        return sorted({self.me, *self.node.swim.alive_ids()})

    @property
    def may_miss_edits(self) -> bool:
        """Whether a member is unreachable, and so may have edited a record without this host's knowledge.

        A command that seems to change nothing must then write its record again, or an earlier edit would win.
        """
        silent = {id_ for id_, each in self.members.items() if each.state in (State.SUSPECT, State.FAILED)}
        return not silent.issubset(self.gone())

    # --- events ---------------------------------------------------------------------------------------------
    def on_event(self, event: NodeEvent) -> None:
        """Handle one event from the gossip core, then pass it to the features."""
        match event:
            case Changed():
                self._changed(event)
            case Alarm():
                self.alarms.report(event)
            case Withdrawn():
                log.warning(
                    "record withdrawn after an expulsion", kind=event.item.kind, id=text_id(event.item.id)
                )
                self.disk.compact_soon()
            case AdmissionChanged():
                self.follow_host(event.host)
            case SyncWanted():
                self.spawn(self.streams.sync, event.peer, event.address)
            case FetchWanted():
                self.spawn(self.streams.fetch, event.peer, event.address, event.keys)
            case StreamProbeWanted():
                self.spawn(self.streams.probe, event.peer, event.address, event.nonce)
            case Renewed():
                self.streams.drop()
        self.hooks.on_event(event)

    def spawn(self, function: Callable[[*Args], Awaitable[None]], *args: *Args) -> None:
        """Start a task in the daemon's nursery. An exception from it stops the daemon."""
        if self._nursery is not None:
            self._nursery.start_soon(function, *args)

    def _changed(self, event: Changed) -> None:
        change = event.change
        item = change.item
        if item is None:
            pass  # the record was dropped because its writer's floor rose; the new floor is already on disk
        elif (item.key, item.version) in self._durable:
            self._durable.discard((item.key, item.version))
        else:
            self.disk.note(item)
        if change.key.kind != Kind.ENDPOINT:
            self._follow(change, event.source)
        elif screened := running.screen(self, self.held, change):
            self._follow(screened, event.source)

    def let_go(self, endpoint: EndpointId) -> None:
        """Remove a record in ``held`` from the lookup tables, because its endpoint is no longer attached."""
        held = self.held.pop(endpoint)
        self._follow(Change(held.key, self.store.lookup(held.key), held), None)

    def _follow(self, change: Change, sender: HostId | None) -> None:
        self.derive(change, self.now())
        self.hooks.index(change)
        self.hooks.on_record(change, sender)

    def _report(self, event: object) -> None:
        if self._nursery is not None:
            self.hooks.on_event(event)

    def reprogram(self, network: NetworkId | None, endpoint: EndpointId | None = None) -> None:
        """Update the kernel for one endpoint or service, for one network, or (with None) for all networks."""
        if self._nursery is not None:
            self.reconciler.changed(network, endpoint)


def cluster_id(secret: bytes) -> bytes:
    """Derive the cluster's public id (16 bytes) from its secret."""
    return hashlib.blake2b(b"meshd/1 cluster id", key=secret, digest_size=16).digest()
