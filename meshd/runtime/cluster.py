"""What this host knows and may do, in one object for all features: the store, the views derived from it, and the one
way to change it (``commit``: disk first, then everybody).

Every change to the store comes through ``on_event`` once, whoever made it. There, and nowhere else, views, journal,
reconciler and event bus are kept in step. What features do about it is in meshd/reactions.py."""

import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog
import trio

from meshd.config import Settings
from meshd.errors import MeshdError
from meshd.kernel.host import brnetfilter
from meshd.kernel.host.offload import Device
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
from meshd.node import AdmissionChanged, Alarm, Changed, Node, NodeEvent, Withdrawn
from meshd.node.pathmtu import Path as NetworkPath
from meshd.plan import tunnel
from meshd.plan.aged import aged, failed_since
from meshd.plan.host.forwarding import Forwarding
from meshd.plan.publish import Published
from meshd.plan.view import View
from meshd.runtime.diskwriter import DiskWriter
from meshd.runtime.eventlog import EventLog
from meshd.runtime.events import EventBus
from meshd.runtime.gossip import Gossip
from meshd.runtime.lag import Lag
from meshd.runtime.locks import Locks
from meshd.runtime.reconcile import Reconciler
from meshd.runtime.streams import Streams
from meshd.state.addresses.grants import GrantBook
from meshd.state.addresses.usage import Usage
from meshd.state.lookup import Catalog
from meshd.state.networks.claims import Claims
from meshd.state.networks.encrypted import is_encrypted
from meshd.state.networks.opened import with_opened
from meshd.state.networks.request import unreadable
from meshd.state.plugged import Plugged
from meshd.state.roster import Roster
from meshd.state.store import Change, Store
from meshd.swim.members import Member, State, bearers
from meshd.swim.own import CLONE_QUIET_S
from meshd.wire.codec import decode_item, encode_item
from meshd.wire.keys import format_key

if TYPE_CHECKING:
    from meshd.addresses.asks import Asks
    from meshd.addresses.confirmations import Holds
    from meshd.dns.server import Resolver
    from meshd.docker.containernames import ContainerNames
    from meshd.endpoints.adopt import Adoption
    from meshd.endpoints.reach import Reach
    from meshd.hosts.checksums import Offload
    from meshd.hosts.mtuwatch import MtuWatch
    from meshd.hosts.ownaddress import OwnAddress
    from meshd.hosts.ringkeys import RingFile
    from meshd.hosts.seeds import Seeds

log = structlog.get_logger()

CLONED = "cloned"
TWIN_SILENT_S = 10.0  # another daemon with this identity that runs is heard every second or two
STOPS_ALLOCATION = ("rolled-back", CLONED, "forgotten")
"""Alarms under which this host might give away what it gave away before."""

CONFLICTS = (CLONED, "rival-networks", "rival-lan-networks", "namesakes", "shared-address")
"""Alarms that are published as an event of kind ``conflict``: two where there may be only one."""

ENDS = {"relearnt": "rolled-back", "reinstated": "forgotten"}
"""Alarm -> the alarm that it ends."""

OPERATOR_SPREADS_S = 5.0  # until the other hosts know that this one trusts another operator's key

SHORT_ID = 8  # hex digits of an id, as lists show them


class Figures(msgspec.Struct, frozen=True):
    """What this daemon has counted since it started. ``core``: node.Node.counters; ``repairs``: repaired kernel objects
    by kind; ``fights``: objects that another program changes again and again; ``lag_s``, ``lag_worst_s``: how late the
    loop woke last, and at worst within LAG_WINDOW_S."""

    sent: int
    received: int
    send_errors: int
    core: Mapping[str, int]
    repairs: Mapping[str, int]
    fights: int
    journal_bytes: int
    lag_s: float
    lag_worst_s: float


