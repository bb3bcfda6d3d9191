"""Which tracked connections the daemon deletes."""

from meshd.core.plan.elements import DynamicElementStats
from meshd.features.policy.enforce.tracker import entries_to_evict
from meshd.features.policy.nftables.tracking import IDLE_S
from tests.support.policy import Model, ips, port

key = Model().tables.key


def connections(name, device, peer, count):
    """Return entries in the order in which they fell idle."""
    return {
        key(name, port(device), ips(peer)[0], 80, 1000 + n): DynamicElementStats(0, IDLE_S - count + n)
        for n in range(count)
    }


def test_the_entries_of_deleted_ports_go_and_others_stay_while_there_is_room():
    stale = connections("open_in4", 2, 9, 2) | {key("serving", port(2), 50051): DynamicElementStats(0, 0)}
    assert {*entries_to_evict(stale | connections("open_in4", 3, 9, 10), [port(3)], most=10)} == {*stale}


def test_the_largest_opener_loses_its_half_closed_and_then_its_idlest_connections():
    greedy, modest = connections("open_in4", 3, 8, 10), connections("open_in4", 3, 9, 3)
    first, second, *_, last = greedy
    half = last._replace(set="half_out4")
    gone = entries_to_evict(modest | greedy | {half: DynamicElementStats(0, 0)}, [port(3)], most=10)
    assert {*gone} == {last, half, first, second}


def test_an_endpoint_with_many_vanished_callers_costs_another_endpoint_nothing():
    pool = connections("open_in4", 3, 9, 4)
    vanished = {
        each: DynamicElementStats(0, 3600)
        for peer in range(10, 30)
        for each in connections("open_in4", 2, peer, 1)
    }
    gone = {*entries_to_evict(pool | vanished, [port(2), port(3)], most=10)}
    assert len(gone) == 14
    assert gone <= vanished.keys()


def test_a_half_closed_connection_goes_after_a_long_silence():
    old, recent, idle = connections("open_out4", 3, 9, 3)
    entries = {
        old: DynamicElementStats(0, 1),
        recent: DynamicElementStats(0, IDLE_S),
        idle: DynamicElementStats(0, 1),
    }
    entries |= {each._replace(set="half_in4"): DynamicElementStats(0, 1) for each in (old, recent)}
    assert {*entries_to_evict(entries, [port(3)])} == {old, old._replace(set="half_in4")}


def test_ended_connections_of_reused_ports_do_not_crowd_a_set():
    ended = dict.fromkeys(connections("open_in4", 2, 9, 20), DynamicElementStats(0, 5))
    assert [*entries_to_evict(ended | connections("open_in4", 3, 9, 10), [port(2), port(3)], most=10)] == []


def test_the_half_closed_connections_of_pods_go_within_minutes():
    (ended, recent, idle), (other,) = connections("open_out4", 3, 9, 3), connections("open_out4", 2, 9, 1)
    entries = dict.fromkeys((ended, idle, other), DynamicElementStats(0, IDLE_S - 300)) | {
        recent: DynamicElementStats(0, IDLE_S - 60)
    }
    entries |= {each._replace(set="half_out4"): entries[each] for each in (ended, recent, other)}
    gone = entries_to_evict(entries, [port(2), port(3)], pods={port(3)})
    assert {*gone} == {ended, ended._replace(set="half_out4")}
