"""Questions for the ring key and their answers, as bytes."""

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from wire_material import KEY

from meshd.core.wire.errors import WireError
from meshd.core.wire.header import PayloadType
from meshd.core.wire.key_exchange import (
    KeyRequest,
    KeyRequestStatus,
    VersionedKey,
    open_answer,
    requester_of,
    seal_answer,
    seal_request,
)
from meshd.model import Version

SHARED, NONCE, ASKER, TEXT = b"k" * 32, b"n" * 12, b"a" * 16, b"q" * 16
VERSION, PACKED_VERSION = Version(1, 2, b"w" * 16), (1).to_bytes(8) + (2).to_bytes(8) + b"w" * 16
GIVEN = VersionedKey(VERSION, KEY, b"e" * 16, b"s" * 64)
PACKED_GIVEN = PACKED_VERSION + b"\x12\x34" + KEY.secret + b"e" * 16 + b"s" * 64


def sealed(prefix, clear, body):
    head = bytes.fromhex(prefix) + bytes(8) + NONCE + clear
    return head + AESGCM(SHARED).encrypt(NONCE, body, head)


@pytest.mark.parametrize(
    ("kind", "key_id", "prefix"),
    [(PayloadType.KEY_ASK, 0, "51070000"), (PayloadType.JOIN_ASK, 5, "51080005")],
)
def test_key_request_has_the_documented_layout_and_the_size_of_its_reply(kind, key_id, prefix):
    datagram = seal_request(kind, key_id, SHARED, ASKER, KeyRequest(TEXT, VERSION, b"p" * 32), NONCE)
    assert datagram == sealed(prefix, ASKER, TEXT + PACKED_VERSION + b"p" * 32 + bytes(67))
    assert len(datagram) == len(seal_answer(SHARED, TEXT, KeyRequestStatus.GIVEN, GIVEN, NONCE))
    assert requester_of(datagram) == ASKER
    with pytest.raises(WireError, match="shorter"):
        requester_of(datagram[:-1])


@pytest.mark.parametrize(("number", "name"), list(enumerate(["GIVEN", "IN_USE", "USED_UP", "EXPIRED"])))
def test_key_reply_has_the_documented_layout_and_allows_trailing_bytes(number, name):
    body = bytes([number]) + PACKED_GIVEN
    assert seal_answer(SHARED, TEXT, KeyRequestStatus[name], GIVEN, NONCE) == sealed("51090000", TEXT, body)
    assert open_answer(SHARED, sealed("51090000", TEXT, body + b"new")) == (number, GIVEN)


@pytest.mark.parametrize(
    ("datagram", "reason"),
    [(sealed("51090000", TEXT, bytes(146)), "malformed"), (b"\x51\x09", "bad-tag")],
    ids=["body", "header"],
)
def test_truncated_key_reply_is_refused(datagram, reason):
    with pytest.raises(WireError) as caught:
        open_answer(SHARED, datagram)
    assert caught.value.reason == reason
