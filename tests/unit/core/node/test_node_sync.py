"""A sync ends with the union at both ends, whatever the sizes; a message out of turn ends it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.node import SyncWanted
from meshd.core.node.sync import SyncSession, paginate_records, record_request_messages
from meshd.core.state.store import Store
from meshd.core.wire.codec import decode_messages, encode_message, join_messages
from meshd.core.wire.errors import WireError
from meshd.core.wire.pack import pack
from meshd.messages import Buckets, Done, News, Stamp, Stamps, StreamPing, SyncOpen, Want
from meshd.model import HostFacts, Item, Kind, Opaque, Version
from tests.sim.world import cluster

PEER = b"p" * 16


def item(number, version):
    facts = HostFacts(name=f"h{number}", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    return Item(Kind.HOST, (number * 2**112).to_bytes(16, "big"), Version(0, version, PEER), facts)


def filled(content):
    store = Store(b"k")
    for number, version in content.items():
        store.merge(item(number, version))
    return store


def session(store):
    return SyncSession(store, PEER, lambda items, source: [store.merge(each) for each in items])


def run(a, b):
    """Carry messages, as bytes, until both are done; returns how many went each way."""
    opener, answerer = session(a), session(b)
    queue = [(answerer, opener, message) for message in opener.open()]
    carried = 0
    while queue:
        to, back, message = queue.pop(0)
        carried += 1
        for received in decode_messages(join_messages([encode_message(message)])):
            queue += [(back, to, reply) for reply in to.receive(received)]
    assert opener.finished
    assert answerer.finished
    return carried


contents = st.dictionaries(st.integers(0, 65535), st.integers(1, 3), max_size=80)


@given(contents, contents)
def test_sync_leaves_both_hosts_with_the_newest_version_of_every_record(left, right):
    a, b = filled(left), filled(right)
    run(a, b)
    expected = {n: max(left.get(n, 0), right.get(n, 0)) for n in {*left, *right}}
    assert a.digest == b.digest == filled(expected).digest


def test_thousands_of_records_sync_to_an_empty_host_in_pages():
    full = filled(dict.fromkeys(range(5000), 1))
    empty = filled({})
    assert run(empty, full) > 50
    assert empty.digest == full.digest


def test_sync_completes_although_the_store_grows_meanwhile():
    a, b = filled({}), filled(dict.fromkeys(range(3), 1))
    opener, answerer = session(a), session(b)
    queue = [(answerer, opener, message) for message in opener.open()]
    for number in range(100, 200):
        a.merge(item(number, 1))  # now it would announce more buckets
    while queue:
        to, back, message = queue.pop(0)
        queue += [(back, to, reply) for reply in to.receive(message)]
    assert opener.finished
    assert a.digest == b.digest


def test_duplicate_sync_messages_are_answered_once():
    opener = session(filled(dict.fromkeys(range(5), 1)))
    opener.open()
    list(opener.receive(SyncOpen(1, bytes(16))))
    theirs = item(9, 1)
    for _ in range(3):
        list(opener.receive(Stamps(1, (0, 0), (Stamp(theirs.kind, theirs.id, theirs.version),))))
    news, want, _ = opener.receive(Done())
    assert len(news.items) == 5
    assert want.keys == (theirs.key,)


def test_sync_of_equal_stores_transfers_no_records_or_bucket_hashes():
    same = dict.fromkeys(range(3000), 1)
    assert run(filled(same), filled(same)) == 6  # SyncOpen and two Done messages each way


@pytest.mark.parametrize(
    "first",
    [Done(), News(items=()), Want(keys=()), StreamPing(nonce=1), SyncOpen(buckets=3, digest=bytes(16))],
)
def test_invalid_first_message_aborts_the_sync(first):
    with pytest.raises(WireError):
        list(session(filled({})).receive(first))


def test_only_one_sync_per_peer_runs_at_a_time():
    world = cluster(1, 2)
    node, peer = world.hosts[0].node, world.hosts[1].id
    for ok in (False, True, True):
        for _ in range(2):  # answers by stream, which say that datagrams do not get through
            node.stream_pong(peer, 0, world.now)
        wanted = [event.peer for event in node.take_events() if isinstance(event, SyncWanted)]
        assert wanted == [peer]
        node.sync_ended(peer, ok, world.now)


def test_large_sync_reply_is_split_into_equal_pages():
    facts = HostFacts("h" * 60, bytes(4), 4789, 1500, routes=("10.0.0.0/24",) * 60)
    items = [Item(Kind.HOST, n.to_bytes(16, "big"), Version(0, 0, PEER), facts) for n in range(500)]
    cut = [page.items for page in paginate_records(items)]
    assert [item for page in cut for item in page] == items
    *full, last = map(len, cut)
    assert len(full) > 2
    assert {*full} == {max(full)}
    assert last <= max(full)


@pytest.mark.parametrize(
    ("opens", "before", "message"),
    [
        (False, [], Buckets(2, 0, b"")),
        (False, [], Stamps(4, (), ())),
        (False, [], News(())),
        (False, [Done()], SyncOpen(4, bytes(16))),
        (True, [], Stamps(2, (), ())),
        (True, [], Buckets(4, 0, b"")),
        (True, [Done()], Want(())),
    ],
)
def test_message_with_wrong_bucket_count_phase_or_role_aborts_the_sync(opens, before, message):
    end = session(filled({}))
    if opens:
        end.open()
    for each in (SyncOpen(4, bytes(16)), *before):
        list(end.receive(each))
    with pytest.raises(WireError) as caught:
        list(end.receive(message))
    assert (caught.value.reason, end.finished) == ("out-of-turn", False)


def test_sync_initiator_replies_only_after_the_last_page_of_versions():
    opener, theirs = session(filled({1: 1, 65535: 1})), (item(2, 1), item(65534, 1))
    opener.open()
    list(opener.receive(SyncOpen(2, bytes(16))))
    for bucket, each in enumerate(theirs):
        assert [*opener.receive(Stamps(2, (bucket,), (Stamp(each.kind, each.id, each.version),)))] == []
    assert [*opener.receive(Done())] == [
        News((item(1, 1), item(65535, 1))),
        Want((theirs[0].key, theirs[1].key)),
        Done(),
    ]


def test_sync_responder_replies_only_at_the_end_of_each_phase():
    low, high, store = item(1, 1), item(65535, 1), filled({1: 1, 65535: 1})
    end = session(store)
    stamps = tuple(Stamp(each.kind, each.id, each.version) for each in (low, high))
    for message, answers in (
        (SyncOpen(2, bytes(16)), [SyncOpen(1, store.digest)]),
        (Buckets(2, 0, bytes(8)), []),
        (Buckets(2, 1, bytes(8)), []),
        (Done(), [Stamps(2, (0, 1), stamps), Done()]),
        (News((item(2, 1), item(3, 1))), []),
        (News((item(4, 1),)), []),
        (Want((low.key,)), []),
        (Want((high.key, low.key)), []),
        (Done(), [News((low, high)), Done()]),
    ):
        assert not end.finished
        assert list(end.receive(message)) == answers
    assert (end.finished, end.received) == (True, 3)


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [
        ([], []),
        ([50] * 257, [256, 1]),
        ([16384, 16384, 50], [2, 1]),
        ([16384, 16385], [1, 1]),
        ([40000, 50], [1, 1]),
    ],
)
def test_sync_page_holds_up_to_256_records_or_32_kib_and_is_never_empty(sizes, counts):
    items = [Item(9, PEER, Version(0, 0, b""), Opaque(pack(bytes(size - 47)))) for size in sizes]
    assert [len(page.items) for page in paginate_records(items)] == counts


def test_records_are_requested_in_batches_of_512():
    keys = tuple(item(number, 1).key for number in range(600))
    assert list(record_request_messages(keys)) == [Want(keys[:512]), Want(keys[512:])]
