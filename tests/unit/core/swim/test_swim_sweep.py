"""The sweep, by which a host finds all the members that a partition has cut off."""

import pytest
from swim_net import DIGEST, EPOCH, Driven, claim, host_id

from meshd.core.swim.events import StreamProbe
from meshd.core.swim.sweep import MEMBERS_MAX, PROMPT_ROUNDS, ROUND_S, ROUNDS
from meshd.messages import Ack, IndirectAck, Nack, Ping, PingReq, Restarting, View
from meshd.model import Rank

PEERS = 9
SWEEP_S = ROUNDS * ROUND_S + 0.01
LATE_S = PROMPT_ROUNDS * ROUND_S + 0.01


def after_failed_probe(peers=PEERS, *, nacks=0):
    """Return a host whose probe has just failed, and the peers that no ordinary probe has pinged."""
    host = Driven()
    for n in range(1, peers + 1):
        host.observe(claim(n))
    first, _ = host.probe()
    host.step()
    for helper, request in host.sent(PingReq)[:nacks]:
        host.receive(int.from_bytes(helper), Nack(request.nonce))
    second, _ = host.probe()
    return host, [n for n in range(1, peers + 1) if n not in (first, second)]


def ack(host, peer):
    ping = dict(host.sent(Ping))[host_id(peer)]
    host.receive(peer, Ack(ping.nonce, DIGEST, View(EPOCH, 1)))


def survivors(host, peers):
    host.run(SWEEP_S)
    return [n for n in peers if host.state(n) != "failed"]


@pytest.mark.parametrize(("nacks", "pinged"), [(0, PEERS), (1, PEERS), (2, 1), (3, 1)])
def test_sweep_starts_only_if_most_helpers_are_silent(nacks, pinged):
    host, _ = after_failed_probe(nacks=nacks)
    assert len(dict(host.sent(Ping))) == pinged


def test_sweep_pings_a_limited_number_of_members():
    host, _ = after_failed_probe(MEMBERS_MAX + 50)
    assert len(host.sent(Ping)) == MEMBERS_MAX + 1


def test_only_members_that_answer_directly_or_through_a_helper_survive():
    host, peers = after_failed_probe()
    helper, behind = peers[:2]
    ack(host, helper)
    host.run(ROUND_S + 0.01)
    ((asked, request),) = (each for each in host.sent(PingReq) if each[1].target == host_id(behind))
    assert asked == host_id(helper)
    host.receive(helper, IndirectAck(request.nonce))
    assert survivors(host, peers) == [helper, behind]


def test_restarting_refuting_and_tcp_only_members_survive():
    host, peers = after_failed_probe()
    messenger, restarting, refuting, tcp_only = peers[:4]
    host.receive(messenger, Restarting(host_id(restarting), EPOCH, 30_000))
    host.observe(claim(refuting, EPOCH + 1))
    host.swim.members[host_id(tcp_only)].unanswered_since = host.now
    assert survivors(host, peers) == peers[:4]


@pytest.mark.parametrize("sign", ["late ack", "answer over TCP", "pause"])
def test_sign_of_another_fault_cancels_the_sweep(sign):
    host, peers = after_failed_probe()
    host.run(LATE_S)
    if sign == "late ack":
        ack(host, peers[0])
    elif sign == "answer over TCP":
        probe = host.happened(StreamProbe)[-1]
        host.swim.stream_pong(probe.target, probe.nonce, host.now)
    else:
        host.tick_at(host.now + 2)
    assert survivors(host, peers) == peers


def test_overload_lengthens_the_sweep():
    host, peers = after_failed_probe()
    host.swim.overload.delayed(host.now)
    assert survivors(host, peers) == peers
    assert survivors(host, peers) == []


def test_only_the_first_return_of_a_lost_member_restores_the_health_score():
    host, peers = after_failed_probe()
    first, second, third = peers[:3]
    assert not survivors(host, peers)
    host.observe(claim(PEERS + 1))  # a new member
    host.observe(claim(first, EPOCH + 1, Rank.FAILED))
    assert host.swim.health.score > 0
    host.observe(claim(second, EPOCH + 1))
    assert host.swim.health.score == 0
    host.swim.health.adjust(1)
    host.observe(claim(third, EPOCH + 1))
    assert host.swim.health.score == 1


def test_return_of_a_lost_member_cancels_the_running_sweep():
    host, _ = after_failed_probe(MEMBERS_MAX + 50)
    host.run(SWEEP_S)
    host.sends.clear()
    while len(host.sent(Ping)) < 40:  # until the next sweep has begun
        host.step()
    peers = range(1, MEMBERS_MAX + 51)
    lost = next(n for n in peers if host.state(n) == "failed")
    host.observe(claim(lost, EPOCH + 1))
    host.sends.clear()
    host.run(ROUND_S + 0.01)
    assert len(host.sent(Ping)) <= 2  # an ordinary probe, and a ping to a failed member
