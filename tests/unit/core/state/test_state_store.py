"""Which item stands, and what a floor makes void."""

import ipaddress
from itertools import permutations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.config import TOMBSTONES_MIN
from meshd.core.state.store import Store
from meshd.model import (
    MOVED,
    Attachment,
    Endpoint,
    Forgotten,
    HostFacts,
    Item,
    Key,
    Kind,
    MemberFacts,
    Rank,
    Released,
    Removed,
    Version,
)

ME, OTHER, NET = b"m" * 16, b"o" * 16, b"n" * 16
FACTS = MemberFacts(name="h", address=bytes(4), port=7947, session=b"s" * 16)


def store():
    return Store(b"secret")


def endpoint(number, *, counter=0, dead=False, seq=None, origin=ME):
    eid = number.to_bytes(16, "big")
    body = (
        Released(network=NET, index=number)
        if dead
        else Endpoint(
            network=NET, host=origin, name=f"e{number}", index=number,
            ips=(ipaddress.ip_address("10.0.0.1").packed,), mac=bytes(6), ifname="eth0",
        )
    )  # fmt: skip
    return Item(
        Kind.ENDPOINT,
        eid,
        Version(1, counter, origin),
        body,
        dead=dead,
        origin=origin,
        seq=number if seq is None else seq,
    )


def host(floor, counter, host_id=ME):
    facts = HostFacts(name="h", vtep=bytes(4), vxlan_port=4789, underlay_mtu=1500, floor=floor)
    return Item(Kind.HOST, host_id, Version(0, counter, host_id), facts)


def member(incarnation, rank):
    return Item(Kind.MEMBER, OTHER, Version(incarnation, rank, FACTS.session), FACTS)


def test_higher_record_version_wins_in_any_merge_order():
    claims = [member(1, Rank.ALIVE), member(1, Rank.FAILED), member(10, Rank.FAILED), member(2, Rank.ALIVE)]
    for order in permutations(claims):
        s = store()
        for item in order:
            s.merge(item)
        assert s.get(Kind.MEMBER, OTHER) == member(10, Rank.FAILED), (
            "Dead@1, Dead@10, Alive@2 must not resurrect"
        )


def test_merging_a_record_twice_changes_nothing():
    s = store()
    assert len(s.merge(endpoint(1))) == 1
    digest = s.digest
    assert s.merge(endpoint(1)) == []
    assert s.digest == digest


items = st.one_of(
    st.builds(
        lambda n, c, d: endpoint(n, counter=c, dead=d, seq=n * 4 + c),
        st.integers(1, 6),
        st.integers(0, 3),
        st.booleans(),
    ),
    st.builds(lambda f: host(f, f), st.integers(0, 30)),
    st.builds(member, st.integers(1, 4), st.sampled_from(list(Rank))),
)


def _unambiguous(batch):
    """Versions name contents: of two items with one key and version only the first can ever have been written."""
    seen = {}
    for item in batch:
        seen.setdefault((item.key, item.version), item)
    return list(seen.values())


