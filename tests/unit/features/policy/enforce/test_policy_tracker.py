"""Which tracked connections the daemon deletes."""

import pytest

from meshd.core.plan.elements import DynamicElementStats
from meshd.features.policy.enforce import eviction
from meshd.features.policy.enforce.connections import pack_port_name
from meshd.features.policy.nftables.tracking import HALF_CLOSED_S, IDLE_S
from tests.support.policy import Model, ips, port

key = Model().tables.key
DAY_S = 24 * 3600


def entries_to_evict(entries, ports, most=100, pods=(), in_conntrack=(), **facts):
    def read(name):
        return [(each.key, usage.expires_s) for each, usage in entries.items() if each.set == name]

    def spare(suspects):
        for each in in_conntrack:
            suspects.pop(each.key, None)

    known = eviction.Surroundings({*map(pack_port_name, ports)}, {*map(pack_port_name, pods)}, **facts)
    return eviction.entries_to_evict(read, known, spare, most)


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
    gone = entries_to_evict(modest | greedy | {half: DynamicElementStats(0, IDLE_S)}, [port(3)], most=10)
    assert {*gone} == {last, first, second}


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
        old: DynamicElementStats(0, DAY_S),
        recent: DynamicElementStats(0, IDLE_S),
        idle: DynamicElementStats(0, DAY_S),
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


OWN, NEIGHBOUR, REPLACED, OUTSIDER = 3, 4, 5, 9
ROUTED, BEHIND_A_ROUTER, HOSTS = 3, 2, 1
FACTS = {
    "routed": {pack_port_name(port(ROUTED)): ips(OWN)},
    "host_ports": [pack_port_name(port(HOSTS))],
    "neighbours": {*ips(OWN), *ips(NEIGHBOUR), *ips(REPLACED)},
    "ended": dict.fromkeys((*ips(REPLACED), pack_port_name(port(REPLACED))), 1000),
    "conntrack_s": 4 * DAY_S,
}
CASES = {  # bridge port, peer, idle seconds, whether conntrack has the connection, whether it is dead
    "vanished outsider": (ROUTED, OUTSIDER, 900, False, True),
    "idle outsider": (ROUTED, OUTSIDER, 900, True, False),
    "outsider that has just sent": (ROUTED, OUTSIDER, 100, False, False),
    "outsider that outlasted conntrack": (ROUTED, OUTSIDER, 6 * DAY_S, False, False),
    "outsider that conntrack cannot see": (BEHIND_A_ROUTER, OUTSIDER, 900, False, False),
    "idle neighbour": (ROUTED, NEIGHBOUR, 900, False, False),
    "ended call of the host": (HOSTS, NEIGHBOUR, 900, False, True),
    "ended call to itself": (ROUTED, OWN, 900, False, True),
    "former holder of an address": (ROUTED, REPLACED, 1100, True, True),
    "former holder of a bridge port": (REPLACED, NEIGHBOUR, 1100, True, True),
    "next holder of a bridge port": (REPLACED, NEIGHBOUR, 900, False, False),
    "next holder of an address": (ROUTED, REPLACED, 900, False, False),
}


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("case", CASES)
def test_only_dead_connections_are_deleted(case, version):
    device, peer, idle_s, is_tracked, is_dead = CASES[case]
    entry = key(f"open_in{version}", port(device), ips(peer)[version == 6], 80, 1000)
    entries = {entry: DynamicElementStats(0, IDLE_S - idle_s)}
    gone = entries_to_evict(entries, [port(device)], in_conntrack=[entry] * is_tracked, **FACTS)
    assert [*gone] == [entry] * is_dead


def test_a_half_closed_connection_on_reused_ports_is_deleted_once_conntrack_has_dropped_it():
    old, recent = connections("open_in4", ROUTED, OUTSIDER, 2)
    entries = {
        old: DynamicElementStats(0, HALF_CLOSED_S - 900),
        recent: DynamicElementStats(0, HALF_CLOSED_S),
    }
    assert [*entries_to_evict(entries, [port(ROUTED)], **FACTS)] == [old]


def test_a_long_idle_connection_that_has_just_half_closed_stays():
    (entry,) = connections("open_in4", ROUTED, NEIGHBOUR, 1)
    mark = entry._replace(set="half_in4")
    entries = {entry: DynamicElementStats(0, DAY_S), mark: DynamicElementStats(0, IDLE_S - 900)}
    assert [*entries_to_evict(entries, [port(ROUTED)], **FACTS)] == []


def test_a_half_closed_mark_without_an_entry_is_deleted_unless_it_is_new():
    old, new = connections("half_in4", ROUTED, NEIGHBOUR, 2)
    entries = {old: DynamicElementStats(0, IDLE_S - 900), new: DynamicElementStats(0, IDLE_S)}
    assert [*entries_to_evict(entries, [port(ROUTED)])] == [old]
