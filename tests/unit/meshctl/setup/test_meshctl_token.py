"""A token comes back as it went in, and anything else is one clear line: never a key that is almost right."""

import base64
import hashlib
import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshctl.errors import WrongUsage
from meshctl.setup.token import Token, decode, encode, new_ring_key_text, read

KEY = new_ring_key_text(bytes(range(34)))
TOKEN = Token(("192.0.2.1:7947", "[2001:db8::1]:7947"), KEY, ("fd00:1:2::/48",))
TEXT = encode(TOKEN)
ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


def sealed(document: object) -> str:
    """Make a token with a right checksum around any document."""
    body = document if isinstance(document, bytes) else json.dumps(document).encode()
    check = hashlib.sha256(body).digest()[:4]
    return "meshd1." + base64.urlsafe_b64encode(body + check).decode().rstrip("=")


def typed(text: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BytesIO(text.encode()))


def refusal(text: str) -> str:
    with pytest.raises(WrongUsage) as caught:
        decode(text)
    assert "\n" not in caught.value.what
    assert "\n" not in caught.value.hint
    return caught.value.what


def test_a_token_comes_back_as_it_went_in():
    assert decode(TEXT) == TOKEN
    assert decode(f"  {TEXT}\n") == TOKEN


@pytest.mark.parametrize("ends", ["\n", "\r\n", " \n  "], ids=["unix", "windows", "quoted in a mail"])
def test_a_token_that_was_broken_into_lines_is_whole(ends):
    broken = ends.join(TEXT[at : at + 60] for at in range(0, len(TEXT), 60))
    assert decode(broken) == decode(f"\ufeff{broken}") == TOKEN
    assert read(typed(f"{broken}\nwhat follows")) == TOKEN


PASTED = {
    "mail": f"> {TEXT[:70]}\n> {TEXT[70:]}",
    "soft hyphens": f"{TEXT[:30]}\u00ad{TEXT[30:]}",
    "zero-width spaces": f"\u200b{TEXT[:30]}\u200b{TEXT[30:]}\u2060",
    "no-break spaces": f"\u00a0{TEXT}\u00a0",
    "typographic quotes": f"\u201c{TEXT}\u201d",
    "low quotes": f"\u201e{TEXT}\u201c",
    "straight quotes": f"'{TEXT}'",
    "backticks": f"`{TEXT}`",
    "angle brackets": f"<{TEXT}>",
    "full stop": f"{TEXT}.",
    "comma": f"{TEXT}, then look at it",
    "quoted-printable": f"{TEXT[:75]}=\n{TEXT[75:]}",
    "emphasis of a chat": f"_{TEXT}_",
    "capital of a phone": f"M{TEXT[1:]}",
    "next sentence": f"{TEXT}.Then look at it",
    "fullwidth": TEXT.translate({code: code + 0xFEE0 for code in range(0x21, 0x7F)}),
    "command": f"meshctl join {TEXT}",
    "sudo": f"$ sudo meshctl join {TEXT}",
    "ssh": f"ssh meshd1.example.com meshctl join '{TEXT}'",
    "what init prints": f"wrote /etc/meshd/meshd.toml and keyring\non each further host, as root:\n  meshctl join {TEXT}",
    "json": json.dumps({"seeds": list(TOKEN.seeds), "token": TEXT, "join": f"meshctl join {TEXT}"}),
    "json in another order": json.dumps(
        {"join": f"meshctl join {TEXT}", "start": "meshd --config /f", "token": TEXT}
    ),
    "json without spaces": json.dumps({"token": TEXT, "seeds": list(TOKEN.seeds)}, separators=(",", ":")),
}


@pytest.mark.parametrize("pasted", PASTED.values(), ids=PASTED)
def test_what_a_token_was_copied_with_is_no_part_of_it(pasted):
    assert decode(pasted) == read(typed(pasted)) == TOKEN


def test_hyphens_that_an_editor_wrote_otherwise_are_hyphens():
    texts = (encode(Token(TOKEN.seeds, new_ring_key_text(n.to_bytes(34)))) for n in range(100_000))
    text = next(text for text in texts if "--" in text)  # only a checksum has any
    for plain, others in {"--": "\u2013\u2014", "-": "\u2010\u2011\u2212"}.items():
        assert {decode(text.replace(plain, other)) for other in others} == {decode(text)}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_a_file_from_windows_is_read(encoding):
    mark = "\ufeff" if encoding == "utf-16-be" else ""
    assert read(io.TextIOWrapper(io.BytesIO(f"{mark}\r\n{TEXT}\r\n".encode(encoding)))) == TOKEN


