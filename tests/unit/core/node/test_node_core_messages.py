"""What one Node answers, passes on and tells its driver, for each thing that it is told."""

import pytest
from node_peers import BOOT, V6, Among, address, facts, host, member, record, underlay

from meshd.config import INCARNATION_MAX
from meshd.core.node import (
    Changed,
    FeatureMessageReceived,
    FetchWanted,
    MeasuredPath,
    PathMtuChanged,
    SessionRenewed,
    StreamProbeWanted,
    SyncWanted,
)
from meshd.core.state.store import Change
from meshd.core.swim.events import MemberDegraded, MemberSuspect, Paused, WildClaim
from meshd.core.wire.codec import encode_item, encode_message, encode_mtu_probe, join_messages
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import PayloadType
from meshd.messages import (
    Ack,
    Announce,
    BlockAnswer,
    BlockAsk,
    Done,
    Held,
    Hold,
    IndirectAck,
    MtuAck,
    MtuProbe,
    Nack,
    News,
    Ping,
    PingReq,
    Restarting,
    RowsAsk,
    RowsTold,
    Stamp,
    SubnetAsk,
    Suspect,
    View,
)
from meshd.model import Item, Kind, Network, Rank, Version

ID = b"i" * 16


def announced(*items):
    return Announce(tuple(Stamp(item.kind, item.id, item.version) for item in items))


# --- messages -----------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("message", "event"),
    [
        (BlockAsk(1, ID, 8, False, 0), FeatureMessageReceived),
        (SubnetAsk(1, ID, ("10.0.0.0/24",)), FeatureMessageReceived),
        (BlockAnswer(1, ()), FeatureMessageReceived),
        (Hold((ID,)), FeatureMessageReceived),
        (Held((ID,)), FeatureMessageReceived),
        (RowsAsk(ID, 1), FeatureMessageReceived),
        (RowsTold(ID, 1), FeatureMessageReceived),
    ],
)
def test_feature_message_is_counted_and_emitted_with_its_sender(message, event):
    here = Among(1)
    here.now += 0.01
    assert here.hear(1, message, message) == []
    assert here.events() == [event(host(1), message)] * 2
    assert here.node.counters == {type(message).__name__: 2}
    assert here.node.swim.members[host(1)].last_seen == here.now


def test_datagram_may_carry_membership_messages_but_not_tcp_sync_messages():
    here = Among(1)
    sent = here.hear(1, Done(), Done(), Nack(1), IndirectAck(1), PingReq(7, host(0)), MtuProbe(8, b""))
    assert sent == [(1, MtuAck(8)), (1, IndirectAck(7))]
    assert here.refused() == {"stream message in datagram": 2}


def test_undecodable_datagram_is_counted_without_affecting_its_batch():
    here = Among(1)
    datagrams = [
        *(here.peer(1).sealer.seal(host(0), b"\xc1") for _ in range(2)),
        here.sealed(1, MtuProbe(8, b"")),
    ]
    here.node.receive_all([(datagram, address(1)) for datagram in datagrams], here.now)
    assert (here.sent(), here.refused()) == ([(1, MtuAck(8))], {"not-msgpack": 2})


@pytest.mark.parametrize(("size", "answers"), [(1232, [(1, MtuAck(8))]), (1233, [])])
def test_datagram_with_several_messages_is_limited_to_1232_bytes(size, answers):
    here = Among(1)
    plaintext = join_messages([encode_message(Nack(1)), encode_message(MtuProbe(8, bytes(size - 50)))])
    for _ in range(2):
        datagram = here.peer(1).sealer.seal(host(0), plaintext, probe=True)
        assert (len(datagram), here.receive(1, datagram)) == (size, answers)
    assert here.refused() == ({} if answers else {"long": 2})


def test_single_mtu_probe_may_exceed_the_datagram_size_limit():
    here = Among(1)
    datagram = here.peer(1).sealer.seal(host(0), encode_mtu_probe(8, 8000), probe=True)
    assert here.receive(1, datagram) == [(1, MtuAck(8))]


@pytest.mark.parametrize("kind", [Kind.LOCAL_NETWORK, Kind.NETWORK])
def test_host_local_record_emits_an_event_but_is_not_gossiped(kind):
    here, item = Among(1), Item(kind, ID, Version(0, 1, b""), Network("n", "bridge", ()))
    item = here.node.authority.sign(item)
    here.node.put([item], here.now)
    assert here.events() == [Changed(Change(item.key, item, None), None)]
    assert here.sent() == ([(1, News((item,)))] if kind == Kind.NETWORK else [])


def test_messages_to_one_host_share_a_datagram_in_their_order():
    here = Among(1, 2)
    here.node.send(host(2), Nack(2), Nack(1), now=here.now)
    ((datagram, to),) = here.node.take_datagrams()
    assert (to, here.read(2, datagram)) == (address(2), [Nack(2), Nack(1)])


