"""Several cores together, in virtual time."""

import pytest
from swim_net import EPOCH, Net, claim, host_id

from meshd.config import PROBE_PERIOD_S
from meshd.core.swim.events import (
    Cloned,
    LinkCut,
    MemberDegraded,
    MemberFailed,
    MemberLeft,
    MemberSuspect,
    Paused,
    SelfAccused,
)
from meshd.core.swim.suspicion import SUSPICION_MAX_S
from meshd.daemon import RESTART_ANNOUNCED_S
from meshd.messages import Ping
from meshd.model import Rank
from tests.lab.labtools import long_except

SEEDS = long_except(range(5), 0)
DETECTED_S = 2 * PROBE_PERIOD_S + SUSPICION_MAX_S + 0.1
"""Worst case without loss: a period until the probe, one for the probe, the longest suspicion, news."""


@pytest.mark.parametrize("seed", SEEDS)
def test_healthy_members_are_probed_once_per_period_and_never_suspected(seed):
    net = Net(5, seed=seed)
    net.run(60)
    assert not net.logged(MemberSuspect)
    for n in range(5):
        pings = sum(
            isinstance(m, Ping) and to == host_id(n) for host in net.hosts.values() for to, m in host.sends
        )
        assert 58 <= pings <= 62, n


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("count", [2, 3, 4, 5])
def test_all_hosts_detect_a_crash_within_the_time_limit(seed, count):
    net = Net(count, seed=seed)
    net.run(5.3)
    net.crash(1)
    net.run(DETECTED_S)
    assert set(net.states(1).values()) == {"failed"}
    assert {e.id for _, _, e in net.logged(MemberFailed)} == {host_id(1)}


def test_several_accusers_produce_an_identical_failure_record():
    net = Net(4)
    net.run(3)
    net.crash(1)
    net.run(20)
    verdicts = [
        item for host in net.hosts.values() for item in host.items if item.version.counter == Rank.FAILED
    ]
    assert len(set(map(repr, verdicts))) == 1
    assert {repr(host.store[host_id(1)]) for host in net.hosts.values()} == {repr(verdicts[0])}


def test_indirect_probes_prevent_suspicion_when_one_link_is_cut():
    net = Net(4)
    net.cut |= {(0, 1), (1, 0)}
    net.streams = False
    net.run(60)
    assert not net.logged(MemberSuspect)


@pytest.mark.parametrize("cut", [{(0, 1), (1, 0)}, {(0, 1)}], ids=["both ways", "one way"])
def test_both_ends_report_a_cut_link_until_it_is_restored(cut):
    net = Net(4)
    net.cut |= cut
    net.streams = False
    net.run(30)
    found = sorted((n, event.id, event.cut) for _, n, event in net.logged(LinkCut))
    assert found == [(0, host_id(1), True), (1, host_id(0), True)]
    net.cut.clear()
    net.run(2)
    assert [event.cut for _, _, event in net.logged(LinkCut)] == [True, True, False, False]


def test_a_slow_host_reports_a_cut_link_only_after_it_has_recovered():
    net = Net(4)
    net.cut |= {(0, 1), (1, 0)}
    net.streams = False
    health = net.hosts[0].swim.health
    for _ in range(600):
        health.score = 2
        net.run(0.1)
    assert [n for _, n, _ in net.logged(LinkCut)] == [1]
    net.run(30)
    assert [n for _, n, _ in net.logged(LinkCut)] == [1, 0]


def test_a_link_to_a_host_that_then_fails_no_longer_counts_as_cut():
    net = Net(4)
    net.cut |= {(0, 1), (1, 0)}
    net.streams = False
    net.run(15)
    net.crash(1)
    net.run(30)
    assert [event.cut for _, n, event in net.logged(LinkCut) if n == 0] == [True, False]


def test_brief_outage_crash_and_blocked_udp_are_not_reported_as_cut_links():
    net = Net(4)
    net.streams = False
    net.cut |= {(0, 1), (1, 0)}
    net.run(3.5)
    net.cut.clear()
    net.crash(3)
    net.run(20)
    net.streams = True
    net.cut |= {(0, 1), (1, 0)}
    net.run(20)
    assert not net.logged(LinkCut)


def test_hosts_with_blocked_udp_stay_alive_over_tcp_and_are_marked_degraded():
    net = Net(2)
    net.cut |= {(0, 1), (1, 0)}
    net.run(30)
    assert not net.logged(MemberSuspect)
    assert {(n, e.degraded) for _, n, e in net.logged(MemberDegraded)} == {(0, True), (1, True)}
    net.cut.clear()
    net.run(5)
    assert not any(m.degraded for host in net.hosts.values() for m in host.swim.members.values())


