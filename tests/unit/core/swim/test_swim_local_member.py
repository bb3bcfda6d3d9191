"""What a host says of itself."""

import msgspec
import pytest
from swim_net import DIGEST, EPOCH, Driven, claim, facts, host_id

from meshd.config import INCARNATION_MAX
from meshd.core.swim.events import Cloned, SelfAccused, WildClaim
from meshd.core.swim.local_member import CLONE_REFUTE_S, LEAP, NEWCOMER_S, ClaimResult, OwnMemberRecord
from meshd.messages import Ack, Ping, Suspect, View
from meshd.model import Address, Rank

ME = 0


def suspect_me(incarnation=EPOCH, accuser=1):
    return Suspect(host_id(ME), incarnation, host_id(accuser), facts(ME))


def own_claims(host):
    return [item.version.incarnation for item in host.items if item.id == host_id(ME)]


def test_host_announces_itself_alive_at_startup():
    host = Driven()
    assert host.items == [claim(ME)]
    assert host.state(ME) == "alive"


def test_startup_incarnation_exceeds_the_stored_value_despite_an_earlier_clock():
    fresh = Driven(ME, life=1)
    fresh.items.clear()
    fresh.swim.load(claim(ME, EPOCH + 77), fresh.now)
    fresh.drain()
    assert own_claims(fresh) == [EPOCH + 78]
    assert not fresh.events


def test_address_change_is_announced_with_a_higher_incarnation():
    host = Driven(peers=(1, 2))
    host.swim.move(Address("192.0.2.99", 7000), host.now)
    host.drain()
    assert own_claims(host) == [EPOCH, EPOCH + 1]
    assert (host.items[-1].body.address, host.items[-1].body.port) == (bytes((192, 0, 2, 99)), 7000)
    assert host.items[-1].version.writer == facts(ME).session, (
        "it is the same life: nobody takes it for a clone"
    )
    host.receive(1, suspect_me(EPOCH + 1))
    assert host.items[-1].body.port == 7000


def test_suspected_host_refutes_and_worsens_its_local_health():
    host = Driven(peers=(1, 2))
    host.receive(1, suspect_me(EPOCH + 3))
    assert own_claims(host) == [EPOCH, EPOCH + 4]
    assert host.swim.health.score == 1
    assert host.happened(SelfAccused) == [SelfAccused(EPOCH + 3, host_id(1))]
    assert not host.flood, "the refutation travels instead"


def test_the_incarnation_does_not_rise_for_a_stale_suspicion():
    host = Driven(peers=(1, 2), incarnation=EPOCH + 10)
    host.receive(1, suspect_me(EPOCH + 9))
    assert own_claims(host) == [EPOCH + 10]
    assert host.swim.health.score == 0


def test_several_accusers_at_one_incarnation_are_refuted_once():
    host = Driven(peers=(1, 2, 3))
    for accuser in (1, 2, 3):
        host.receive(accuser, suspect_me(accuser=accuser))
    assert own_claims(host) == [EPOCH, EPOCH + 1]
    assert host.swim.health.score == 1


@pytest.mark.parametrize("rank", [Rank.FAILED, Rank.LEFT])
def test_host_refutes_a_claim_that_it_failed_or_left(rank):
    host = Driven(peers=(1,))
    host.observe(claim(ME, EPOCH + 5, rank))
    assert own_claims(host) == [EPOCH, EPOCH + 6]
    assert host.state(ME) == "alive"
    assert host.happened(SelfAccused)


def test_failure_claim_about_an_older_own_incarnation_is_not_refuted():
    host = Driven(peers=(1,), life=1)
    host.observe(claim(ME, EPOCH - 1, Rank.FAILED))
    assert own_claims(host) == [EPOCH]


@pytest.mark.parametrize("state", [2, 3])
@pytest.mark.parametrize("carrier", ["ping", "ack"])
def test_host_refutes_an_accusation_carried_in_a_ping_or_ack(state, carrier):
    host = Driven(peers=(1,))
    you = View(EPOCH, state)
    if carrier == "ping":
        host.receive(1, Ping(7, DIGEST, you))
    else:
        _, ping = host.probe()
        host.receive(1, Ack(ping.nonce, DIGEST, you))
    assert own_claims(host) == [EPOCH, EPOCH + 1]
    assert host.happened(SelfAccused) == [SelfAccused(EPOCH, host_id(1))]


@pytest.mark.parametrize(
    "view", [View(0, 0), View(EPOCH + 5, 0), View(EPOCH, 1), View(EPOCH - 1, 1), View(EPOCH - 1, 3)]
)
def test_ping_without_a_current_accusation_triggers_no_refutation(view):
    host = Driven(peers=(1,))
    host.receive(1, Ping(7, DIGEST, view))
    assert own_claims(host) == [EPOCH]


def test_host_raises_its_incarnation_above_the_value_a_peer_knows():
    host = Driven(peers=(1,))
    host.swim.raise_incarnation(EPOCH + 50, host.now)
    host.swim.raise_incarnation(EPOCH + 51, host.now)  # this life's own: nothing to do
    host.drain()
    assert own_claims(host) == [EPOCH, EPOCH + 51]
    assert host.swim.health.score == 0
    assert not host.happened(Cloned)


