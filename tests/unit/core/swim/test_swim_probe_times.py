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
def test_indirect_and_tcp_probes_start_once_after_300_ms():
    host = Driven(peers=range(1, 7))
    host.probe()
    began = host.now
    assert (host.swim.deadline(), host.swim.next_probe) == pytest.approx((began + 0.3, began + 1))
    for later, asked in ((0.29, (0, 0)), (0.31, (3, 1)), (0.99, (3, 1))):
        host.tick_at(began + later)
        assert (len(host.sent(PingReq)), len(host.happened(StreamProbe))) == asked


def test_acked_probe_counts_once_and_cancels_indirect_probes():
    host = Driven(peers=(1, 2))
    host.swim.health.adjust(3)
    target, ping = host.probe()
    for _ in range(2):
        host.receive(target, ack(ping))
    assert (host.swim.health.score, host.swim.deadline()) == (2, host.swim.next_probe)
    host.step()
    assert host.sent(PingReq) == []


def test_suspected_member_is_not_used_for_indirect_probes():
    host = Driven(peers=(1, 2, 3))
    target, _ = host.probe()
    suspected, helper = sorted({1, 2, 3} - {target})
    host.receive(helper, suspect(suspected, helper))
    host.step()
    assert [to for to, _ in host.sent(PingReq)] == [host_id(helper)]


@pytest.mark.parametrize("answer", [IndirectAck, Nack])
def test_indirect_probe_reply_with_a_wrong_nonce_is_ignored(answer):
    host = Driven(peers=(1, 2))
    host.receive(1, answer(1))
    target, ping = host.probe()
    host.step()
    host.receive(3 - target, answer(ping.nonce + 1))
    host.step()
    assert (host.state(target), host.swim.health.score) == ("suspect", 1)


@pytest.mark.parametrize("rank", [Rank.FAILED, Rank.LEFT, None], ids=["failed", "left", "restarts"])
def test_probe_is_void_if_its_target_fails_leaves_or_restarts_meanwhile(rank):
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
def test_tcp_probe_reply_triggers_five_udp_pings_unless_acked(answers, pings):
    host = Driven(peers=(1,))
    _, ping = host.probe()
    host.step()
    for answer in answers.split():
        if answer == "ack":
            host.receive(1, ack(ping))
        else:
            host.swim.stream_pong(ONE, ping.nonce, host.now)
    assert pings_of_the_period(host) == pings


def test_member_stays_degraded_across_incarnations_until_it_fails():
    host, since = degraded()
    member = host.swim.members[ONE]
    host.observe(claim(1, EPOCH + 1))
    assert (member.unanswered_since, host.happened(MemberDegraded)) == (since, [MemberDegraded(ONE, True)])
    host.observe(claim(1, EPOCH + 1, Rank.FAILED))
    assert not member.degraded


def test_relayed_ack_also_updates_the_indirect_probers_own_state():
    host, _ = degraded()
    host.receive(2, PingReq(77, ONE))
    host.events.clear()
    host.now += 0.125
    host.receive(1, ack(host.sent(Ping)[-1][1]))
    assert host.events == [MemberDegraded(ONE, False), DigestSeen(ONE, DIGEST)]
    assert host.swim.members[ONE].rtt_s == pytest.approx(0.125)
    assert host.swim.deadline() == pytest.approx(host.now + 0.175), "no NACK is due"


@pytest.mark.parametrize("rank", [Rank.ALIVE, Rank.FAILED])
def test_smoothed_rtt_weights_each_sample_by_one_eighth(rank):
    host = Driven()
    host.observe(claim(1, EPOCH, rank))
    for rtt_s in (0.08, 0.16):
        _, ping = host.probe()
        host.now += rtt_s
        host.receive(1, ack(ping))
    member = host.swim.members[ONE]
    assert (member.rtt_s, member.last_seen) == (pytest.approx(0.09), host.now)
    assert host.swim.members[host_id(0)].last_seen == 100.0


