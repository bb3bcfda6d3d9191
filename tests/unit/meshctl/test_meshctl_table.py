"""Tables: columns start at one place in every line, and nothing unprintable comes through."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshctl.table import format_value, key_value_lines, table

CELL = st.one_of(
    st.none(), st.booleans(), st.integers(), st.text(max_size=20), st.lists(st.text(max_size=5), max_size=3)
)


@pytest.mark.parametrize(
    "value, shown",
    [(None, "-"), ("", "-"), ([], "-"), (True, "yes"), (False, "no"), (0, "0"), (["a", "b"], "a,b"), ({"k": 1}, "k=1"),
     ("ä", "ä"), ("\x1b", "\\x1b"), ("\u202e", "\\u202e"), ({}, "-"), ({"a": True, "b": ("", 2)}, "a=yes,b=-,2")],
)  # fmt: skip
def test_values_are_shown_for_people(value, shown):
    assert format_value(value) == shown


@given(st.lists(st.tuples(CELL, CELL, CELL), max_size=5))
def test_columns_start_where_their_heads_do(rows):
    lines = table(("A", "B", "C"), rows)
    assert len(lines) == len(rows) + 1
    second, third = lines[0].index("B"), lines[0].index("C")
    for line, row in zip(lines[1:], rows, strict=True):
        assert line.isprintable()
        assert line[second:].startswith(format_value(row[1]).rstrip())
        assert line[third:] == format_value(row[2]).rstrip()


NAME = "payments-of-the-long-named-department-in-the-cluster-eu-0001"


@pytest.mark.parametrize("width", [60, 80, 200])
def test_a_table_is_no_wider_than_asked_and_long_names_keep_both_ends(width):
    rows = [[NAME, ["10.1.0.5", "fd12:3456:789a:1::5"], NAME, "up"], ["web", ["10.1.0.6"], "host1", "stale"]]
    head, first, second = table(("NAME", "IPS", "HOST", "STATE"), rows, width=width, cut=(0, 2))
    assert max(map(len, (head, first, second))) <= width
    assert first.startswith("payments")
    assert first.split()[0].endswith("0001")
    assert (NAME in first, "fd12:3456:789a:1::5" in first) == (width == 200, width == 200)
    assert second.split() == ["web", "10.1.0.6", "host1", "stale"]


def test_a_state_that_wants_attention_has_a_colour_and_a_name_that_is_the_same_word_has_none():
    lines = table(
        ("NAME", "STATE", "NOTES"), [["failed", "failed", "\x1b[1m"], ["b", "alive", "-"]], coloured=True
    )
    assert lines[1:] == ["failed  \x1b[31mfailed\x1b[0m  \\x1b[1m", "b       alive   -"]


def test_a_table_without_rows_is_its_head():
    assert table(("A", "BC"), []) == ["A  BC"]


def test_pairs_are_aligned():
    assert key_value_lines([("a", 1), ("long", [])]) == ["a:    1", "long: -"]


def test_no_terminal_obeys_a_path_that_a_command_prints(meshctl, tmp_path):
    result = meshctl("cni", "install", "--dir", str(tmp_path / "\x1b[31mred"))
    assert result.stdout == f"installed {tmp_path}/\\x1b[31mred/meshd\n"


@pytest.mark.parametrize(
    ("width", "line"),
    [
        (47, "abc  0123456789abcdef  0123456789ABCDEF  10,200"),
        (46, "abc  0123456789abcdef  0123456789ABCDEF  10,.."),
        (45, "abc  0123456..abcdef  0123456..ABCDEF  10,.."),
        (38, "abc  01234..bcdef  01234..BCDEF  10,.."),
        (10, "abc  012..def  012..DEF  10,.."),
    ],
)
def test_lists_give_way_first_and_then_the_widest_columns_share_the_room(width, line):
    row = ["abc", "0123456789abcdef", "0123456789ABCDEF", [10, 200]]
    assert table("ABCD", [row], width=width, cut=(1, 0, 2), coloured=True)[1] == line


def test_a_cell_that_just_fits_is_whole_and_letters_beside_an_escape_stay():
    assert table("A", [["x" * 20], ["0123456789"], ["ä\x1b"]], width=10, cut=[0])[1:] == [
        "xxxx..xxxx",
        "0123456789",
        "ä\\x1b",
    ]


def test_a_port_that_waits_for_confirmation_is_yellow():
    assert table(["STATE"], [["unconfirmed"]], coloured=True)[1] == "\x1b[33munconfirmed\x1b[0m"


def test_an_empty_word_among_plain_ones_is_a_dash():
    assert table("A", [["a"], [""]]) == ["A", "a", "-"]
