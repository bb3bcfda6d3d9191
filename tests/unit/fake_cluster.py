"""Hosts in memory for tests of the use cases and the API: real Store, GrantBook, Usage, EventBus and Locks.

Fake are the kernel (a dict of veth pairs), the journal (a list of committed batches), the reconciler (it writes
nothing and records what it was told) and gossip (every commit is merged by all hosts of the world that are alive
and not cut off, at once).
"""

import hashlib
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import trio

from meshd.addresses.block_requests import answer_for
from meshd.config import Settings
from meshd.dns.server import Resolver
from meshd.docker.containernames import ContainerNames
from meshd.endpoints.adopt import Adoption
from meshd.endpoints.attach import attach as attach_checked
from meshd.endpoints.request import check
from meshd.errors import Conflict, KernelError, Unavailable
from meshd.hosts.mtuwatch import MtuWatch
from meshd.kernel.host.offload import Device
from meshd.messages import BlockAsk, SubnetAsk
from meshd.model import (
    FIRST_LOCAL_KIND,
    Address,
    Attachment,
    Bridge,
    Endpoint,
    Forgotten,
    HostFacts,
    Item,
    Kind,
    MemberFacts,
    Network,
    Rank,
    Version,
)
from meshd.node.authority import Authority, Trust
from meshd.node.gate import Gate
from meshd.node.ringkeys import RingKeys
from meshd.plan.changes.ops import PutLink
from meshd.plan.host.bridges import Card, DeviceConfiguration
from meshd.plan.objects import Link
from meshd.plan.publish import Published
from meshd.plan.view import View
from meshd.runtime.cluster import Figures
from meshd.runtime.events import EventBus
from meshd.runtime.locks import Locks
from meshd.state.addresses.grants import GrantBook
from meshd.state.addresses.usage import Usage
from meshd.state.attachments import Plugged
from meshd.state.endpoints import Roster
from meshd.state.lookup import Catalog
from meshd.state.networks.added_subnets import with_opened
from meshd.state.networks.claims import Claims
from meshd.state.store import Store
from meshd.swim.members import Member, bearers
from meshd.wire.keys import Keyring, RingKey

BOOT = "11111111-2222-3333-4444-555555555555"


async def attach(cluster, request, owner="", **more):
    """Attach as every caller does: check the request, then do what it says."""
    return await attach_checked(cluster, (await check(request))._replace(owner=owner, **more))


class FakeBridging:
    """Devices by name, what the host has on each, and which moves were asked for."""

    def __init__(self):
        self.cards = {}
        self.on = {}
        self.moves = []
        self.refuse = None
        self.kept_back = []
        self.uppers = {}  # by ifindex

    def card(self, name):
        return self.cards.get(name, Card(name, missing=True))

    brief = card

    def sharing(self, index):
        return self.uppers.get(index, [])

    def dependent(self, index):
        return next(iter(self.sharing(index)), None)

    def device_configuration(self, index):
        return self.on.get(index, DeviceConfiguration())

    def join(self, move):
        self.moves.append(("join", move))
        if self.refuse:
            raise self.refuse
        self._master(move, move.bridge)

    def leave(self, move):
        self.moves.append(("leave", move))
        if self.refuse:
            raise self.refuse
        self._master(move, "")
        return self.kept_back

    def _master(self, move, master):
        card = self.cards[move.card]
        self.cards[move.card] = msgspec.structs.replace(
            card, master=master, master_kind="bridge" if master else ""
        )
        if move.bridge in self.cards:
            bridge = self.cards[move.bridge]
            ports = tuple(name for name, one in self.cards.items() if one.master == move.bridge)
            self.cards[move.bridge] = msgspec.structs.replace(bridge, ports=ports, mac=move.mac)


class FakeKernel:
    def __init__(self, being_made):
        self.bridging = FakeBridging()
        self.being_made = being_made
        self.links = {}
        self.moved = set()  # peers that are in a namespace by now
        self.fail_create = None
        self.fail_delete = None
        self.vxlans = []
        self.sockets = []
        self.elsewhere = []
        self.addresses = {bytes((192, 0, 2, 1))}
        self.looked, self.slow = [], 0  # how often a port is looked at before it passes frames

    def passes(self, port, bridge):
        self.looked.append((port, bridge))
        return len(self.looked) > self.slow

    def foreign_vxlans(self, cluster_mark):
        return self.vxlans

    def published_elsewhere(self):
        return list(self.elsewhere)

    def listeners(self):
        return list(self.sockets)

    def lacking(self):
        return {"ipvlan": "ipvlan networks"}

    def ruleset(self):
        return "table inet meshd {}\n"

    def local_addresses(self):
        return set(self.addresses)

    def plug(self, name, spec):
        assert name not in self.links
        self.links[name] = spec
        if spec.pid:
            self.moved.add(spec.peer)

    def ends_at(self, pid, ifname, cluster_mark):
        return [name for name, spec in self.links.items() if (spec.pid, spec.peer) == (pid, ifname)]

    def links_exist(self, names):
        there = {end for link, spec in self.links.items() for end in (link, spec.peer)}
        return (there - self.moved) & set(names)

    def ended(self, ends):
        return {name for name in ends if name not in self.links}

    def delete_link(self, name):
        if self.fail_delete:
            raise self.fail_delete
        self.links.pop(name, None)


