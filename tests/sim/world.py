"""A simulated cluster: real Nodes, simulated network, clocks, crashes and pauses, in virtual time.

One seed decides everything, so that a failure can be run again: its number is in every assertion's text. The
network delays, loses, duplicates and reorders datagrams; ``split`` partitions it; ``block`` cuts one direction.
Streams do not lose, but break where datagrams cannot pass either way. What a host wrote to its store outlives
a crash, as on a disk; its session does not.
"""

import contextlib
import heapq
import itertools
import math
import os
from collections import Counter
from random import Random

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.core.node import (
    FetchWanted,
    JoinRequested,
    KeyringChanged,
    Node,
    StreamProbeWanted,
    SyncWanted,
    TrustCredentials,
    expulsion,
)
from meshd.core.node.gate import RingKeyOutdated
from meshd.core.spread import repair
from meshd.core.state.store import Store
from meshd.core.swim.events import MemberFailed, MemberSuspect
from meshd.core.wire import hostkeys, rolls
from meshd.core.wire.keys import Keyring, RingKey
from meshd.core.wire.proofs import Signer
from meshd.messages import Want
from meshd.model import FIRST_LOCAL_KIND, Address, HostFacts, Item, Kind, MemberFacts, Version

SOAK = os.environ.get("MESHD_SOAK") == "1"
WALL_S = 1_800_000_000.0
STREAM_TIMEOUT_S = 3.0
RING = Keyring((RingKey(1, b"k" * 32),))
CLUSTER = b"c" * 16
OPERATOR = Ed25519PrivateKey.from_private_bytes(b"o" * 32)
OPERATORS_KEY = OPERATOR.public_key().public_bytes_raw()


class Host:
    """One machine: its node while it runs, and its store, which stays."""

    def __init__(self, n, identity, clock_s):
        self.n = n
        self.id = identity
        self.clock_s = clock_s
        self.address = Address(f"10.{n >> 16 & 255}.{n >> 8 & 255}.{n & 255}", 7947)
        self.store = Store(b"cluster secret")
        self.secret = identity + identity
        self.ring = RING
        self.operator = OPERATORS_KEY
        self.former = ()
        self.released = False  # whether it runs a release that lists no capabilities
        self.node = None
        self.boots = 0
        self.armed = math.inf
        self.asleep_until = -math.inf
        self.unread = []  # the datagrams in its socket (overload.py)


