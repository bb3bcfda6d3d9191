"""When a host believes a peer's verdict that a third host has failed."""

import pytest
from swim_net import EPOCH, Driven, claim, facts, host_id

from meshd.core.swim.events import MemberFailed, MemberSuspect
from meshd.core.swim.peer_claims import REMIND_INTERVAL_S
from meshd.core.swim.suspicion import SUSPICION_MIN_S
from meshd.core.swim.verdicts import ASK_INTERVAL_S, ASKS_MAX, BELIEVE_AFTER_S, HELD_MAX
from meshd.messages import Ack, News, Ping, Restarting, Suspect, View
from meshd.model import Item, Kind, MemberFacts, Rank, Version

VERDICT = claim(2, rank=Rank.FAILED)
SUSPICION = Suspect(host_id(2), EPOCH, host_id(1), facts(2))


class Answered(Driven):
    """A host whose pings are all answered, so that its own probes accuse nobody."""

    def drain(self):
        super().drain()
        for target, ping in self.sent(Ping):
            self.sends.remove((target, ping))
            self.swim.receive(target, Ack(ping.nonce, ping.digest, View(EPOCH, 1)), self.now)

    def holds(self, item):
        held = self.swim.hold_if_doubtful(item, self.now)
        self.drain()
        return held


@pytest.fixture
def host():
    host = Answered(0, peers=(1, 2, 3))
    host.items.clear()
    return host


@pytest.mark.parametrize("incarnation", [EPOCH, EPOCH + 1])
def test_failure_claim_about_an_unsuspected_host_is_sent_only_to_that_host(host, incarnation):
    verdict = claim(2, incarnation, Rank.FAILED)
    assert host.holds(verdict)
    assert host.sends == [(host_id(2), News((verdict,)))]
    assert (host.state(2), host.items, host.flood, host.events) == ("alive", [], [], [])


def test_refuted_failure_claim_is_dropped_without_an_event(host):
    host.holds(VERDICT)
    host.observe(claim(2, EPOCH + 1))
    host.run(10)
    assert len(host.sent(News)) == 1
    assert (host.state(2), host.items, host.flood) == ("alive", [], [])
    assert not host.happened((MemberSuspect, MemberFailed))


def test_unrefuted_failure_claim_becomes_a_suspicion_and_is_then_accepted(host):
    host.holds(VERDICT)
    host.run(ASKS_MAX * ASK_INTERVAL_S)
    assert (host.state(2), host.items) == ("suspect", [])
    assert host.flood == [(Suspect(host_id(2), EPOCH, host_id(0), facts(2)), None)]
    host.run(BELIEVE_AFTER_S)
    assert (host.state(2), host.items) == ("failed", [VERDICT])


def test_failure_claim_after_a_full_suspicion_period_is_accepted_immediately(host):
    host.receive(1, SUSPICION)
    host.run(SUSPICION_MIN_S)
    assert not host.holds(VERDICT)


def test_failure_claim_arriving_with_its_suspicion_is_deferred(host):
    host.receive(1, SUSPICION)
    assert host.holds(VERDICT)


def test_local_pause_does_not_shorten_a_suspects_time_to_refute(host):
    host.receive(1, SUSPICION)
    host.holds(VERDICT)
    host.tick_at(host.now + 30)
    assert host.state(2) == "suspect"


def test_failure_claim_about_a_restarting_host_is_dropped(host):
    host.receive(2, Restarting(host_id(2), EPOCH, 20_000))
    assert host.holds(VERDICT)
    host.run(10)
    assert (host.state(2), host.items) == ("alive", [])


@pytest.mark.parametrize(
    "item",
    [claim(2, EPOCH + 1), claim(2, rank=Rank.LEFT), claim(9, rank=Rank.FAILED), claim(0, rank=Rank.FAILED)],
    ids=["alive", "left", "unknown host", "this host"],
)
def test_only_failure_claims_about_known_peers_are_deferred(host, item):
    assert not host.holds(item)


def test_forwarding_of_deferred_failure_claims_is_bounded(host):
    for number in range(100, 100 + 2 * HELD_MAX):
        body = MemberFacts(f"host{number}", number.to_bytes(4), 7947, host_id(number))
        host.swim.load(
            Item(Kind.MEMBER, host_id(number), Version(1, Rank.ALIVE, body.session), body), host.now
        )
        assert host.holds(host.swim.members[host_id(number)].item(Rank.FAILED))
    assert len(host.sent(News)) == HELD_MAX


def test_an_accuser_repeats_its_suspicion_to_the_suspect_until_it_is_refuted():
    host = Driven(0, peers=(1,))
    while host.state(1) == "alive":
        host.step()
    host.sends.clear()
    host.run(REMIND_INTERVAL_S)
    assert host.sent(Suspect) == [(host_id(1), Suspect(host_id(1), EPOCH, host_id(0), facts(1)))]
    host.observe(claim(1, EPOCH + 1))
    host.sends.clear()
    host.run(REMIND_INTERVAL_S)
    assert not host.sent(Suspect)