def test_accusation_at_the_maximum_incarnation_is_reported_but_not_refuted():
    host = Driven(peers=(1,))
    host.observe(claim(ME, INCARNATION_MAX + 1, Rank.FAILED))
    host.observe(claim(ME, INCARNATION_MAX, Rank.FAILED))
    host.receive(1, suspect_me(INCARNATION_MAX))
    host.swim.raise_incarnation(INCARNATION_MAX, host.now)
    host.drain()
    assert own_claims(host) == [EPOCH]
    assert [e.incarnation for e in host.happened(WildClaim)] == [
        INCARNATION_MAX + 1, INCARNATION_MAX, INCARNATION_MAX, INCARNATION_MAX,
    ]  # fmt: skip


def test_incarnation_from_an_absurd_boot_clock_is_capped():
    assert own_claims(Driven(incarnation=INCARNATION_MAX * 2)) == [INCARNATION_MAX]


def test_clone_is_reported_once_and_refuted_once_per_second():
    host = Driven(peers=(1,))
    for step in range(1, 10):
        host.now += CLONE_REFUTE_S / 5
        host.observe(claim(ME, EPOCH + 10 * step, life=9))
    assert host.happened(Cloned) == [Cloned(facts(ME, 9).session, facts(ME, 9))]
    assert own_claims(host) == [EPOCH, EPOCH + 11, EPOCH + 61]


def test_failure_claim_from_another_session_is_refuted_without_a_clone_report():
    host = Driven(peers=(1,))
    host.observe(claim(ME, EPOCH + 1, Rank.FAILED, life=9))
    assert own_claims(host) == [EPOCH, EPOCH + 2]
    assert host.swim.clone_heard_at == float("-inf")
    assert not host.happened(Cloned)


def test_previous_session_counts_as_a_clone_only_if_it_keeps_refuting():
    host = Driven(peers=(1,), life=1)
    host.swim.load(claim(ME, EPOCH - 5, life=0), host.now)
    host.observe(
        claim(ME, EPOCH + 100, life=0)
    )  # its last refutation did not reach the disk; clock went back
    assert own_claims(host)[-1] == EPOCH + 101
    assert not host.happened(Cloned)
    host.observe(claim(ME, EPOCH + 102, life=0))
    assert host.happened(Cloned)


def elsewhere(item):
    """The same claim, made at another address."""
    return msgspec.structs.replace(
        item, body=msgspec.structs.replace(item.body, address=bytes((192, 0, 2, 77)))
    )


def test_newly_moved_host_yields_to_a_live_clone_but_not_to_stale_claims():
    host = Driven(peers=(1,), life=1)
    host.swim.load(elsewhere(claim(ME, EPOCH - 5, life=0)), host.now)
    for late in (
        EPOCH + 1,
        EPOCH + 2,
        EPOCH + 3,
    ):  # what its earlier life said last, from peers that know more or less
        host.observe(elsewhere(claim(ME, late, life=0)))
    host.observe(elsewhere(claim(ME, own_claims(host)[-1] + 10 * LEAP, life=0)))
    assert not host.happened(Cloned)
    before = own_claims(host)
    host.observe(elsewhere(claim(ME, before[-1] + 1, life=5)))
    (found,) = host.happened(Cloned)
    assert found.yields
    assert found.facts.address == bytes((192, 0, 2, 77))
    assert own_claims(host) == before, "it does not overrule who was here first"


def test_long_running_host_never_yields_to_a_clone():
    host = Driven(peers=(1,), life=1)
    host.swim.load(elsewhere(claim(ME, EPOCH - 5, life=0)), host.now)
    host.now += NEWCOMER_S
    for _ in range(5):
        host.now += CLONE_REFUTE_S
        host.observe(claim(ME, own_claims(host)[-1] + 1, life=9))
    assert [found.yields for found in host.happened(Cloned)] == [False]


def test_clone_is_reported_again_after_a_minute_of_silence():
    host = Driven(peers=(1,))
    for pause in (1, 60, 60, 61):
        host.now += pause
        host.observe(claim(ME, own_claims(host)[-1] + 1, life=9))
        assert host.swim.clone_heard_at == host.now
    assert len(host.happened(Cloned)) == 2


def test_claim_from_before_a_session_renewal_is_not_mistaken_for_a_clone():
    host = Driven(peers=(1,))
    host.swim.renew(b"n" * 16, host.now)
    host.drain()
    assert own_claims(host) == [EPOCH, EPOCH + 1]
    assert host.items[-1].body.session == host.items[-1].version.writer == b"n" * 16
    host.observe(claim(ME, EPOCH + 5))
    assert own_claims(host)[-1] == EPOCH + 6
    assert not host.happened(Cloned)


def test_incarnation_increases_prompted_by_peers_are_rate_limited():
    host = Driven(peers=(1,))
    for step in range(1, 20):
        host.now += CLONE_REFUTE_S / 10
        host.swim.raise_incarnation(EPOCH + 100 * step, host.now)
        host.drain()
    raised = own_claims(host)[1:]
    assert len(raised) == 4, "at once, then once a second"
    assert not host.happened(Cloned), "a peer's word names no session"


