"""Which tracked connections the daemon deletes."""

from meshd.core.plan.elements import Usage
from meshd.features.policy.enforce.tracker import unwanted
from meshd.features.policy.nftables.tracking import IDLE_S
from tests.support.policy import Model, ips, port

key = Model().tables.key


def connections(name, device, peer, count):
    """Return entries in the order in which they fell idle."""
    return {
        key(name, port(device), ips(peer)[0], 80, 1000 + n): Usage(0, IDLE_S - count + n)
        for n in range(count)
    }


def test_the_entries_of_deleted_ports_go_and_others_stay_while_there_is_room():
    stale = connections("open_in4", 2, 9, 2) | {key("serving", port(2), 50051): Usage(0, 0)}
    assert {*unwanted(stale | connections("open_in4", 3, 9, 10), [port(3)], most=10)} == {*stale}


def test_the_largest_opener_loses_its_half_closed_and_then_its_idlest_connections():
    greedy, modest = connections("open_in4", 3, 8, 10), connections("open_in4", 3, 9, 3)
    first, second, *_, last = greedy
    half = last._replace(set="half_out4")
    gone = unwanted(modest | greedy | {half: Usage(0, 0)}, [port(3)], most=10)
    assert {*gone} == {last, half, first, second}


def test_an_endpoint_with_many_vanished_callers_costs_another_endpoint_nothing():
    pool = connections("open_in4", 3, 9, 4)
    vanished = {
        each: Usage(0, 3600) for peer in range(10, 30) for each in connections("open_in4", 2, peer, 1)
    }
    gone = {*unwanted(pool | vanished, [port(2), port(3)], most=10)}
    assert len(gone) == 14
    assert gone <= vanished.keys()


def test_a_half_closed_connection_goes_after_a_long_silence():
    old, recent, idle = connections("open_out4", 3, 9, 3)
    entries = {old: Usage(0, 1), recent: Usage(0, IDLE_S), idle: Usage(0, 1)}
    entries |= {each._replace(set="half_in4"): Usage(0, 1) for each in (old, recent)}
    assert {*unwanted(entries, [port(3)])} == {old, old._replace(set="half_in4")}


def test_ended_connections_of_reused_ports_do_not_crowd_a_set():
    ended = dict.fromkeys(connections("open_in4", 2, 9, 20), Usage(0, 5))
    assert [*unwanted(ended | connections("open_in4", 3, 9, 10), [port(2), port(3)], most=10)] == []


def test_the_half_closed_connections_of_pods_go_within_minutes():
    (ended, recent, idle), (other,) = connections("open_out4", 3, 9, 3), connections("open_out4", 2, 9, 1)
    entries = dict.fromkeys((ended, idle, other), Usage(0, IDLE_S - 300)) | {recent: Usage(0, IDLE_S - 60)}
    entries |= {each._replace(set="half_out4"): entries[each] for each in (ended, recent, other)}
    gone = unwanted(entries, [port(2), port(3)], pods={port(3)})
    assert {*gone} == {ended, ended._replace(set="half_out4")}
