"""The digest is order-free, exact, and its buckets fold."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state import digest
from meshd.core.state.digest import BUCKET_ITEMS, SPLITS_A_PUT, DigestTable, bucket_of
from meshd.model import Key, Version

SECRET = b"s" * 32
keys = st.builds(Key, st.integers(1, 5), st.binary(min_size=16, max_size=16))
versions = st.builds(Version, st.integers(0, 2**63), st.integers(0, 9), st.binary(min_size=16, max_size=16))


def table(entries):
    made = DigestTable(SECRET)
    for key, version in entries:
        made.put(key, version)
    return made


@given(st.dictionaries(keys, versions, max_size=60), st.randoms())
def test_digest_is_independent_of_record_order(entries, random):
    shuffled = list(entries.items())
    random.shuffle(shuffled)
    assert table(entries.items()).root == table(shuffled).root


@given(st.dictionaries(keys, versions, min_size=1, max_size=40), st.data())
def test_removing_a_record_restores_the_previous_digest(entries, data):
    gone = data.draw(st.sampled_from(sorted(entries)))
    made = table(entries.items())
    made.remove(gone)
    assert made.root == table((k, v) for k, v in entries.items() if k != gone).root
    assert len(made) == len(entries) - 1


@given(
    st.dictionaries(keys, versions, min_size=1, max_size=40),
    st.data(),
    st.sampled_from([{"incarnation": 2**63 + 1}, {"counter": 10}, {"writer": b"another"}]),
)
def test_version_change_alters_the_root_digest_and_exactly_one_bucket(entries, data, change):
    key = data.draw(st.sampled_from(sorted(entries)))
    before, after = table(entries.items()), table(entries.items())
    after.put(key, entries[key]._replace(**change))
    assert before.root != after.root
    count = 16
    old, new = before.hashes(count), after.hashes(count)
    differ = [i for i in range(count) if old[8 * i : 8 * i + 8] != new[8 * i : 8 * i + 8]]
    assert differ == [bucket_of(key, count)]


def test_digest_depends_on_the_cluster_secret():
    key, version = Key(1, bytes(16)), Version(1, 0, bytes(16))
    other = DigestTable(b"t" * 32)
    other.put(key, version)
    assert other.root != table([(key, version)]).root


@given(st.integers(0, 2**32), st.sampled_from([1, 2, 4, 8, 64, 256]))
def test_bucket_hashes_are_independent_of_the_internal_bucket_count(seed, count):
    random = Random(seed)
    entries = {
        Key(random.randrange(1, 6), random.randbytes(16)): Version(n, 0, bytes(16)) for n in range(300)
    }
    grown = table(entries.items())
    assert grown.count > 1
    small = DigestTable(SECRET)
    small._grow = lambda: None  # the same content, kept in one bucket
    for key, version in entries.items():
        small.put(key, version)
    assert grown.hashes(count) == small.hashes(count)
    for bucket in {0, count // 2, count - 1}:
        expected = {key for key in entries if bucket_of(key, count) == bucket}
        assert (
            set(grown.keys_in_buckets([bucket], count))
            == expected
            == set(small.keys_in_buckets([bucket], count))
        )


@pytest.mark.long
def test_digest_table_grows_incrementally_and_stays_correct():
    made, random = DigestTable(SECRET), Random(1)
    split, entries = [0], {}
    plain = made._split

    def counted(bucket):
        split[-1] += len(bucket.keys)
        return plain(bucket)

    made._split = counted
    for number in range(3000):
        key = Key(3, random.randbytes(16))
        entries[key] = Version(number, 0, bytes(16))
        made.put(key, entries[key])
        if number % 3 == 2:  # what is changed and what goes, also while half the buckets are split
            gone, changed = random.sample(sorted(entries), 2)
            made.remove(gone)
            del entries[gone]
            entries[changed] = Version(number, 1, bytes(16))
            made.put(changed, entries[changed])
        split.append(0)
        if number % 100 == 0:
            small = DigestTable(SECRET)
            small._grow = lambda: None
            for each, version in entries.items():
                small.put(each, version)
            assert (made.root, made.hashes(made.count)) == (small.root, small.hashes(made.count))
    assert made.count >= 128
    assert max(split) < 2 * SPLITS_A_PUT * 10 * BUCKET_ITEMS, "a few buckets, however many there are"


def test_record_digest_is_stable_across_releases():
    made = table([(Key(4, b"i" * 16), Version(1, 2, b"w" * 16))])
    made.remove(Key(4, b"?" * 16))
    assert made.root.hex() == "a7df710301c6787a4194e2edff0f36e2"
    assert made.hashes(1) == made.root[8:]
    assert made.hashes(4) == bytes(8) + made.root[8:] + bytes(16)


def spread_out(count):
    return [(Key(3, bytes([n * 37 % 256]) * 16), Version(1, 0, bytes(16))) for n in range(count)]


def test_bucket_count_doubles_above_sixteen_records_per_bucket_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(digest, "MAX_BUCKETS", 8)
    assert [table(spread_out(n)).count for n in (16, 17, 32, 33, 65, 66, 200)] == [1, 2, 2, 4, 4, 8, 8]


def test_records_removed_during_a_bucket_split_stay_removed():
    entries = spread_out(65)
    made = table(entries)
    for key, _ in entries[5:]:
        made.remove(key)
    made.put(*entries[0])
    assert (made.count, made.hashes(8)) == (8, table(entries[:5]).hashes(8))
    assert [*made.keys_in_buckets(range(8), 8)] == [key for key, _ in entries[:5]]


def test_hashes_for_equal_or_fewer_buckets_need_no_record_scan(monkeypatch):
    made = table(spread_out(40))
    monkeypatch.delattr(digest, "bucket_of")
    assert [len(made.hashes(count)) for count in (4, 2)] == [32, 16]


def test_record_changed_during_a_bucket_split_is_hashed_correctly():
    entries = spread_out(65)
    made, changed = table(entries), (entries[1][0], Version(2, 0, bytes(16)))
    made.put(*changed)
    assert (made.count, made.hashes(8)) == (8, table([changed, entries[0], *entries[2:]]).hashes(8))
