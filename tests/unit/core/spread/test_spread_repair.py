"""Three steps find any difference between two stores, however it came about."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.spread import repair
from meshd.core.state.digest import bucket_of
from meshd.core.state.store import Store
from meshd.messages import Stamps, Want
from meshd.model import Item, Kind, MemberFacts, Removed, Version


def item(number, version):
    facts = MemberFacts(name=f"h{number}", address=bytes(4), port=1, session=b"s" * 16)
    return Item(Kind.MEMBER, (number * 2**120).to_bytes(16, "big"), Version(version, 0, b"s" * 16), facts)


contents = st.dictionaries(st.integers(0, 255), st.integers(1, 3), max_size=120)


def filled(content):
    store = Store(b"k")
    for number, version in content.items():
        store.merge(item(number, version))
    return store


@given(contents, contents, st.sampled_from([1, 4, 16, 128]))
def test_one_repair_leaves_both_stores_with_the_newest_records(left, right, count):
    a, b = filled(left), filled(right)
    differing = [
        n for message in repair.bucket_hash_messages(a, count) for n in repair.differing_buckets(b, message)
    ]
    for stamps in repair.record_version_messages(b, differing, count, 20):
        send, want = repair.records_to_exchange(a, stamps)
        back = repair.requested_records(b, Want(keys=tuple(want)))
        for found in send:
            b.merge(found)
        for found in back:
            a.merge(found)
    expected = {n: max(left.get(n, 0), right.get(n, 0)) for n in {*left, *right}}
    assert a.digest == b.digest == filled(expected).digest


@given(contents)
def test_equal_stores_have_no_differing_digest_bucket(content):
    a, b = filled(content), filled(content)
    assert not [
        n for m in repair.bucket_hash_messages(a, a.digests.count) for n in repair.differing_buckets(b, m)
    ]


@given(contents, contents)
def test_repair_transfers_only_the_differing_record(left, right):
    both = {**left, **right}
    a, b = filled(both), filled(both)
    b.merge(item(7, 9))
    count = max(a.digests.count, b.digests.count)
    differing = [n for m in repair.bucket_hash_messages(a, count) for n in repair.differing_buckets(b, m)]
    assert len(differing) == 1
    (stamps,) = repair.record_version_messages(b, differing, count, 1000)
    send, want = repair.records_to_exchange(a, stamps)
    assert (send, want) == ([], [item(7, 9).key])


def test_tombstone_is_sent_to_a_host_that_never_had_the_record():
    knows, new = filled({1: 1}), filled({1: 1})
    ended = Item(Kind.NETWORK, b"n" * 16, Version(0, 1, b"w"), Removed("blue"), dead=True)
    knows.merge(ended)
    (stamps,) = repair.record_version_messages(new, [0], 1, 20)
    assert repair.records_to_exchange(knows, stamps) == ([ended], [])


def test_differing_bucket_is_found_in_a_later_digest_message():
    count = 4 * repair.HASHES_PER_MESSAGE
    a, b = filled({200: 1}), filled({200: 2})
    messages = repair.bucket_hash_messages(a, count)
    assert [repair.differing_buckets(b, message) for message in messages] == [
        [],
        [],
        [],
        [bucket_of(item(200, 1).key, count)],
    ]


def test_digest_message_with_out_of_range_buckets_is_ignored():
    store = filled({1: 1})
    (message,) = repair.bucket_hash_messages(store, 1)
    import msgspec

    assert repair.differing_buckets(store, msgspec.structs.replace(message, first=5)) == []


def test_bucket_too_large_for_a_datagram_is_detected_without_reading_records():
    store = filled(dict.fromkeys(range(200), 1))
    looked_up = []
    lookup = store.lookup
    store.lookup = lambda key: looked_up.append(key) or lookup(key)
    assert repair.stamp_messages_if_few(store, [0], 1, most_buckets=8, limit=20) is None
    assert repair.stamp_messages_if_few(store, range(16), 256, most_buckets=8, limit=20) is None
    assert looked_up == []
    few = repair.stamp_messages_if_few(store, [0, 1, 2], 256, most_buckets=8, limit=20)
    assert [stamp.id[0] for message in few for stamp in message.stamps] == [0, 1, 2]


def test_equal_stores_match_across_several_digest_messages():
    store = filled({1: 1, 200: 1})
    messages = repair.bucket_hash_messages(store, 2048)
    assert [(each.first, len(each.hashes), repair.differing_buckets(store, each)) for each in messages] == [
        (0, 8192, []),
        (1024, 8192, []),
    ]


@pytest.mark.parametrize(
    ("sizes", "pages"),
    [
        ([], []),
        ([2, 1, 1], [((0, 1), 3), ((2,), 1)]),
        ([4, 1], [((0,), 4), ((1,), 1)]),
        ([0, 0, 0, 0], [((0, 1, 2), 0), ((3,), 0)]),
    ],
)
def test_version_list_message_holds_whole_buckets_within_its_limits(sizes, pages):
    store = filled({16 * bucket + n: 1 for bucket, size in enumerate(sizes) for n in range(size)})
    messages = repair.record_version_messages(store, range(len(sizes)), 16, 3)
    assert [(each.buckets, len(each.stamps)) for each in messages] == pages


def test_difference_exactly_at_the_limit_is_repaired_over_udp():
    store = filled({0: 1, 200: 1, 201: 1})
    assert len(repair.stamp_messages_if_few(store, [0, 1], 2, most_buckets=2, limit=2)) == 2
    assert repair.stamp_messages_if_few(store, [0, 1], 2, most_buckets=2, limit=1) is None


def test_repair_ignores_duplicate_buckets_invalid_buckets_and_unknown_keys():
    store = filled({1: 1})
    assert repair.records_to_exchange(store, Stamps(count=1, buckets=(0, 0, 1), stamps=())) == (
        [item(1, 1)],
        [],
    )
    assert repair.requested_records(store, Want((item(2, 1).key, item(1, 1).key))) == [item(1, 1)]


@pytest.mark.parametrize("version", [Version(1, 1, b"a" * 16), Version(1, 0, b"t" * 16)])
def test_repair_detects_versions_that_differ_only_in_counter_or_writer(version):
    old, new = filled({1: 1}), filled({})
    new.merge(later := Item(Kind.MEMBER, item(1, 1).id, version, item(1, 1).body))
    assert repair.records_to_exchange(old, *repair.record_version_messages(new, [0], 1, 20)) == (
        [],
        [later.key],
    )
    assert repair.records_to_exchange(new, *repair.record_version_messages(old, [0], 1, 20)) == ([later], [])
    assert old.merge(later)


def test_repair_transfers_a_tombstone_that_shares_its_id_with_another_record_kind():
    knows, new = filled({1: 1}), filled({1: 1})
    knows.merge(ended := Item(Kind.NETWORK, item(1, 1).id, Version(0, 1, b"w"), Removed("blue"), dead=True))
    assert repair.records_to_exchange(knows, *repair.record_version_messages(new, [0], 1, 20)) == (
        [ended],
        [],
    )
    assert repair.records_to_exchange(new, *repair.record_version_messages(knows, [0], 1, 20)) == (
        [],
        [ended.key],
    )
    assert repair.requested_records(knows, Want((ended.key,))) == [ended]
