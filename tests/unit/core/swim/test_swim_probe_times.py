"""When the steps of a probe, a suspicion and a pause come, and what each leaves behind."""

import math

import pytest
from swim_net import DIGEST, EPOCH, Driven, claim, facts, host_id

from meshd.config import INCARNATION_MAX
from meshd.core.swim.events import (
    DigestSeen,
    MemberAlive,
    MemberDegraded,
    MemberFailed,
    MemberRestarting,
    Paused,
    StreamProbe,
)
from meshd.messages import Ack, IndirectAck, Nack, Ping, PingReq, Restarting, Suspect, View
from meshd.model import Address, Rank

YOU = View(EPOCH, 1)
ONE = host_id(1)


def ack(ping):
    return Ack(ping.nonce, DIGEST, YOU)


def suspect(n, accuser):
    return Suspect(host_id(n), EPOCH, host_id(accuser), facts(n))


def pings_of_the_period(host):
    """Return how long from now each further ping of this period is sent."""
    began, times = host.now, []
    for _ in range(20):
        host.sends.clear()
        if host.swim.deadline() < host.swim.next_probe:
            host.step()
            times += [round(host.now - began, 3)] * len(host.sent(Ping))
    return times


def degraded():
    """A host whose only peer has answered two probes by stream alone; and when the first one ended."""
    host, began = Driven(peers=(1,)), []
    for _ in range(2):
        _, ping = host.probe()
        began.append(host.now)
        host.swim.stream_pong(ONE, ping.nonce, host.now)
        pings_of_the_period(host)
    host.step()
    return host, began[1]


# --- probes -------------------------------------------------------------------------------------------------
def test_three_helpers_and_a_stream_are_asked_once_after_300_ms_and_the_next_probe_comes_after_a_second():
    host = Driven(peers=range(1, 7))
    host.probe()
    began = host.now
    assert (host.swim.deadline(), host.swim.next_probe) == pytest.approx((began + 0.3, began + 1))
    for later, asked in ((0.29, (0, 0)), (0.31, (3, 1)), (0.99, (3, 1))):
        host.tick_at(began + later)
        assert (len(host.sent(PingReq)), len(host.happened(StreamProbe))) == asked


def test_an_answered_probe_counts_once_and_needs_neither_helpers_nor_a_wake_up():
    host = Driven(peers=(1, 2))
    host.swim.health.adjust(3)
    target, ping = host.probe()
    for _ in range(2):
        host.receive(target, ack(ping))
    assert (host.swim.health.score, host.swim.deadline()) == (2, host.swim.next_probe)
    host.step()
    assert host.sent(PingReq) == []


def test_a_suspect_is_not_asked_to_help():
    host = Driven(peers=(1, 2, 3))
    target, _ = host.probe()
    suspected, helper = sorted({1, 2, 3} - {target})
    host.receive(helper, suspect(suspected, helper))
    host.step()
    assert [to for to, _ in host.sent(PingReq)] == [host_id(helper)]


@pytest.mark.parametrize("answer", [IndirectAck, Nack])
def test_a_helpers_answer_to_another_probe_counts_for_nothing(answer):
    host = Driven(peers=(1, 2))
    host.receive(1, answer(1))
    target, ping = host.probe()
    host.step()
    host.receive(3 - target, answer(ping.nonce + 1))
    host.step()
    assert (host.state(target), host.swim.health.score) == ("suspect", 1)


@pytest.mark.parametrize("rank", [Rank.FAILED, Rank.LEFT, None], ids=["failed", "left", "restarts"])
def test_silence_that_is_explained_late_in_a_probe_is_held_against_nobody(rank):
    host = Driven(peers=(1, 2))
    target, _ = host.probe()
    host.step()
    if rank is None:
        host.receive(target, Restarting(host_id(target), EPOCH, 5000))
    else:
        host.observe(claim(target, EPOCH, rank))
    host.step()
    assert (host.sent(Suspect), host.swim.health.score) == ([], 0)


@pytest.mark.parametrize(
    ("answers", "pings"), [("stream", [0, 0.1, 0.2, 0.3, 0.4]), ("stream ack", []), ("ack stream", [])]
)
def test_a_streams_answer_is_followed_by_five_pings_unless_one_is_answered(answers, pings):
    host = Driven(peers=(1,))
    _, ping = host.probe()
    host.step()
    for answer in answers.split():
        if answer == "ack":
            host.receive(1, ack(ping))
        else:
            host.swim.stream_pong(ONE, ping.nonce, host.now)
    assert pings_of_the_period(host) == pings


def test_a_member_is_degraded_since_the_first_such_probe_and_until_it_is_gone():
    host, since = degraded()
    member = host.swim.members[ONE]
    host.observe(claim(1, EPOCH + 1))
    assert (member.unanswered_since, host.happened(MemberDegraded)) == (since, [MemberDegraded(ONE, True)])
    host.observe(claim(1, EPOCH + 1, Rank.FAILED))
    assert not member.degraded


