"""Which network a name or the beginning of an id means."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state import lookup
from meshd.core.state.lookup import NetworkIndex, matching_hosts
from meshd.errors import Conflict, NotFound
from meshd.model import Item, Kind, Network, Removed, Subnet, Version


def net(hex_id, name, kind=Kind.NETWORK):
    key = bytes.fromhex(hex_id.ljust(32, "0"))
    return Item(
        kind, key, Version(1, 0, bytes(16)), Network(name, "overlay", (Subnet("10.0.0.0/24", "10.0.0.1"),))
    )


BLUE, BLUE2, BLUE3 = net("1111", "blue"), net("ab12", "blue"), net("ab12ff", "blue")
RED, BEEF, LOCAL = net("cafe01", "red"), net("0123", "beef"), net("cafe02", "bridge", Kind.LOCAL_NETWORK)
GONE = Item(Kind.NETWORK, b"G" * 16, Version(9, 0, bytes(16)), Removed("grey"), dead=True)
ALL = [BLUE3, RED, BLUE2, BEEF, BLUE, LOCAL, GONE]


def indexed(items):
    index = NetworkIndex()
    for item in items:
        if not item.dead:
            index[item.id] = item.body
    return index


def display_names(items):
    index = indexed(items)
    return {id_: index.display_name(id_) for id_ in index}


def resolve(text, items):
    found = lookup.resolve_network(text, indexed(items))
    return next(item for item in items if item.id == found)


def test_duplicate_network_names_get_an_id_suffix_except_for_the_lowest_id():
    shown = display_names(ALL)
    assert shown == {
        BLUE.id: "blue",
        BLUE2.id: "blue~ab120",
        BLUE3.id: "blue~ab12f",
        RED.id: "red",
        BEEF.id: "beef",
        LOCAL.id: "bridge",
    }
    assert display_names([BLUE2, BLUE])[BLUE2.id] == "blue~ab12"
    assert display_names(reversed(ALL)) == shown


@pytest.mark.parametrize(
    ("text", "item"),
    [
        ("red", RED),
        ("blue", BLUE),
        ("blue~ab12f", BLUE3),
        ("bridge", LOCAL),
        ("1111", BLUE),
        ("AB12FF", BLUE3),
        (BLUE2.id.hex(), BLUE2),
        ("beef", BEEF),  # a name before the beginning of an id
        ("0123", BEEF),
    ],
)
def test_network_is_found_by_display_name_or_id_prefix(text, item):
    assert resolve(text, ALL) is item


def test_hexadecimal_network_name_takes_precedence_over_an_id_prefix():
    other = net("beef", "green")
    assert resolve("beef", [*ALL, other]) is BEEF
    assert resolve("beef0", [*ALL, other]) is other


@pytest.mark.parametrize("text", ["111", "grey", "", "1112", "blue~1111", "x" * 200])
def test_unknown_network_name_raises_not_found(text):
    with pytest.raises(NotFound) as caught:
        resolve(text, ALL)
    assert caught.value.what == f"no network {text[:80]!r}"


def test_unknown_network_error_suggests_similar_names():
    with pytest.raises(NotFound) as caught:
        resolve("rad", ALL)
    assert (caught.value.hint, caught.value.choices) == ("did you mean red?", ["red"])
    with pytest.raises(NotFound) as caught:
        resolve("zzzz", ALL)
    assert caught.value.hint == "list the networks with: meshctl network ls"


def test_ambiguous_id_prefix_error_lists_the_matching_networks():
    with pytest.raises(Conflict) as caught:
        resolve("ab12", ALL)
    assert caught.value.what == "ab12 is ambiguous: it is a prefix of 2 network ids"
    assert caught.value.hint == "one of blue~ab120 (ab1200000000), blue~ab12f (ab12ff000000)"


def test_host_is_found_by_name_id_or_id_prefix():
    one, two, three = (bytes.fromhex(text.ljust(32, "0")) for text in ("abcd1234", "abcd99", "0123"))
    names = {one: "host1", two: "twin", three: "twin"}
    assert matching_hosts("host1", names) == {one}
    assert matching_hosts(one.hex(), names) == matching_hosts("ABCD1234", names) == {one}
    assert matching_hosts("twin", names) == {two, three}
    assert matching_hosts("abcd", names) == {one, two}
    assert (
        matching_hosts("abc", names) == matching_hosts("", names) == matching_hosts("nobody", names) == set()
    )
    assert matching_hosts("abcd", {**names, three: "abcd"}) == {three}, (
        "a name goes before the beginning of an id"
    )


named = st.tuples(st.sampled_from(sorted(item.id for item in ALL)), st.sampled_from(("red", "blue", None)))


@given(st.lists(named, max_size=30))
def test_network_name_index_matches_a_rebuild_after_random_changes(steps):
    catalog, items = NetworkIndex(), {}
    for id_, name in steps:
        if name is None:
            assert (catalog.pop(id_, None) is None) == (items.pop(id_, None) is None)
        else:
            items[id_] = net(id_.hex(), name)
            catalog[id_] = items[id_].body
    shown = display_names(items.values())
    assert {id_: catalog.display_name(id_) for id_ in catalog} == shown
    assert {name: catalog.named(name) for name in shown.values() if "~" not in name} == {
        name: id_ for id_, name in shown.items() if "~" not in name
    }
    assert (catalog.named("green"), catalog.display_name(b"?" * 16)) == (None, None)
    for id_ in [*catalog]:
        del catalog[id_]
    assert not catalog._index
    assert not catalog.shared_names


def test_host_name_equal_to_another_hosts_id_matches_both_hosts():
    one, other = b"1" * 16, b"2" * 16
    assert matching_hosts(one.hex(), {one: "host1", other: one.hex()}) == {one, other}


def test_id_suffix_in_display_names_is_long_enough_to_be_unique():
    alike = [BLUE, net("abcdef01", "blue"), net("abcdef02", "blue"), net("ffff", "blue")]
    assert [*display_names(alike).values()] == ["blue", "blue~abcdef01", "blue~abcdef02", "blue~ffff"]
