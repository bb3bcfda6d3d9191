"""What hosts of all versions must agree on about records and messages, and how values are shown."""

import pytest

from meshd import model
from meshd.model import Address, text_first, text_ip


def test_numbers_with_a_meaning_on_disk_keep_it():
    assert (model.MOVED, model.HOST_NETNS, model.UNKNOWN_NETNS, model.FIRST_LOCAL_KIND) == (
        2**32,
        0,
        2**63 - 1,
        32,
    )
    assert {rank.name: rank for rank in model.Rank} == {"ALIVE": 0, "FAILED": 1, "LEFT": 2}


def test_every_kind_is_described_and_a_signed_one_has_room_for_its_proof():
    assert model.KINDS.keys() == {*model.Kind}
    for kind in model.SIGNED:
        spec = model.KINDS[kind]
        assert kind < model.FIRST_LOCAL_KIND
        assert all("proof" in body.__struct_fields__ for body in (spec.body, spec.tombstone) if body)


@pytest.mark.parametrize(("host", "text"), [("192.0.2.1", "192.0.2.1:9"), ("2001:db8::1", "[2001:db8::1]:9")])
def test_an_address_is_shown_as_it_is_written(host, text):
    packed = Address(host, 0).packed
    assert (text_ip(packed), str(Address.unpack(packed, 9))) == (host, text)


def test_of_many_the_first_are_shown_and_the_rest_counted():
    assert [text_first(found, 2, str.upper) for found in ("a", "ab", "abc")] == [
        "A",
        "A, B",
        "A, B and 1 more",
    ]
