"""Files are read in any encoding that says which it is; what only looks like ASCII is named, or taken for it."""

import pytest

from meshd.text import decode, describe_first_lookalike, escaped, replace_ascii_lookalikes

TEXT = "[log]\nlevel = 'info'  # größer\n"


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"], ids=str
)
@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"], ids=["unix", "windows", "mac"])
def test_a_file_is_the_same_text_however_it_was_saved(encoding, ends):
    assert decode(TEXT.replace("\n", ends).encode(encoding)) == TEXT


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"], ids=["unix", "windows", "mac"])
def test_bytes_that_are_no_text_are_named_with_their_line(ends):
    with pytest.raises(ValueError, match="line 2: byte 0xF6 is not UTF-8 text"):
        decode(TEXT.replace("\n", ends).encode("cp1252"))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("ok \u201ctrue\u201d", 'U+201C (left double quotation mark): write "'),
        ("\u2018", "U+2018 (left single quotation mark): write '"),
        ("a\u00a0b", "U+00A0 (no-break space): write a space"),
        ("a\u200bb", "U+200B (zero width space): remove it"),
        ("\u2013", "U+2013 (en dash): write -"),
        ("\uff17", "U+FF17 (fullwidth digit seven): write 7"),
        ("\u0667", "U+0667 (arabic-indic digit seven): write 7"),
        ("\uff1d", "U+FF1D (fullwidth equals sign): write ="),
        ("\u3001", "U+3001 (ideographic comma): write ,"),
        ("\u3002", "U+3002 (ideographic full stop): write ."),
        ("größer, ²", ""),
    ],
)
def test_the_first_character_that_only_looks_right_is_named_with_what_to_write(text, said):
    assert describe_first_lookalike(text) == said


def test_what_was_meant_is_ascii():
    assert (
        replace_ascii_lookalikes("\u200b\u201c\uff17\uff19\uff14\uff17\u201d\u00a0\u2212 é") == '"7947" - é'
    )


def test_no_terminal_obeys_what_is_shown():
    assert escaped("a\x1b[31m\n\u202e\udcff é") == "a\\x1b[31m\\n\\u202e\\udcff é"
