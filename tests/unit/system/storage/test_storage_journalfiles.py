"""What a journal or snapshot is taken for: whole, cut short, damaged, or a later version's."""

import contextlib

import pytest

from meshd.core.wire.codec import decode_item, encode_item
from meshd.errors import StateError
from meshd.model import Item, Key, Kind, Unchecked, Version
from meshd.system.storage.journal import Journal
from meshd.system.storage.journalfiles import (
    LaterFormatError,
    pack_entries,
    pack_record,
    pack_snapshot,
    read_journal,
    read_snapshot,
)

MAGIC = b"meshdjn1"
KEY = Key(34, b"e" * 16)
RECORD = pack_record(pack_entries([KEY]))  # 34 bytes
TORN = RECORD[:-1] + b"?"


@pytest.mark.parametrize(
    ("data", "records", "good", "cut", "damaged"),
    [
        pytest.param(MAGIC[:5], 0, 0, 0, "", id="cut in its magic"),
        pytest.param(MAGIC, 0, 8, 0, "", id="empty"),
        pytest.param(MAGIC + RECORD + TORN, 1, 42, 34, "", id="last record torn"),
        pytest.param(MAGIC + TORN + RECORD + TORN + RECORD, 2, 144, 0, "at byte 8 of 144", id="two places"),
        pytest.param(MAGIC + TORN + RECORD + RECORD[:20], 1, 76, 20, "at byte 8 of 96", id="damaged and cut"),
        pytest.param(MAGIC + bytes(34) + RECORD, 1, 76, 0, "at byte 8 of 76", id="a hole of zeros"),
        pytest.param(MAGIC + b"?" + RECORD, 1, 43, 0, "at byte 8 of 43", id="a stray byte"),
        pytest.param(MAGIC + b"?" * 12, 0, 20, 0, "at byte 8 of 20", id="last header damaged"),
        pytest.param(MAGIC + b"?" * 11 + bytes(9), 0, 28, 0, "at byte 8 of 28", id="damaged before zeros"),
        pytest.param(MAGIC + pack_record(b"") + RECORD, 1, 54, 0, "at byte 8 of 54", id="no body"),
        pytest.param(
            MAGIC + b"?" + pack_record(bytes(99))[:12] + RECORD,
            1,
            55,
            0,
            "at byte 8 of 55",
            id="a stray header",
        ),
        pytest.param(bytes(8) + RECORD, 1, 42, 0, "at its beginning", id="no magic"),
    ],
)
def test_a_journal_gives_all_its_whole_records_and_says_where_the_first_is_lost(
    tmp_path, data, records, good, cut, damaged
):
    (tmp_path / "journal").write_bytes(data)
    harm = (f"damaged {damaged}", MAGIC + RECORD * records) if damaged else ("", b"")
    assert read_journal(tmp_path / "journal") == ([KEY] * records, good, cut, *harm)


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (b"\0\0\0\1", "entry header cut short"),
        (b"\0\0\0\x11\2short", "entry cut short"),
        (b"\0\0\0\1\1\xc0", "item: bad-item"),
        (b"\0\0\0\0\2", "entry of unknown type 2"),
        (b"\0\0\0\x11\3" + bytes(17), "entry of unknown type 3"),
    ],
)
def test_a_whole_record_that_does_not_decode_is_a_later_versions(tmp_path, body, why):
    (tmp_path / "journal").write_bytes(MAGIC + pack_record(body))
    with pytest.raises(LaterFormatError, match=why):
        read_journal(tmp_path / "journal")


@pytest.mark.parametrize(
    ("read", "data", "why"),
    [
        (read_journal, b"hello", "not a meshd file"),
        (read_journal, b"meshdjnd", "not a meshd file"),
        (read_snapshot, b"?" * 50, "not a meshd file"),
        (read_snapshot, pack_snapshot([])[:-1], "shorter than its header"),
        (read_snapshot, pack_snapshot([])[:17] + b"\1" + pack_snapshot([])[18:], "checksum does not match"),
    ],
)
def test_a_damaged_file_is_not_taken_for_a_later_versions(tmp_path, read, data, why):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(ValueError, match=why) as caught:
        read(tmp_path / "file")
    assert caught.type is ValueError


@pytest.mark.parametrize(
    ("name", "data", "found"),
    [("other", b"", False), ("journal", b"mesh", True), ("snapshot", pack_snapshot([]), True)],
)
def test_an_empty_state_is_told_from_none(tmp_path, name, data, found):
    (tmp_path / name).write_bytes(data)
    with contextlib.closing(Journal(tmp_path)) as journal:
        assert (journal.load(), journal.found) == ([], found)
    assert (tmp_path / "journal").read_bytes() == MAGIC


def test_two_damaged_snapshots_are_refused_and_left(tmp_path):
    held = {"snapshot": b"?", "snapshot.prev": b"?", "journal.prev": MAGIC}
    for name, data in held.items():
        (tmp_path / name).write_bytes(data)
    with pytest.raises(StateError, match=r"snapshot\.prev: shorter than its header; nothing was changed"):
        Journal(tmp_path).load()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == held


@pytest.mark.parametrize("members", [1024, 3600])
def test_an_earlier_versions_list_of_too_many_members_is_read_and_shortened(tmp_path, members):
    me, others = b"m" * 16, [number.to_bytes(16) for number in range(members)]
    written = Item(Kind.UNCHECKED, me, Version(0, 1, me), Unchecked((*others, me)))
    (tmp_path / "journal").write_bytes(MAGIC + pack_record(pack_entries([written, KEY])))
    read, following = read_journal(tmp_path / "journal").entries
    assert read.body.hosts == (*others[-1023:], me)
    assert following == KEY
    assert decode_item(encode_item(read), local=True) == read
