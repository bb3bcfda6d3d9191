"""Where attributes and messages begin and end."""

import struct

import pytest

from meshd.system.kernel.netlink import frames


def head(size, kind):
    return struct.pack("=HH", size, kind)


def test_an_attribute_is_padded_and_its_length_is_without_that():
    assert frames.pack_attribute(3, b"a") + frames.pack_nested(4, b"") == head(5, 3) + b"a\0\0\0" + head(
        4, 0x8004
    )


@pytest.mark.parametrize(
    "rest", [b"", b"\5\0", head(3, 9) + head(4, 8), head(6, 9) + b"x"], ids=["none", "half", "short", "long"]
)
def test_attributes_are_read_without_their_flags_up_to_a_broken_one(rest):
    data = b"skip" + head(5, 0x4003) + b"a\0\0\0" + head(4, 0x8004) + rest
    assert frames.parse_attributes(data + head(4, 7), 4, len(data)) == {3: b"a", 4: b""}


@pytest.mark.parametrize("rest", [b"", bytes(15), struct.pack("=I12x", 15)], ids=["none", "half", "short"])
def test_messages_are_walked_over_their_padding_up_to_a_broken_one(rest):
    chunk = frames.pack_request(20, 0x400, b"a") + bytes(3) + frames.pack_request(3, 0, b"") + rest
    assert [*frames.split_messages(chunk)] == [(20, 0x401, 0, 17), (3, 1, 20, 36)]


@pytest.mark.parametrize(
    ("last", "length"),
    [
        (frames.pack_request(28, 0, b"else"), 20),
        (frames.pack_request(frames.NLMSG_DONE, 0, b"same"), 0),
        (frames.pack_request(28, frames.DUMP_INTR, b"same"), 0),
        (frames.pack_request(28, 0x100, b"same"), 0),
        (frames.pack_request(28, 0, b"same" * 6), 0),
        (frames.pack_request(28, 0, b"same")[:16], 0),
    ],
)
def test_messages_are_alike_where_length_type_and_flags_are(last, length):
    assert frames.uniform_message_length(frames.pack_request(28, 0, b"same") * 3 + last) == length


@pytest.mark.parametrize("chunk", [b"", bytes(15), bytes(32)])
def test_what_holds_no_message_is_not_alike(chunk):
    assert frames.uniform_message_length(chunk) == 0
