"""Measuring paths, against a network that carries what the test says. Virtual time."""

import itertools
import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.config import MTU_MIN_V4
from meshd.core.node.pathmtu import (
    MTU_PROBE_GAP_S,
    MTU_PROBE_TRIES,
    NARROW_AGAIN_S,
    SPOT_CHECK_S,
    WIDE_AGAIN_S,
    MeasuredPath,
    PathMtuDiscovery,
)
from meshd.model import Address

PEER, OTHER = b"p" * 16, b"o" * 16
SEARCH_S = 20.0  # more than any search takes
AT = Address("192.0.2.1", 7947)


class Wire:
    """``carries[peer]``: bytes; ``lost``: share of probes lost by chance."""

    def __init__(self, *peers, mine=1500, seed=1):
        self.now = 0.0
        self.random = Random(seed)
        self.carries = dict.fromkeys(peers, 1500)
        self.silent = set()
        self.fragments = True
        self.lost = 0.0
        self.answer_s = 0.0
        self.sent = []
        self.changed = []
        self.paths = PathMtuDiscovery(self.random, lambda peer: MTU_MIN_V4, lambda peer: self.answer_s)
        for peer in peers:
            self.paths.add(peer, AT, 0.0)
        if mine:
            self.paths.underlay(mine, 0.0)

    def run(self, seconds):
        end = self.now + seconds
        while (due := self.paths.deadline()) <= end:
            self.now = max(self.now, due)
            self.paths.tick(self.now)
            while probes := self.paths.take_probes():
                for probe in probes:
                    self.sent.append((self.now, probe.peer, probe.size))
                    fits = self.fragments if probe.fragmented else probe.size <= self.carries[probe.peer]
                    passes = fits and probe.peer not in self.silent
                    if passes and self.random.random() >= self.lost:
                        self.paths.answered(probe.peer, probe.nonce, self.now)
            self.changed += self.paths.take_changed()
        self.now = end

    def mtu(self, peer=PEER):
        found = self.paths.paths.get(peer)
        return None if found is None else found.mtu

    def sizes(self):
        sizes, self.sent = [size for _, _, size in self.sent], []
        return sizes


def test_no_probe_is_sent_until_the_underlay_mtu_is_known():
    wire = Wire(PEER, mine=0)
    wire.run(100)
    assert wire.sent == []
    assert math.isinf(wire.paths.deadline())


def test_full_mtu_path_costs_one_probe_per_period():
    wire = Wire(PEER)
    wire.run(1.0)
    assert (wire.mtu(), wire.sizes()) == (1500, [1500])
    wire.run(WIDE_AGAIN_S)
    assert wire.sizes() == [1500]
    assert wire.changed == [PEER]


@given(st.integers(MTU_MIN_V4, 9000), st.integers(MTU_MIN_V4, 9000))
def test_path_mtu_is_found_to_the_exact_byte(mine, carries):
    wire = Wire(PEER, mine=mine)
    wire.carries[PEER] = carries
    wire.run(SEARCH_S)
    assert wire.mtu() == min(mine, carries)
    assert max(wire.sizes()) == mine


def test_probe_size_never_exceeds_the_peers_underlay_mtu():
    wire = Wire(PEER, mine=9000)
    wire.carries[PEER] = 1500
    wire.paths.set_peer_underlay(PEER, 1500, wire.now)
    wire.run(1.0)
    assert wire.sizes() == [1500]
    assert wire.paths.paths[PEER].tried == 1500


def test_silent_path_mtu_change_is_detected_by_periodic_probes():
    wire = Wire(PEER, OTHER)
    wire.run(WIDE_AGAIN_S)
    wire.carries[PEER] = 1400
    wire.run(WIDE_AGAIN_S + SEARCH_S)
    assert (wire.mtu(), wire.mtu(OTHER)) == (1400, 1500)
    wire.carries[PEER] = 1500
    wire.run(WIDE_AGAIN_S + 1)
    assert wire.mtu() == 1500


def test_known_low_path_mtu_is_verified_without_a_full_search():
    wire = Wire(PEER)
    wire.carries[PEER] = 1234
    wire.run(SEARCH_S)
    wire.sizes()
    wire.paths.measure(wire.now)
    wire.run(SEARCH_S)
    again = wire.sizes()
    assert {*again} == {1500, MTU_MIN_V4, 1234, 1235}
    assert len(again) <= 2 * (3 * MTU_PROBE_TRIES + 2)


