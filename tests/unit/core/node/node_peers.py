"""One Node among peers that only say what a test tells them to. Hosts are numbers; the Node is 0."""

import functools
from random import Random

from meshd.core.node import Node, TrustCredentials
from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.ringkeys import RingKeys
from meshd.core.state.store import Store
from meshd.core.wire import hostkeys
from meshd.core.wire.codec import decode_messages, encode_message, join_messages
from meshd.core.wire.header import PayloadType
from meshd.core.wire.key_exchange import requester_of
from meshd.core.wire.seal import Sealer
from meshd.messages import Ack, News, Ping, View
from meshd.model import Address, Forgotten, HostFacts, Item, Kind, MemberFacts, Rank, Version
from tests.sim.world import CLUSTER, OPERATOR, OPERATORS_KEY, RING

BOOT = 1000  # every host's incarnation
V6 = 66  # the one host with an IPv6 address


def host(n):
    return bytes([100 + n]) * 16


def address(n):
    return Address("2001:db8::66" if n == V6 else f"192.0.2.{n}", 7000 + n)


@functools.cache
def facts(n):
    at, key = address(n), hostkeys.public_key(host(n) * 2)
    return MemberFacts(f"host{n}", at.packed, at.port, bytes([n]) * 16, key=key)


def member(n, rank=Rank.ALIVE, incarnation=BOOT):
    return Item(Kind.MEMBER, host(n), Version(incarnation, rank, facts(n).session), facts(n))


def underlay(n, mtu, counter=1):
    return Item(Kind.HOST, host(n), Version(0, counter, host(n)), HostFacts("h", bytes(4), 4789, mtu))


def record(number, counter=1, routes=()):
    """A record that means nothing to the Node. Ids are spread evenly over the buckets."""
    item_id = (number * 0x9E3779B1 % 2**32).to_bytes(4) * 4
    return Item(
        Kind.HOST, item_id, Version(0, counter, b"w"), HostFacts("h", bytes(4), 4789, 0, routes=routes)
    )


def expulsion(n, number=1):
    signature = OPERATOR.sign(hostkeys.expulsion_text_to_sign(CLUSTER, host(n), number))
    return Item(Kind.FORGOTTEN, host(n), Version(number, 1, b"w"), Forgotten("h", "by", 1, number, signature))


class Keys(RingKeys):
    """The ring keys of a host that gives its key to whoever has an older one."""

    def __init__(self, me, trust, ring, entropy):
        super().__init__(me, trust, ring, entropy, 0.0)
        self.authority = MembershipAuthority(me, trust, Store(b"secret"))

    def rotate(self, now, wall_ms):
        return self.make(self.authority, now, wall_ms)

    def asked(self, datagram, now, refusal=None):
        key, question = self.read_request(requester_of(datagram), datagram)
        return (
            self.answer(key, question, refusal, now) if refusal or question.version < self.version else None
        )


class Peer:
    """``knows``: the incarnation at which it knows the Node. ``last``: the last datagram of each type that it got."""

    def __init__(self, n):
        entropy = Random(n).randbytes
        self.knows, self.last = BOOT, {}
        self.sealer = Sealer(host(n), facts(n).session, RING, entropy, lambda: BOOT, lambda _: self.knows)
        self.sealer.set_session(host(0), facts(0).session)
        self.keys = Keys(
            host(n), TrustCredentials(host(n) * 2, CLUSTER, lambda: [OPERATORS_KEY]), RING, entropy
        )
        self.keys.remember_public_key(host(0), facts(0).key)


class Among:
    """A Node that has started at second 100 with ``peers`` and ``disk`` in its store, and has greeted them."""

    def __init__(self, *peers, disk=(), ring=RING, operator=lambda: OPERATORS_KEY):
        self.now, self.peer, self.store = 100.0, functools.cache(Peer), Store(b"secret")
        for item in (*map(member, peers), *disk):
            self.store.merge(item)
        rng = Random(0)
        self.node = Node(
            me=host(0), facts=facts(0), incarnation=BOOT, store=self.store, keyring=ring, entropy=rng.randbytes,
            trust=TrustCredentials(host(0) * 2, CLUSTER, lambda: [operator()]), rng=rng, now=self.now, wall_offset_s=0.0,
        )  # fmt: skip
        self.at_start = self.node.take_events()
        self.node.tick(self.now)
        for _, to in self.node.take_datagrams():
            self.node.hello_schedule.answered(to)

    def sent(self):
        """Drain (to whom, message); of datagrams without messages, (to whom, type)."""
        sent = []
        for datagram, to in self.node.take_datagrams():
            n, kind = to.port - 7000, PayloadType(datagram[1])
            self.peer(n).last[kind] = datagram
            sent += [(n, each) for each in (self.read(n, datagram) if kind == PayloadType.DATA else [kind])]
        return sent

    def read(self, n, datagram):
        sealer = self.peer(n).sealer
        sealer.set_session(host(0), self.node.sealer.session)
        return decode_messages(sealer.open(datagram, address(0), self.now).plaintext)

    def events(self, kind=object):
        return [event for event in self.node.take_events() if isinstance(event, kind)]

    def refused(self):
        counted = self.node.counters.items()
        return {name.removeprefix("refused "): count for name, count in counted if name.startswith("refused")}

    def receive(self, n, datagram):
        self.node.receive(datagram, address(n), self.now)
        return self.sent()

    def sealed(self, n, *messages):
        return self.peer(n).sealer.seal(host(0), join_messages([*map(encode_message, messages)]))

    def hear(self, n, *messages):
        return self.receive(n, self.sealed(n, *messages))

    def news(self, n, *items):
        return self.hear(n, News(items))

    def ping(self, n, *, agrees):
        """Have a peer show its digest; return what is sent after the Ack."""
        return self.hear(n, Ping(1, self.store.digest if agrees else bytes(16), View(0, 0)))[1:]

    def greeted(self, n):
        """Have a peer answer a HELLO."""
        hello = self.node.sealer.hello(self.now)
        return self.receive(n, self.peer(n).sealer.open(hello, address(0), self.now).reply)

    def run(self, seconds, silent=()):
        """Let time pass, in which pings are answered by all but the ``silent``; return all else that is sent."""
        until, sent = self.now + seconds, []
        for _ in range(1000):
            if self.node.deadline() > until:
                self.now = until
                return sent
            self.now = max(self.now, self.node.deadline())
            self.node.tick(self.now)
            for n, message in self.sent():
                if not isinstance(message, Ping):
                    sent.append((n, message))
                elif n not in silent:
                    sent += self.hear(n, Ack(message.nonce, self.store.digest, View(0, 0)))
        raise AssertionError("time stands still")
