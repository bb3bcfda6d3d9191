"""Neighbours are derived alike by everybody, and the overlay they make is connected."""

from random import Random

import pytest

from meshd.core.spread.rings import RANDOM_NEIGHBOURS, RINGS, GossipRings

HOSTS = [Random(n).randbytes(16) for n in range(64)]


def rings_of(me, hosts):
    rings = GossipRings(me)
    for host in hosts:
        rings.add(host)
    return rings


def test_gossip_neighbour_relation_is_symmetric_and_bounded():
    neighbours = {host: set(rings_of(host, HOSTS).neighbours()) for host in HOSTS}
    for host, mine in neighbours.items():
        assert 0 < len(mine) <= 2 * RINGS
        assert all(host in neighbours[other] for other in mine)


def test_gossip_graph_stays_connected_when_a_tenth_of_the_hosts_fail():
    dead = set(HOSTS[::10])
    neighbours = {host: rings_of(host, HOSTS).neighbours() for host in HOSTS}
    seen, todo = set(), [HOSTS[1]]
    while todo:
        host = todo.pop()
        if host not in seen and host not in dead:
            seen.add(host)
            todo += neighbours[host]
    assert seen == set(HOSTS) - dead


@pytest.mark.parametrize(("size", "expected"), [(1, 0), (2, 1), (3, 2), (4, 3)])
def test_small_cluster_gossips_to_every_peer(size, expected):
    rings = rings_of(HOSTS[0], HOSTS[:size])
    assert len(rings.targets(Random(1), None)) == expected


def test_gossip_targets_exclude_the_sender():
    rings = rings_of(HOSTS[0], HOSTS)
    source = rings.neighbours()[0]
    targets = rings.targets(Random(1), source)
    assert source not in targets
    assert HOSTS[0] not in targets
    assert len(targets) == len(rings.neighbours()) - 1 + RANDOM_NEIGHBOURS


def test_removing_and_re_adding_a_host_restores_the_gossip_neighbours():
    rings = rings_of(HOSTS[0], HOSTS)
    before = rings.neighbours()
    rings.remove(before[0])
    assert before[0] not in rings.neighbours()
    rings.add(before[0])
    assert rings.neighbours() == before
    rings.remove(HOSTS[0])
    assert len(rings) == len(HOSTS), "this host never leaves its own rings"


def test_gossip_targets_follow_joins_and_departures():
    rings, random = rings_of(HOSTS[0], HOSTS[:40]), Random(1)

    def told():
        return {host for _ in range(300) for host in rings.targets(random, None)}

    assert told() == {*HOSTS[1:40]}
    rings.add(HOSTS[40])
    assert told() == {*HOSTS[1:41]}
    far = next(host for host in HOSTS[1:41] if host not in rings.neighbours())
    for gone in (far, rings.neighbours()[0]):
        rings.remove(gone)
        assert gone not in told()


def test_gossip_targets_are_stable_ring_neighbours_plus_one_random_host():
    rings = rings_of(HOSTS[0], HOSTS)
    assert [HOSTS.index(host) for host in rings.neighbours()] == [35, 9, 7, 25, 52]
    others = sorted({*HOSTS[1:]} - {*rings.neighbours()})
    for seed in range(3):
        assert rings.targets(Random(seed), None) == (*rings.neighbours(), *Random(seed).sample(others, 1))
