"""Which --host-access networks get the few marks that pass a strict reverse-path rule."""

from meshd.plan.names import ACCESS_MARKS
from meshd.services.ports.hostaccess import assign_marks


def test_a_network_keeps_its_mark_and_one_too_many_waits_for_a_free_one():
    networks, extra = [bytes([9 - number]) * 16 for number in range(len(ACCESS_MARKS))], bytes(16)
    marks = {}
    for count in range(1, len(networks) + 1):
        before, marks = marks, assign_marks(marks, {*networks[:count]})
        assert before.items() <= marks.items()
    assert sorted(marks.values()) == sorted(ACCESS_MARKS)
    assert assign_marks(marks, {*networks, extra}) == marks
    assert assign_marks(marks, {*networks[1:], extra})[extra] == marks[networks[0]]
