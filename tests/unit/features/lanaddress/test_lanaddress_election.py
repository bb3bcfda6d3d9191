"""The election of several hosts over a simulated LAN, with late gossip and a virtual clock."""

import random
from collections import deque

import pytest
from msgspec.structs import replace

from meshd.features.lanaddress.election import LINGER_S, OUTMATCHED_S, Action, Election, ElectionInputs
from meshd.model import LanClaim
from tests.lab.labtools import long_except

IP = bytes((192, 0, 2, 50))
STRANGER = b"\xee" * 6
TICK_S = 0.05


class Host:
    def __init__(self, number, rng):
        self.id, self.mac = bytes([number]) * 16, bytes([number]) * 6
        self.own = LanClaim(IP, self.mac, services=1)
        self.election = Election(self.id, rng)
        self.running = self.plugged = self.gossips = True
        self.held = self.silenced = False
        self.answer, self.seen, self.claims = b"", None, {}

    def set(self, **changes):
        self.own = replace(self.own, **changes)


class Lan:
    """``hosts`` are in the order in which they try, other things being equal."""

    def __init__(self, count=3, seed=1):
        self.rng = random.Random(seed)
        self.hosts = [Host(number, self.rng) for number in range(count, 0, -1)]
        self.now, self.wanted, self.stranger = 0.0, True, False
        self.takes, self.probes, self.answering = [], 0, []
        self._in_flight = {host: deque() for host in self.hosts}

    def answerers(self):
        return [host for host in self.hosts if host.held and host.plugged and not host.silenced]

    def run(self, seconds):
        """Let time pass, and return the hosts that then answer. ``answering`` has their number at each tick."""
        self.takes, self.probes, self.answering = [], 0, []
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for host in self.rng.sample(self.hosts, len(self.hosts)):
                self._step(host) if host.running else None
            self.answering.append(len(self.answerers()))
        return self.answerers()

    def _talk(self, one, other):
        return one is not other and all(
            each.running and each.plugged and each.gossips for each in (one, other)
        )

    def _step(self, host):
        queue = self._in_flight[host]
        while queue and queue[0][0] <= self.now:
            host.claims.update([queue.popleft()[1]])
        peers = {each.id: host.claims[each.id] for each in self.hosts if self._talk(host, each) and each.id in host.claims}  # fmt: skip
        seen = host.own, peers, self.wanted, host.held
        if seen != host.seen or self.now >= host.election.deadline:  # the daemon sleeps otherwise
            situation = ElectionInputs(*seen, host.silenced, host.answer, round(self.now * 1000))
            host.seen = seen
            self._act(host, host.election.step(self.now, situation))
        for other in self.hosts:
            if self._talk(host, other):
                claim = host.election.claim(host.own)
                self._in_flight[other].append((self.now + self.rng.uniform(0, 0.1), (host.id, claim)))

    def _act(self, host, action):
        if action is Action.PROBE:
            self.probes += 1
            macs = [each.mac for each in self.answerers()] + [STRANGER] * self.stranger
            host.answer = macs[0] if macs and host.plugged else b""
        elif action is Action.RELEASE:
            host.held = False
        elif action is Action.TAKE:
            host.held, host.silenced = True, False
            self.takes.append(host)
        if action in (Action.TAKE, Action.ANNOUNCE) and host.plugged and not host.silenced:
            for other in self.hosts:
                other.silenced |= other is not host and other.held and other.plugged


@pytest.fixture(params=[1, 2, 3])
def lan(request):
    made = Lan(seed=request.param)
    assert made.run(3) == made.takes == made.hosts[:1]
    return made


def test_the_next_host_takes_the_address_of_one_that_has_lost_power(lan):
    first, second, _ = lan.hosts
    first.running = first.plugged = False
    assert lan.run(1.5) == lan.takes == [second]


def test_the_address_does_not_return_to_a_host_that_has_rebooted(lan):
    first, second, _ = lan.hosts
    first.running = first.held = False
    lan.run(3)
    first.running, first.election = True, Election(first.id, lan.rng, term=1)
    assert (lan.run(30), lan.takes) == ([second], [])


@pytest.mark.parametrize("fault", ["gossips", "running"])
def test_a_holder_that_still_answers_keeps_the_address(lan, fault):
    first, second, _ = lan.hosts
    setattr(first, fault, False)
    assert (lan.run(90), lan.takes, {*lan.answering}) == ([first], [], {1})
    assert second.election.claim(second.own).answer == first.mac


