"""Which events are taken for our own; no kernel is needed for that."""

import types

import pytest

from meshd.core.plan.objects import Link
from meshd.system.kernel.netlink import own_events as module
from meshd.system.kernel.netlink.own_events import OwnEvents

MACS = [b"\x02\0\0\0" + n.to_bytes(2, "big") for n in range(6)]


@pytest.fixture
def own_events():
    own_events = OwnEvents()
    own_events.has_listener = True
    return own_events


def taken(own_events, *notes):
    return [own_events.consume_entry_event(note) for note in notes]


def test_a_row_is_ours_once_and_only_as_it_was_written(own_events):
    note = ("self", True, 7, MACS[0], 100)
    own_events.expect_entry(note)
    others = [
        ("master", *note[1:]),
        ("self", False, *note[2:]),
        ("self", True, 8, *note[3:]),
        (*note[:4], 101),
    ]
    assert taken(own_events, *others, (*note[:3], MACS[1], 100)) == [False] * 5
    assert taken(own_events, note, note) == [True, False]


def test_two_versions_of_a_row_written_before_either_is_told_are_both_ours(own_events):
    own_events.run("self", True, 7, MACS, 100)
    own_events.run("self", True, 7, MACS, 101)
    notes = [("self", True, 7, mac, lead) for lead in (100, 101) for mac in MACS]
    assert taken(own_events, *notes) == [True] * len(notes)


def test_rows_that_lead_to_several_are_each_ours_as_it_leads(own_events):
    leads = [100, 101, 100, 102, 101, 100]
    own_events.expect_fdb_batch("self", True, 7, MACS, leads)
    assert taken(own_events, *(("self", True, 7, mac, 103) for mac in MACS)) == [False] * 6
    assert (
        taken(own_events, *(("self", True, 7, mac, lead) for mac, lead in zip(MACS, leads, strict=True)))
        == [True] * 6
    )


def test_nothing_is_noted_where_nobody_listens_nor_kept_once_events_were_lost(own_events):
    note = ("neigh", False, 7, bytes([10, 0, 0, 1]), None)
    own_events.expect_entry(note)
    own_events.forget()
    own_events.has_listener = False
    own_events.rows([note])
    own_events.expect_fdb_batch("self", True, 7, MACS[:1], [100])
    assert taken(own_events, note, ("self", True, 7, MACS[0], 100)) == [False, False]


def test_notes_that_no_event_crosses_off_are_dropped_at_a_limit_and_crossed_off_ones_do_not_count(
    own_events, monkeypatch
):
    monkeypatch.setattr(module, "ECHOES_MAX", 4)
    notes = [("self", True, 7, mac, 100) for mac in MACS]
    for note in notes:
        own_events.expect_entry(note)
        assert own_events.consume_entry_event(note)
    for note in notes:
        own_events.expect_entry(note)
    assert taken(own_events, *notes) == [False] * 4 + [True] * 2


def test_the_sets_of_events_that_have_arrived_are_freed(monkeypatch):
    monkeypatch.setattr(module, "_SORTS_MAX", 4)
    own_events = OwnEvents()
    own_events.has_listener = True
    kept = ("self", True, 1, MACS[0], 100)
    own_events.expect_entry(kept)
    for index in range(2, 50):
        note = ("self", True, index, MACS[0], 100)
        own_events.expect_entry(note)
        assert own_events.consume_entry_event(note)
    assert sum(map(len, own_events._rows.values())) <= 4
    assert own_events.consume_entry_event(kept)


def test_devices_that_nothing_was_ever_told_of_are_no_memory(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(module, "_DEVICES_MAX", 4)
    own_events = OwnEvents()
    own_events.has_listener = True
    for number in range(50):
        own_events.device(f"mh{number}", None)
        now[0] += 1.0
    assert len(own_events._devices) <= 8
    assert own_events.consume_device_event("mh49", None)


@pytest.fixture
def clock(monkeypatch):
    clock = types.SimpleNamespace(now=100.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(module, "time", clock)
    return clock


UP, DOWN = (Link("mo0", "bridge", "", 1400, up=up) for up in (True, False))
WITH_MAC = Link("mo0", "bridge", "", 1400, mac=MACS[0])


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(("final", "states"), [(UP, [None, DOWN, WITH_MAC]), (None, [UP, DOWN, None])])
def test_a_devices_events_are_ours_until_it_is_as_noted(own_events, final, states):
    own_events.device("mo0", final)
    assert (own_events.consume_device_event("mo1", UP), own_events.is_deleting("mo1")) == (False, False)
    for state in states:
        assert (
            own_events.expected(),
            own_events.is_deleting("mo0"),
            own_events.consume_device_event("mo0", state),
        ) == (
            True,
            final is None,
            True,
        )
    assert (
        own_events.expected(),
        own_events.is_deleting("mo0"),
        own_events.consume_device_event("mo0", final),
    ) == (False,) * 3


def test_a_devices_note_ends_after_two_seconds(own_events, clock):
    own_events.device("mo0", None)
    for clock.now, ours in ((102.0, True), (102.1, False)):
        assert (
            own_events.expected(),
            own_events.is_deleting("mo0"),
            own_events.consume_device_event("mo0", UP),
        ) == (ours,) * 3
    own_events.device("mo1", None)
    assert (own_events.consume_device_event("mo1", None), own_events.expected()) == (True, False)
    own_events.is_applying = True
    assert own_events.expected()


@pytest.mark.usefixtures("clock")
def test_devices_are_noted_however_many_until_events_are_lost_or_nobody_listens(own_events):
    for number in range(1100):
        own_events.device(f"mo{number}", None)
    assert own_events.is_deleting("mo0")
    own_events.forget()
    own_events.has_listener = False
    own_events.device("mo1", None)
    own_events.run("self", True, 7, MACS, 100)
    assert (own_events.expected(), own_events.consume_entry_event(("self", True, 7, MACS[0], 100))) == (
        False,
        False,
    )


def test_a_row_that_is_noted_twice_or_crossed_off_takes_no_room(own_events, monkeypatch):
    monkeypatch.setattr(module, "ECHOES_MAX", 3)
    kept, *others = [("self", True, 7, mac, 100) for mac in MACS]
    own_events.rows([kept])
    for note in others:
        own_events.rows([note, note])
        assert own_events.consume_entry_event(note)
    assert own_events.consume_entry_event(kept)


def test_our_sockets_stay_ours_and_of_processes_the_last_eight(own_events):
    own_events.port(1)
    for process_id in range(10, 20):
        own_events.register_child(process_id)
    assert [*filter(own_events.is_own_port_id, range(30))] == [1, *range(12, 20)]


def test_a_devices_events_are_skipped_only_while_it_is_filled(own_events):
    filled = []
    with own_events.suppress_fdb_events(7):
        own_events.fill = filled.append
    with own_events.suppress_fdb_events(0), pytest.raises(KeyError), own_events.suppress_fdb_events(8):
        raise KeyError
    assert filled == [8, 0]


@pytest.mark.usefixtures("clock")
def test_notes_that_are_still_needed_are_not_walked_for_each_new_one(monkeypatch):
    visits = []

    class Counted(str):
        def __hash__(self):
            visits.append(self)
            return 1

    monkeypatch.setattr(module, "_SORTS_MAX", 4)
    monkeypatch.setattr(module, "_DEVICES_MAX", 4)
    own_events = OwnEvents()
    own_events.has_listener = True
    for name in (Counted("first"), *map(str, range(200))):
        own_events.device(name, None)
        own_events.run(name, True, 7, MACS, None)
    assert len(visits) < 50
