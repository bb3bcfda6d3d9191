"""A settings file that is no TOML, or whose values are not what they look like, is one line: where, what, what to write."""

import tracemalloc

import pytest

from meshd.errors import ConfigError
from meshd.toml import read

BAD = [
    (
        "[host]\nname = \u201chost1\u201d",
        'not TOML: Invalid value (at line 2, column 8): found U+201C (left double quotation mark): write "',
    ),
    (
        'seeds = ["192.0.2.2:7947\u201d, "192.0.2.3:7947"]',
        'not TOML: Unclosed array (at line 1, column 29): found U+201D (right double quotation mark): write "',
    ),
    (
        'name =\u00a0"host1"  # don\u2019t',
        "not TOML: Invalid value (at line 1, column 7): found U+00A0 (no-break space): write a space",
    ),
    (
        "port = \uff17\uff19",
        "not TOML: Invalid value (at line 1, column 8): found U+FF17 (fullwidth digit seven): write 7",
    ),
    ("```toml\n[host]\n```", "not TOML: Invalid statement (at line 1, column 1): found '```toml'"),
    ("a = 1\na = 2", "not TOML: Cannot overwrite a value (at line 2, column 6)"),
    (
        f"a = {'b' * 21}  # don\u2019t",
        f"not TOML: Invalid value (at line 1, column 5): found '{'b' * 20}'",
    ),
    ('a = " b"', "a: ' b' has leading or trailing white space: remove it"),
    ("a =", "not TOML: Invalid value (at line 1, column 4)"),
    ('a = "b"\n[c]\nd = 1\ne = ["f", "g "]', "c.e: 'g ' has leading or trailing white space: remove it"),
    (
        '[gossip]\nbind = "192.0.2.1 "',
        "gossip.bind: '192.0.2.1 ' has leading or trailing white space: remove it",
    ),
    (
        '[gossip]\nseeds = ["192.0.2.\uff12:7947"]',
        "gossip.seeds: '192.0.2.\uff12:7947' has U+FF12 (fullwidth digit two): write 2",
    ),
    (
        'state_dir = "/var/lib/meshd\u200b"',
        "state_dir: '/var/lib/meshd\\u200b' has U+200B (zero width space): remove it",
    ),
]


@pytest.mark.parametrize(("text", "what"), BAD)
def test_what_is_wrong_is_named_with_its_place(text, what):
    with pytest.raises(ConfigError) as caught:
        read(text, "f")
    assert caught.value.what == f"f: {what}"


@pytest.mark.parametrize("form", ["{} = 1", " [{}]", "[[{}]]"])
@pytest.mark.parametrize("part", ["a", ' "a\\"" ', "'a'"])
def test_a_key_of_very_many_parts_is_refused_before_it_is_parsed(form, part):
    assert read(form.format(".".join(32 * [part])), "f")
    with pytest.raises(ConfigError) as caught:
        read("# " + "a." * 99 + "\n" + form.format(".".join(33 * [part])), "f")
    assert caught.value.what == "f: line 2: a key has more than 32 parts"


@pytest.mark.parametrize("form", ["a = {{{} = 1}}", 'a = [{{b = "#", {} = 1}}]', "a = {{ {}"])
def test_so_is_one_in_an_inline_table_but_not_a_long_name_in_a_comment(form):
    with pytest.raises(ConfigError) as caught:
        read("# the zone, " + "0." * 32 + "ip6.arpa\n" + form.format("b." * 128 + "c"), "f")
    assert caught.value.what == "f: line 2: a key has more than 32 parts"


def test_a_long_name_of_a_table_is_not_copied_for_each_of_its_keys():
    text = f"[{'t' * 20_000}]\n" + "".join(f'k{number} = ""\n' for number in range(500))
    tracemalloc.start()
    try:
        read(text, "f")
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "text", ["a = " + ("{" + "b." * 99 + "c = ") * 20 + "1" + "}" * 20, "a = " + "[" * 2000 + "]" * 2000]
)
def test_values_that_are_nested_too_deeply_are_an_error_like_others(text):
    with pytest.raises(ConfigError, match="f: not TOML: maximum recursion depth"):
        read(text, "f")


def test_a_word_without_quotes_is_an_error_that_says_how_words_are_written():
    for text in ("name = host1", "open_forward = True"):
        with pytest.raises(ConfigError) as caught:
            read(text, "f")
        assert "straight quotes" in caught.value.hint


def test_a_path_may_hold_whatever_can_be_seen():
    assert read('a = "/srv/l\u2019été"', "f") == {"a": "/srv/l\u2019été"}


@pytest.mark.parametrize("text", ["a = 1\na = 2", "port = \uff17"])
def test_other_errors_say_nothing_of_quotes(text):
    with pytest.raises(ConfigError) as caught:
        read(text, "f")
    assert caught.value.hint == ""