def test_briefly_isolated_host_refutes_its_suspicion():
    net = Net(5)
    net.streams = False
    net.run(3)
    net.isolate(1)
    while "suspect" not in net.states(1).values():
        net.run(0.05)
    net.cut.clear()
    net.run(10)
    assert set(net.states(1).values()) == {"alive"}
    assert not net.logged(MemberFailed)
    assert net.hosts[0].store[host_id(1)].version.incarnation > EPOCH


@pytest.mark.parametrize("seed", SEEDS)
def test_membership_converges_on_both_sides_after_a_partition_heals(seed):
    net = Net(5, seed=seed)
    net.streams = False
    net.run(3)
    for n in (0, 1):
        net.isolate(n, (2, 3, 4))
    net.run(60)
    assert net.states(4) == {0: "failed", 1: "failed", 2: "alive", 3: "alive", 4: "alive"}
    assert net.states(0) == {0: "alive", 1: "alive", 2: "failed", 3: "failed", 4: "failed"}
    net.cut.clear()
    net.run(60)
    for n in range(5):
        assert set(net.states(n).values()) == {"alive"}, n
    assert len({repr(sorted(h.store.values(), key=repr)) for h in net.hosts.values()}) == 1


def test_restarted_host_overrides_its_failed_record():
    net = Net(4)
    net.run(2)
    old = net.crash(1)
    net.run(20)
    back = net.start(1, life=1, incarnation=EPOCH - 500, knows=list(old.store.values()))
    net.run(5)
    assert set(net.states(1).values()) == {"alive"}
    assert back.swim.incarnation > EPOCH
    assert not net.logged(Cloned)


def test_host_restarted_without_state_and_with_a_slow_clock_rejoins():
    net = Net(4)
    net.run(2)
    net.crash(1)
    net.run(20)
    back = net.start(1, life=1, incarnation=5, knows=[claim(n) for n in (0, 2, 3)])
    net.run(10)
    assert set(net.states(1).values()) == {"alive"}
    assert back.swim.incarnation > EPOCH


def test_announced_restart_is_suspected_only_after_its_grace_period():
    net = Net(4)
    net.run(2)
    net.hosts[1].swim.restarting(net.now, RESTART_ANNOUNCED_S)
    net.run(0.1)
    net.crash(1)
    net.run(RESTART_ANNOUNCED_S - 1)
    assert not net.logged(MemberSuspect)
    assert net.hosts[0].swim.members[host_id(1)].restarting(net.now)
    net.run(1 + DETECTED_S)
    assert set(net.states(1).values()) == {"failed"}


def test_leave_reaches_all_hosts_without_causing_suspicion():
    net = Net(4)
    net.run(2)
    net.hosts[1].swim.leave(net.now)
    net.run(0.1)
    net.crash(1)
    net.run(30)
    assert set(net.states(1).values()) == {"left"}
    assert len(net.logged(MemberLeft)) == 3
    assert not net.logged(MemberSuspect)


@pytest.mark.parametrize("seed", SEEDS)
def test_host_resuming_from_a_long_pause_suspects_no_peer_and_rejoins(seed):
    net = Net(5, seed=seed)
    net.streams = False
    net.run(3.5)
    net.freeze(1, 40)
    net.run(39)
    assert {state for n, state in net.states(1).items() if n != 1} == {"failed"}
    net.run(20)
    assert set(net.states(1).values()) == {"alive"}
    assert [n for _, n, _ in net.logged(Paused)] == [1]
    assert {e.id for _, _, e in net.logged(MemberSuspect)} == {host_id(1)}
    assert [n for _, n, _ in net.logged(SelfAccused)][:1] == [1]


def test_short_pause_does_not_mark_a_host_failed():
    net = Net(5)
    net.streams = False
    net.run(3.5)
    net.freeze(1, 3)
    net.run(30)
    assert not net.logged(MemberFailed)
    assert set(net.states(1).values()) == {"alive"}


def test_cloned_identity_is_reported_without_a_refutation_storm():
    net = Net(3)
    net.run(2)
    twin = net.hosts[1]
    for item in (claim(1, EPOCH + 10, life=7), claim(1, EPOCH + 40, life=7), claim(1, EPOCH + 90, life=7)):
        net._take(net.hosts[0], item, None)
        net.run(0.2)
    assert [n for _, n, _ in net.logged(Cloned)] == [1]
    assert len([item for item in twin.items if item.id == host_id(1)]) <= 3
