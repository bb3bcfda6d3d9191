import json
from typing import Annotated

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import BadRequest
from meshd.system.http.body import JSON_DEPTH, convert_to_type, decode, json_nesting_depth


class Inner(msgspec.Struct, forbid_unknown_fields=True):
    cookie: int


class Form(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    mtu: int | None = None
    netns: Inner | None = None


def nesting(value) -> int:
    """The oracle: depth of a decoded value, counted on the value instead of the text."""
    if isinstance(value, dict):
        return 1 + max(map(nesting, value.values()), default=0)
    if isinstance(value, list):
        return 1 + max(map(nesting, value), default=0)
    return 0


texts = st.text('[]{}"\\,: a\né😀')  # the characters that could be mistaken for structure, and a few others
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | texts,
    lambda inner: st.lists(inner) | st.dictionaries(texts, inner),
    max_leaves=12,
)


@given(json_values, st.booleans())
def test_depth_of_text_is_depth_of_the_value(value, ascii_only):
    assert json_nesting_depth(json.dumps(value, ensure_ascii=ascii_only).encode(), 1000) == nesting(value)


@pytest.mark.parametrize(
    "body, line",
    [
        (b"", "the request has no body"),
        (b"{}", "name: missing"),
        (b'{"name":1}', "name: expected `str`, got `int`"),
        (b'{"name":"a","mtu":"x"}', "mtu: expected `int | null`, got `str`"),
        (b'{"name":"a","mtU":1}', "mtU: unknown field"),
        (b'{"name":"a","netns":{"cookie":"1"}}', "netns.cookie: expected `int`, got `str`"),
        (b'{"name":"a","netns":{}}', "netns.cookie: missing"),
        (b'{"name":"a","netns":{"cookie":1,"x":2}}', "netns.x: unknown field"),
        (b"[]", "body: expected `object`, got `array`"),
    ],
)
def test_an_error_is_one_line_that_names_the_field(body, line):
    with pytest.raises(BadRequest) as caught:
        decode(body, Form)
    assert caught.value.what == line


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b'{"name":"a"} {"name":"b"}',
        b'{"name":"a"}garbage',
        b'{"name":"\xff"}',
        b'{"name":"a","mtu":' + b"9" * 30_000 + b"}",
        b'{"name":"a","mtu":1e999}',
        b'"' + b'\\"' * 30_000,
        b"\x00" * 100,
        b'{"name":' + b"[" * 30_000 + b"]" * 30_000 + b"}",
        b'{"x":' * 10_000,
    ],
)
def test_hostile_bodies_are_bad_requests_of_one_line(body):
    with pytest.raises(BadRequest) as caught:
        decode(body, Form)
    assert "\n" not in caught.value.what
    assert len(caught.value.what) < 200


def test_the_depth_limit_is_exact():
    def nested(levels: int) -> bytes:
        return b"[" * levels + b"]" * levels

    decode(nested(JSON_DEPTH), list)
    with pytest.raises(BadRequest, match="nested deeper"):
        decode(nested(JSON_DEPTH + 1), list)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_may_be_sent_as_it_is(encoding):
    assert decode('{"name":"a"}\r\n'.encode(encoding), Form) == Form("a")


def test_what_is_no_json_is_named():
    with pytest.raises(BadRequest, match=r"\(byte 1\): found '\\u201cname"):
        decode("{\u201cname\u201d: 1}".encode(), Form)


class Described(msgspec.Struct):
    word: Annotated[str, "a note", msgspec.Meta(pattern="^a"), msgspec.Meta(description="a word")] = "a"
    bare: Annotated[str, msgspec.Meta(pattern="^a")] = "a"
    inner: "Described | None" = None


@pytest.mark.parametrize(
    ("body", "line"),
    [
        (b'{"word":"b"}', "word: not a word"),
        (b'{"word":1}', "word: expected `str`, got `int`"),
        (b'{"bare":"b"}', "bare: expected `str` matching regex '^a'"),
        (b'{"inner":{"bare":"b"}}', "inner.bare: expected `str` matching regex '^a'"),
        (b"{", "body: not JSON: Input data was truncated"),
        (b"x" * 99, f"body: not JSON: JSON is malformed: invalid character (byte 0): found '{'x' * 30}'"),
        ('\ufeff{"word":"b"}'.encode("utf-16-be"), "word: not a word"),
    ],
)
def test_an_error_adds_a_description_or_an_excerpt_only_where_there_is_one(body, line):
    with pytest.raises(BadRequest) as caught:
        decode(body, Described)
    assert caught.value.what == line


@pytest.mark.parametrize(("where", "field"), [("", "cookie"), ("args", "args.cookie")])
def test_a_wrong_part_of_a_request_is_named_by_its_place(where, field):
    with pytest.raises(BadRequest, match=f"^{field}: expected `int`, got `str`$"):
        convert_to_type({"key": {"cookie": "1"}}, dict[str, Inner], where)


def test_counting_stops_at_the_first_depth_that_is_too_much():
    assert json_nesting_depth(b"[" * 100, 16) == 17
    assert json_nesting_depth(b"[" + b"{}," * 100 + b"[]]", 16) == 2
    assert (json_nesting_depth(b"[[[],[[]]]]", 16), json_nesting_depth(b"[][]", 16)) == (4, 1)


def test_a_part_that_is_wrong_as_a_whole_is_named_too():
    with pytest.raises(BadRequest, match=r"^args: expected `object`, got `int`$"):
        convert_to_type(7, Inner, "args")


class Bounded(msgspec.Struct):
    names: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=3)], ...], msgspec.Meta(max_length=2)] = ()
    labels: Annotated[dict[str, str], msgspec.Meta(max_length=1)] | None = None


@pytest.mark.parametrize(
    ("said", "what", "hint"),
    [
        ({"names": ["a", "b", "c"]}, "names: more than 2 entries", "give fewer"),
        ({"labels": {"a": "", "b": ""}}, "labels: more than 1 entries", "give fewer"),
        ({"names": ["a", "long"]}, "names[1]: more than 3 characters", "shorten it"),
    ],
)
def test_what_is_too_long_is_told_with_its_limit(said, what, hint):
    for read in (
        lambda: decode(json.dumps(said).encode(), Bounded),
        lambda: convert_to_type(said, Bounded, ""),
    ):
        with pytest.raises(BadRequest) as caught:
            read()
        assert (str(caught.value), caught.value.hint) == (f"{what}; nothing was changed", hint)
