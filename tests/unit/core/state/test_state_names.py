"""Endpoints by name and by address."""

import sys

from meshd.core.state.names import Names
from meshd.model import Endpoint

NET, OTHER, IP4, IP6 = b"N" * 16, b"O" * 16, bytes(4), bytes(16)
IDS = A, B, C = b"a" * 16, b"b" * 16, b"c" * 16


def endpoint(name, *aliases, network=NET, ips=(IP4, IP6)):
    return Endpoint(network, b"h" * 16, name, 2, ips, bytes(6), "eth0", aliases)


def test_lookup_returns_all_endpoints_sharing_an_address_or_case_insensitive_name():
    names, endpoints = Names(), [endpoint("Web"), endpoint("db", "WEB", "web"), endpoint("web")]
    for id_, one in zip(IDS, endpoints, strict=True):
        names.put(id_, None, one)
    assert (names.named(OTHER, "web"), names.at(OTHER, IP4)) == ((), ())
    for gone, one in enumerate(endpoints):
        assert names.named(NET, "web") == names.at(NET, IP4) == names.at(NET, IP6) == IDS[gone:]
        names.put(IDS[gone], one, None)
    assert names.named(NET, "web") == names.named(NET, "db") == names.at(NET, IP6) == ()


def test_name_and_address_lookups_follow_endpoint_changes():
    names, before = Names(), endpoint("web", "old")
    names.put(A, None, before)
    names.put(B, None, endpoint("db", ips=()))
    names.put(A, before, endpoint("web", "new", ips=(IP6,)))
    assert [names.named(NET, name) for name in ("web", "old", "new", "db")] == [(A,), (), (A,), (B,)]
    assert [names.at(NET, ip) for ip in (IP4, IP6)] == [(), (A,)]


def test_name_index_leaks_no_memory_after_the_last_endpoint_is_removed():
    names, one = Names(), endpoint("web", network=bytes(range(16)))
    before = sys.getrefcount(one.network)
    names.put(A, None, one)
    names.put(A, one, None)
    after = sys.getrefcount(one.network)
    assert after == before