def test_low_mtu_path_is_periodically_retested_for_fragment_support():
    wire = Wire(PEER)
    wire.carries[PEER] = 1400
    for wire.fragments, seconds in ((False, 2 * SEARCH_S), (True, 3 * SPOT_CHECK_S), (False, WIDE_AGAIN_S)):
        wire.run(seconds)
        assert wire.paths.paths[PEER] == MeasuredPath(PEER, 1400, 1500, wire.fragments)


@pytest.mark.parametrize("fragments", [True, False])
@pytest.mark.parametrize("count", [1, 3])
def test_dsl_paths_need_few_probes_and_all_recover_when_the_mtu_rises(count, fragments):
    wire = Wire(*(bytes([number]) * 16 for number in range(count)))
    wire.carries, wire.fragments = dict.fromkeys(wire.carries, 1492), fragments
    wire.run(60)
    wire.sizes()
    wire.run(600)
    assert sum(wire.sizes()) / 600 < 80 + 35 * count
    wire.carries = dict.fromkeys(wire.carries, 1500)
    wire.run(2 * SPOT_CHECK_S + 1)
    assert {*map(wire.mtu, wire.carries)} == {1500}
    wire.sizes()
    wire.run(600)
    assert {*wire.sizes()} == {1500}


def test_failed_peer_gets_no_periodic_mtu_checks():
    wire = Wire(PEER)
    wire.carries[PEER] = 1492
    wire.run(60)
    wire.sizes()
    wire.paths.remove(PEER)
    wire.run(600)
    assert wire.sizes() == []


@pytest.mark.parametrize(("answer_s", "tries"), [(0.0, 3), (0.8, 1)], ids=["new peer", "known distance"])
def test_mtu_of_a_high_latency_path_is_measured(answer_s, tries):
    wire = Wire(PEER)
    wire.answer_s, sent = answer_s, []
    while (now := wire.paths.deadline()) < 0.8:
        wire.paths.tick(now)
        sent += wire.paths.take_probes()
    wire.paths.answered(PEER, sent[0].nonce, 0.8)
    assert (wire.mtu(), len(sent)) == (1500, tries)


def test_low_mtu_path_is_reprobed_soon_to_detect_its_repair():
    wire = Wire(PEER)
    wire.carries[PEER] = 1400
    wire.run(SEARCH_S)
    wire.carries[PEER] = 1500
    wire.run(NARROW_AGAIN_S + 1)
    assert wire.mtu() == 1500


@pytest.mark.parametrize(
    "change",
    [
        lambda paths, now: paths.measure(now),
        lambda paths, now: paths.add(PEER, Address("192.0.2.9", 7947), now),
        lambda paths, now: paths.set_peer_underlay(PEER, 9000, now),
    ],
)
def test_address_or_underlay_change_triggers_immediate_mtu_measurement(change):
    wire = Wire(PEER)
    wire.run(1.0)
    wire.carries[PEER] = 1400
    change(wire.paths, wire.now)
    wire.run(SEARCH_S)
    assert wire.mtu() == 1400


def test_underlay_change_restarts_a_running_mtu_measurement():
    wire = Wire(PEER)
    wire.silent.add(PEER)
    wire.run(0.15)
    assert wire.sizes() == [1500]
    wire.silent.clear()
    wire.paths.set_peer_underlay(PEER, 1400, wire.now)
    wire.run(SEARCH_S)
    assert (wire.sizes(), wire.paths.paths[PEER].tried) == ([1400], 1400)


def test_unresponsive_peer_does_not_change_the_known_path_mtu():
    wire = Wire(PEER)
    wire.silent.add(PEER)
    wire.run(SEARCH_S)
    assert wire.mtu() is None
    wire.silent.clear()
    wire.run(WIDE_AGAIN_S + 1)
    wire.silent.add(PEER)
    wire.run(SEARCH_S)
    assert wire.mtu() == 1500, "what was known stays, as long as it is alive"
    wire.paths.remove(PEER)
    wire.run(1.0)
    assert wire.mtu() is None
    assert wire.changed[-1] == PEER


def test_periodic_probes_reach_every_peer_and_do_not_grow_with_the_cluster():
    counts = []
    for size in (30, 120):
        wire = Wire(*(bytes([number]) * 16 for number in range(size)))
        wire.run(WIDE_AGAIN_S)
        wire.sizes()
        wire.run(6 * WIDE_AGAIN_S)
        assert {peer for _, peer, _ in wire.sent} == wire.carries.keys()
        counts.append(len(wire.sent))
    assert counts[0] == counts[1]


