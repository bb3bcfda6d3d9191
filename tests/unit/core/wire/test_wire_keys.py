import base64
import hashlib
import hmac
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from wire_material import KEY, OLD_KEY

from meshd.core.wire.keys import (
    RING_KEYS_MAX,
    Keyring,
    RingKey,
    derive_datagram_key,
    derive_digest_key,
    format_key,
    format_keyring,
    hello_key,
    parse_keyring,
    stream_keys,
)
from meshd.errors import ConfigError

SECRETS = st.binary(min_size=32, max_size=32)
RINGS = st.lists(
    st.builds(RingKey, st.integers(0, 0xFFFF), SECRETS),
    min_size=1,
    max_size=RING_KEYS_MAX,
    unique_by=lambda key: key.id,
).filter(lambda keys: len({key.secret for key in keys}) == len(keys))
TEXT = base64.b64encode(KEY.secret).decode()


@given(RINGS)
def test_keyring_round_trips_through_its_file_format(keys):
    ring = Keyring(tuple(keys))
    assert parse_keyring(format_keyring(ring), "keyring") == ring
    assert ring.primary is keys[0]
    assert all(ring.get(key.id) is key for key in keys)


def test_keyring_file_allows_comments_blank_lines_and_upper_case():
    text = f"# the ring\n\n  ABCD:{TEXT}  # primary\n\t\n{format_key(OLD_KEY)}"
    assert parse_keyring(text, "keyring").keys == (RingKey(0xABCD, KEY.secret), OLD_KEY)


@pytest.mark.parametrize(
    "pasted",
    [f'"1234:{TEXT}",', f"\u201c1234:{TEXT}\u201d", f"\u200b1234:\u00a0{TEXT}\u00ad", f"\uff11234 : {TEXT}."],
    ids=["quoted", "typographic quotes", "unseen", "fullwidth"],
)
def test_quotes_and_invisible_characters_around_a_pasted_key_are_ignored(pasted):
    assert parse_keyring(pasted, "keyring") == Keyring((KEY,))


def test_unknown_key_id_returns_no_key():
    assert Keyring((KEY,)).get(OLD_KEY.id) is None


OTHER = base64.b64encode(bytes(32)).decode()
LONG = base64.b64encode(bytes(33)).decode()
BAD = {
    "": "no key",
    "# nothing but a comment\n": "no key",
    f"# one\n1234{TEXT}": "line 2: not KEYID:BASE64",
    f"123:{TEXT}": "line 1: the key id is not 4",
    f"12345:{TEXT}": "line 1: the key id is not 4",
    f"wxyz:{TEXT}": "line 1: the key id is not 4",
    f"+123:{TEXT}": "line 1: the key id is not 4",
    "1234:": "line 1: the key has 0 bytes",
    f"1234:{LONG}": "line 1: the key has 33 bytes; it must have 32",
    f"1234:{TEXT[:-1]}": "line 1: the text after the key id is not base64",
    f"1234:{TEXT[:-3]}-_=": "line 1: the text after the key id is not base64",
    f"1234: {TEXT} x": "line 1: the text after the key id is not base64",
    f"1234:ä{TEXT[1:]}": "line 1: the text after the key id is not base64",
    f"1234:{TEXT}\n1234:{OTHER}": "line 2: key id 1234 is already on line 1",
    f"1234::{TEXT}": "line 1: the text after the key id is not base64",
    f"0001:{OTHER}\n1234:{TEXT}\n\n4321:{TEXT}": "line 4: the same key is already on the ring under another id",
}


@pytest.mark.parametrize("text, words", BAD.items(), ids=list(BAD.values()))
def test_keyring_error_names_the_file_without_leaking_the_secret(text, words):
    with pytest.raises(ConfigError) as caught:
        parse_keyring(text, "/etc/meshd/keyring")
    said = caught.value.what + caught.value.hint
    assert caught.value.what.startswith("/etc/meshd/keyring: ")
    assert words in caught.value.what
    assert "\n" not in said
    for line in text.splitlines():
        secret = line.partition(":")[2].strip()
        assert not secret or secret[:8] not in said


def test_keyring_with_too_many_keys_is_refused():
    text = "".join(format_key(RingKey(n, bytes([n] * 32))) + "\n" for n in range(RING_KEYS_MAX + 1))
    with pytest.raises(ConfigError, match="at most"):
        parse_keyring(text, "keyring")


def test_empty_keyring_is_refused():
    with pytest.raises(ValueError):
        Keyring(())


def test_printed_keys_do_not_reveal_their_secrets():
    shown = repr(Keyring((KEY, OLD_KEY))) + str(KEY) + f"{OLD_KEY}"
    assert "1234" in shown
    assert KEY.secret[:4].hex() not in shown
    assert repr(KEY.secret)[2:10] not in shown


def hkdf(secret: bytes, salt: bytes, info: bytes) -> bytes:
    """RFC 5869 for one block of output, by hand: the oracle."""
    extracted = hmac.digest(salt or bytes(32), secret, hashlib.sha256)
    return hmac.digest(extracted, info + b"\x01", hashlib.sha256)


@given(SECRETS, st.binary(min_size=128, max_size=128))
def test_derived_keys_follow_the_documented_schedule(secret, material):
    key = RingKey(1, secret)
    a, b, c, d, e, f = (material[at : at + 16] for at in range(0, 96, 16))
    assert derive_datagram_key(key, a, b) == hkdf(secret, a, b"meshd/1 data" + b)
    assert hello_key(key, a[:4]) == hkdf(secret, b"", b"meshd/1 hello" + a[:4])
    assert derive_digest_key(key) == hkdf(secret, b"", b"meshd/1 cluster")
    assert stream_keys(key, (a, b), (c, d), (e, f)) == (
        hkdf(secret, c + d + e + f, b"meshd/1 stream initiator" + a + b),
        hkdf(secret, c + d + e + f, b"meshd/1 stream responder" + a + b),
    )


def test_derived_keys_differ_by_purpose_session_and_host():
    rng = random.Random(5)
    a, b, c, d = (rng.randbytes(16) for _ in range(4))
    keys = [
        derive_datagram_key(KEY, a, c),
        derive_datagram_key(KEY, b, c),
        derive_datagram_key(KEY, a, d),
        derive_datagram_key(OLD_KEY, a, c),
        hello_key(KEY, a[:4]),
        hello_key(KEY, b[:4]),
        derive_digest_key(KEY),
        *stream_keys(KEY, (a, b), (c, d), (a, b)),
        *stream_keys(KEY, (b, a), (c, d), (a, b)),
        *stream_keys(KEY, (a, b), (c, d), (b, a)),
    ]
    assert len(set(keys)) == len(keys)