@given(st.lists(items, max_size=25), st.randoms())
def test_stores_converge_despite_reordered_and_duplicated_records(batch, random):
    batch = _unambiguous(batch)
    again = batch + random.sample(batch, len(batch) // 2)
    random.shuffle(again)
    one, two = store(), store()
    for item in batch:
        one.merge(item)
    for item in again:
        two.merge(item)
    assert one.digest == two.digest
    assert set(map(repr, one.everything())) == set(map(repr, two.everything()))


def test_sequence_floor_drops_only_the_records_at_or_below_it():
    s = store()
    for item in (
        endpoint(1),
        endpoint(2, dead=True),
        endpoint(3),
        endpoint(3, origin=OTHER, seq=1, counter=9),
    ):
        s.merge(item)
    changes = s.merge(host(floor=2, counter=1))
    assert {c.before.id[-1] for c in changes if c.item is None} == {1, 2}
    assert s.get(Kind.ENDPOINT, (3).to_bytes(16, "big")) is not None


def test_endpoints_of_a_forgotten_host_are_dropped_permanently():
    s = store()
    for item in (endpoint(1, origin=OTHER), endpoint(2)):
        s.merge(item)
    forgotten = Item(Kind.FORGOTTEN, OTHER, Version(0, 1, ME), Forgotten(name="o", by="m"))
    assert [change.before for change in s.merge(forgotten)] == [None, endpoint(1, origin=OTHER)]
    assert s.merge(endpoint(3, origin=OTHER)) == []
    assert [*s.live(Kind.ENDPOINT)] == [endpoint(2)]


def test_own_sequence_number_is_the_highest_seen_in_any_record():
    one = store()
    for seq in (9, 5):
        one.merge(endpoint(seq, seq=seq))
    assert one.highest_own_sequence(ME) == 9
    one.merge(host(12, 1))
    assert one.highest_own_sequence(ME) == 12


def test_late_record_below_the_sequence_floor_is_ignored():
    s = store()
    s.merge(host(floor=5, counter=1))
    assert s.is_void(endpoint(4))
    assert s.merge(endpoint(4)) == []
    assert s.merge(endpoint(6)) != []


def test_garbage_collection_keeps_live_endpoints_and_drops_tombstones_on_all_hosts():
    mine, theirs = store(), store()
    mine.merge(host(floor=0, counter=0))
    alive = [endpoint(n) for n in range(1, 4)]
    dead = [endpoint(n, dead=True) for n in range(10, 10 + TOMBSTONES_MIN + 1)]
    for item in (*alive, *dead):
        mine.merge(item)
        theirs.merge(item)
    late = store()  # was away: still holds an endpoint that has died since
    late.merge(endpoint(10, counter=-1 + 1, seq=9))
    for _ in range(2):
        written = mine.collect(ME)
        assert written
        for s in (mine, theirs, late):
            for item in written:
                s.merge(item)
    assert mine.digest == theirs.digest == late.digest
    assert {i.id for i in mine.all(Kind.ENDPOINT)} == {i.id for i in alive}
    assert mine.highest_own_sequence(ME) > max(i.seq for i in dead)
    assert mine.collect(ME) == []


def test_stale_record_of_a_moved_endpoint_is_ignored_after_garbage_collection():
    """Its former host's floor never rose, its last host's says nothing of what the former one wrote."""
    first = endpoint(1, origin=OTHER)
    s = store()
    s.merge(host(floor=0, counter=0))
    s.merge(first)
    last = endpoint(1, counter=MOVED + 1, dead=True)
    for item in (last, *(endpoint(n, dead=True) for n in range(10, 11 + TOMBSTONES_MIN))):
        s.merge(item)
    for _ in range(2):
        written = s.collect(ME)
        assert written
        for item in written:
            s.merge(item)
    assert s.floor(ME) > last.seq
    assert len([*s.all(Kind.ENDPOINT)]) == 1
    assert s.merge(first) == []
    assert not [*s.live(Kind.ENDPOINT)]


def test_former_host_neither_rewrites_nor_drops_a_moved_endpoint():
    s = store()
    s.merge(host(floor=0, counter=0))
    for item in (endpoint(1), endpoint(1, origin=OTHER, counter=MOVED)):
        s.merge(item)
    for n in range(10, 11 + TOMBSTONES_MIN):
        s.merge(endpoint(n, dead=True))
    assert {item.kind for item in s.collect(ME)} == {Kind.HOST}, "nothing of its own lives"
    s.merge(host(floor=9, counter=9, host_id=OTHER))  # drops the endpoint
    assert len(s.merge(host(floor=1, counter=1))) == 1, "its own record alone"


def test_sequence_floor_rises_only_after_live_endpoints_are_rewritten():
    """In one go, a host that missed the first of the two datagrams would take down what lives."""
    s = store()
    s.merge(host(floor=0, counter=0))
    for item in (endpoint(1), *(endpoint(n, dead=True) for n in range(10, 11 + TOMBSTONES_MIN))):
        s.merge(item)
    rewritten = s.collect(ME)
    assert {item.kind for item in rewritten} == {Kind.ENDPOINT}
    for item in rewritten:
        s.merge(item)
    s.merge(endpoint(500, seq=500))  # attached meanwhile, and an older one is on its way to the disk
    (raised,) = s.collect(ME)
    assert raised.kind == Kind.HOST
    assert not any(s.is_void(item) for item in s.live(Kind.ENDPOINT))
    assert raised.body.floor < min(item.seq for item in s.live(Kind.ENDPOINT))
    s.merge(raised)
    assert {item.id[-2:] for item in s.all(Kind.ENDPOINT)} == {b"\x00\x01", b"\x01\xf4"}


def test_tombstone_count_stays_bounded_under_endpoint_churn():
    s = store()
    s.merge(host(floor=0, counter=0))
    number, most = 0, 0
    for _ in range(200):
        for _ in range(10):  # ten come and go between two calls, five stay
            number += 1
            s.merge(
                endpoint(
                    number, seq=s.highest_own_sequence(ME) + 1, counter=number % 2, dead=bool(number % 2)
                )
            )
        for item in [*s.live(Kind.ENDPOINT)][:5]:
            dead = endpoint(
                int.from_bytes(item.id, "big"), counter=99, dead=True, seq=s.highest_own_sequence(ME) + 1
            )
            s.merge(dead)
        for item in s.collect(ME):
            s.merge(item)
        most = max(most, sum(item.dead for item in s.all(Kind.ENDPOINT)))
    assert most < 4 * TOMBSTONES_MIN


def test_few_tombstones_do_not_trigger_garbage_collection():
    s = store()
    s.merge(host(floor=0, counter=0))
    for n in range(TOMBSTONES_MIN):
        s.merge(endpoint(n + 1, dead=True))
    assert s.collect(ME) == []


def test_host_local_record_is_outside_the_digest_and_can_be_dropped():
    s = store()
    empty = s.digest
    body = Attachment(
        boot_id="b", netns_cookie=1, netns_path="/p", ifname="eth0", host_if="mh1", peer_if="mp1"
    )
    item = Item(Kind.ATTACHMENT, NET, Version(0, 0, ME), body)
    s.merge(item)
    assert s.digest == empty
    assert s.drop(item.key) == item
    assert s.get(Kind.ATTACHMENT, NET) is None


def test_dropping_a_gossiped_record_raises_an_error():
    s = store()
    s.merge(endpoint(1))
    try:
        s.drop(Key(Kind.ENDPOINT, (1).to_bytes(16, "big")))
    except ValueError:
        assert s.get(Kind.ENDPOINT, (1).to_bytes(16, "big")) is not None
    else:
        raise AssertionError("gossiped items die, they are never dropped")


def test_changed_record_with_the_same_version_is_ignored():
    s = store()
    s.merge(endpoint(1))
    other = msgspec.structs.replace(endpoint(1), body=msgspec.structs.replace(endpoint(1).body, name="other"))
    assert s.merge(other) == []


local_steps = st.lists(
    st.tuples(st.integers(1, 4), st.integers(0, 5), st.sampled_from(("live", "dead", "drop"))), max_size=40
)


@given(local_steps)
def test_local_tombstone_index_matches_a_full_scan(steps):
    s = store()
    for number, counter, what in steps:
        if what == "drop":
            s.drop(Key(Kind.LOCAL_ENDPOINT, number.to_bytes(16, "big")))
        else:
            item = endpoint(number, counter=counter, dead=what == "dead")
            s.merge(msgspec.structs.replace(item, kind=Kind.LOCAL_ENDPOINT))
        dead = {item.id for item in s.all(Kind.LOCAL_ENDPOINT) if item.dead}
        assert s.local_tombstones() == dead


def test_bridge_network_record_is_host_local():
    s = store()
    item = Item(Kind.LOCAL_NETWORK, NET, Version(0, 0, ME), Removed("lan"), dead=True)
    s.merge(item)
    assert (s.digest, s.drop(item.key)) == (store().digest, item)


def test_local_tombstone_survives_dropping_its_attachment():
    s = store()
    ended = msgspec.structs.replace(endpoint(1, dead=True), kind=Kind.LOCAL_ENDPOINT)
    s.merge(ended)
    s.drop(Key(Kind.ATTACHMENT, ended.id))
    assert s.local_tombstones() == {ended.id}


def written(letters, *more):
    """A store with an endpoint for each letter, in this order: Live, Dead, or dead after it has Moved."""
    s = store()
    for n, letter in enumerate(letters, 1):
        s.merge(endpoint(n, dead=letter != "L", counter=MOVED if letter == "M" else 0))
    for item in more:
        s.merge(item)
    return s


@pytest.mark.parametrize("letters", ["LM" + "D" * 64, "L" * 70 + "D" * 70, "D" * 70 + "L" * 70], ids=len)
def test_tombstones_are_collected_only_above_64_and_the_live_record_count(letters):
    assert written(letters, host(0, 0)).collect(ME) == []


def test_garbage_collection_rewrites_only_records_older_than_the_last_tombstone():
    assert written("LDM" + "D" * 64 + "L", host(0, 0)).collect(ME) == [
        endpoint(1, counter=1, seq=69),
        endpoint(3, counter=MOVED + 1, dead=True, seq=70),
    ]


@pytest.mark.parametrize("above", ["", "L"])
def test_garbage_collection_raises_the_sequence_floor_to_the_last_tombstone(above):
    raised = msgspec.structs.replace(host(65, 4), version=Version(65, 4, ME))
    assert written("D" * 65 + above, host(0, 3)).collect(ME) == [raised]
    assert written("D" * 65 + above).collect(ME) == [], "it has none yet"


def test_sequence_floor_stays_below_the_oldest_live_endpoint():
    (raised,) = written("D" * 65 + "LL", host(0, 0), endpoint(0, seq=70)).collect(ME)
    assert raised.body.floor == 65
