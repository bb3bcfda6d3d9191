"""When one Node repairs by datagram, when by stream, and when it trusts its own state."""

import math

import pytest
from msgspec.structs import replace
from node_peers import BOOT, Among, address, host, member, record, underlay

from meshd.alarms import Alarm
from meshd.core.node import SyncWanted
from meshd.core.state.addresses.grants import grant_to_record
from meshd.messages import Buckets, Done, News, Ping, Stamp, Stamps, SyncOpen, View, Want
from meshd.model import NO_PARENT, Forgotten, Grant, Item, Kind, Opaque, Rank, Released, Version


def stamp(item):
    return Stamp(item.kind, item.id, item.version)


def hashes(here, count, differing=0):
    """The Node's own hashes, but for the first ``differing``."""
    return Buckets(count, 0, b"?" * 8 * differing + here.store.digests.hashes(count)[8 * differing :])


def syncs(*peers):
    return [SyncWanted(host(n), address(n)) for n in peers]


def streamed(here, n, items):
    """Have a peer bring items in a sync; return what the Node sends by datagram."""
    session = here.node.sync_session(host(n), lambda: here.now)
    for message in (SyncOpen(1, bytes(16)), Done(), News(items[:200]), News(items[200:])):
        list(session.receive(message))
    return [(to, item) for to, news in here.sent() for item in news.items]


def ended(origin):
    return Item(Kind.ENDPOINT, b"e" * 16, Version(1, 1, b"w"), Released(b"n" * 16, 1), True, host(origin), 1)


# --- repair by datagram -------------------------------------------------------------------------------------
def test_repair_starts_at_the_second_digest_mismatch_and_is_rate_limited_per_peer():
    here = Among(1, 2)
    for agrees in (False, True, False):
        assert here.ping(1, agrees=agrees) == []
    here.node.sync_ended(host(1), True, here.now)
    for here.now, n, repairs in ((100, 1, 0), (100, 1, 1), (100.4, 1, 0), (100.4, 2, 1), (100.5, 1, 1)):
        assert here.ping(n, agrees=False) == [(n, hashes(here, 1))] * repairs
    assert here.node.counters["repairs"] == 3


def test_digest_is_compared_before_later_updates_in_the_batch_are_merged():
    here = Among(1)
    messages = Ping(1, here.store.digest, View(0, 0)), News((record(1),))
    here.node.receive_all([(here.sealed(1, message), address(1)) for message in messages], here.now)
    assert here.node.agreed_at == here.now


@pytest.mark.parametrize(("records", "buckets"), [(1100, 128), (2200, 256)])
def test_udp_repair_is_used_only_up_to_128_digest_buckets(records, buckets):
    here = Among(1, disk=map(record, range(records)))
    assert here.store.digests.count == buckets
    by_datagram = [(1, hashes(here, 128))] if buckets == 128 else []
    assert here.ping(1, agrees=False) + here.ping(1, agrees=False) == by_datagram
    assert here.events() == ([] if by_datagram else syncs(1))
    here.node.sync_ended(host(1), False, here.now)
    assert here.sent() == by_datagram
    assert (here.node.in_sync(here.now), here.node.agreed_at) == (False, -math.inf)


@pytest.mark.parametrize(
    ("records", "count", "differing", "by_stream"),
    [(18, 1, 1, False), (19, 1, 1, True), (0, 128, 8, False), (0, 128, 9, True)],
)
def test_small_differences_are_repaired_over_udp_and_large_differences_over_tcp(
    records, count, differing, by_stream
):
    here = Among(1, disk=map(record, range(records)))
    sent = [(n, each.count, each.buckets) for n, each in here.hear(1, hashes(here, count, differing))]
    assert (sent, here.events()) == (
        ([], syncs(1)) if by_stream else ([(1, count, (*range(differing),))], [])
    )
    assert not here.node.in_sync(here.now)