@pytest.mark.parametrize("between", [" ", " \\\n    "])
def test_flags_that_were_copied_with_a_token_are_not_lost_silently(between):
    command = f"meshctl join {TEXT}{between}--name web"
    for reader in (decode, lambda text: read(typed(text))):
        with pytest.raises(WrongUsage, match="unexpected text after the token: --name web"):
            reader(command)


def test_reading_ends_with_an_empty_line_or_with_more_than_any_token_has():
    lines = typed(f"{TEXT[:60]}\n\nwhat follows")
    with pytest.raises(WrongUsage, match="damaged"):
        read(lines)
    assert lines.read() == "what follows"
    with pytest.raises(WrongUsage, match="does not begin with"):
        read(typed("y\n" * 10_000))
    with pytest.raises(WrongUsage, match="does not begin with"):
        read(typed(""))


def test_a_key_is_an_id_and_32_bytes():
    key_id, encoded = KEY.split(":")
    assert (key_id, base64.b64decode(encoded)) == ("0001", bytes(range(2, 34)))


SEEDS = st.lists(
    st.one_of(st.ip_addresses(v=4).map(str), st.ip_addresses(v=6).map(lambda ip: f"[{ip}]")),
    min_size=1,
    max_size=16,
)


@given(SEEDS, st.integers(1, 65535), st.binary(min_size=34, max_size=34))
def test_every_token_comes_back(hosts, port, entropy):
    token = Token(tuple(f"{host}:{port}" for host in hosts), new_ring_key_text(entropy))
    assert decode(encode(token)) == token


@given(st.integers(0, len(TEXT) - 1), st.sampled_from(ALPHABET))
def test_any_one_character_changed_is_noticed(place, character):
    mangled = TEXT[:place] + character + TEXT[place + 1 :]
    if mangled not in (TEXT, TEXT.capitalize()[0] + TEXT[1:]):
        refusal(mangled)


@given(st.integers(0, len(TEXT) - 1))
def test_a_token_cut_short_anywhere_is_noticed(length):
    refusal(TEXT[:length])


@given(st.text(max_size=300))
def test_no_text_at_all_makes_anything_but_a_refusal(text):
    refusal(text)
    refusal("meshd1." + text)


@given(st.recursive(st.none() | st.integers() | st.text(max_size=5), lambda inner: st.lists(inner) | st.dictionaries(
    st.sampled_from(["seeds", "key", "v6", "x"]), inner)))  # fmt: skip
def test_a_right_checksum_around_anything_else_is_refused(document):
    refusal(sealed(document))


MANGLED = [
    ("", "that is not a meshd token: it does not begin with meshd1."),
    ("SWMTKN-1-abc", "that is not a meshd token: it does not begin with meshd1."),
    ("meshd2.abcd", "the token is from another version of meshd: meshd2"),
    (TEXT[:40] + "\u2014" + TEXT[40:], "the token is damaged: its checksum does not match"),
    (TEXT[:-1], "the token is damaged: its checksum does not match"),
    (TEXT.swapcase().replace("MESHD1", "meshd1"), "the token is damaged: its checksum does not match"),
    ("meshd1.A", "the token is damaged: its checksum does not match"),
    ("meshd1." + "A" * 5000, "the token is damaged: its checksum does not match"),
    (sealed(b"\xff"), "the token's content is invalid: its seeds or key are malformed"),
    (sealed({"seeds": [], "key": KEY}), "the token's content is invalid: it must have 1 to 16 seeds"),
    (sealed({"seeds": ["192.0.2.1"], "key": KEY}), "the token's content is invalid: seed '192.0.2.1' is not ADDRESS:PORT"),
    (sealed({"seeds": ["192.0.2.1:0"], "key": KEY}), "the token's content is invalid: seed '192.0.2.1:0' is not ADDRESS:PORT"),
    (sealed({"seeds": ["192.0.2.1:65536"], "key": KEY}), "the token's content is invalid: seed '192.0.2.1:65536' is not ADDRESS:PORT"),
    (sealed({"seeds": ["host:7947"], "key": KEY}), "the token's content is invalid: its seeds or key are malformed"),
    (sealed({"seeds": ["2001:db8::1:7947"], "key": KEY}), "the token's content is invalid: its seeds or key are malformed"),
    (sealed({"seeds": ["192.0.2.1:7947"], "key": "AAAA"}), "the token's content is invalid: its key is not KEYID:BASE64"),
    (sealed({"seeds": ["192.0.2.1:7947"], "key": "1f2e:AAAA"}), "the token's content is invalid: its key is not 32 bytes long"),
]  # fmt: skip


