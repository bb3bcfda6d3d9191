"""What --publish says, and what follows for the container's port."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.config import ARRAY_MAX, PUBLISHED_PORTS_MAX
from meshd.core.plan import names
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.publish import (
    PUBLISHED_RANGE_MAX,
    LocalPublishedPorts,
    PublishedPortRange,
    display_ports,
    merge_adjacent,
    normalize_for_storage,
    parse_all,
)
from meshd.errors import BadRequest
from tests.plan_world import blue_on_two_hosts, id_of

WRITTEN = {
    "8080:80": "8080:80/tcp",
    "8080:80/udp": "8080:80/udp",
    "8080:80/UDP": "8080:80/udp",  # as Docker takes it
    "192.0.2.1:8080:80": "192.0.2.1:8080:80/tcp",
    "127.0.0.1:8080:80/sctp": "127.0.0.1:8080:80/sctp",
    "[2001:DB8::1]:8080:80": "[2001:db8::1]:8080:80/tcp",
    "0.0.0.0:8080:80": "0.0.0.0:8080:80/tcp",
    "[::]:8080:80": "[::]:8080:80/tcp",
    "8000-8009:80-89/udp": "8000-8009:80-89/udp",
    "8000-8000:80": "8000:80/tcp",
}


@pytest.mark.parametrize("text", WRITTEN)
def test_port_mapping_round_trips_through_its_canonical_form(text):
    assert str(PublishedPortRange.parse(text)) == WRITTEN[text]
    assert PublishedPortRange.parse(WRITTEN[text]) == PublishedPortRange.parse(text)


WRONG = {
    "80": "not of the form",
    "": "not of the form",
    "8080:80:90:91": "not of the form",
    ":8080:80": "not of the form",
    "8080:80/": "not of the form",
    "8080:80/icmp": "protocol icmp is not one of",
    "0:80": "ports must be from 1 to 65535",
    "70000:80": "ports must be from 1 to 65535",
    "81-80:1-2": "lower port of a range first",
    "80-82:80-81": "differ in length",
    f"1-{PUBLISHED_PORTS_MAX + 1}:1-{PUBLISHED_PORTS_MAX + 1}": "exceed the limit",
    "300.0.2.1:80:80": "not an address",
    "[1.2.3.4]:80:80": r"write an IPv6 address in \[ \]",
    "[::1]:80:80": "does not route ::1",
    "224.0.0.1:80:80": "not a host's address",
    "２:80": "not of the form",  # digits to Python, not to anybody else
}


@pytest.mark.parametrize("text", WRONG)
def test_invalid_port_mapping_is_refused_with_a_one_line_error(text):
    with pytest.raises(BadRequest, match=WRONG[text]) as refused:
        PublishedPortRange.parse(text)
    assert "\n" not in refused.value.what


CLASHES = {
    ("80:80", "80:81"): 80,
    ("80:80", "80:80/udp"): None,
    ("80:80", "0.0.0.0:80:80"): 80,
    ("0.0.0.0:80:80", "[::]:80:80"): None,
    ("192.0.2.1:80:80", "192.0.2.2:80:80"): None,
    ("192.0.2.1:80:80", "80:80"): 80,
    ("192.0.2.1:80:80", "192.0.2.1:80:81"): 80,
    ("192.0.2.1:80:80", "[2001:db8::1]:80:80"): None,
    ("70-80:1-11", "80-90:1-11"): 80,
    ("70-79:1-10", "80-90:1-11"): None,
}


@pytest.mark.parametrize("pair", CLASHES)
def test_port_mappings_conflict_on_the_same_host_address_and_port(pair):
    one, other = map(PublishedPortRange.parse, pair)
    assert one.clash(other) == other.clash(one) == CLASHES[pair]


def test_port_list_is_deduplicated_and_checked_for_conflicts_and_size():
    assert list(map(str, parse_all(("80:80", "80:80/tcp", "81:80")))) == ["80:80/tcp", "81:80/tcp"]
    with pytest.raises(BadRequest, match=r"80:80/tcp and 0\.0\.0\.0:80:90/tcp both use port 80"):
        parse_all(("80:80", "0.0.0.0:80:90"))
    with pytest.raises(BadRequest, match="exceed the limit"):
        parse_all((f"1-{PUBLISHED_PORTS_MAX}:1-{PUBLISHED_PORTS_MAX}", "60000:80"))


def test_large_port_range_is_stored_in_chunks_that_older_releases_can_read():
    last = 10_000 + PUBLISHED_PORTS_MAX - 1
    found = parse_all((f"10000-{last}:20000-{last + 10_000}/udp",))
    assert found == parse_all(f"{port}:{port + 10_000}/udp" for port in range(10_000, last + 1))
    assert {one.count for one in found} == {PUBLISHED_RANGE_MAX}
    assert [pair for one in found for pair in one.ports()] == [
        (port, port + 10_000) for port in range(10_000, last + 1)
    ]


def test_chunked_port_range_is_displayed_as_one_range():
    said = ("1000-6000:2000-7000/udp", "10000-11023:10000-11023/udp", "80:80/tcp", "81:81/tcp")
    kept = tuple(map(str, parse_all(said)))
    assert len(kept) == 8
    assert display_ports((*kept, "80:80/quic")) == [*said, "80:80/quic"]


def test_too_many_non_adjacent_ports_are_refused():
    with pytest.raises(BadRequest, match=f"1025 port ranges .* limit of {ARRAY_MAX}"):
        parse_all(f"{port}:80" for port in range(1, 2 * ARRAY_MAX + 2, 2))


@given(
    st.integers(1, 65000), st.integers(1, 65000), st.integers(1, 300), st.sampled_from(("tcp", "udp", "sctp"))
)
def test_port_range_maps_host_ports_to_container_ports_in_order(first, inner, count, protocol):
    one = PublishedPortRange.parse(f"{first}-{first + count - 1}:{inner}-{inner + count - 1}/{protocol}")
    assert list(one.ports()) == [(first + n, inner + n) for n in range(count)]


SAID = [
    "8080:80", "8080:80/udp", "0.0.0.0:250-260:50-60", "[::]:255:55", "192.0.2.1:1-600:1-600/udp", "192.0.2.2:300:30",
    "65535:1", "?",
]  # fmt: skip
filed = st.tuples(
    st.sampled_from([bytes([n]) * 16 for n in range(4)]), st.lists(st.sampled_from(SAID), max_size=3)
)


@given(st.lists(filed, max_size=20), st.sampled_from(SAID[:-1]))
def test_port_conflict_index_matches_a_full_scan(steps, wanted):
    published, plain = LocalPublishedPorts(), {}
    for id_, texts in steps:
        published.put(id_, texts)
        plain[id_] = texts
    one = PublishedPortRange.parse(wanted)
    against = sorted(
        (id_, text)
        for id_, texts in plain.items()
        for text in dict.fromkeys(texts)
        if text != "?" and PublishedPortRange.parse(text).clash(one) is not None
    )
    told = sorted(
        (id_, text)
        for id_, of in published.clashing(one)
        for text in SAID[:-1]
        if PublishedPortRange.parse(text) == of
    )
    assert told == against
    for id_ in plain:
        published.put(id_, ())
    assert (published._of, published._buckets) == ({}, {})


def test_hairpin_mode_is_enabled_only_with_published_ports():
    world, web = blue_on_two_hosts(), id_of("web")
    for published, back in (((), False), (("80:8080/tcp",), True)):
        world.endpoints[web] = msgspec.structs.replace(world.endpoints[web], published=published)
        assert desired_kernel_state(world.view()).links[names.veth(web)].port.hairpin == back


def test_port_range_lookup_matches_only_its_ports_and_protocol():
    published = LocalPublishedPorts()
    published.put(b"e", ["30-33:80-83"])
    assert [
        (protocol, port) for protocol in (6, 17) for port in range(70) if [*published.at(protocol, port)]
    ] == [(6, port) for port in (30, 31, 32, 33)]


def test_unparsable_port_mapping_after_a_full_chunk_is_still_displayed():
    assert display_ports(["1-1024:1-1024/tcp", "?"]) == ["1-1024:1-1024/tcp", "?"]


def test_adjacent_ports_are_merged_per_address_and_protocol():
    forms = (
        "{0}:{0}/tcp",
        "0.0.0.0:{0}:{0}/tcp",
        "192.0.2.1:{0}:{0}/tcp",
        "192.0.2.2:{0}:{0}/tcp",
        "{0}:{0}/udp",
    )
    found = merge_adjacent(
        PublishedPortRange.parse(form.format(port)) for port in (2, 1, 2) for form in forms
    )
    assert [*map(str, found)] == [form.format("1-2") for form in forms]


@pytest.mark.parametrize(
    "other", ["0.0.0.0:3:2", "0.0.0.0:2:3", "0.0.0.0:2:2/udp", "[::]:2:2", "192.0.2.1:2:2"]
)
def test_port_with_different_offset_address_or_protocol_does_not_extend_a_range(other):
    assert not PublishedPortRange.parse(other).continues_range(PublishedPortRange.parse("0.0.0.0:1:1"))


def test_up_to_1024_port_mappings_are_stored_unmerged():
    said = tuple(PublishedPortRange(0, None, port, port, 1, 6) for port in range(1, 1025))
    assert normalize_for_storage(said) == said


def test_range_lookup_finds_every_published_port_until_its_endpoint_is_removed():
    published, wide = LocalPublishedPorts(), PublishedPortRange.parse("1-100:1-100")
    published.put(b"e", ["80:1", "81:2"])
    assert [str(one) for _, one in published.clashing(wide)] == ["80:1/tcp", "81:2/tcp"]
    assert [*map(str, published.at(6, 81))] == ["81:2/tcp"]
    published.put(b"e", ())
    assert not [*published.clashing(wide)]


@pytest.mark.parametrize("where", ["[::]", "192.0.2.1"])
def test_all_chunks_of_a_large_port_range_keep_its_host_address(where):
    assert [*map(str, parse_all([f"{where}:1-1025:2-1026"]))] == [
        f"{where}:1-1024:2-1025/tcp",
        f"{where}:1025:1026/tcp",
    ]
