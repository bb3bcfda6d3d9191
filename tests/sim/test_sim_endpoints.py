"""Endpoints that come, go and move among hosts which exchange only some of what they hold: all end with the same, and nothing
that has ended lives."""

from random import Random

import pytest

from meshd.core.state import store as rule
from meshd.core.state.store import Store
from meshd.model import MOVED, Endpoint, HostFacts, Item, Kind, Released, Version

NET = b"n" * 16


class Host:
    def __init__(self, name):
        self.id = name * 16
        self.store = Store(b"secret")
        self.store.merge(Item(Kind.HOST, self.id, Version(0, 1, self.id), HostFacts("h", bytes(4), 1, 1500)))

    def write(self, id_, version, body, *, dead=False):
        seq = self.store.highest_own_sequence(self.id) + 1
        self.store.merge(Item(Kind.ENDPOINT, id_, version, body, dead, self.id, seq))

    def attach(self, id_, now):
        """As endpoints/attach.py writes it: under the id of who had the address before."""
        former, version = self.store.get(Kind.ENDPOINT, id_), Version(now, 0, self.id)
        if former is not None:
            moved = former.origin != self.id or former.version.counter >= MOVED
            version = Version(max(now, former.version.incarnation + 1), MOVED if moved else 0, self.id)
        self.write(id_, version, Endpoint(NET, self.id, "e", 1, (), bytes(6), "eth0"))

    def detach(self, id_):
        was = self.store.get(Kind.ENDPOINT, id_).version
        self.write(id_, Version(was.incarnation, was.counter + 1, self.id), Released(NET, 1), dead=True)

    def tell(self, other, random, share):
        for item in list(self.store.everything()):
            if random.random() < share:
                other.store.merge(item)


@pytest.fixture(autouse=True)
def few_tombstones(monkeypatch):
    monkeypatch.setattr(rule, "TOMBSTONES_MIN", 3)


def test_deleted_endpoints_stay_deleted_when_a_host_returns_with_stale_records(seed):
    random = Random(seed)
    hosts = [Host(name) for name in (b"A", b"B", b"C", b"D")]
    away, here = hosts[-1], hosts[:-1]
    lives = {}  # which host has an endpoint
    last = {}  # which had it last: it hands the address on, and its tombstone with it
    for step in range(1500):
        host = random.choice(here)
        mine = [id_ for id_, at in lives.items() if at is host]
        ended = [item.id for item in host.store.all(Kind.ENDPOINT) if item.dead and item.id not in lives]
        match random.choice(["attach", "detach", "collect", "tell"]):
            case "attach":
                id_ = random.choice(ended) if ended and random.random() < 0.5 else random.randbytes(16)
                known = last[id_].store.get(Kind.ENDPOINT, id_) if id_ in last else None
                if known is not None:
                    host.store.merge(known)
                host.attach(id_, step)
                lives[id_] = last[id_] = host
            case "detach" if mine:
                id_ = random.choice(mine)
                host.detach(id_)
                del lives[id_]
            case "collect":
                for item in host.store.collect(host.id):
                    host.store.merge(item)
            case "tell":
                host.tell(random.choice(here), random, random.choice((0.3, 1.0)))
        if step % 100 == 0 and step < 1000:
            host.tell(away, random, 0.5)
    for _ in range(4):
        for one in hosts:
            for other in hosts:
                one.tell(other, random, 1.0)
    assert len({host.store.digest for host in hosts}) == 1, f"seed {seed}"
    found = {item.id: item.body.host for item in away.store.live(Kind.ENDPOINT)}
    assert found == {id_: host.id for id_, host in lives.items()}, f"seed {seed}"