class FakeReconciler:
    def __init__(self, cluster):
        self.cluster = cluster
        self.told = []
        self.refused = {}
        self.found = {"missing": [], "stale": [], "foreign": []}
        self.settles = 0
        self.being_made = set()
        self.lost = {}
        self.trouble_of_tunnel, self.silent_in_tunnel = None, frozenset()
        self.trouble, self.barrier_fault = None, ""

    def changed(self, network_id=None, endpoint_id=None):
        self.told.append((network_id, endpoint_id))

    async def settled(self):
        self.settles += 1
        await trio.lowlevel.checkpoint()

    def tunnel_trouble(self):
        return self.trouble_of_tunnel

    def tunnel_barrier_fault(self):
        return self.barrier_fault

    def tunnel_by(self):
        return ""

    def tunnel_unanswered(self):
        return self.silent_in_tunnel

    async def in_kernel_thread(self, function, *args):
        await trio.lowlevel.checkpoint()
        return function(*args)

    @asynccontextmanager
    async def coming(self, id_, endpoint, attachment, spec):
        name, kernel = attachment.host_if, self.cluster.kernel
        refused = PutLink(Link(name, "veth", "", spec.mtu))
        self.told.append((endpoint.network, id_))
        try:
            with self.making(name):
                await self.settled()
                if kernel.fail_create:
                    self.refused[refused] = kernel.fail_create
                else:
                    kernel.plug(name, spec)
                yield
        finally:
            self.refused.pop(refused, None)
            if self.cluster.endpoints.get(id_) != endpoint:
                kernel.links.pop(name, None)

    @contextmanager
    def making(self, link):
        self.being_made.add(link)
        try:
            yield
        finally:
            self.being_made.discard(link)

    def failures(self):
        return dict(self.refused)

    async def diff(self):
        return self.found

    def orphans(self):
        return self.lost

    def counts(self):
        return {"missing": len(self.found["missing"]), "stale": len(self.found["stale"])}


class World:
    def __init__(self, hosts=1):
        self.time = 1000.0
        self.hosts = []
        self.down = set()
        self.cut_off = set()
        self.gossip = True
        self.nursery = None
        for number in range(hosts):
            self.hosts.append(FakeCluster(self, number))
        for host in self.hosts:
            for other in self.hosts:
                host.learn(other)

    def named(self, host_id):
        return next(host for host in self.hosts if host.me == host_id)

    def spread(self, source, item):
        for host in self.hosts if self.gossip else ():
            together = (host.me in self.cut_off) == (source.me in self.cut_off)
            if together and host.me not in self.down:
                host.take(item)

    def heal(self):
        """Give everybody everything, as anti-entropy does."""
        self.gossip = True
        self.cut_off.clear()
        for host in self.hosts:
            for item in [i for i in host.store.everything() if i.kind < FIRST_LOCAL_KIND]:
                for other in self.hosts:
                    other.take(item)


