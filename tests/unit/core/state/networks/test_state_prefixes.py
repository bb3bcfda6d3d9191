"""What a new prefix would meet is found whatever is taken, and costs no look at the rest."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.networks.prefixes import (
    UsedPrefix,
    UsedPrefixSet,
    find_overlap,
    next_address_if_taken,
    parse_used_prefix,
)


def net(text):
    return ipaddress.ip_network(text)


few = st.tuples(st.integers(0, 255), st.integers(24, 32)).map(
    lambda one: ipaddress.ip_network((0x0A000000 + one[0], one[1]), strict=False)
)


@given(st.lists(few, max_size=12), st.lists(few, max_size=6), few)
def test_overlapping_prefix_is_found_whenever_one_exists(kept, gone, wanted):
    taken = UsedPrefixSet(UsedPrefix(prefix, str(prefix)) for prefix in [*kept, *gone])
    for prefix in gone:
        taken.remove(UsedPrefix(prefix, str(prefix)))
    found = taken.find_overlapping_prefix(wanted)
    assert (found is not None) == any(wanted.overlaps(prefix) for prefix in kept)
    assert found is None or (found.prefix in kept and found.prefix.overlaps(wanted))
    if found is not None:
        end = taken.first_free_address_after(found)
        behind = ipaddress.ip_network((end, 32))
        assert not any(behind.overlaps(prefix) for prefix in kept)
        inside = range(int(found.prefix.network_address), end)
        assert all(any(net((at, 32)).overlaps(prefix) for prefix in kept) for at in inside)


def test_overlap_lookup_names_the_user_of_an_ipv4_or_ipv6_prefix():
    known = [UsedPrefixSet([UsedPrefix(net("10.0.0.0/16"), "a"), UsedPrefix(net("fd00::/64"), "b")])]
    known.append(UsedPrefixSet([UsedPrefix(net("10.1.0.0/24"), "c")]))
    assert find_overlap(net("10.1.0.0/16"), known).what == "c"
    assert find_overlap(net("fd00::/48"), known).what == "b"
    assert find_overlap(net("10.2.0.0/16"), known) is None


def test_shared_prefix_stays_used_until_both_users_are_removed():
    first, second = UsedPrefix(net("10.0.0.0/24"), "one"), UsedPrefix(net("10.0.0.0/24"), "other")
    taken = UsedPrefixSet([first, second])
    taken.remove(first)
    assert taken.find_overlapping_prefix(net("10.0.0.0/8")) == second
    taken.remove(second)
    assert taken.find_overlapping_prefix(net("10.0.0.0/8")) is None


@pytest.mark.parametrize(
    ("text", "prefix"),
    [
        ("10.0.0.0/8", "10.0.0.0/8"),
        ("10.1.2.3/8", "10.0.0.0/8"),
        ("192.0.2.7", "192.0.2.7/32"),
        ("0.0.0.0/0", None),
        ("::/0", None),
        ("nonsense", None),
        ("", None),
    ],
)
def test_default_routes_and_invalid_text_do_not_count_as_used_prefixes(text, prefix):
    found = parse_used_prefix(text, "route")
    assert found == (UsedPrefix(net(prefix), "route") if prefix else None)


def prefixes(*texts):
    return UsedPrefixSet(UsedPrefix(net(text), text) for text in texts)


def test_overlap_lookup_returns_the_largest_enclosing_prefix_and_no_adjacent_prefix():
    taken = prefixes("10.1.1.0/24", "10.1.0.0/16")
    assert taken.find_overlapping_prefix(net("10.1.1.128/25")).what == "10.1.0.0/16"
    assert taken.find_overlapping_prefix(net("10.0.0.0/16")) is None


def test_free_prefix_search_skips_contiguous_used_prefixes():
    taken = [
        prefixes("10.0.0.0/25"),
        prefixes("10.0.0.0/24", "10.0.2.0/24", "10.0.1.0/24", "10.0.0.64/26", "10.0.4.0/24"),
    ]
    assert net(next_address_if_taken(net("10.0.0.0/24"), taken)) == net("10.0.3.0")
    taken[1].remove(UsedPrefix(net("10.0.1.0/24"), "10.0.1.0/24"))
    assert net(next_address_if_taken(net("10.0.0.0/24"), taken)) == net("10.0.1.0")
    assert taken[1].find_overlapping_prefix(net("10.0.1.128/25")) is None
    assert taken[1].find_overlapping_prefix(net("10.0.2.128/25")).what == "10.0.2.0/24"


def test_prefix_keeps_its_first_user_when_other_prefixes_are_removed():
    taken = prefixes("10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/24")
    taken.add(UsedPrefix(net("10.0.2.0/24"), "later"))
    for text in ("10.0.0.0/24", "10.0.1.0/24"):
        taken.remove(UsedPrefix(net(text), text))
    assert {taken.find_overlapping_prefix(net(text)).what for text in ("10.0.2.128/25", "10.0.0.0/8")} == {
        "10.0.2.0/24"
    }


def test_added_and_removed_prefixes_leak_no_memory():
    taken = UsedPrefixSet()
    for number in range(0, 100, 2):
        used = UsedPrefix(net(f"10.{number}.0.0/16"), "network")
        taken.add(used)
        taken.remove(used)
    assert len(taken._used_ranges[4]) <= 1