@pytest.mark.parametrize("seed", long_except(range(20), 0, 1, 2))
def test_one_host_answers_although_no_host_hears_any_gossip(seed):
    lan = Lan(5, seed)
    for host in lan.hosts:
        host.gossips = False
    assert len(lan.run(20)) == 1
    assert max(lan.answering) == 1


@pytest.mark.parametrize("daemon", [True, False])
def test_one_host_answers_after_a_partition(lan, daemon):
    first = lan.hosts[0]
    first.plugged, first.running = False, daemon
    lan.run(5)
    first.plugged = True
    assert len(lan.run(12)) == 1
    assert (len(lan.run(60)), lan.takes, {*lan.answering}) == (1, [], {1})


def test_a_restarted_daemon_gives_way_to_the_host_that_took_over(lan):
    first, second, _ = lan.hosts
    term, first.running, first.plugged = first.election.claim(first.own).term, False, False
    lan.run(3)
    first.running, first.plugged, first.election = True, True, Election(first.id, lan.rng, term)
    assert (lan.run(1), lan.takes, first.held) == ([second], [], False)


def test_an_address_that_another_machine_uses_is_taken_only_when_that_machine_has_gone():
    lan = Lan()
    first, lan.stranger = lan.hosts[0], True
    assert (lan.run(30), first.election.claim(first.own).answer) == ([], STRANGER)
    lan.stranger = False
    assert lan.run(3) == lan.takes == [first]


@pytest.mark.parametrize("reason", ["drained", "leaving"])
def test_a_planned_move_has_no_gap(lan, reason):
    first, second, _ = lan.hosts
    first.set(**{reason: True})
    assert (lan.run(0.5), {*lan.answering}, first.held) == ([second], {1}, False)


def test_a_host_that_reaches_no_backend_is_the_last_choice(lan):
    first, second, third = lan.hosts
    second.set(services=0)
    lan.run(1)
    first.running = first.plugged = False
    assert lan.run(2) == [third]
    third.running = third.plugged = False
    assert lan.run(2) == [second]


def test_a_host_with_a_backend_of_its_own_is_preferred_but_takes_nothing_away(lan):
    first, _, third = lan.hosts
    third.set(local=True)
    assert lan.run(10) == [first]
    first.running = first.plugged = False
    assert lan.run(2) == [third]


def test_a_holder_that_has_lost_its_backends_hands_over_unless_that_is_brief(lan):
    first, second, _ = lan.hosts
    first.set(services=0)
    lan.run(OUTMATCHED_S / 2)
    first.set(services=1)
    assert lan.run(10) == [first]
    first.set(services=0)
    assert (lan.run(OUTMATCHED_S + 2), {*lan.answering}) == ([second], {1})


def test_a_drained_holder_stays_if_only_it_reaches_a_backend(lan):
    first, *others = lan.hosts
    for host in others:
        host.set(services=0)
    lan.run(1)
    first.set(drained=True)
    assert lan.run(10) == [first]


def test_a_holder_without_a_carrier_lets_go_and_a_host_on_another_lan_never_tries(lan):
    first, second, third = lan.hosts
    first.set(mac=b"")
    second.set(mac=b"")
    assert lan.run(2) == lan.takes == [third]


def test_the_second_candidate_steps_in_if_the_first_has_died_unnoticed(lan):
    first, second, third = lan.hosts
    first.running = first.plugged = False
    second.election.step = lambda *_: Action.NONE
    assert lan.run(3) == [third]


def test_an_address_outlasts_a_moment_without_a_service(lan):
    lan.wanted = False
    assert lan.run(LINGER_S / 2) == lan.hosts[:1]
    lan.wanted = True
    assert (lan.run(10), lan.takes) == (lan.hosts[:1], [])
    lan.wanted = False
    assert lan.run(LINGER_S + 2) == []


@pytest.mark.parametrize("routed", [False, True])
def test_a_live_holder_that_does_not_answer_is_reported_unless_a_provider_routes_the_address(lan, routed):
    second = lan.hosts[1]
    second.set(routed=routed)
    lan.answerers = list
    lan.run(20)
    assert (second.election.claim(second.own).unanswered, lan.takes) == (not routed, [])


def test_a_stalled_daemon_does_not_mistake_the_stall_for_silence():
    election, alone = Election(b"a" * 16, random.Random(1)), ElectionInputs(LanClaim(IP, b"a" * 6), {})
    assert [election.step(now, alone) for now in (0.0, 60.0)] == [Action.PROBE, Action.PROBE]


def test_few_hosts_probe_in_a_large_cluster():
    lan = Lan(12)
    lan.run(3)
    lan.hosts[0].running = False
    lan.run(10)
    assert 0 < lan.probes <= 3 * 11