@pytest.mark.parametrize(
    "claim", [Suspect(host(3), BOOT, host(1), facts(3)), Restarting(host(3), BOOT, 5000)]
)
def test_suspicion_or_restart_notice_is_forwarded_to_all_neighbours_except_the_sender(claim):
    assert dict(Among(1, 2, 3).hear(1, claim)) == {2: claim, 3: claim}


def test_all_messages_of_one_datagram_are_processed_and_answered():
    here = Among(1, 2)
    claims = [Suspect(host(n), BOOT, host(1), facts(n)) for n in (3, 4)]
    sent = here.hear(1, *claims, PingReq(7, host(0)), PingReq(8, host(0)))
    news = News((member(3), member(4)))
    assert [each for n, each in sent if n == 1] == [IndirectAck(7), IndirectAck(8), news]
    assert [each for n, each in sent if n == 2] == [*claims, news]
    assert [event.id for event in here.events(MemberSuspect)] == [host(3), host(4)]


def test_a_restart_is_announced_at_once():
    here = Among(1)
    here.node.restarting(here.now, 2.5)
    assert here.sent() == [(1, Restarting(host(0), BOOT, 2500))]


# --- records ------------------------------------------------------------------------------------------------
def test_startup_raises_the_stored_incarnation_and_emits_no_other_change():
    before = member(0, incarnation=5000)
    changed = Changed(Change(before.key, member(0, incarnation=5001), before), None)
    assert Among(1, disk=[before]).at_start == [changed]


@pytest.mark.parametrize("fetched", [False, True])
def test_new_record_is_forwarded_once_and_a_stale_sender_gets_the_newer_version(fetched):
    here, item = Among(1, 2), record(1, 2)
    if fetched:
        here.node.take_fetched(item, host(1), here.now)
    assert (here.sent() if fetched else here.news(1, item)) == [(2, News((item,)))]
    assert here.news(2, item) == []
    assert here.news(1, record(1, 1)) == [(1, News((item,)))]
    here.node.put([record(1, 1)], here.now)
    assert (here.sent(), here.node.counters) == ([], {"News": 2 if fetched else 3})
    assert here.events() == [Changed(Change(item.key, item, None), host(1))]


def test_two_peers_in_one_receive_batch_get_each_others_updates():
    here = Among(1, 2)
    here.node.receive_all([(here.sealed(n, News((record(n),))), address(n)) for n in (1, 2)], here.now)
    assert {(n, item) for n, news in here.sent() for item in news.items} >= {(1, record(2)), (2, record(1))}


def test_stale_sender_gets_the_newer_record_from_the_same_receive_batch():
    here = Among(1, 2)
    here.node.receive_all([(here.sealed(n, News((record(1, n),))), address(n)) for n in (2, 1)], here.now)
    assert {(n, item) for n, news in here.sent() for item in news.items} == {(1, record(1, 2))}


@pytest.mark.parametrize("size", [1000, 1001])
def test_record_above_1000_bytes_is_announced_instead_of_sent(size):
    here, routes = Among(1, 2), ("r" * 200,) * 4
    lacking = size - len(encode_item(record(1, routes=routes))) - 2
    item = record(1, routes=(*routes, "r" * lacking))
    here.node.put([item], here.now)
    assert dict(here.sent()) == dict.fromkeys((1, 2), announced(item) if size > 1000 else News((item,)))


def test_missing_or_newer_announced_records_are_fetched_with_a_three_second_retry():
    here = Among(1, disk=[record(n, 2) for n in (1, 2, 3)])
    wanted = FetchWanted(host(1), address(1), (record(3).key, record(4).key))
    for here.now, expected in ((100.0, [wanted]), (102.9, []), (103.0, [wanted])):
        here.hear(1, announced(*(record(n, n) for n in (1, 2, 3, 4))))
        assert here.events(FetchWanted) == expected


def test_fetch_deduplication_remembers_the_last_1024_records():
    here = Among(1)
    for first in range(0, 1050, 25):
        here.hear(1, announced(*map(record, range(first, first + 25))))
    here.events()
    here.hear(1, announced(record(25), record(26), record(1049)))
    assert [event.keys for event in here.events()] == [(record(25).key,)]


def test_claim_above_the_maximum_incarnation_is_reported_and_dropped():
    here = Among(1, 2)
    assert here.news(1, *[member(2, Rank.FAILED, INCARNATION_MAX + 1)] * 2) == []
    assert here.store.get(Kind.MEMBER, host(2)) == member(2)
    assert (here.events(), here.refused()) == (
        [WildClaim(host(2), INCARNATION_MAX + 1)] * 2,
        {"wild claim": 2},
    )