class World:
    """``latency_s``: one-way, of which half is jitter. ``loss`` and ``duplicates``: shares of datagrams."""

    def __init__(self, seed, *, latency_s=0.0005, loss=0.0, duplicates=0.0, clocks_off_s=0.0):
        self.seed = seed
        self.random = Random(seed)
        self.now = 0.0
        self.latency_s = latency_s
        self.loss = loss
        self.duplicates = duplicates
        self.clocks_off_s = clocks_off_s
        self.hosts = []
        self.log = []  # (now, host number, event)
        self.carried = Counter()
        self._by_address = {}
        self._sides = None
        self._blocked = set()
        self._deaf = set()
        self._queue = []
        self._order = itertools.count()

    # --- machines -------------------------------------------------------------------------------------------
    def add(self, *, seeds=(0,), delay_s=0.0, identity=None):
        n = len(self.hosts)
        off_s = self.random.uniform(-self.clocks_off_s, self.clocks_off_s)
        host = Host(n, identity or self.random.randbytes(16), off_s)
        self.hosts.append(host)
        self._by_address[host.address] = host
        self.at(delay_s, lambda: self.boot(host, seeds))
        return host

    def facts(self, host):
        """Every other host is of the next version and says what the rest does not understand."""
        newer = ("a field of the next version",) if host.n % 2 else ()
        session = self.random.randbytes(16)
        at = host.address
        keys = {"key": hostkeys.public_key(host.secret), "signer": Signer(host.secret).public}
        return MemberFacts(f"host{host.n}", at.packed, at.port, session, **keys, rest=newer)

    def boot(self, host, seeds=(0,), facts=None):
        facts = facts or self.facts(host)
        wall_s = WALL_S + host.clock_s
        own = Random(self.random.randbytes(8))
        host.boots += 1
        host.node = Node(
            me=host.id, facts=facts, incarnation=int(1000 * (wall_s + self.now)), store=host.store, keyring=host.ring,
            trust=TrustCredentials(host.secret, CLUSTER, lambda: (host.operator, *host.former)),
            entropy=own.randbytes, rng=own, now=self.now, wall_offset_s=wall_s,
            seeds=[self.hosts[n].address for n in seeds if n != host.n],
        )  # fmt: skip
        self._drain(host)

    def crash(self, host):
        host.node = None
        host.armed = math.inf

    def sleep(self, host, seconds):
        host.asleep_until = self.now + seconds
        self._arm(host)

    def write(self, host, text="", incarnation=1):
        """Let a host change its own HOST item: the smallest piece of news there is."""
        before = host.store.get(Kind.HOST, host.id)
        counter = before.version.counter + 1 if before is not None else 1
        body = HostFacts(f"host{host.n}{text}", host.address.packed, 4789, 1500, operator=host.operator)
        return self.put(host, Item(Kind.HOST, host.id, Version(incarnation, counter, host.id), body))

    def put(self, host, item):
        host.node.put([item], self.now)
        self._drain(host)
        return item

    def rotate(self, host):
        """Give the cluster a new ring key."""
        return self.put(host, host.node.rotate(self.now, self.wall_ms()))

    def expel(self, by, expelled, operator=OPERATOR):
        """Expel the host with this id as `meshctl expel` does. Return the record of the new ring key."""
        node = by.node
        number, roll = (
            expulsion.expulsion_number(node, expelled),
            expulsion.build_roll(node, expelled, self.random.randbytes(16)),
        )
        signed = operator.sign(rolls.text_to_sign(CLUSTER, expelled, rolls.roll_id(roll)))
        roll = msgspec.structs.replace(roll, signature=signed)
        signature = operator.sign(hostkeys.expulsion_text_to_sign(CLUSTER, expelled, number))
        node.put(
            expulsion.build_expulsion_records(node, expelled, number, signature, roll, self.wall_ms()),
            self.now,
        )
        self._drain(by)
        return self.rotate(by)

    def wall_ms(self):
        return int(1000 * (WALL_S + self.now))

    # --- the network ----------------------------------------------------------------------------------------
    def split(self, *sides):
        """Let only hosts of one side reach each other; who is on no side is alone."""
        self._sides = {host.n: number for number, side in enumerate(sides) for host in side}

    def join_side(self, host, other):
        """Put a host on the same side of a partition as ``other``."""
        if self._sides is not None and other.n in self._sides:
            self._sides[host.n] = self._sides[other.n]

    def block(self, source, destination):
        self._blocked.add((source.id, destination.id))

    def block_udp(self, source, destination):
        """Lose all datagrams one way; streams pass."""
        self._deaf.add((source.id, destination.id))

    def heal(self):
        self._sides = None
        self._deaf.clear()
        self._blocked.clear()

    def passes(self, source, destination):
        if (source.id, destination.id) in self._blocked:
            return False
        sides = self._sides
        return sides is None or sides.get(source.n, -1) == sides.get(destination.n, -2)

    def _send(self, source, datagram, to):
        destination = self._by_address.get(to)
        self.carried["datagrams"] += 1
        self.carried["bytes"] += len(datagram) + 28
        if destination is None or not self.passes(source, destination):
            return
        if (source.id, destination.id) in self._deaf:
            return
        copies = 1 + (self.random.random() < self.duplicates)
        for _ in range(copies):
            if self.random.random() >= self.loss:
                self.at(self._delay(), lambda: self._arrive(destination, datagram, source.address))

    def _delay(self):
        return self.latency_s * (0.75 + 0.5 * self.random.random())

    def _arrive(self, host, datagram, source):
        if host.node is None:
            return
        if host.asleep_until > self.now:
            self.at(host.asleep_until - self.now, lambda: self._arrive(host, datagram, source))
            return
        host.node.receive(datagram, source, self.now)
        self._drain(host)

    # --- streams --------------------------------------------------------------------------------------------
    def _called(self, host, wanted):
        """Return the host at which a stream arrives, if any."""
        return self._by_address.get(wanted.address)

    def _connects(self, host, other):
        return self.passes(host, other) and self.passes(other, host)

    def _is_paused(self, host):
        return host.asleep_until > self.now

    def _carry_stream(self, host, messages, receive):
        """Call ``receive`` once a stream's messages have reached a host."""
        self.at(self._delay(), receive)

    def _answers(self, host, other):
        return (
            other is not None
            and other.node is not None
            and not self._is_paused(other)
            and self._connects(host, other)
            and self._greets(host, other)
        )

    def _greets(self, host, other):
        """Whether ``other`` takes a stream that ``host`` opens: it reads its ring key, and has not expelled it."""
        if host.node is None:
            return False
        primary = host.node.sealer.keyring.primary
        return primary in other.node.sealer.keyring.keys and not other.node.why_refused(host.id, primary.id)

    def _sync(self, host, wanted):
        node, other = host.node, self._called(host, wanted)

        def ended(ok):
            if host.node is node:
                node.sync_ended(wanted.peer, ok, self.now)
                self._drain(host)

        if not self._answers(host, other) or other.id != wanted.peer:
            self.at(STREAM_TIMEOUT_S, lambda: ended(False))
            return
        self.carried["syncs"] += 1
        answering = other.node
        ends = {
            host.n: node.sync_session(other.id, lambda: self.now),
            other.n: answering.sync_session(host.id, lambda: self.now),
        }

        def carry(to, back, messages):
            if to.node is not (node if to is host else answering) or not self._answers(back, to):
                self.at(STREAM_TIMEOUT_S, lambda: ended(False))
                return
            replies = [reply for message in messages for reply in ends[to.n].receive(message)]
            self._drain(to)
            if replies:
                self._carry_stream(back, replies, lambda: carry(back, to, replies))
            if to is host and ends[host.n].finished:
                ended(True)

        first = ends[host.n].open()
        self.at(4 * self._delay(), lambda: carry(other, host, first))

    def _fetch(self, host, wanted):
        self.carried["fetches"] += 1
        node, other = host.node, self._called(host, wanted)

        def fetched():
            if host.node is node and self._answers(host, other):
                for item in list(repair.requested_records(other.store, Want(wanted.keys))):
                    node.take_fetched(item, wanted.peer, self.now)
                self._drain(host)

        self.at(6 * self._delay(), fetched)

    def _stream_probe(self, host, wanted):
        node, other = host.node, self._called(host, wanted)

        def answered():
            if host.node is node and self._answers(host, other):
                node.stream_pong(wanted.peer, wanted.nonce, self.now)
                self._drain(host)

        self.at(6 * self._delay(), answered)

    # --- time -----------------------------------------------------------------------------------------------
    def at(self, delay_s, action):
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), action))

    def run(self, seconds):
        """Let virtual time pass."""
        until = self.now + seconds
        while self._queue and self._queue[0][0] <= until:
            self.now, _, action = heapq.heappop(self._queue)
            action()
        self.now = until

    def run_until(self, holds, within_s, step_s=0.05):
        """Let time pass until ``holds()``; how long it took. Fails with the seed when it does not."""
        began = self.now
        while not holds():
            assert self.now - began < within_s, f"seed {self.seed}: not within {within_s} s of virtual time"
            self.run(step_s)
        return self.now - began

    def _arm(self, host):
        if host.node is None:
            return
        due = max(host.node.deadline(), self.now, host.asleep_until)
        if due < math.inf and due != host.armed:
            host.armed = due
            node = host.node
            self.at(due - self.now, lambda: self._fire(host, node, due))

    def _fire(self, host, node, due):
        if host.node is not node or host.armed != due:
            return  # a later arming replaced this one
        if host.asleep_until > self.now:
            self._arm(host)
            return
        host.armed = math.inf
        node.tick(max(self.now, due))
        self._drain(host)

    def _admit(self, host, node, asked):
        if (
            host.node is node
            and (applicant := node.gate.identify_applicant(asked.datagram, self.now)) is not None
        ):
            with contextlib.suppress(RingKeyOutdated):
                node.put(node.gate.admission_records(applicant, self.wall_ms()), self.now)
            node.admit(applicant, asked.source, self.now, self.wall_ms())
            self._drain(host)

    def _drain(self, host):
        node = host.node
        for datagram, to in node.take_datagrams():
            self._send(host, datagram, to)
        for event in node.take_events():
            match event:
                case SyncWanted():
                    self._sync(host, event)
                case FetchWanted():
                    self._fetch(host, event)
                case KeyringChanged():
                    host.ring = event.ring
                case JoinRequested():
                    self.at(0, lambda event=event: self._admit(host, node, event))
                case StreamProbeWanted():
                    self._stream_probe(host, event)
                case _:
                    self.log.append((self.now, host.n, event))
        self._arm(host)

    # --- what holds -----------------------------------------------------------------------------------------
    def running(self):
        return [host for host in self.hosts if host.node is not None]

    def states(self, of):
        """What each running host but ``of`` thinks of ``of``."""
        views = {}
        for host in self.running():
            if host is not of:
                member = host.node.swim.members.get(of.id)
                views[host.n] = str(member.state) if member is not None else "unknown"
        return views

    def all_see(self, of, state):
        return set(self.states(of).values()) == {state}

    def all_alive(self):
        """Every running host sees every running host alive, and nobody else."""
        ids = sorted(host.id for host in self.running())
        return all(
            sorted(host.node.swim.alive_and_suspect_ids()) == ids
            and not any(member.suspicion for member in host.node.swim.members.values())
            for host in self.running()
        )

    def converged(self):
        """Every running host holds the same, and what newer hosts say of themselves whole, whoever spoke of them last.
        Digests tell of versions only."""
        if len({host.store.digest for host in self.running()}) != 1:
            return False
        first, *others = (
            {item.key: item for item in host.store.everything() if item.kind < FIRST_LOCAL_KIND}
            for host in self.running()
        )
        assert all(other == first for other in others)
        told = {item.id: item.body.rest for item in first.values() if item.kind == Kind.MEMBER}
        assert all(bool(told.get(host.id, host.n % 2)) == host.n % 2 for host in self.hosts)
        return True

    def happened(self, kind, since=0.0):
        return [(at, n, event) for at, n, event in self.log if isinstance(event, kind) and at >= since]

    def accused(self, since=0.0):
        """Numbers of hosts that anybody suspected or called failed."""
        number = {host.id: host.n for host in self.hosts}
        return {number[event.id] for _, _, event in self.happened((MemberSuspect, MemberFailed), since)}