@pytest.mark.parametrize("text, what", MANGLED)
def test_a_mangled_token_is_one_clear_line_and_status_2(meshctl, tmp_path, text, what):
    assert refusal(text) == what
    result = meshctl("join", "--config-dir", str(tmp_path / "etc"), "--", text)
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.splitlines()[0] == f"error: {what}"
    assert not (tmp_path / "etc").exists()


@pytest.mark.parametrize("token", [Token((), KEY), Token(("h:1",), KEY), Token(("192.0.2.1:1",), "1:2")])
def test_what_could_not_be_read_is_never_written(token):
    with pytest.raises(ValueError):
        encode(token)


def test_a_token_is_written_as_every_version_reads_it():
    assert encode(Token(TOKEN.seeds[:1], KEY)) == (
        "meshd1.eyJzZWVkcyI6WyIxOTIuMC4yLjE6Nzk0NyJdLCJrZXkiOiIwMDAxOkFnTUVCUVl"
        "IQ0FrS0N3d05EZzhRRVJJVEZCVVdGeGdaR2hzY0hSNGZJQ0U9In1RvDA_"
    )
    fields = {
        "seeds": ("192.0.2.1:65535",) * 16,
        "key": KEY,
        "v6": TOKEN.v6,
        "operator": "a" * 64,
        "secret": "b" * 64,
    }
    assert decode(sealed({**fields, "newer": 1})) == decode(encode(Token(**fields))) == Token(**fields)


@pytest.mark.parametrize(
    "wrong",
    [
        {"seeds": ["192.0.2.1:1"] * 17}, {"seeds": ["[::11:1"]}, {"seeds": ["1::1]:1"]}, {"key": f"{KEY}\n"},
        {"key": f"0{KEY}"}, {"v6": ["10.0.0.0/8"]}, {"operator": "a" * 63}, {"secret": "g" * 64}, {"newer": "x" * 3000},
        {"seeds": ["192.0.2.1:1", "host:1"]}, {"seeds": ["192.0.2.1:1_0"]}, {"v6": ["fd00::/48", "fd00::1/48"]},
        {"seeds": 1}, {"key": 1}, {"key": new_ring_key_text(bytes(35))}, {"operator": "a" * 65}, {"secret": "b" * 65},
    ],
)  # fmt: skip
def test_one_wrong_field_spoils_a_token(wrong):
    refusal(sealed({**TOKEN._asdict(), **wrong}))


def test_the_unused_bits_of_the_last_character_count_too():
    text = sealed(b"{ }")
    assert "damaged" in refusal(text[:-1] + ALPHABET[ALPHABET.index(text[-1]) + 1])
    assert "damaged" in refusal("meshd1.")


@pytest.mark.parametrize("text", [TEXT, f"M{TEXT[1:]}"], ids=["plain", "capital"])
def test_reading_skips_empty_lines_before_a_token_and_waits_for_none_after_it(text):
    lines = typed(f"\n\n{text}\nwhat follows")
    assert (read(lines), lines.read()) == (TOKEN, "what follows")


def test_input_without_end_is_not_read_to_its_end():
    lines = typed("y" * 40_000)
    with pytest.raises(WrongUsage):
        read(lines)
    assert lines.read()


@pytest.mark.parametrize("body", [b"{}", b"[]", b"[" * 3000], ids=["empty", "list", "deep"])
def test_a_token_without_seeds_and_key_is_refused(body):
    assert refusal(sealed(body)).endswith("its seeds or key are malformed")