# --- greetings and addresses --------------------------------------------------------------------------------
def test_unknown_sender_must_handshake_and_is_then_answered_at_its_source_address():
    here, ping = Among(), Ping(7, bytes(16), View(0, 0))
    assert here.hear(5, ping) == [(5, PayloadType.WHO)]
    assert here.receive(5, here.peer(5).sealer.hello(here.now)) == [(5, PayloadType.HELLO_ACK)]
    assert here.node.address_of(host(5)) is None
    assert here.hear(5, ping) == [(5, Ack(7, here.store.digest, View(0, 0)))]


def test_member_is_answered_at_its_recorded_address_not_the_source_address():
    here = Among(1)
    assert here.receive(9, here.sealed(1, MtuProbe(8, b""))) == [(1, MtuAck(8))]
    assert here.node.peers.heard_from == {host(1): address(9)}


def test_peer_that_lacks_our_session_gets_hellos_until_it_answers():
    here = Among(1)
    here.node.renew("a test", here.now)
    unread = here.node.take_datagrams()[-1][0]
    with pytest.raises(WireError) as caught:
        here.peer(1).sealer.open(unread, address(0), here.now)
    here.now += 0.25
    assert here.receive(1, caught.value.answer) == [(1, PayloadType.HELLO)]
    here.greeted(1)
    assert here.run(3) == []


@pytest.mark.parametrize(("n", "known"), [(1, 700), (2, 0)])
def test_hello_reply_carries_the_incarnations_of_both_hosts(n, known):
    here = Among(disk=[member(1, incarnation=700), member(0, incarnation=5000)])
    peer = here.peer(n)
    here.receive(n, peer.sealer.hello(here.now))
    greeted = peer.sealer.open(peer.last[PayloadType.HELLO_ACK], address(0), here.now)
    assert (greeted.incarnation, greeted.my_incarnation_there) == (5001, known)


@pytest.mark.parametrize(
    ("known", "then"), [(BOOT, BOOT), (5000, 5001), (INCARNATION_MAX, BOOT), (INCARNATION_MAX + 1, BOOT)]
)
def test_host_raises_its_incarnation_above_a_higher_one_in_a_hello_reply(known, then):
    here = Among(1)
    here.peer(1).knows = known
    here.greeted(1)
    assert here.store.get(Kind.MEMBER, host(0)) == member(0, incarnation=then)


def test_hello_reply_from_a_clone_of_this_host_is_ignored():
    here = Among()
    twin = here.peer(0).sealer
    twin.renew(b"t" * 16)
    with pytest.raises(WireError) as caught:
        twin.open(here.node.sealer.hello(here.now), address(0), here.now)
    assert here.receive(9, caught.value.answer) == []
    assert (here.events(), here.node.peers.heard_from, here.refused()) == ([], {}, {})


def test_unsendable_message_is_counted_and_a_missing_session_triggers_a_hello():
    here = Among(disk=[member(1, Rank.FAILED)])
    here.now += 0.5
    for n in (1, 2, 1, 2):
        here.node.send(host(n), Nack(1), now=here.now)
    assert (here.sent(), here.node.counters) == ([(1, PayloadType.HELLO)], {"no session": 2, "no address": 2})


def test_only_pings_to_a_failed_member_are_preceded_by_a_hello():
    here = Among(1, 2)
    here.news(1, member(2, Rank.FAILED))
    here.now += 0.25
    assert here.hear(2, PingReq(7, host(0))) == [(2, IndirectAck(7))]
    assert [(n, type(each)) for n, each in here.hear(2, PingReq(7, host(1)))] == [(1, Ping)]
    assert here.hear(1, PingReq(7, host(2)))[0] == (2, PayloadType.HELLO)


def test_moved_host_sends_hellos_to_a_seed_at_its_old_address_only():
    here = Among()
    here.node.use_seeds([address(0), address(9)])
    here.node.move(address(9), here.now)
    assert here.run(1.0) == [(0, PayloadType.HELLO)]


def test_host_contacts_its_seeds_within_a_second_after_its_last_peer_leaves():
    here = Among(1)
    here.run(1.5)
    here.node.use_seeds([address(9)])
    assert here.run(3) == []
    here.news(1, member(1, Rank.LEFT))
    assert here.run(1.0) == [(9, PayloadType.HELLO)]


# --- peers that answer by stream alone ----------------------------------------------------------------------
@pytest.mark.parametrize(
    ("seen", "kept"), [(bytes(4), True), (bytes(16), True), (b"", False), (bytes(5), False)]
)
def test_tcp_probe_reply_reports_this_hosts_observed_address(seen, kept):
    here = Among(1)
    here.node.stream_pong(host(1), 1, here.now, seen)
    assert here.node.seen_at == ({host(1): seen} if kept else {})
    assert here.events() == [SyncWanted(host(1), address(1))]