@pytest.mark.parametrize(
    ("message", "refused"),
    [
        (Buckets(3, 0, b""), True),
        (Buckets(256, 0, b""), True),
        (Stamps(6, (0,), ()), True),
        (Stamps(2, (0,), ()), True),
        (Stamps(4, (0,) * 9, ()), False),
        (Stamps(16, (*range(8),), ()), False),
        (Stamps(16, (*range(9),), ()), True),
    ],
)
def test_udp_repair_with_an_invalid_bucket_count_is_refused(message, refused):
    here = Among(1, disk=map(record, range(80)))
    assert here.store.digests.count == 8
    assert (here.hear(1, message, message) == []) == refused
    assert here.refused() == ({"bucket count": 2} if refused else {})
    assert not here.node.in_sync(here.now)


def test_repair_sends_newer_records_and_requests_missing_records_in_batches_of_20():
    here, lacking = Among(1, 2, disk=[record(0, 2)]), [record(n) for n in range(1, 26)]
    keys = tuple(item.key for item in lacking)
    sent = here.hear(1, Stamps(1, (), tuple(map(stamp, [record(0), *lacking]))))
    assert sent == [(1, Want(keys[:20])), (1, Want(keys[20:])), (1, News((record(0, 2),)))]


@pytest.mark.parametrize(
    "asks", [Want((record(1).key,)), Stamps(1, (), (stamp(record(1)),)), News((record(1),))]
)
def test_refutation_is_sent_before_repair_records(asks):
    here = Among(1, disk=[record(1, 2)])
    _, *sent = here.hear(1, asks, Ping(1, bytes(16), View(BOOT, 2)))
    assert sent == [(1, News((member(0, incarnation=BOOT + 1),))), (1, News((record(1, 2),)))]


def test_peer_gets_all_records_that_it_requests_or_has_outdated():
    items = record(1, 2), record(2, 2)
    here = Among(1, disk=items)
    for asks in (
        Want(tuple(item.key for item in items)),
        Stamps(1, (), (stamp(record(1)), stamp(record(2)))),
    ):
        assert here.hear(1, asks) == [(1, News(items))]


def test_version_lists_of_differing_buckets_are_split_across_messages():
    here = Among(1, disk=map(record, range(30)))
    stamps = {each for _, message in here.hear(1, hashes(here, 4, 4)) for each in message.stamps}
    assert stamps == {*map(stamp, here.store.everything())}


def test_refutation_is_sent_before_forwarded_updates():
    sent = Among(1, 2).hear(1, News((record(1),)), Ping(1, bytes(16), View(BOOT, 2)))
    assert [each.items for n, each in sent if n == 2] == [(member(0, incarnation=BOOT + 1),), (record(1),)]


def test_node_wakes_to_send_rate_limited_updates(monkeypatch):
    monkeypatch.setattr("meshd.core.node.outbox.NEWS_BURST_BYTES", 1)
    here = Among(1)
    here.node.put([record(1)], here.now)
    assert here.sent() == []
    assert here.run(0.002) == [(1, News((record(1),)))]


# --- syncs --------------------------------------------------------------------------------------------------
def test_joining_host_syncs_with_the_first_two_responding_peers():
    here = Among(1, 2, 3)
    for n in (1, 2, 3):
        here.greeted(n)
    assert (here.events(), here.node.counters["syncs"]) == (syncs(1, 2), 2)


def test_joined_host_syncs_after_a_handshake_only_with_peers_not_marked_alive():
    here = Among(1, disk=[member(2, Rank.FAILED), member(3, Rank.LEFT)])
    here.ping(1, agrees=True)
    for n in (1, 2, 3, 4):
        here.greeted(n)
    assert here.events() == syncs(2, 3, 4)
    assert here.node.address_of(host(4)) == address(4)