def test_failed_members_ack_must_match_sender_nonce_and_period_and_counts_once():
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


def test_membership_update_does_not_reschedule_the_next_probe():
    host = Driven(peers=(1,))
    host.swim.health.adjust(2)
    host.probe()
    host.observe(claim(2))
    assert host.swim.next_probe == pytest.approx(host.now + 3)


def test_nack_is_sent_after_200_ms_or_immediately_for_a_departed_target():
    host = Driven(peers=(1, 2))
    host.observe(claim(3, EPOCH, Rank.LEFT))
    host.receive(1, PingReq(1, host_id(2)))
    host.run(0.1)
    host.receive(1, PingReq(2, host_id(2)))
    host.receive(1, PingReq(3, host_id(3)))
    for seconds, nonces in ((0.09, [3]), (0.02, [3, 1]), (0.1, [3, 1, 2]), (3, [3, 1, 2])):
        host.run(seconds)
        assert host.sent(Nack) == [(ONE, Nack(nonce)) for nonce in nonces]


def test_simultaneous_ack_nack_and_indirect_probe_request_are_all_sent():
    host = Driven(peers=(1, 2))
    host.probe()
    host.receive(1, PingReq(77, host_id(2)))
    host.sends.clear()
    host.swim.receive(ONE, Ping(5, DIGEST, YOU), host.now + 0.4)
    host.tick_at(host.now + 0.4)
    assert [type(message) for _, message in host.sends] == [Ack, Nack, PingReq]


def test_failed_member_is_pinged_in_addition_to_the_regular_probe():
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
def test_suspicion_timeout_depends_on_accusers_cluster_size_and_local_health(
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
def test_suspicion_timeout_uses_the_local_health_from_before_the_failed_probe(score, seconds):
    host = Driven(peers=(1,))
    host.swim.health.adjust(score)
    host.probe()
    host.probe()
    assert until_the_verdict(host) == seconds


def test_alive_claim_at_the_suspected_incarnation_does_not_prevent_failure():
    host = Driven(peers=(1, 2))
    host.receive(2, suspect(1, 2))
    host.observe(claim(1, life=1))
    assert until_the_verdict(host) == 4.5


def test_received_suspicion_naming_this_host_as_accuser_is_ignored():
    host = Driven(peers=(1, 2))
    host.receive(2, suspect(1, 0))
    assert (host.state(1), host.flood) == ("alive", [])


def test_suspect_that_announces_a_restart_becomes_alive_and_does_not_fail():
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
def test_restart_notice_is_dropped_unless_about_a_live_peers_current_incarnation(n, incarnation):
    host = Driven(peers=(1,))
    host.swim.load(claim(2, EPOCH, Rank.FAILED), host.now)
    host.receive(1, Restarting(host_id(n), incarnation, 5000))
    assert (host.events, host.flood) == ([], [])


def test_restart_notice_applies_once_per_incarnation_even_before_the_member_record():
    host = Driven(peers=(1, 2))
    first, second = (Restarting(ONE, EPOCH + n, 5000) for n in (0, 1))
    for notice in (first, second, second, first):
        host.receive(2, notice)
    host.observe(claim(1, EPOCH + 1))
    host.receive(2, Suspect(ONE, EPOCH + 1, host_id(2), facts(1)))
    assert ([notice for notice, _ in host.flood], host.state(1)) == ([first, second], "alive")


def test_suspicion_expires_early_when_the_last_possible_accuser_fails():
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
def test_input_more_than_a_second_past_the_deadline_reports_a_local_pause(name, late_s, events):
    swim = Driven(peers=(1,)).swim
    INPUTS[name](swim, swim.deadline() + late_s)
    assert swim.take_events() == events


@pytest.mark.parametrize("alone", [False, True])
def test_local_pause_cancels_pending_direct_and_indirect_probes(alone):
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