def test_the_ack_that_a_helper_relays_counts_for_the_helper_too():
    host, _ = degraded()
    host.receive(2, PingReq(77, ONE))
    host.events.clear()
    host.now += 0.125
    host.receive(1, ack(host.sent(Ping)[-1][1]))
    assert host.events == [MemberDegraded(ONE, False), DigestSeen(ONE, DIGEST)]
    assert host.swim.members[ONE].rtt_s == pytest.approx(0.125)
    assert host.swim.deadline() == pytest.approx(host.now + 0.175), "no NACK is due"


@pytest.mark.parametrize("rank", [Rank.ALIVE, Rank.FAILED])
def test_each_round_trip_counts_an_eighth(rank):
    host = Driven()
    host.observe(claim(1, EPOCH, rank))
    for rtt_s in (0.08, 0.16):
        _, ping = host.probe()
        host.now += rtt_s
        host.receive(1, ack(ping))
    member = host.swim.members[ONE]
    assert (member.rtt_s, member.last_seen) == (pytest.approx(0.09), host.now)
    assert host.swim.members[host_id(0)].last_seen == 100.0


def test_a_retry_is_answered_by_its_target_with_its_nonce_once_and_within_its_period():
    host = Driven(peers=(2,))
    host.observe(claim(2, EPOCH, Rank.FAILED))
    _, ping = host.probe()
    for sender, nonce, read in ((1, ping.nonce, 0), (2, 7, 0), (2, ping.nonce, 1), (2, ping.nonce, 1)):
        host.receive(sender, Ack(nonce, DIGEST, YOU))
        assert len(host.happened(DigestSeen)) == read
    _, ping = host.probe()
    host.observe(claim(2, EPOCH + 1))
    for _ in range(8):
        _, probe = host.probe()
        assert len(host.sent(Ping)) == 1, "who is back is not retried"
        host.receive(2, ack(probe))
    host.events.clear()
    host.receive(2, ack(ping))
    assert host.events == []


def test_news_of_members_does_not_move_the_next_probe():
    host = Driven(peers=(1,))
    host.swim.health.adjust(2)
    host.probe()
    host.observe(claim(2))
    assert host.swim.next_probe == pytest.approx(host.now + 3)


def test_each_request_to_help_has_its_nack_after_200_ms_and_at_once_where_the_target_has_left():
    host = Driven(peers=(1, 2))
    host.observe(claim(3, EPOCH, Rank.LEFT))
    host.receive(1, PingReq(1, host_id(2)))
    host.run(0.1)
    host.receive(1, PingReq(2, host_id(2)))
    host.receive(1, PingReq(3, host_id(3)))
    for seconds, nonces in ((0.09, [3]), (0.02, [3, 1]), (0.1, [3, 1, 2]), (3, [3, 1, 2])):
        host.run(seconds)
        assert host.sent(Nack) == [(ONE, Nack(nonce)) for nonce in nonces]


def test_an_answer_a_nack_and_a_request_to_help_of_one_moment_all_leave():
    host = Driven(peers=(1, 2))
    host.probe()
    host.receive(1, PingReq(77, host_id(2)))
    host.sends.clear()
    host.swim.receive(ONE, Ping(5, DIGEST, YOU), host.now + 0.4)
    host.tick_at(host.now + 0.4)
    assert [type(message) for _, message in host.sends] == [Ack, Nack, PingReq]


def test_a_failed_member_is_retried_beside_the_probe_of_a_living_one():
    host = Driven(peers=(1,))
    for n in (2, 3):
        host.observe(claim(n, EPOCH, Rank.FAILED))
    host.probe()
    assert [host.swim.members[to].state for to, _ in host.sent(Ping)] == ["alive", "failed"]


# --- suspicions ---------------------------------------------------------------------------------------------
def until_the_verdict(host):
    """Answer all probes; return how long it takes."""
    began = host.now
    for _ in range(100):
        for to, ping in host.sent(Ping):
            host.receive(int.from_bytes(to), ack(ping))
        host.sends.clear()
        host.step()
        if host.happened(MemberFailed):
            return round(host.now - began, 2)
    return math.inf


@pytest.mark.parametrize(
    ("living", "accusers", "score", "seconds"),
    [(4, (2,), 0, 4.5), (4, (2, 3), 0, 2.92), (4, (2, 3, 4), 0, 2.0), (2, (2, 3), 0, 2.0), (4, (2,), 1, 9.0)],
)
def test_a_suspicion_lasts_by_its_accusers_the_living_hosts_and_this_hosts_health(
    living, accusers, score, seconds
):
    host = Driven(peers=range(1, living + 1))
    host.observe(claim(9, EPOCH, Rank.LEFT))
    host.swim.health.adjust(score)
    for accuser in accusers:
        host.receive(2, suspect(1, accuser))
    assert host.sends == [], "only an accuser tells the accused"
    assert until_the_verdict(host) == seconds
    assert host.happened(MemberFailed) == [MemberFailed(ONE, facts(1), EPOCH, "suspect")]
    assert host.items[1:] == [claim(1, EPOCH, Rank.FAILED)]


