"""The records in which the executable and the daemon talk, and the queue of those that no daemon took."""

import struct

import pytest

from meshcni import plugin
from meshd.errors import BadRequest
from meshd.runtimes.cni import records
from meshd.runtimes.cni.records import CniCall
from meshd.system.kernel.devices.inside import Step


def test_each_record_of_a_request_has_its_field():
    said = {b"V": b"1", b"E": b"A=b=c\0\0D=\xff", b"C": b"{}", b"T": b"2", b"K": struct.pack("=Q", 2**62 + 7)}
    said |= {b"L": b"link", b"A": b"addresses", b"R": b"routes", b"S": b"5,-,66"}
    assert records.parse_request(plugin.pack_records(said.items())) == CniCall(
        {"A": "b=c", "D": "\ufffd"}, b"{}", 2, 2**62 + 7, b"link", b"addresses", b"routes", sockets={5, 66}
    )


def test_only_an_executable_that_says_so_looks_at_sockets():
    assert records.parse_request(b"V\0\0\0\x011") == CniCall({}, b"")
    assert records.parse_request(b"V\0\0\0\x011S\0\0\0\0") == CniCall({}, b"", looks=True)


@pytest.mark.parametrize("rest", [b"C\0\0\0", b"C\0\0\0\2a"])
def test_a_last_record_that_lacks_one_byte_is_refused(rest):
    with pytest.raises(BadRequest, match="truncated"):
        records.parse_request(b"V\0\0\0\x011" + rest)


def test_each_kind_of_step_has_its_tag_and_the_output_comes_last():
    steps = [
        Step(False, "ä", b"m", 3, 4),
        Step(True, "w", b""),
        Step(True, "w", b"m", optional=True),
        Step(True, "w", b"m"),
    ]
    assert plugin.unpack_records(records.success_response(b"out", steps)) == [
        (b"h", b"\0\3\0\4\0\2\xc3\xa4m"),
        (b"d", b"\0\0\0\0\0\1w"),
        (b"t", b"\0\0\0\0\0\1wm"),
        (b"i", b"\0\0\0\0\0\1wm"),
        (b"O", b"out"),
        (b".", b""),
    ]


def test_a_refusal_has_three_fields_of_one_line_each():
    assert plugin.unpack_records(records.encode_error_response(7, "a\0b\n c", "d\0e"))[0] == (
        b"F",
        b"7\0a b c\0d e",
    )


def test_all_sockets_are_asked_about_at_once():
    assert plugin.unpack_records(records.ask_socket_owner([5, 66]))[0] == (b"s", b"5,66")


def test_the_queue_is_read_oldest_first_without_what_is_half_written_or_unreadable(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "CNI_BODY_MAX_BYTES", 2)
    assert [*records.queued_del_requests(tmp_path)] == []
    folder = tmp_path / "cni-del"
    (folder / "2").mkdir(parents=True)
    for name in ("4", "1", ".0", "5", "3"):
        (folder / name).write_text(name * 3)
    assert [*records.queued_del_requests(tmp_path)] == [(folder / name, name.encode() * 2) for name in "1345"]
