"""Elements of sets as messages."""

from meshd.core.plan.elements import build_element, pack_map_data
from meshd.system.kernel.firewall import nftelements

ELEMENTS = {
    build_element("everywhere4", b"\6", n.to_bytes(2)): pack_map_data("everywhere4", n.to_bytes(4), b"\0P")
    for n in range(501)
}


def test_what_is_packed_is_read_again_at_500_elements_a_message():
    read = [
        dict(nftelements.parse("everywhere4", message)) for message in nftelements.pack_add("t", ELEMENTS)
    ]
    assert [*map(len, read)] == [500, 1]
    assert read[0] | read[1] == ELEMENTS


def test_other_messages_and_an_attribute_without_a_length_have_no_elements():
    one = {build_element("members4", bytes(4)): b""}
    (put,), (delete,) = nftelements.pack_add("t", one), nftelements.pack_delete("t", one)
    assert next(nftelements.parse("members4", delete + put[:-16] + bytes(16)), None) is None


def test_nothing_to_change_is_no_message():
    assert nftelements.pack_add("t", {}) == []


def test_elements_of_one_set_share_a_message_in_whichever_order_they_come():
    mixed = [
        build_element("members4", bytes(4)),
        build_element("members6", bytes(16)),
        build_element("members4", b"\1" * 4),
    ]
    assert len(nftelements.pack_add("t", dict.fromkeys(mixed, b""))) == 2