def test_at_most_eight_syncs_run_and_stuck_syncs_expire_after_30_seconds():
    here = Among()
    for here.now, expected in ((100.0, range(1, 9)), (129.9, ()), (130.0, range(1, 9))):
        for n in range(1, 10):
            here.greeted(n)
        assert here.events() == syncs(*expected)


def test_synced_records_are_forwarded_only_after_joining_and_at_most_500():
    here, items = Among(1, 2), tuple(map(record, range(1, 502)))
    assert streamed(here, 1, (record(0, 2), record(0, 1))) == []
    assert [event.source for event in here.events()] == [host(1)]
    here.node.sync_ended(host(1), True, here.now)
    assert streamed(here, 1, items) == [(2, item) for item in items[:500]]
    assert here.store.lookup(items[500].key) == items[500]


# --- trust in its own state ---------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("agree", "agreed_at"),
    [
        pytest.param(lambda here, n: here.ping(n, agrees=True), 100.0, id="digest"),
        pytest.param(lambda here, n: here.node.sync_ended(host(n), True, here.now), 100.0, id="sync"),
        pytest.param(lambda here, n: here.hear(n, hashes(here, 1)), -math.inf, id="buckets"),
    ],
)
def test_host_needs_two_matching_live_peers_initially_and_after_state_loss(agree, agreed_at):
    here = Among(1, 2, 3, 4)
    here.news(1, member(4, Rank.FAILED))
    for _ in range(2):
        for n in (4, 1, 1, 2):
            assert not here.node.in_sync(here.now + 1000)
            agree(here, n)
        assert here.node.in_sync(here.now)
        here.ping(1, agrees=False)
        assert here.node.in_sync(here.now), "later differences do not undo it"
        here.node.distrust("lost", here.now)
    assert [alarm.kind.code for alarm in here.events(Alarm)] == ["rolled-back", "relearnt", "rolled-back"]
    assert here.node.agreed_at == agreed_at


@pytest.mark.parametrize(("other", "after_a_loss"), [(Rank.FAILED, False), (Rank.LEFT, True)])
def test_lone_host_with_lost_state_recovers_only_if_all_peers_have_left(other, after_a_loss):
    node = Among(disk=[member(1, other)]).node
    assert [node.in_sync(159.9), node.in_sync(160.0)] == [False, True]
    node.distrust("lost", 200.0)
    assert [node.in_sync(259.9), node.in_sync(260.0)] == [False, after_a_loss]


@pytest.mark.parametrize(
    ("item", "lost"),
    [
        pytest.param(ended(0), True, id="its endpoint"),
        pytest.param(ended(1), False, id="another's endpoint"),
        pytest.param(grant_to_record(Grant(b"n" * 16, 0, 8, host(1), host(0), NO_PARENT)), True, id="given"),
        pytest.param(
            grant_to_record(Grant(b"n" * 16, 0, 8, host(0), host(1), NO_PARENT)), False, id="received"
        ),
        pytest.param(member(0, Rank.FAILED), False, id="a verdict"),
        pytest.param(Item(17, host(0), Version(0, 1, b""), Opaque(b"\xc0")), False, id="an unknown kind"),
        pytest.param(
            Item(Kind.FORGOTTEN, host(0), Version(0, 1, b""), Forgotten("h", "by")), False, id="forgotten"
        ),
    ],
)
def test_unknown_own_record_from_a_peer_raises_the_rollback_alarm(item, lost):
    here = Among(1)
    here.news(1, item)
    assert [alarm.kind.code for alarm in here.events(Alarm)] == ["rolled-back"] * lost


def test_record_below_the_sequence_floor_is_removed_and_not_gossiped_again():
    here, item = Among(1, 2, disk=[ended(1)]), underlay(1, 0)
    raised = replace(item, body=replace(item.body, floor=1))
    here.news(1, raised)
    assert here.news(2, ended(1)) == []
    assert [(each.change.item, each.change.before) for each in here.events()] == [
        (raised, None),
        (None, ended(1)),
    ]
