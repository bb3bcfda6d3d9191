"""Finding the line of a value in a TOML file."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.features.apply.lines import format_key_path, index_line_numbers, key, line_of, quote_toml_string

TEXT = """\
# [a] comment = "with tokens"
text = '''
[not.a.table]
'''
when = 2020-01-02 03:04:05
[ a . "b.c" ]
list = [  # ]
  { x = "}\\"", y.z = [1, [2]] },

  { x = \"\"\"
two\"\"\"\" }, 3,
]
[[a.rows]]
[[a.rows]]
x = 1
[a.rows.inner]
y = ''"""


@pytest.mark.parametrize(
    "place, line",
    [
        (("when",), 5),
        (("not",), 0),
        (("a", "b.c"), 6),
        (("a", "b.c", "list", 0, "y", "z", 1, 0), 8),
        (("a", "b.c", "list", 1, "missing"), 10),
        (("a", "b.c", "list", 2), 11),
        (("a", "rows", 0, "x"), 13),
        (("a", "rows", 1, "x"), 15),
        (("a", "rows", 1, "inner", "y"), 17),
    ],
)
def test_a_value_is_found_on_its_line_and_a_missing_one_at_its_parent(place, line):
    assert tomllib.loads(TEXT)
    assert line_of(index_line_numbers(TEXT), place) == line


def test_a_place_is_written_as_the_file_would_write_it():
    assert format_key_path(("a", "b.c", 0, "x")) == 'a."b.c"[1].x'


@given(st.text(), st.text())
def test_any_key_and_string_survive_quoting(name, value):
    text = f"\n{key(name)} = {quote_toml_string(value)}"
    assert tomllib.loads(text) == {name: value}
    assert line_of(index_line_numbers(text), (name,)) == 2