class FakeAsks:
    """Asks the world's other hosts at once, without messages."""

    def __init__(self, cluster):
        self.of = cluster

    async def block(self, owner, network, size, exact_start=None, *, near=0, proof=()):
        for item in proof:
            self.of.world.named(owner).take(item)
        self.of.asked.append((owner, exact_start))
        await trio.lowlevel.checkpoint()
        name = self.of.host_name(owner)
        if owner in self.of.world.down:
            raise Unavailable(f"host {name} owns the addresses and does not answer; nothing was changed")
        ask = BlockAsk(
            1, network, size, exact_start is not None, near if exact_start is None else exact_start
        )
        answer = await answer_for(self.of.world.named(owner), self.of.me, ask)
        if answer.refusal:
            raise Unavailable(f"host {name} does not hand addresses on: {answer.refusal}")
        if self.of.drop_answers:
            raise Unavailable(f"host {name} owns the addresses and does not answer; nothing was changed")
        await self.of.commit(answer.grants)
        return list(answer.grants)

    async def subnet(self, creator, network, subnets, gateways):
        await trio.lowlevel.checkpoint()
        name = self.of.host_name(creator)
        if creator in self.of.world.down:
            raise Unavailable(f"host {name}, which adds this network's subnets, does not answer")
        ask = SubnetAsk(1, network, tuple(subnets), tuple(gateways))
        answer = await answer_for(self.of.world.named(creator), self.of.me, ask)
        if self.of.drop_answers:
            raise Unavailable(f"host {name}, which adds this network's subnets, does not answer")
        if answer.refusal:
            raise Conflict(f"host {name}, which adds this network's subnets, refuses: {answer.refusal}")
        await self.of.commit(answer.grants)
        return list(answer.grants)

    async def confirmed(self, grants):
        """Ask all confirmers at once; who is down or cut off says nothing."""
        await trio.lowlevel.checkpoint()
        missing = set()
        for key in grants:
            confirmers = self.of.grants.confirmers(key) - self.of.gone()
            silent = confirmers - set(self.of.alive())
            for confirmer in confirmers - silent:
                self.of.world.named(confirmer).take(self.of.store.get(Kind.GRANT, key))
                if not self.of.world.named(confirmer).grants.sound(key):
                    silent |= {confirmer}
            if not silent:
                self.of.grants.confirm(key)
            missing |= silent
        return missing

    async def held_by(self, asked, within_s):
        await trio.lowlevel.checkpoint()
        lacking = []
        for host, items in asked.items():
            up = host not in self.of.world.down and host not in self.of.world.cut_off
            if not up or any(self.of.world.named(host).store.lookup(item.key) is None for item in items):
                lacking.append(host)
        return lacking


class FakeGossip:
    def trouble(self):
        return ""

    def pump(self):
        pass


class FakeReach:
    """Waits for nobody and names whom it was asked to name."""

    def __init__(self):
        self.silent = []
        self.waited = []

    async def wait(self, endpoint):
        await trio.lowlevel.checkpoint()
        self.waited.append(endpoint)
        return self.silent


RING = Keyring((RingKey(0x3F2A, b"r" * 32),))