@pytest.mark.parametrize(("score", "seconds"), [(0, 2.0), (1, 4.0)])
def test_its_own_suspicion_lasts_by_the_health_that_a_host_had_before_the_probe(score, seconds):
    host = Driven(peers=(1,))
    host.swim.health.adjust(score)
    host.probe()
    host.probe()
    assert until_the_verdict(host) == seconds


def test_another_alive_claim_of_the_suspected_incarnation_does_not_stop_the_verdict():
    host = Driven(peers=(1, 2))
    host.receive(2, suspect(1, 2))
    host.observe(claim(1, life=1))
    assert until_the_verdict(host) == 4.5


def test_a_suspicion_in_this_hosts_name_is_not_taken_from_others():
    host = Driven(peers=(1, 2))
    host.receive(2, suspect(1, 0))
    assert (host.state(1), host.flood) == ("alive", [])


def test_a_suspect_that_announces_a_restart_is_told_of_as_alive_and_gets_no_verdict():
    host, notice = Driven(peers=(1, 2)), Restarting(ONE, INCARNATION_MAX, 500)
    host.receive(2, suspect(1, 2))
    host.receive(2, notice)
    assert host.events[1:] == [MemberAlive(ONE, facts(1), EPOCH, "suspect"), MemberRestarting(ONE, 0.5)]
    assert host.flood[1:] == [(notice, host_id(2))]
    assert until_the_verdict(host) == math.inf


@pytest.mark.parametrize(
    ("n", "incarnation"),
    [(9, EPOCH), (2, EPOCH), (0, EPOCH), (1, EPOCH - 1), (1, INCARNATION_MAX + 1)],
    ids=["stranger", "failed", "itself", "earlier life", "wild"],
)
def test_a_restart_notice_that_is_not_of_a_living_peer_goes_no_further(n, incarnation):
    host = Driven(peers=(1,))
    host.swim.load(claim(2, EPOCH, Rank.FAILED), host.now)
    host.receive(1, Restarting(host_id(n), incarnation, 5000))
    assert (host.events, host.flood) == ([], [])


def test_a_restart_notice_counts_once_by_its_own_incarnation_also_before_the_record_of_that():
    host = Driven(peers=(1, 2))
    first, second = (Restarting(ONE, EPOCH + n, 5000) for n in (0, 1))
    for notice in (first, second, second, first):
        host.receive(2, notice)
    host.observe(claim(1, EPOCH + 1))
    host.receive(2, Suspect(ONE, EPOCH + 1, host_id(2), facts(1)))
    assert ([notice for notice, _ in host.flood], host.state(1)) == ([first, second], "alive")


def test_a_verdict_that_leaves_nobody_to_confirm_another_suspicion_brings_that_verdict_along():
    host = Driven(peers=(1, 2))
    host.receive(2, suspect(1, 2))
    host.run(0.1)
    host.receive(1, suspect(2, 1))
    assert until_the_verdict(host) == 4.4
    assert [host.state(1), host.state(2)] == ["failed"] * 2


# --- pauses -------------------------------------------------------------------------------------------------
INPUTS = {
    "observe": lambda swim, now: swim.observe(claim(1), now),
    "raise_incarnation": lambda swim, now: swim.raise_incarnation(1, now),
    "heard": lambda swim, now: swim.note_datagram(ONE, now),
    "receive": lambda swim, now: swim.receive(ONE, Nack(1), now),
    "stream_pong": lambda swim, now: swim.stream_pong(ONE, 1, now),
    "move": lambda swim, now: swim.move(Address("192.0.2.99", 1), now),
    "renew": lambda swim, now: swim.renew(b"n" * 16, now),
    "leave": lambda swim, now: swim.leave(now),
    "restarting": lambda swim, now: swim.restarting(now, 1.0),
}


@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.parametrize(("late_s", "events"), [(1.0, []), (1.125, [Paused(1.125)])])
def test_any_input_more_than_a_second_after_the_deadline_shows_a_pause(name, late_s, events):
    swim = Driven(peers=(1,)).swim
    INPUTS[name](swim, swim.deadline() + late_s)
    assert swim.take_events() == events


@pytest.mark.parametrize("alone", [False, True])
def test_a_pause_ends_the_probe_and_the_help_that_were_under_way(alone):
    host = Driven(peers=(1,))
    host.probe()
    host.receive(2, PingReq(77, ONE))
    if alone:
        host.observe(claim(1, EPOCH, Rank.LEFT))
    host.now += 30.5
    host.receive(2, Nack(1))
    assert host.swim.deadline() == pytest.approx(math.inf if alone else host.now + 0.5)
    host.run(0.6)
    assert (host.sent(Nack), host.sent(Suspect), len(host.happened(Paused))) == ([], [], 1)