class Cluster:
    """One host's view of the cluster. ``react``: what features do when something happens (reactions.react)."""

    gossip: Gossip
    streams: Streams
    reconciler: Reconciler
    # The features that remember something from one event to the next; reactions.equip makes them.
    adoption: "Adoption"
    asks: "Asks"
    holds: "Holds"
    reach: "Reach"
    dns: "Resolver"
    container_names: "ContainerNames"
    mtu: "MtuWatch"
    offload: "Offload"
    own_address: "OwnAddress"
    ring_file: "RingFile"
    named_seeds: "Seeds"
    wireguard: Wireguard
    tunnel_key = b""
    """This host's public WireGuard key."""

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
        gossip_port: int,
        kernel: Namespace,
        react: Callable[["Cluster", NodeEvent], None],
    ) -> None:
        self.me = me
        self.settings = settings
        self.source = source
        self.store = store
        self.entropy = entropy
        self.boot_id = boot_id
        self.secret = secret
        self.operator = operator
        """The operator's public key, which this host obeys; b"" for none."""
        self.former_operators: tuple[bytes, ...] = ()
        """Earlier operator keys whose expulsions it still accepts."""
        self.started_at = self.operator_since = float("inf")  # until ``adopt``
        self.mark = mark
        self.kernel = kernel
        self._react = react
        self._make_views()
        self.events = EventBus(time.time)
        self.eventlog = EventLog(self)
        self.alarms: dict[str, str] = {}
        self._stopped: dict[str, str] = {}  # why no address may be given: the alarm's kind, its text
        self.aged: frozenset[HostId] = frozenset()
        self.failed_since: dict[HostId, float] = {}
        """Since when hosts have been failed, as far as that was looked at (age_rows)."""
        self.lag = Lag()
        self._disk = disk
        self._gossip_port = gossip_port
        self._durable: set[tuple[Key, Version]] = set()
        self._sequence = store.own_sequence(me)
        self.voided: dict[EndpointId, Item] = {}
        """Endpoints attached here that were written below the floor that this host had before it was rolled back."""
        self._nursery: trio.Nursery | None = None
        self.locks = Locks()
        self._own_vtep = b""
        self.forwarding: Forwarding | None = None
        self.ready = False
        self.lost_state = False
        """Whether this daemon has learnt that its state lacked something."""
        self.kept: frozenset[NetworkId] = frozenset()
        """Networks without a record on which containers run (``keep``)."""
        self._keeps_tunnel = False
        self.bridge_netfilter = brnetfilter.is_loaded()
        self.left = trio.Event()

    def _make_views(self) -> None:
        """Make the empty views; ``_derive`` fills them."""
        self.grants = GrantBook()
        self.usage = Usage()
        self.networks = Catalog()
        self.claims = Claims()
        self.endpoints = Roster()
        self.hosts: dict[HostId, HostFacts] = {}
        self.attachments = Plugged()
        self.published = Published()
        self.bridges: dict[bytes, Bridge] = {}
        self.records: dict[str, tuple[bytes, ...]] = {}
        """Addresses by the names that an operator gave them."""
        self.forgotten: dict[HostId, Forgotten] = {}
        self._forgotten_at = float("-inf")
        self._bearers: dict[str, HostId | None] | None = None  # None: to be worked out anew

    # --- starting -------------------------------------------------------------------------------------------
    def adopt(self, now: float) -> None:
        """Derive all views from what the store holds; call once, before the first event."""
        self.started_at = self.operator_since = now
        for item in self.store.everything():
            self._derive(Change(item.key, item, None), now)

    def start(self, nursery: trio.Nursery) -> None:
        """Let events start tasks in ``nursery`` from now on."""
        self._nursery = nursery

    @property
    def node(self) -> Node:
        """The core."""
        return self.gossip.node

    @property
    def cluster_id(self) -> bytes:
        """A public id of the cluster that all its hosts share, 16 bytes."""
        return cluster_id(self.secret)

    @property
    def members(self) -> Mapping[HostId, Member]:
        """All known hosts, this one included."""
        return self.node.swim.members

    @property
    def allocation_stopped(self) -> str:
        """Why this host may give no address, "" where it may: it leaves, its identity was cloned, or its state was lost
        and it has not yet learnt from its peers what it gave away (Node.in_sync)."""
        return next(iter(self._stopped.values()), "")

    def stop_allocation(self, kind: str, why: str) -> None:
        """Give no address until ``resume_allocation`` of the same kind."""
        self._stopped[kind] = why

    def resume_allocation(self, kind: str) -> None:
        """Give addresses again, unless something else stands against it."""
        self._stopped.pop(kind, None)

    @property
    def doubtful(self) -> bool:
        """Whether this host has reason to doubt its own state, so that what it has on disk proves nothing to others."""
        return any(kind in self._stopped for kind in STOPS_ALLOCATION)

    @property
    def knows_what_was_left(self) -> bool:
        """Whether a living peer, if there is one, has held just what this host holds since a host was last forgotten.
        That news is flooded, and overtakes grants that this host missed while it was cut off."""
        return self.node.agreed_at > self._forgotten_at or self.alive() == [self.me]

    @property
    def paths(self) -> Mapping[HostId, NetworkPath]:
        """What the path to each living host carries, as far as it was measured."""
        return self.node.paths

    def background(self, job: Callable[..., Awaitable[object]], *args: object) -> None:
        """Run a job that nobody waits for. Its errors are logged, not fatal."""

        async def guarded() -> None:
            try:
                await job(*args)
            except MeshdError as error:
                log.warning("background task failed", task=job.__name__, error=error.what, seldom=True)

        self.spawn(guarded)

    def checksums(self) -> tuple[Sequence[Device], str, str]:
        """Return the devices that overlay packets leave by, whether their checksums arrive right, and how that was found."""
        return self.offload.devices, self.offload.outcome, self.offload.detail(self.host_name)

    def figures(self) -> Figures:
        """Return what has been counted since the start."""
        return Figures(
            sent=self.gossip.sent,
            received=self.gossip.received,
            send_errors=self.gossip.send_errors,
            core=self.node.counters,
            repairs=self.eventlog.repairs,
            fights=self.eventlog.fights,
            journal_bytes=self._disk.bytes,
            lag_s=self.lag.last_s,
            lag_worst_s=self.lag.worst_s(self.now()),
        )

    def seeds(self) -> list[Address]:
        """Return addresses by which a new host can join: this host's, then up to two others'."""
        here = Address.unpack(self.members[self.me].facts.address, self._gossip_port)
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
        """Unix milliseconds, for what people read and for incarnations."""
        return time.time_ns() // 1_000_000

    def view(self) -> View:
        """Return what desired kernel state is computed from. The mappings are live."""
        return View(
            me=self.me,
            cluster=self.mark,
            networks=self.networks,
            endpoints=self.endpoints,
            hosts=self.hosts,
            attachments=self.attachments,
            vxlan_port=self.settings.vxlan.port,
            gossip_port=self._gossip_port,
            aged=self.aged,
            open_forward=self.settings.firewall.open_forward,
            bridges=self.bridges,
            kept=self.kept,
            bridge_netfilter=self.bridge_netfilter,
        )

    def check_bridge_netfilter(self) -> None:
        """Reprogram the kernel if br_netfilter was loaded or unloaded. Call periodically."""
        if (loaded := brnetfilter.is_loaded()) != self.bridge_netfilter:
            self.bridge_netfilter = loaded
            self._dirty(None)

    def tunnel(self, coming: Iterable[NetworkId] = ()) -> tunnel.Tunnel | None:
        """Return what there should be of the tunnel of encrypted networks: None where no such network is on this host.
        ``coming``: networks whose first endpoint here has no record yet."""
        here = {*self.endpoints.networks_of(self.me), *coming}
        encrypted = [id_ for id_ in here if id_ in self.networks and is_encrypted(self.networks[id_])]
        if not encrypted and not self._keeps_tunnel:
            return None
        behind_nat = self.settings.gossip.advertise is not None
        called = {host for id_ in encrypted for host in self.endpoints.hosts_on(id_)} if behind_nat else ()
        port = self.settings.wireguard.port
        return tunnel.wanted(self.me, self.tunnel_key, port, self.mark, self.hosts, called)

    def keep(self, networks: Iterable[NetworkId], *, encrypted: bool) -> None:
        """Leave the devices of these networks alone, and no others. ``encrypted``: one of them needs the tunnel."""
        before, self.kept, self._keeps_tunnel = self.kept, frozenset(networks), encrypted
        for network in before ^ self.kept:
            self._dirty(network)

    def own_vtep(self, packed: bytes) -> None:
        """Note the address that this host's own kernel has. Behind NAT its record has another, by which the others
        reach it."""
        if packed == self._own_vtep:
            return
        self._own_vtep = packed
        if (facts := self.hosts.get(self.me)) is not None:
            self.hosts[self.me] = msgspec.structs.replace(facts, vtep=packed)
            self._dirty(None)

    def use(self, settings: Settings) -> None:
        """Use other settings from now on, as far as they can change at runtime (hosts/reload.py has the list)."""
        before, self.settings = self.settings, settings
        if before.firewall != settings.firewall:
            self._dirty(None)
        self.age_rows()

    # --- changing -------------------------------------------------------------------------------------------
    async def commit(self, items: Sequence[Item], forget: Sequence[Key] = ()) -> None:
        """Make items durable, then put them in the store and tell everybody. Local keys in ``forget`` are dropped in
        the same record. Raises Unavailable when the disk refuses; nothing has changed then. It runs to its end also
        when the caller is cancelled, since what is on disk must be in the store."""
        items = [self.node.authority.sign(item) if carries_authority(item) else item for item in items]
        for item in items:
            decode_item(encode_item(item), local=True)  # peers refuse a datagram for one field out of bounds

        def put() -> None:
            for key in forget:
                change = Change(key, None, self.store.drop(key))
                self._derive(change, self.now())
                self._react(self, Changed(change, None))
            self._put(items)

        with trio.CancelScope(shield=True):
            await self._disk.commit([*items, *forget], put)

    async def on_disk(self) -> None:
        """Return once everything noted before is on disk. Raises Unavailable."""
        await self._disk.commit(())

    def _put(self, items: Sequence[Item]) -> None:
        """Put items that are on disk already."""
        self._durable |= {(item.key, item.version) for item in items}
        self.node.put(items, self.now())
        self.gossip.pump()
        self._durable.clear()  # items that were not newer made no event

    def next_seq(self) -> int:
        """Return the number of this host's next ENDPOINT write, which is never used twice."""
        self._sequence = max(self._sequence, self.store.own_sequence(self.me)) + 1
        return self._sequence

    async def collect_tombstones(self) -> None:
        """Take the next step towards dropping this host's tombstones, if that is worth it (Store.collect)."""
        items = self.store.collect(self.me)
        if items:
            self._sequence = max(self._sequence, *(item.seq for item in items))  # these are used now
            await self.commit(items)

    async def revive(self) -> None:
        """Write endpoints anew that are attached here and that this host's own floor has made void, unless its peers
        know newer records. Call once in sync with them."""
        for endpoint_id, item in list(self.voided.items()):
            if self.store.get(Kind.ENDPOINT, endpoint_id) is not None:
                pass  # as its peers say
            elif endpoint_id in self.attachments:
                version = item.version._replace(counter=item.version.counter + 1)
                await self.commit([msgspec.structs.replace(item, version=version, seq=self.next_seq())])
            else:
                self.usage.unreserve(endpoint_id)
            del self.voided[endpoint_id]

    def age_rows(self) -> None:
        """Stop wanting the rows of hosts that have been failed for [gossip] failed_rows_age_h, and want those of hosts
        that are back. Call periodically, and when a verdict changes."""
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
        self._dirty(None)

    # --- other hosts ----------------------------------------------------------------------------------------
    def send(self, to: HostId, messages: Sequence[Message]) -> None:
        """Send messages to one host, in this order."""
        self.node.send(to, *messages, now=self.now())
        self.gossip.pump()

    def gone(self) -> set[HostId]:
        """Return the hosts that have left for good, or were forgotten."""
        left = {member.id for member in self.members.values() if member.state == State.LEFT}
        return self.forgotten.keys() | left

    def alive(self) -> list[HostId]:
        """Return the hosts that are alive, this one included."""
        return sorted({self.me, *self.node.swim.alive_ids()})

    def host_name(self, host: HostId) -> str:
        """Return what to call a host in a sentence or a command: its name, or the start of its id where another host is
        meant by that name (swim.members.bearers) or none is known."""
        if self._bearers is None:
            self._bearers = bearers(self.members.values(), self.gone())
        name = self.bare_name(host)
        return name if self._bearers.get(name, host) == host else text_id(host)[:SHORT_ID]

    def bare_name(self, host: HostId) -> str:
        """Return the name that a host gives itself, which others may have too."""
        facts = self.hosts.get(host)
        if facts is not None:
            return facts.name
        member = self.node.swim.members.get(host)
        return member.facts.name if member is not None else text_id(host)[:SHORT_ID]

    # --- events ---------------------------------------------------------------------------------------------
    def on_event(self, event: NodeEvent) -> None:
        """Take one event of the core, then let features act on it."""
        if isinstance(event, Changed):
            self._changed(event)
        elif isinstance(event, Alarm):
            self.alarm(event.kind, event.text)
        elif isinstance(event, Withdrawn):
            log.warning(
                "record withdrawn after an expulsion", kind=event.item.kind, id=text_id(event.item.id)
            )
            self._disk.compact_soon()
        elif isinstance(event, AdmissionChanged):
            self._follow_host(event.host)
        self._react(self, event)

    def alarm(self, kind: str, text: str) -> None:
        """Show an operator something once: in ``status``, in the log and as an event."""
        if kind in STOPS_ALLOCATION:
            self._stopped[kind] = text
        self.lost_state |= kind == "rolled-back"
        if self.alarms.get(kind) == text:
            return
        if kind in ENDS:
            self.alarms.pop(ENDS[kind], None)
            self._stopped.pop(ENDS[kind], None)
        else:
            self.alarms[kind] = text
        log.warning("alarm", kind=kind, text=text)
        self.events.publish("conflict" if kind in CONFLICTS else "alarm", alarm=kind, text=text)

    def calm(self, kind: str) -> None:
        """End an alarm."""
        if self.alarms.pop(kind, None) is not None:
            self._stopped.pop(kind, None)
            log.info("alarm over", kind=kind)

    def look_for_twin(self) -> None:
        """Go on once another daemon with this host's identity is gone. Call periodically."""
        if CLONED in self.alarms and self._twin_silent_s > CLONE_QUIET_S:
            why = "another daemon had this host's identity: what it gave away is not known here yet"
            self.node.distrust(why, self.now())
            self.gossip.pump()
            self.calm(CLONED)

    @property
    def _twin_silent_s(self) -> float:
        return self.now() - self.node.swim.twin_heard_at

    def spawn(self, function: Callable[..., Awaitable[None]], *args: object) -> None:
        """Start a task that must not fail until the daemon stops: an error ends the daemon."""
        if self._nursery is not None:
            self._nursery.start_soon(function, *args)

    def _changed(self, event: Changed) -> None:
        change = event.change
        item = change.item
        if item is None:
            pass  # void by a floor, from which a restart learns it too
        elif (item.key, item.version) in self._durable:
            self._durable.discard((item.key, item.version))
        else:
            self._disk.note(item)
        self._derive(change, self.now())
        self.eventlog.changed(change)
        before = change.before
        if item is None and before is not None and self.me not in self.forgotten:
            self._voided(before)

    def _voided(self, item: Item) -> None:
        """Keep the address of an endpoint attached here until ``revive``, after a floor that this host had forgotten
        has made its record void."""
        if isinstance(item.body, Endpoint) and item.id in self.attachments:
            self.voided[item.id] = item
            self.usage.keep(item.id, item.body)

    async def uphold_facts(self) -> None:
        """Publish this host's record again where others hold another one, as after its disk refused or was lost. Not
        while a clone runs: the two would move each other's address, on all hosts, for ever."""
        if CLONED not in self.alarms or self._twin_silent_s > TWIN_SILENT_S:
            await self.publish_facts(self.own_facts)

    own_facts: HostFacts

    async def obey(self, operator: bytes, former: tuple[bytes, ...] = ()) -> None:
        """Obey the operator with this public key from now on, also after restarts. Raises Unavailable (disk)."""
        if operator != self.operator:
            self.operator_since = self.now() + OPERATOR_SPREADS_S
        self.operator, self.former_operators = operator, former
        await self.publish_facts(self.own_facts)

    async def drain(self, draining: bool) -> None:
        """Take no new endpoints, or take them again, also after restarts. Raises Unavailable (disk)."""
        changes = draining != self.draining
        await self.publish_facts(self.own_facts, draining)
        if changes:
            self.events.publish("host-drained" if draining else "host-undrained")

    @property
    def draining(self) -> bool:
        """Whether this host takes no new endpoints, by the operator's order."""
        facts = self.hosts.get(self.me)
        return facts is not None and facts.draining

    async def publish_facts(self, facts: HostFacts, draining: bool | None = None) -> None:
        """Publish this host's record if it has changed. The floor is never lowered. ``draining`` None leaves that as it
        is, and fields of a newer version stay. Raises Unavailable (disk)."""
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
        # the wall time, so that a host that lost its disk does not write another record under an old version
        counter = max(held.version.counter + 1 if held is not None else 0, self.wall_ms())
        # the floor comes first, so that a host that lost its disk, and with it the floor, does not lower it
        version = Version(max(held.version.incarnation if held is not None else 0, floor), counter, self.me)
        await self.commit([Item(Kind.HOST, self.me, version, self.own_facts)])

    def _derive(self, change: Change, now: float) -> None:
        """Bring the views in step with one change of the store."""
        kind, item_id = change.key
        item = change.item
        body = item.body if item is not None and not item.dead else None
        if item is not None:
            self.usage.observe(item, now)
        elif kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            self.usage.forget(item_id, now)
        match kind:
            case Kind.ENDPOINT | Kind.LOCAL_ENDPOINT:  # first, since a start derives 100,000 of them
                self._derive_endpoint(item_id, body if isinstance(body, Endpoint) else None)
            case Kind.GRANT if item is not None:
                self.grants.add(item)
                self.holds.watch(item_id)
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
                self._forgotten_at = now
                self._bearers = None
                self._follow_host(item_id)
            case Kind.HOST:
                self._follow_host(item_id, item)
            case Kind.NETWORK | Kind.LOCAL_NETWORK:
                recorded = body if isinstance(body, Network) else None
                known = None if recorded is None else self._known(item_id, recorded)
                _set(self.claims, item_id, known or recorded)
                _set(self.networks, item_id, known)
                self._dirty(item_id)
            case Kind.ATTACHMENT:
                _set(self.attachments, item_id, body if isinstance(body, Attachment) else None)
            case Kind.RECORD if isinstance(record := getattr(item or change.before, "body", None), Record):
                others = tuple(ip for ip in self.records.get(record.name, ()) if ip != record.ip)
                _set(self.records, record.name, (*others, *(() if body is None else (record.ip,))) or None)
            case Kind.LOCAL_BRIDGE:
                _set(self.bridges, item_id, body if isinstance(body, Bridge) else None)
                self._dirty(item_id)

    def _follow_host(self, host: HostId, item: Item | None = None) -> None:
        """Use a host's record, by default the one in the store, unless the host is forgotten or not
        admitted."""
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
            self._dirty(None)

    def _derive_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        before = self.endpoints.get(id_)
        _set(self.endpoints, id_, endpoint)
        here = endpoint is not None and endpoint.host == self.me
        self.published.put(id_, endpoint.published if endpoint is not None and here else ())
        if self._nursery is not None:
            for network in {each.network for each in (before, endpoint) if each is not None}:
                self._dirty(network, id_)

    def _known(self, network_id: NetworkId, network: Network) -> Network | None:
        """Return a network with the subnets that grants have added; None where its record cannot be understood, which
        is kept and passed on all the same."""
        known = with_opened(network, self.grants.opened(network_id))
        why = unreadable(network_id, known)
        if why:
            log.warning("network not followed", network=network.name, id=text_id(network_id), why=why)
        return None if why else known

    def _relaid(self, network_id: NetworkId) -> None:
        """Update a network's subnets: a grant that opens one has come, or what it waited for."""
        item = self.store.get(Kind.NETWORK, network_id)
        if item is None or not isinstance(item.body, Network) or network_id not in self.networks:
            return  # the network's own change is still to come, and will see the grant
        network = self._known(network_id, item.body)
        if network is not None and network != self.networks.get(network_id):
            self.networks[network_id] = self.claims[network_id] = network
            self._dirty(network_id)
            if self._nursery is not None:
                self.eventlog.network_updated(network_id, network)

    def _dirty(self, network: NetworkId | None, endpoint: EndpointId | None = None) -> None:
        if self._nursery is not None:
            self.reconciler.changed(network, endpoint)


def cluster_id(secret: bytes) -> bytes:
    """Derive the cluster's public id (16 bytes) from its secret."""
    return hashlib.blake2b(b"meshd/1 cluster id", key=secret, digest_size=16).digest()


def _programmed(facts: HostFacts | None) -> tuple[bytes, int, bytes, int] | None:
    """Return what plan/ reads of a host's facts."""
    return None if facts is None else (facts.vtep, facts.underlay_mtu, facts.tunnel, facts.tunnel_port)


def _set(mapping: dict, key: bytes | str, value: object | None) -> None:  # type: ignore[type-arg]
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