class FakeCluster:
    def __init__(self, world, number):
        self.world = world
        self._drawn = 0
        self.name = f"host{number + 1}"
        self.me = hashlib.blake2b(self.name.encode(), digest_size=16).digest()
        self.secret = b"s" * 32
        self.cluster_id = b"c" * 16
        self.mark = "63636363"
        self.boot_id = BOOT
        self.settings, self.source = Settings(), Path("/nonexistent/meshd.toml")
        self.store = Store(self.secret)
        self.grants = GrantBook()
        self.usage = Usage()
        self.networks, self.hosts, self.attachments = Catalog(), {}, Plugged()
        self.claims = Claims()
        self.published = Published()
        self.endpoints = Roster()
        self.bridges, self.alarms, self.records = {}, {}, {}
        self.events = EventBus(lambda: 1234.5)
        self.locks = Locks()
        self.container_names = ContainerNames(self)
        self.adoption, self.kept = Adoption(), frozenset()
        self.reconciler = FakeReconciler(self)
        self.kernel = FakeKernel(self.reconciler.being_made)
        self.wireguard, self.tunnel_key = SimpleNamespace(kind=lambda name: "kernel"), b"w" * 32
        self.ready = True
        self.allocation_stopped = ""
        self.knows_what_was_left = True
        self.draining = False
        self.forgotten = {}
        self.members = {}
        self.paths = {}
        self.journal = []
        self.disk_full = False
        self.asked = []
        self.asks = FakeAsks(self)
        self.reach = FakeReach()
        self.dns = Resolver(self)
        self.mtu, self.forwarding = MtuWatch(), None
        trust = Trust(b"k" * 32, self.cluster_id, list)
        ring = RingKeys(self.me, trust, RING, self.entropy, 0.0)
        sealer = SimpleNamespace(keyring=RING, ring_key_of=lambda host: RING.primary.id)
        self.gossip = FakeGossip()
        self.node = SimpleNamespace(
            seen_at={}, ring=ring, sealer=sealer, agreed_at=0.0, address_of=lambda host: None
        )
        self.node.authority, self.node.store = Authority(self.me, trust, self.store), self.store
        self.node.gate = Gate(self.me, self.store, ring, self.node.authority)
        self.failed_since = {}
        self.operator, self.former_operators = b"", ()
        self.drop_answers = False
        self.emptied = []
        self._sequence = 0
        self._number = number

    def learn(self, other):
        address = Address(f"192.0.2.{other._number + 1}", 7947)
        facts = MemberFacts(other.name, address.packed, 7947, other.me, "0.1.0")
        self.members[other.me] = Member(other.me, Version(1, Rank.ALIVE, other.me), facts)
        self.hosts[other.me] = HostFacts(other.name, address.packed, 4789, 1500)

    def now(self):
        return self.world.time

    def wall_ms(self):
        return 1_700_000_000_000 + int(self.world.time * 1000)

    def entropy(self, n):
        self._drawn += 1
        return hashlib.blake2b(f"{self.name} {self._drawn}".encode(), digest_size=n).digest()

    def next_seq(self):
        self._sequence += 1
        return self._sequence

    def alive(self):
        up = [host.me for host in self.world.hosts if host.me not in self.world.down]
        return sorted(host for host in up if (host in self.world.cut_off) == (self.me in self.world.cut_off))

    def gone(self):
        left = {member.id for member in self.members.values() if member.state == "left"}
        return self.forgotten.keys() | left

    def bare_name(self, host):
        return self.members[host].facts.name if host in self.members else host.hex()[:8]

    def host_name(self, host):
        name = self.bare_name(host)
        meant = bearers(self.members.values(), self.gone()).get(name, host)
        return name if meant == host else host.hex()[:8]

    def view(self):
        return View(
            me=self.me, cluster=self.mark, networks=self.networks, endpoints=self.endpoints, hosts=self.hosts,
            attachments=self.attachments, vxlan_port=4789, gossip_port=7947,
        )  # fmt: skip

    async def commit(self, items, forget=()):
        with trio.CancelScope(shield=True):
            await trio.lowlevel.checkpoint()
            if self.disk_full:
                raise Unavailable("the disk is full, nothing was changed", "make room")
            self.journal.append([*items, *forget])
            self.made_meanwhile = set(self.reconciler.being_made)
        for key in forget:
            self.store.drop(key)
            self.attachments.pop(key.id, None)
            self.bridges.pop(key.id, None)
        for item in items:
            self.take(item)
            if item.kind < FIRST_LOCAL_KIND:
                self.world.spread(self, item)
        for item in items if self.world.gossip else ():
            if item.kind == Kind.GRANT and item.body.owner in self.alive():
                await self.world.named(item.body.owner).asks.confirmed([item.id])

    def take(self, item):
        """Merge, and keep the views in step as the real Cluster does."""
        for change in self.store.merge(item):
            body = item.body
            self.usage.observe(item, self.now())
            views = {
                Network: self.networks, Endpoint: self.endpoints, Attachment: self.attachments,
                Bridge: self.bridges,
            }  # fmt: skip
            if item.kind == Kind.GRANT:
                self.grants.add(item)
                held = self.store.get(Kind.NETWORK, body.network)
                if held is not None and not held.dead:
                    wider = with_opened(held.body, self.grants.opened(held.id))
                    if wider != self.networks.get(held.id):
                        self.networks[held.id] = self.claims[held.id] = wider
            if isinstance(body, Forgotten):
                self.forgotten[item.id] = body
            for form, view in views.items():
                if isinstance(body, form):
                    view[item.id] = body
            if isinstance(body, Network):
                self.networks[item.id] = with_opened(body, self.grants.opened(item.id))
                self.claims[item.id] = self.networks[item.id]
            if item.kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
                mine = isinstance(body, Endpoint) and body.host == self.me
                self.published.put(item.id, body.published if mine else ())
            if item.dead:
                for view in (*views.values(), self.claims):
                    view.pop(item.id, None)
                if change.before is not None and isinstance(change.before.body, Endpoint):
                    self.emptied.append(change.before.body.network)

    def keep(self, networks, *, encrypted):
        self.kept = frozenset(networks)

    def background(self, job, *args):
        if self.world.nursery is not None:
            self.world.nursery.start_soon(job, *args)

    def alarm(self, kind, text):
        self.alarms[kind] = text

    def calm(self, kind):
        self.alarms.pop(kind, None)

    def checksums(self):
        active = ("tx-checksum-ip-generic",)
        return [Device("eth0", "ixgbe", active), Device("vlan7", "", ())], "right", "right at host2"

    def figures(self):
        return Figures(
            sent=7, received=8, send_errors=1, core={"refused tag": 3, "Ping": 5, "syncs": 2, "repairs": 4},
            repairs={"fdb": 6}, fights=0, journal_bytes=4096, lag_s=0.0015, lag_worst_s=0.25,
        )  # fmt: skip

    def seeds(self):
        return [Address("192.0.2.1", 7947), Address("2001:db8::1", 7947)]

    def primary_key(self):
        return "0001", "0001:c2VjcmV0"

    async def drain(self, draining):
        await trio.lowlevel.checkpoint()
        self.draining = draining


def free_counts(cluster):
    """Count what is reserved or used, by network: nothing may leak."""
    return {net: len(use.used) for net, use in cluster.usage._networks.items() if use.used}


REFUSED_BY_KERNEL = KernelError("device mh", errno=95, words="operation not supported")
__all__ = ["BOOT", "REFUSED_BY_KERNEL", "FakeCluster", "Item", "World", "free_counts"]
