"""Elements of sets as messages."""

from meshd.core.plan.elements import data, element
from meshd.system.kernel.firewall import nftelements

ELEMENTS = {
    element("everywhere4", b"\6", n.to_bytes(2)): data("everywhere4", n.to_bytes(4), b"\0P")
    for n in range(501)
}


def test_what_is_packed_is_read_again_at_500_elements_a_message():
    read = [dict(nftelements.parse("everywhere4", message)) for message in nftelements.put("t", ELEMENTS)]
    assert [*map(len, read)] == [500, 1]
    assert read[0] | read[1] == ELEMENTS


def test_other_messages_and_an_attribute_without_a_length_have_no_elements():
    one = {element("members4", bytes(4)): b""}
    (put,), (delete,) = nftelements.put("t", one), nftelements.delete("t", one)
    assert next(nftelements.parse("members4", delete + put[:-16] + bytes(16)), None) is None


def test_nothing_to_change_is_no_message():
    assert nftelements.put("t", {}) == []


def test_elements_of_one_set_share_a_message_in_whichever_order_they_come():
    mixed = [element("members4", bytes(4)), element("members6", bytes(16)), element("members4", b"\1" * 4)]
    assert len(nftelements.put("t", dict.fromkeys(mixed, b""))) == 2