def size(usual, soak):
    """Return the number of hosts or rounds for `make test`, or the larger one for `make soak`."""
    return soak if SOAK else usual


def preloaded(seed, count, kind=World, **faults):
    """Make ``count`` hosts whose stores hold all members already: large clusters, without simulating a join."""
    world = kind(seed, **faults)
    for n in range(count):
        host = Host(n, world.random.randbytes(16), 0.0)
        world.hosts.append(host)
        world._by_address[host.address] = host
    facts = [world.facts(host) for host in world.hosts]
    incarnation = int(1000 * WALL_S)
    items = []
    for host, own in zip(world.hosts, facts, strict=True):
        items.append(Item(Kind.MEMBER, host.id, Version(incarnation, 0, own.session), own))
        body = HostFacts(own.name, host.address.packed, 4789, 1500)
        items.append(Item(Kind.HOST, host.id, Version(1, 1, host.id), body))
    for host, own in zip(world.hosts, facts, strict=True):
        for item in items:
            if item.key != (Kind.MEMBER, host.id):  # its own is written by its boot, and is the same
                host.store.merge(item)
        world.boot(host, seeds=(), facts=own)
    return world


def cluster(seed, count, **faults):
    """Make ``count`` hosts that know each other, then apply ``faults`` (loss, duplicates) to the network."""
    world = World(seed, **{key: faults.pop(key) for key in ("latency_s", "clocks_off_s") if key in faults})
    for n in range(count):
        world.add(delay_s=0.0 if n == 0 else world.random.random())
    world.run(1.1)
    world.run_until(lambda: world.all_alive() and world.converged(), 30)
    for name, value in faults.items():
        setattr(world, name, value)
    return world