def test_echo_of_the_hosts_own_alive_claim_is_ignored():
    host = Driven(peers=(1,))
    host.observe(claim(ME))
    assert own_claims(host) == [EPOCH]
    assert not host.events


def test_leaving_host_announces_its_leave_and_then_sends_nothing():
    host = Driven(peers=(1, 2))
    host.swim.leave(host.now)
    host.drain()
    assert host.items[-1] == claim(ME, EPOCH, Rank.LEFT)
    assert host.swim.deadline() == float("inf")
    host.items.clear()
    host.receive(1, Ping(7, DIGEST, View(EPOCH, 3)))
    host.receive(1, suspect_me())
    host.observe(claim(ME, EPOCH, Rank.LEFT))
    host.observe(claim(ME, EPOCH + 5, Rank.FAILED))
    host.swim.raise_incarnation(EPOCH + 5, host.now)
    host.swim.renew(b"n" * 16, host.now)
    host.tick_at(host.now + 100)
    assert not (host.items)
    assert not (host.sends)
    assert not (host.flood)
    assert not (host.events)


@pytest.mark.parametrize("judge", [OwnMemberRecord.evaluate_accusation, OwnMemberRecord.evaluate_alive_claim])
def test_departed_host_does_not_refute_claims_about_itself(judge):
    own = OwnMemberRecord(host_id(ME), facts(ME), EPOCH)
    own.leave()
    assert (judge(own, EPOCH + 1, 100.0), own.item) == (ClaimResult.STALE, claim(ME, EPOCH, Rank.LEFT))


def test_member_list_reflects_every_change_to_the_local_member():
    swim = Driven().swim
    for change, incarnation in (
        (lambda: swim.load(claim(ME), 100.0), EPOCH + 1),
        (lambda: swim.move(Address("2001:db8::1", 1), 100.0), EPOCH + 2),
        (lambda: swim.renew(b"n" * 16, 100.0), EPOCH + 3),
        (lambda: swim.receive(host_id(1), Ping(7, DIGEST, View(EPOCH + 8, 1)), 100.0), EPOCH + 9),
        (lambda: swim.leave(100.0), EPOCH + 9),
    ):
        change()
        (item,), listed = swim.take_member_records(), swim.members[host_id(ME)]
        assert (listed.incarnation, listed.version, listed.facts) == (incarnation, item.version, item.body)
    assert swim.health.score == 0


@pytest.mark.parametrize("on_disk", [EPOCH - 1, INCARNATION_MAX])
def test_lower_or_maximum_stored_incarnation_is_ignored_at_startup(on_disk):
    host = Driven()
    host.swim.load(claim(ME, on_disk), host.now)
    assert host.swim.incarnation == EPOCH


@pytest.mark.parametrize(
    ("port", "after_s", "rank", "heard", "then"),
    [
        (1, 59, Rank.ALIVE, EPOCH + 5, EPOCH + 1_000_006),
        (1, 60, Rank.ALIVE, EPOCH + 5, EPOCH + 6),
        (7947, 0, Rank.ALIVE, EPOCH + 5, EPOCH + 6),
        (1, 0, Rank.FAILED, EPOCH + 5, EPOCH + 6),
        (1, 0, Rank.ALIVE, INCARNATION_MAX - 1_000_000, INCARNATION_MAX - 999_999),
    ],
)
def test_recently_moved_host_refutes_a_clone_with_a_large_capped_incarnation_jump(
    port, after_s, rank, heard, then
):
    host = Driven()
    host.swim.move(Address("192.0.2.0", port), host.now)
    host.now += after_s
    host.observe(claim(ME, heard, rank, life=9))
    assert host.swim.incarnation == then


@pytest.mark.parametrize(("above", "yields"), [(16, [True]), (17, [])])
def test_claim_up_to_16_above_an_incarnation_jump_proves_a_live_clone(above, yields):
    host = Driven()
    host.swim.move(Address("192.0.2.99", 1), host.now)
    for _ in range(2):
        host.observe(claim(ME, host.swim.incarnation + above, life=9))
    assert [event.yields for event in host.events] == yields


def test_accusations_at_the_current_incarnation_are_not_rate_limited():
    host = Driven()
    for step in range(6):
        host.receive(1, suspect_me(EPOCH + step))
    assert host.swim.incarnation == EPOCH + 6


def test_refutation_rate_limit_does_not_delay_the_reply_to_a_new_clone():
    host = Driven()
    for above in (10, 20, 30):
        host.swim.raise_incarnation(EPOCH + above, host.now)
    host.observe(claim(ME, EPOCH + 40, life=9))
    for host.now in (100.9, 101.0):
        host.observe(claim(ME, EPOCH + 50, Rank.FAILED))
        host.receive(1, suspect_me(EPOCH + 60))
        assert host.swim.incarnation == EPOCH + (51 if host.now == 101.0 else 41)
    assert host.events == [Cloned(facts(ME, 9).session, facts(ME, 9)), SelfAccused(EPOCH + 50, None)]