def test_late_tcp_probe_reply_reveals_a_local_pause_immediately():
    here = Among(1)
    here.node.stream_pong(host(1), 1, here.node.swim.deadline() + 5)
    assert here.events(Paused) == [Paused(pytest.approx(5))]


def by_stream_alone(here, seconds, *silent):
    """Answer streams for so long; return in words what became of peers and session."""
    told = []
    for _ in range(4 * seconds):
        here.run(0.25, silent)
        for event in here.events():
            if isinstance(event, StreamProbeWanted):
                assert (event.peer, event.address) in [(host(n), address(n)) for n in silent]
                here.node.stream_pong(event.peer, event.nonce, here.now)
            elif isinstance(event, MemberDegraded):
                told.append("degraded" if event.degraded else "well")
            elif isinstance(event, SessionRenewed):
                told.append("renewed")
    return " ".join(told)


@pytest.mark.parametrize(
    ("peers", "silent", "told"),
    [
        ((1,), (1,), "degraded renewed"),
        ((1, 2), (1,), "degraded"),
        ((1, 2, 3), (1, 2, 3), "degraded degraded renewed degraded"),
    ],
)
def test_session_is_renewed_once_when_peers_answer_only_over_tcp(peers, silent, told):
    here = Among(*peers)
    assert by_stream_alone(here, 12, *silent) == told
    assert by_stream_alone(here, 12).split() == ["well"] * len(silent)


def test_session_renewal_drops_mtu_probes_and_repeats_handshake_and_sync():
    here = Among(1)
    here.greeted(1)
    here.ping(1, agrees=True)
    here.node.set_underlay_mtu(1500, here.now)
    here.run(0.1)
    here.events()
    here.node.renew("a test", here.now)
    assert here.node.take_probes() == []
    assert here.sent() == [(1, PayloadType.HELLO), (1, News((here.store.get(Kind.MEMBER, host(0)),)))]
    here.greeted(1)
    assert here.events(SyncWanted) == [SyncWanted(host(1), address(1))]


# --- paths --------------------------------------------------------------------------------------------------
def probed(here, seconds):
    """Answer the probes of so long; return (to whom, size of the UDP payload)."""
    here.run(seconds)
    probes = [(to.port - 7000, datagram) for datagram, to in here.node.take_probes()]
    for n, datagram in probes:
        here.hear(n, MtuAck(here.read(n, datagram)[0].nonce))
    return [(n, len(datagram)) for n, datagram in probes]


@pytest.mark.parametrize(("n", "full", "least"), [(1, 1472, 548), (V6, 1452, 1232)])
def test_mtu_probes_start_at_full_size_and_fall_back_to_the_ip_minimum(n, full, least):
    here = Among(n)
    here.node.set_underlay_mtu(1500, here.now)
    assert probed(here, 1.1) == [(n, full)] * 3 + [(n, least)]


def test_path_mtu_is_probed_up_to_the_peers_underlay_and_again_on_request():
    here = Among(1, 2, disk=[underlay(1, 1400), member(3, Rank.FAILED)])
    node = here.node
    node.set_underlay_mtu(1500, here.now)
    assert probed(here, 0.35) == [(1, 1372), (2, 1472)]
    assert here.events() == [PathMtuChanged(host(1)), PathMtuChanged(host(2))]
    assert node.paths == {
        host(1): MeasuredPath(host(1), 1400, 1400),
        host(2): MeasuredPath(host(2), 1500, 1500),
    }
    node.measure_path(host(2), here.now)
    assert [(node.measuring(host(n)), node.known_path_mtu(host(n))) for n in (1, 2)] == [
        (False, 1400),
        (True, 1500),
    ]
    assert probed(here, 0.35) == [(2, 1472)]
    here.news(2, underlay(2, 1300))
    assert probed(here, 0.35) == [(2, 1272)]
    node.measure_paths(here.now)
    assert probed(here, 0.35) == [(1, 1372), (2, 1272)]
    assert not node.measuring(host(0))


def test_no_mtu_probe_is_sent_without_a_session():
    here = Among(1)
    here.node.sealer._sessions.forget(host(1))
    here.node.set_underlay_mtu(1500, here.now)
    assert probed(here, 0.2) == []


def test_simultaneous_mtu_probes_and_path_removals_are_all_handled():
    here = Among(1, 2, disk=[underlay(1, 1400), underlay(2, 1300)])
    here.node.set_underlay_mtu(1500, here.now)
    here.run(0.25)
    here.node.take_probes()
    here.now += 0.35
    assert probed(here, 0) == [(1, 1372), (2, 1272)]
    here.events()
    here.news(1, member(1, Rank.LEFT), member(2, Rank.LEFT))
    assert here.events(PathMtuChanged) == [PathMtuChanged(host(1)), PathMtuChanged(host(2))]
