"""How long a suspicion lasts."""

import math

import pytest

from meshd.core.swim.suspicion import (
    SUSPICION_MAX_S,
    SUSPICION_MIN_S,
    Suspicion,
    Suspicions,
    suspicion_timeout,
    wanted_confirmations,
)


@pytest.mark.parametrize(
    "confirmations,k,expected_ms",
    [(0, 3, 1000), (1, 3, 750), (2, 3, 604), (3, 3, 500), (4, 3, 500), (0, 0, 500), (7, 0, 500), (0, 1, 1000), (1, 1, 500)],
)  # fmt: skip
def test_suspicion_timeouts_match_the_values_of_memberlist(confirmations, k, expected_ms):
    assert round(1000 * suspicion_timeout(confirmations, k, 0.5, 1.0)) == expected_ms


@pytest.mark.parametrize("participants,k", [(1, 0), (2, 0), (3, 1), (4, 2), (5, 2), (1000, 2)])
def test_required_suspicion_confirmations_are_capped_by_cluster_size(participants, k):
    assert wanted_confirmations(participants) == k


def test_only_a_new_accuser_shortens_the_suspicion_timeout():
    suspicion = Suspicion(1, 10.0, 1)
    assert suspicion.accuse(b"a", 2)
    assert suspicion.deadline(2) - 10.0 == SUSPICION_MAX_S
    assert not suspicion.accuse(b"a", 2)
    assert suspicion.deadline(2) - 10.0 == SUSPICION_MAX_S
    assert suspicion.accuse(b"b", 2)
    assert SUSPICION_MIN_S < suspicion.deadline(2) - 10.0 < SUSPICION_MAX_S
    assert suspicion.accuse(b"c", 2)
    assert suspicion.deadline(2) - 10.0 == SUSPICION_MIN_S


def test_surplus_suspicion_confirmations_are_not_forwarded():
    suspicion = Suspicion(1, 0.0, 1)
    assert [suspicion.accuse(bytes([n]), 2) for n in range(5)] == [True, True, True, False, False]


def test_poor_local_health_lengthens_the_suspicion_timeout():
    healthy, unhealthy = Suspicion(1, 0.0, 1), Suspicion(1, 0.0, 4)
    for suspicion in (healthy, unhealthy):
        suspicion.accuse(b"a", 2)
    assert unhealthy.deadline(2) == 4 * healthy.deadline(2)


def test_earliest_suspicion_deadline_follows_every_change():
    all_of_them = Suspicions()
    assert all_of_them.next_expiry(2) == math.inf
    first, second = Suspicion(1, 0.0, 1), Suspicion(1, 1.0, 1)
    for suspicion in (first, second):
        suspicion.accuse(b"a", 2)
    all_of_them.start(b"x", first)
    all_of_them.start(b"y", second)
    assert all_of_them.next_expiry(2) == SUSPICION_MAX_S
    second.accuse(b"b", 2)
    second.accuse(b"c", 2)
    all_of_them.invalidate_deadline()
    assert all_of_them.next_expiry(2) == 1.0 + SUSPICION_MIN_S
    assert all_of_them.due(1.0 + SUSPICION_MIN_S, 2) == [b"y"]
    all_of_them.extend(10.0)
    assert all_of_them.next_expiry(2) == 11.0 + SUSPICION_MIN_S
    all_of_them.stop(b"y")
    assert all_of_them.next_expiry(2) == 10.0 + SUSPICION_MAX_S
    assert all_of_them.next_expiry(0) == 10.0 + SUSPICION_MIN_S, "fewer others: nobody to wait for"