def test_peer_that_fails_before_its_first_mtu_probe_is_not_probed():
    wire = Wire(PEER)
    wire.paths.remove(PEER)
    wire.run(SEARCH_S)
    assert wire.sent == []
    assert math.isinf(wire.paths.deadline())


@pytest.mark.parametrize("seed", range(5))
def test_ten_percent_packet_loss_is_not_mistaken_for_a_low_mtu(seed):
    wire = Wire(PEER, seed=seed)
    wire.lost = 0.1
    wire.run(100 * WIDE_AGAIN_S)
    assert wire.mtu() == 1500
    assert wire.changed == [PEER]


def test_lost_probe_size_is_retried_before_a_low_mtu_is_reported():
    wire = Wire(PEER)
    wire.carries[PEER] = 1499
    while [size for _, _, size in wire.sent].count(1500) < MTU_PROBE_TRIES:
        wire.run(0.1)
    wire.carries[PEER] = 1500
    wire.run(NARROW_AGAIN_S + SEARCH_S)
    assert (wire.mtu(), wire.changed) == (1500, [PEER])


def test_mtu_probes_to_a_thousand_peers_are_paced():
    peers = [n.to_bytes(16, "big") for n in range(1000)]
    wire = Wire(*peers)
    wire.run(1000 * MTU_PROBE_GAP_S + 1)
    assert all(wire.mtu(peer) == 1500 for peer in peers)
    times = [at for at, _, _ in wire.sent]
    assert min(b - a for a, b in itertools.pairwise(times)) > 0.99 * MTU_PROBE_GAP_S


def test_local_underlay_mtu_change_triggers_immediate_measurement():
    wire = Wire(PEER)
    wire.run(1.0)
    wire.sizes()
    wire.paths.underlay(1400, wire.now)
    wire.paths.set_peer_underlay(PEER, 1400, wire.now)
    wire.run(1.0)
    assert (wire.mtu(), wire.sizes()) == (1400, [1400])


def test_mtu_probe_reply_with_a_wrong_nonce_is_ignored():
    wire = Wire(PEER, OTHER)
    wire.silent |= {PEER, OTHER}
    wire.run(0.15)
    ((_, peer, _),) = wire.sent
    for nonce in (0, 1):
        wire.paths.answered(peer, nonce, wire.now)
    assert wire.mtu(peer) is None


def test_requested_path_is_measured_first_and_reports_an_interim_mtu():
    wire = Wire(OTHER, PEER)
    wire.run(SEARCH_S)
    assert not wire.paths.measuring(PEER)
    wire.carries[PEER], wire.sent = 1400, []
    wire.paths.measure(wire.now)
    wire.paths.measure_immediately(PEER, wire.now)
    assert wire.paths.carries(PEER) == 1500
    wire.run(2.0)
    assert wire.sent[0][1] == PEER
    assert wire.paths.measuring(PEER)
    assert MTU_MIN_V4 <= wire.paths.carries(PEER) <= 1400
    wire.run(SEARCH_S)
    assert (wire.paths.measuring(PEER), wire.paths.carries(PEER)) == (False, 1400)
    assert wire.paths.carries(b"nobody") == 0


def test_silent_peer_gets_three_full_and_three_minimum_probes_then_a_retry():
    wire = Wire(PEER)
    wire.silent.add(PEER)
    wire.run(12.1)
    assert [at for at, _, _ in wire.sent] == pytest.approx([0.1, 0.4, 0.7, 1.0, 1.3, 1.6, 12.0])
    assert wire.sizes() == [1500] * 3 + [576] * 3 + [1500]


def test_full_mtu_paths_are_reprobed_every_ten_minutes_despite_redundant_updates():
    wire = Wire(PEER, OTHER)
    wire.paths.set_peer_underlay(PEER, 1500, 0.0)
    wire.run(1.0)
    wire.paths.underlay(1500, 1.0)
    wire.paths.add(PEER, AT, 1.0)
    wire.paths.set_peer_underlay(PEER, 1500, 1.0)
    wire.paths.set_peer_underlay(OTHER, 0, 1.0)
    wire.paths.set_peer_underlay(b"no peer", 1400, 1.0)
    wire.paths.measure_immediately(b"no peer", 1.0)
    wire.paths.remove(b"no peer")
    wire.run(900)
    turns = [(0.1, PEER), (0.2, OTHER), (300.2, PEER), (600.2, OTHER), (900.2, PEER)]
    assert [(round(at, 3), peer) for at, peer, _ in wire.sent] == turns


