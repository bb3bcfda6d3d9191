"""The Cluster object, which holds this host's view of the cluster and is shared by all features.

It contains the store and the views (lookup tables) derived from it. Features change the store only through
``commit``, which writes to disk before it notifies peers.

Every change to the store, local or remote, passes through ``on_event`` exactly once. That is the only place
that updates the views, journal, reconciler and event bus. It then calls the features' hooks.
"""

import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec
import structlog
import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.config import Settings
from meshd.errors import MeshdError
from meshd.kernel.host import brnetfilter
from meshd.kernel.namespace import Namespace
from meshd.kernel.wireguard.tunnel import Wireguard
from meshd.messages import Message
from meshd.model import (
    NO_PARENT,
    Address,
    Attachment,
    Bridge,
    Endpoint,
    EndpointId,
    Forgotten,
    Grant,
    HostFacts,
    HostId,
    Item,
    Key,
    Kind,
    Network,
    NetworkId,
    Record,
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
from meshd.node.core import ROLLED_BACK
from meshd.node.pathmtu import Path as NetworkPath
from meshd.plan import tunnel
from meshd.plan.expiry import aged, failed_since
from meshd.plan.host.forwarding import Forwarding
from meshd.plan.publish import Published
from meshd.plan.served import Served
from meshd.plan.view import View
from meshd.runtime.alarms import Alarms
from meshd.runtime.diskwriter import DiskWriter
from meshd.runtime.eventlog import EventLog
from meshd.runtime.events import EventBus
from meshd.runtime.gossip import Gossip
from meshd.runtime.hooks import Hooks, Registry
from meshd.runtime.lag import Lag
from meshd.runtime.locks import Locks
from meshd.runtime.reconcile import Reconciler
from meshd.runtime.streams import Streams
from meshd.state.addresses.grants import GrantBook
from meshd.state.addresses.usage import Usage
from meshd.state.attachments import Plugged
from meshd.state.endpoints import Roster
from meshd.state.lookup import Catalog
from meshd.state.networks.added_subnets import with_opened
from meshd.state.networks.claims import Claims
from meshd.state.networks.encrypted import is_encrypted
from meshd.state.networks.request import unreadable
from meshd.state.store import Change, Store
from meshd.swim import events as swim
from meshd.swim.members import Member, State, bearers
from meshd.swim.own import CLONE_QUIET_S
from meshd.wire.codec import decode_item, encode_item
from meshd.wire.keys import format_key

log = structlog.get_logger()

T = TypeVar("T")

CLONED = AlarmKind(
    "cloned", check="identity", fatal=True, stops_allocation=True, doubts_state=True, conflict=True
)
TWIN_SILENT_S = 10.0  # a running daemon with the same identity is heard every second or two
OPERATOR_SPREADS_S = 5.0  # time for the other hosts to learn that this host trusts a new operator key

SHORT_ID = 8  # hex digits of an id shown in listings


class Figures(msgspec.Struct, frozen=True):
    """Counters since this daemon started."""

    sent: int
    received: int
    send_errors: int
    core: Mapping[str, int]  # node.Node.counters
    repairs: Mapping[str, int]  # repaired kernel objects, by kind
    fights: int  # kernel objects that another program keeps changing
    journal_bytes: int
    lag_s: float  # how late the event loop last woke up
    lag_worst_s: float  # the largest lag within LAG_WINDOW_S


class Drivers(NamedTuple):
    """The objects through which a cluster reaches the other hosts and the kernel."""

    gossip: Gossip
    streams: Streams
    reconciler: Reconciler
    wireguard: Wireguard


class Cluster:
    """One host's view of the cluster.

    The drivers and the features call back into the cluster, so the constructor takes functions that create
    them: first ``connect``, then ``features`` in order. It then builds all views from the store.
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
        features: Iterable[Callable[["Cluster"], Hooks]],
        former_operators: tuple[bytes, ...] = (),
        tunnel_key: bytes = b"",
    ) -> None:
        self.me = me
        self.settings = settings
        self.source = source
        self.store = store
        self.entropy = entropy
        self.boot_id = boot_id
        self.secret = secret
        self.operator = operator
        """The operator's public key that this host trusts, or b"" if there is none."""
        self.former_operators = former_operators
        """Earlier operator keys whose expulsions this host still accepts."""
        self.tunnel_key = tunnel_key
        """This host's public WireGuard key."""
        self.mark = mark
        self.kernel = kernel
        self.hooks = Registry()
        self._make_views()
        self.events = EventBus(time.time)
        self.eventlog = EventLog(self)
        self.alarms = Alarms(self.events.publish)
        self.aged: frozenset[HostId] = frozenset()
        self.failed_since: dict[HostId, float] = {}
        """When ``age_rows`` first saw each failed host as failed."""
        self.lag = Lag()
        self.disk = disk
        self.bound = bound
        """The address to which the gossip sockets were bound at start-up."""
        self._durable: set[tuple[Key, Version]] = set()
        self._sequence = store.own_sequence(me)
        self.voided: dict[EndpointId, Item] = {}
        """Locally attached endpoints that are void under the floor this host had before a rollback."""
        self._nursery: trio.Nursery | None = None
        self.locks = Locks()
        self._own_vtep = bound.packed
        self.forwarding: Forwarding | None = None
        self.ready = False
        self.lost_state = False
        """Whether this daemon has learnt that its state was incomplete."""
        self.kept: frozenset[NetworkId] = frozenset()
        """Networks that have running containers but no record (see ``keep``)."""
        self._keeps_tunnel = False
        self.bridge_netfilter = brnetfilter.is_loaded()
        self.left = trio.Event()
        self.gossip, self.streams, self.reconciler, self.wireguard = connect(self)
        self.started_at = self.operator_since = now = self.now()
        for feature in features:
            hooks = feature(self)
            self.hooks.add(hooks)
            for ruleset in hooks.rulesets:
                self.reconciler.manage(ruleset)
        for item in store.everything():
            self._derive(Change(item.key, item, None), now)

    def _make_views(self) -> None:
        """Create the empty views, which ``_derive`` fills."""
        self.grants = GrantBook()
        self.usage = Usage()
        self.networks = Catalog()
        self.claims = Claims()
        self.endpoints = Roster()
        self.hosts: dict[HostId, HostFacts] = {}
        self.attachments = Plugged()
        self.published = Published()
        self.served = Served()
        self.bridges: dict[bytes, Bridge] = {}
        self.records: dict[str, tuple[bytes, ...]] = {}
        """DNS records added by the operator: name -> addresses."""
        self.forgotten: dict[HostId, Forgotten] = {}
        self._bearers: dict[str, HostId | None] | None = None  # None if it must be recomputed

    def part(self, form: type[T]) -> T:
        """Return a feature's state, given its class (Hooks.parts)."""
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

        Allocation stops when the host is leaving, when its identity was cloned, and when it has lost state
        and not yet learnt from its peers which addresses it handed out (Node.in_sync).
        """
        return self.alarms.allocation_stopped

    @property
    def doubtful(self) -> bool:
        """Whether this host's state may be wrong, so that peers must not rely on its disk."""
        return self.alarms.state_in_doubt

    @property
    def paths(self) -> Mapping[HostId, NetworkPath]:
        """The path MTU results for each live host that has been measured."""
        return self.node.paths

    def background(self, job: Callable[..., Awaitable[object]], *args: object) -> None:
        """Run a job in the background. A MeshdError from it is logged and does not stop the daemon."""

        async def guarded() -> None:
            try:
                await job(*args)
            except MeshdError as error:
                log.warning("background task failed", task=job.__name__, error=error.what, seldom=True)

        self.spawn(guarded)

    def figures(self) -> Figures:
        """Return the counters since the daemon started."""
        return Figures(
            sent=self.gossip.sent,
            received=self.gossip.received,
            send_errors=self.gossip.send_errors,
            core=self.node.counters,
            repairs=self.eventlog.repairs,
            fights=self.eventlog.fights,
            journal_bytes=self.disk.bytes,
            lag_s=self.lag.last_s,
            lag_worst_s=self.lag.worst_s(self.now()),
        )

    def seeds(self) -> list[Address]:
        """Return addresses through which a new host can join: this host's, then up to two live peers'."""
        here = Address.unpack(self.members[self.me].facts.address, self.bound.port)
        others = [m.address for m in self.members.values() if m.state == "alive" and m.id != self.me]
        return [here, *others[:2]]

    def primary_key(self) -> tuple[str, str]:
        """Return the primary key's id and the key itself, as ``KEYID`` and ``KEYID:BASE64``."""
        key = self.node.sealer.keyring.primary
        return f"{key.id:04x}", format_key(key)

    def now(self) -> float:
        """Monotonic seconds."""
        return self.gossip.now()

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, for display and for incarnations."""
        return time.time_ns() // 1_000_000

    def view(self) -> View:
        """Return the input from which the desired kernel state is computed. Its mappings are not copies."""
        return View(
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
            bridges=self.bridges,
            kept=self.kept,
            services=self.served.services,
            served=self.served.networks,
            bridge_netfilter=self.bridge_netfilter,
        )

    def check_bridge_netfilter(self) -> None:
        """Reprogram the kernel if br_netfilter was loaded or unloaded. Call periodically."""
        if (loaded := brnetfilter.is_loaded()) != self.bridge_netfilter:
            self.bridge_netfilter = loaded
            self.reprogram(None)

    def tunnel(self, coming: Iterable[NetworkId] = ()) -> tunnel.Tunnel | None:
        """Return the desired state of the WireGuard tunnel, or None if no encrypted network is in use here.

        ``coming`` lists networks whose first local endpoint has no record yet.
        """
        here = {*self.endpoints.networks_of(self.me), *coming, *self.served.published()}
        encrypted = [id_ for id_ in here if id_ in self.networks and is_encrypted(self.networks[id_])]
        if not encrypted and not self._keeps_tunnel:
            return None
        behind_nat = self.settings.gossip.advertise is not None
        called = {host for id_ in encrypted for host in self.endpoints.hosts_on(id_)} if behind_nat else ()
        port = self.settings.wireguard.port
        return tunnel.wanted(self.me, self.tunnel_key, port, self.mark, self.hosts, called)

    def keep(self, networks: Iterable[NetworkId], *, encrypted: bool) -> None:
        """Set the networks whose devices must be preserved although they have no record.

        ``encrypted`` is true if one of them needs the tunnel.
        """
        before, self.kept, self._keeps_tunnel = self.kept, frozenset(networks), encrypted
        for network in before ^ self.kept:
            self.reprogram(network)

    def own_vtep(self, packed: bytes) -> None:
        """Set this host's VTEP to its local address.

        Behind NAT, the host's record has a different address: the one at which peers reach it.
        """
        if packed == self._own_vtep:
            return
        self._own_vtep = packed
        if (facts := self.hosts.get(self.me)) is not None:
            self.hosts[self.me] = msgspec.structs.replace(facts, vtep=packed)
            self.reprogram(None)

    def use(self, settings: Settings) -> None:
        """Apply new settings. hosts/reload.py lists those that can change at run time."""
        before, self.settings = self.settings, settings
        if before.firewall != settings.firewall:
            self.reprogram(None)
        self.age_rows()

    # --- changing -------------------------------------------------------------------------------------------
    async def commit(self, items: Sequence[Item], forget: Sequence[Key] = ()) -> None:
        """Write items to disk, then put them in the store and broadcast them.

        The local keys in ``forget`` are dropped in the same journal entry. The commit completes even if the
        caller is cancelled, because the store must match the disk.

        Raises Unavailable if the write fails, in which case nothing has changed.
        """
        items = [self.node.authority.sign(item) if carries_authority(item) else item for item in items]
        for item in items:
            decode_item(encode_item(item), local=True)  # peers drop a datagram if any field is out of range

        def put() -> None:
            for key in forget:
                change = Change(key, None, self.store.drop(key))
                self._derive(change, self.now())
                self.hooks.on_record(change)
            self._put(items)

        with trio.CancelScope(shield=True):
            await self.disk.commit([*items, *forget], put)

    async def on_disk(self) -> None:
        """Wait until all queued journal entries are on disk. Raises Unavailable."""
        await self.disk.commit(())

    def _put(self, items: Sequence[Item]) -> None:
        """Put items that are already on disk into the store."""
        self._durable |= {(item.key, item.version) for item in items}
        self.node.put(items, self.now())
        self.gossip.pump()
        self._durable.clear()  # items that were not newer produced no event

    def next_seq(self) -> int:
        """Return the sequence number for this host's next ENDPOINT write. Numbers are never reused."""
        self._sequence = max(self._sequence, self.store.own_sequence(self.me)) + 1
        return self._sequence

    async def collect_tombstones(self) -> None:
        """Take the next step towards dropping this host's tombstones, if worthwhile (Store.collect)."""
        items = self.store.collect(self.me)
        if items:
            self._sequence = max(self._sequence, *(item.seq for item in items))  # never reuse these
            await self.commit(items)

    async def revive(self) -> None:
        """Rewrite the records of locally attached endpoints that this host's own floor has voided.

        Endpoints for which peers had a newer record are skipped. Call once this host is in sync with its
        peers.
        """
        for endpoint_id, item in list(self.voided.items()):
            if self.store.get(Kind.ENDPOINT, endpoint_id) is not None:
                pass  # the peers' record wins
            elif endpoint_id in self.attachments:
                version = item.version._replace(counter=item.version.counter + 1)
                await self.commit([msgspec.structs.replace(item, version=version, seq=self.next_seq())])
            else:
                self.usage.unreserve(endpoint_id)
            del self.voided[endpoint_id]

    def age_rows(self) -> None:
        """Update the set of hosts whose FDB and neighbour entries have expired.

        The entries expire once a host has been failed for [gossip] failed_rows_age_h, and are restored when
        it returns. Call periodically, and whenever a member's state changes.
        """
        now = self.now()
        failed = [member.id for member in self.members.values() if member.state == State.FAILED]
        self.failed_since = failed_since(self.failed_since, failed, now)
        age_s = self.settings.gossip.failed_rows_age_h * 3600
        old = aged(self.failed_since, now, age_s, others_alive=len(self.alive()) > 1)
        if old == self.aged:
            return
        for host in sorted(old - self.aged):
            log.info("rows of a failed host aged", host=self.bare_name(host), id=text_id(host))
            self.events.publish("rows-aged", host=self.bare_name(host), id=text_id(host))
        self.aged = old
        self.reprogram(None)

    # --- other hosts ----------------------------------------------------------------------------------------
    def send(self, to: HostId, messages: Sequence[Message]) -> None:
        """Send messages to one host, in this order."""
        self.node.send(to, *messages, now=self.now())
        self.gossip.pump()

    def gone(self) -> set[HostId]:
        """Return the hosts that have left the cluster or were forgotten."""
        left = {member.id for member in self.members.values() if member.state == State.LEFT}
        return self.forgotten.keys() | left

    def alive(self) -> list[HostId]:
        """Return the hosts that are alive, this one included."""
        return sorted({self.me, *self.node.swim.alive_ids()})

    def host_name(self, host: HostId) -> str:
        """Return an unambiguous name for a host, for use in messages and commands.

        This is a prefix of the host's id if its name is unknown or refers to another host
        (swim.members.bearers).
        """
        if self._bearers is None:
            self._bearers = bearers(self.members.values(), self.gone())
        name = self.bare_name(host)
        return name if self._bearers.get(name, host) == host else text_id(host)[:SHORT_ID]

    def bare_name(self, host: HostId) -> str:
        """Return the host's own name, which need not be unique."""
        facts = self.hosts.get(host)
        if facts is not None:
            return facts.name
        member = self.node.swim.members.get(host)
        return member.facts.name if member is not None else text_id(host)[:SHORT_ID]

    # --- events ---------------------------------------------------------------------------------------------
    def on_event(self, event: NodeEvent) -> None:
        """Handle one event from the gossip core, then pass it to the features."""
        match event:
            case Changed():
                self._changed(event)
            case Alarm():
                self.lost_state |= event.kind is ROLLED_BACK
                self.alarms.report(event)
            case Withdrawn():
                log.warning(
                    "record withdrawn after an expulsion", kind=event.item.kind, id=text_id(event.item.id)
                )
                self.disk.compact_soon()
            case AdmissionChanged():
                self._follow_host(event.host)
            case SyncWanted():
                self.spawn(self.streams.sync, event.peer, event.address)
            case FetchWanted():
                self.spawn(self.streams.fetch, event.peer, event.address, event.keys)
            case StreamProbeWanted():
                self.spawn(self.streams.probe, event.peer, event.address, event.nonce)
            case Renewed():
                self.streams.drop()
                self.eventlog.renewed(event.why)
            case _:
                self.eventlog.membership(event)
                if isinstance(event, swim.MemberAlive | swim.MemberFailed):
                    self.age_rows()
        self.hooks.on_event(event)

    def look_for_twin(self) -> None:
        """Clear the clone alarm once the other daemon with this identity is silent. Call periodically."""
        if self.alarms.is_active(CLONED) and self._twin_silent_s > CLONE_QUIET_S:
            why = "another daemon had this host's identity: what it gave away is not known here yet"
            self.node.distrust(why, self.now())
            self.gossip.pump()
            self.alarms.clear(CLONED)

    @property
    def _twin_silent_s(self) -> float:
        return self.now() - self.node.swim.twin_heard_at

    def spawn(self, function: Callable[..., Awaitable[None]], *args: object) -> None:
        """Start a task in the daemon's nursery. An exception from it stops the daemon."""
        if self._nursery is not None:
            self._nursery.start_soon(function, *args)

    def _changed(self, event: Changed) -> None:
        change = event.change
        item = change.item
        if item is None:
            pass  # voided by a floor; a restart derives that from the floor, so nothing is written
        elif (item.key, item.version) in self._durable:
            self._durable.discard((item.key, item.version))
        else:
            self.disk.note(item)
        self._derive(change, self.now())
        self.eventlog.changed(change)
        before = change.before
        if item is None and before is not None and self.me not in self.forgotten:
            self._voided(before)
        if change.key == (Kind.HOST, self.me) and event.source is not None:
            self.background(self.uphold_facts)
        self.hooks.on_record(change)

    def _voided(self, item: Item) -> None:
        """Reserve a locally attached endpoint's address until ``revive`` is called.

        The endpoint's record was voided by a floor that this host had lost.
        """
        if isinstance(item.body, Endpoint) and item.id in self.attachments:
            self.voided[item.id] = item
            self.usage.keep(item.id, item.body)

    async def uphold_facts(self) -> None:
        """Republish this host's record if peers have a different one, as after a disk error or state loss.

        This is skipped while a clone is running, because the two daemons would keep overwriting each other's
        address on all hosts.
        """
        if not self.alarms.is_active(CLONED) or self._twin_silent_s > TWIN_SILENT_S:
            await self.publish_facts(self.own_facts)

    own_facts: HostFacts

    async def obey(self, operator: bytes, former: tuple[bytes, ...] = ()) -> None:
        """Trust this operator public key, also across restarts. Raises Unavailable on a disk error."""
        if operator != self.operator:
            self.operator_since = self.now() + OPERATOR_SPREADS_S
        self.operator, self.former_operators = operator, former
        await self.publish_facts(self.own_facts)

    async def drain(self, draining: bool) -> None:
        """Start or stop draining this host, also across restarts. Raises Unavailable on a disk error."""
        changes = draining != self.draining
        await self.publish_facts(self.own_facts, draining)
        if changes:
            self.events.publish("host-drained" if draining else "host-undrained")

    @property
    def draining(self) -> bool:
        """Whether the operator has drained this host, so that it accepts no new endpoints."""
        facts = self.hosts.get(self.me)
        return facts is not None and facts.draining

    async def publish_facts(self, facts: HostFacts, draining: bool | None = None) -> None:
        """Publish this host's record if it has changed.

        The floor is never lowered, and fields written by a newer version are preserved. If ``draining`` is
        None, the current value is kept. Raises Unavailable on a disk error.
        """
        held = self.store.get(Kind.HOST, self.me)
        floor = max(facts.floor, self.store.floor(self.me))
        draining = self.draining if draining is None else draining
        former = self.hosts.get(self.me)
        rest = former.rest if former is not None else ()
        self.own_facts = msgspec.structs.replace(
            facts, floor=floor, draining=draining, operator=self.operator,
            former_operators=self.former_operators, rest=rest,
        )  # fmt: skip
        if held is not None and held.body == self.own_facts and held.version.writer == self.me:
            return
        # Use the wall clock, so that a host that lost its disk does not reuse a version for another record.
        counter = max(held.version.counter + 1 if held is not None else 0, self.wall_ms())
        # The floor is the most significant part, so that a host that lost its disk cannot lower the floor.
        version = Version(max(held.version.incarnation if held is not None else 0, floor), counter, self.me)
        await self.commit([Item(Kind.HOST, self.me, version, self.own_facts)])

    def _derive(self, change: Change, now: float) -> None:
        """Update the views for one change to the store."""
        kind, item_id = change.key
        item = change.item
        body = item.body if item is not None and not item.dead else None
        if item is not None:
            self.usage.observe(item, now)
        elif kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            self.usage.forget(item_id, now)
        match kind:
            case Kind.ENDPOINT | Kind.LOCAL_ENDPOINT:  # first, since start-up may process 100,000 of these
                self._derive_endpoint(item_id, body if isinstance(body, Endpoint) else None)
            case Kind.GRANT if item is not None:
                self.grants.add(item)
                if isinstance(item.body, Grant):
                    self.eventlog.contradictions(item.body.network)
                if isinstance(item.body, Grant) and (item.body.opens or item.body.parent == NO_PARENT):
                    self._relaid(item.body.network)
            case Kind.GRANT if change.before is not None and isinstance(change.before.body, Grant):
                self.grants.remove(item_id)
                self._relaid(change.before.body.network)
            case Kind.CONFIRMED if item is not None:
                self.grants.confirm(item_id)
            case Kind.MEMBER:
                self._bearers = None
            case Kind.FORGOTTEN:
                _set(self.forgotten, item_id, body)
                self._bearers = None
                self._follow_host(item_id)
            case Kind.HOST:
                self._follow_host(item_id, item)
            case Kind.NETWORK | Kind.LOCAL_NETWORK:
                recorded = body if isinstance(body, Network) else None
                known = None if recorded is None else self._known(item_id, recorded)
                _set(self.claims, item_id, known or recorded)
                _set(self.networks, item_id, known)
                self.reprogram(item_id)
            case Kind.ATTACHMENT:
                _set(self.attachments, item_id, body if isinstance(body, Attachment) else None)
            case Kind.RECORD if isinstance(record := getattr(item or change.before, "body", None), Record):
                others = tuple(ip for ip in self.records.get(record.name, ()) if ip != record.ip)
                _set(self.records, record.name, (*others, *(() if body is None else (record.ip,))) or None)
            case Kind.LOCAL_BRIDGE:
                _set(self.bridges, item_id, body if isinstance(body, Bridge) else None)
                self.reprogram(item_id)
        self.hooks.index(change)

    def _follow_host(self, host: HostId, item: Item | None = None) -> None:
        """Update ``hosts`` from a host's record, leaving out hosts that are forgotten or not admitted.

        ``item`` defaults to the record in the store.
        """
        item = item or self.store.get(Kind.HOST, host)
        out = host != self.me and (host in self.forgotten or host in self.store.shut_out)
        facts = None if out or item is None else item.body
        self._derive_host(host, facts if isinstance(facts, HostFacts) else None)

    def _derive_host(self, host: HostId, facts: HostFacts | None) -> None:
        before = self.hosts.get(host)
        if host == self.me and facts is not None and self._own_vtep:
            facts = msgspec.structs.replace(facts, vtep=self._own_vtep)
        _set(self.hosts, host, facts)
        if _programmed(before) != _programmed(facts):
            self.reprogram(None)

    def _derive_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        before = self.endpoints.get(id_)
        _set(self.endpoints, id_, endpoint)
        here = endpoint is not None and endpoint.host == self.me
        self.published.put(id_, endpoint.published if endpoint is not None and here else ())
        if self._nursery is not None:
            for network in {each.network for each in (before, endpoint) if each is not None}:
                self.reprogram(network, id_)

    def _known(self, network_id: NetworkId, network: Network) -> Network | None:
        """Return the network including the subnets that grants have added.

        Returns None if this version does not understand the record. It is still stored and forwarded.
        """
        known = with_opened(network, self.grants.opened(network_id))
        why = unreadable(network_id, known)
        if why:
            log.warning("network not followed", network=network.name, id=text_id(network_id), why=why)
        return None if why else known

    def _relaid(self, network_id: NetworkId) -> None:
        """Update a network's subnets after a change to a grant that adds one, or that an addition needs."""
        item = self.store.get(Kind.NETWORK, network_id)
        if item is None or not isinstance(item.body, Network) or network_id not in self.networks:
            return  # the network's record will pick up the grant when it is processed
        network = self._known(network_id, item.body)
        if network is not None and network != self.networks.get(network_id):
            self.networks[network_id] = self.claims[network_id] = network
            self.reprogram(network_id)
            if self._nursery is not None:
                self.eventlog.network_updated(network_id, network)

    def reprogram(self, network: NetworkId | None, endpoint: EndpointId | None = None) -> None:
        """Update the kernel for a network (None: all networks), or for one of its endpoints or services."""
        if self._nursery is not None:
            self.reconciler.changed(network, endpoint)


def cluster_id(secret: bytes) -> bytes:
    """Derive the cluster's public id (16 bytes) from its secret."""
    return hashlib.blake2b(b"meshd/1 cluster id", key=secret, digest_size=16).digest()


def _programmed(facts: HostFacts | None) -> tuple[bytes, int, bytes, int] | None:
    """Return the fields of a host's record that plan/ depends on."""
    return None if facts is None else (facts.vtep, facts.underlay_mtu, facts.tunnel, facts.tunnel_port)


def _set(mapping: dict, key: bytes | str, value: object | None) -> None:  # type: ignore[type-arg]
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