@pytest.mark.parametrize("after_s", [0.2, 3.0], ids=["while measured", "before the next try"])
def test_failed_peer_is_not_probed_until_it_returns(after_s):
    wire = Wire(PEER)
    wire.silent.add(PEER)
    wire.run(after_s)
    wire.sizes()
    wire.paths.remove(PEER)
    wire.run(700)
    assert (wire.sizes(), wire.changed) == ([], [])
    wire.paths.add(PEER, AT, wire.now)
    wire.run(0.2)
    assert wire.sizes() == [1500]


@pytest.mark.parametrize(("theirs", "sizes"), [(575, []), (576, [576])])
def test_underlay_mtu_below_the_ip_minimum_is_not_probed(theirs, sizes):
    wire = Wire(PEER)
    wire.paths.set_peer_underlay(PEER, theirs, 0.0)
    wire.run(1.0)
    assert wire.sizes() == sizes


def test_known_path_mtu_applies_until_full_size_probes_time_out():
    wire = Wire(PEER)
    wire.run(1.0)
    wire.silent.add(PEER)
    wire.paths.measure_immediately(PEER, wire.now)
    for carries in (1500, 0):
        wire.run(0.7)
        assert wire.paths.carries(PEER) == carries


@pytest.mark.parametrize("then", [1000, 1233, 1235, 1400])
def test_changed_low_path_mtu_is_measured_exactly_again(then):
    wire = Wire(PEER)
    for wire.carries[PEER] in (1234, then):
        wire.paths.measure(wire.now)
        wire.run(15)
    assert (wire.paths.paths, wire.changed) == ({PEER: MeasuredPath(PEER, then, 1500)}, [PEER] * 2)


@pytest.mark.parametrize("turn_s", [1.0, 8.0])
def test_periodic_mtu_check_neither_restarts_a_search_nor_leaves_a_retry(monkeypatch, turn_s):
    monkeypatch.setattr("meshd.core.node.pathmtu.WIDE_AGAIN_S", turn_s)
    monkeypatch.setattr("meshd.core.node.pathmtu.TURN_MIN_S", turn_s)
    wire = Wire(PEER)
    wire.silent.add(PEER)
    wire.run(2.0)
    wire.silent.clear()
    wire.run(12.0)
    assert [size for _, _, size in wire.sent[:7]] == [1500] * 3 + [576] * 3 + [1500]
    assert {round(at % turn_s, 3) for at, _, _ in wire.sent[6:]} == {0.1}


def test_mtu_search_with_contradictory_replies_ends_without_a_result():
    wire = Wire(PEER)
    wire.carries[PEER] = 1037
    wire.run(1.8)
    assert wire.sizes() == [1500] * 3 + [576] + [1038] * 3
    wire.carries[PEER] = 1038
    wire.run(1.0)
    assert (wire.sizes()[-2:], wire.mtu(), wire.paths.measuring(PEER)) == ([1037, 1038], None, False)


def test_each_mtu_probe_reply_triggers_the_next_size_immediately():
    wire = Wire(PEER)
    wire.carries[PEER] = 1400
    wire.run(1.01)
    assert wire.sizes() == [1500] * 3 + [576, 1038, 1269, 1384, 1442]


def test_concurrent_mtu_searches_have_independent_timers():
    paths, sent = Wire(PEER, OTHER).paths, []
    for _ in range(14):
        paths.tick(now := paths.deadline())
        sent += [(round(now, 3), probe.peer) for probe in paths.take_probes()]
    assert sent[:4] == [(0.1, PEER), (0.2, OTHER), (0.4, PEER), (0.5, OTHER)]
    for now, measuring in ((11.0, False), (13.0, True)):
        paths.tick(now)
        assert [paths.measuring(PEER), paths.measuring(OTHER)] == [measuring] * 2


def test_fragments_are_tested_on_a_wide_path_only_on_request():
    wire = Wire(PEER)
    wire.fragments = False
    wire.run(SEARCH_S)
    assert wire.paths.paths[PEER] == MeasuredPath(PEER, 1500, 1500, None)
    wire.paths.test_fragments(True, wire.now)
    wire.run(SEARCH_S)
    assert wire.paths.paths[PEER] == MeasuredPath(PEER, 1500, 1500, False)
    wire.fragments = True
    wire.run(2 * SPOT_CHECK_S)
    assert wire.paths.paths[PEER] == MeasuredPath(PEER, 1500, 1500, True)
    wire.sizes()
    wire.run(WIDE_AGAIN_S)
    assert wire.sizes() == [1500, 1501]
