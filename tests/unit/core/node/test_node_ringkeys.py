"""Which ring key a host takes, from whom, and whom it gives one; time is a number."""

from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from node_peers import Keys

from meshd.config import INCARNATION_MAX
from meshd.core.node.ringkeys import KEEP_S, USE_AFTER_S, TrustCredentials, key_fingerprint
from meshd.core.wire.errors import WireError
from meshd.core.wire.hostkeys import expulsion_text_to_sign, public_key
from meshd.core.wire.key_exchange import (
    KeyRequest,
    KeyRequestStatus,
    VersionedKey,
    open_answer,
    open_request,
    seal_answer,
)
from meshd.core.wire.keys import Keyring, RingKey
from meshd.model import Forgotten, Item, Kind, RingKeyFacts, Version

CLUSTER = b"c" * 16
FIRST = RingKey(1, b"k" * 32)
OPERATOR = Ed25519PrivateKey.from_private_bytes(b"o" * 32)
NAMES = "abc"


def host(name, *keys, operator=OPERATOR):
    """A host that knows the public keys of all others."""
    public = operator.public_key().public_bytes_raw()
    trust = TrustCredentials(name.encode() * 32, CLUSTER, lambda: [public])
    made = Keys(name.encode() * 16, trust, Keyring(keys or (FIRST,)), Random(name).randbytes)
    for other in NAMES:
        made.remember_public_key(other.encode() * 16, public_key(other.encode() * 32))
    return made


def expelled(name, number=1, operator=OPERATOR):
    return Forgotten(
        name, "a", 1, number, operator.sign(expulsion_text_to_sign(CLUSTER, name.encode() * 16, number))
    )


def expel(keys, name, number=1):
    keys.authority.note(
        Item(Kind.FORGOTTEN, name.encode() * 16, Version(number, 1, b""), expelled(name, number))
    )


def said(reply):
    return reply and reply.answer


def ask(asker, asked, now=0.0, name="a"):
    """Have one host ask another, and take the answer."""
    answer = asked.asked(asker.ask(name.encode() * 16, now), now)
    return None if answer is None else said(asker.answered(answer, now))


def test_rotation_accepts_the_new_key_then_sends_with_it_then_drops_the_old_key():
    a = host("a")
    new = a.rotate(10.0, 1000)
    assert [key.id for key in a.ring(10.0).keys] == [1, new.body.key_id]
    assert a.deadline() == 10.0 + USE_AFTER_S
    assert [key.id for key in a.ring(a.deadline()).keys] == [new.body.key_id, 1]
    assert a.deadline() == 10.0 + KEEP_S
    assert [key.id for key in a.ring(a.deadline()).keys] == [new.body.key_id]


def test_rotation_after_an_expulsion_drops_the_old_key_immediately():
    a = host("a")
    expel(a, "c")
    new = a.rotate(10.0, 1000)
    assert new.version == Version(1, 1000, b"a" * 16)
    assert [key.id for key in a.ring(10.0).keys] == [new.body.key_id]


def test_peer_drops_the_old_key_on_receiving_the_post_expulsion_key():
    a, b = host("a"), host("b")
    for each in (a, b):
        expel(each, "c")
    record = a.rotate(10.0, 1000)
    assert b.note_key_record(record.version, record.body, 10.0)
    assert ask(b, a, 10.0) is KeyRequestStatus.IN_USE
    assert b.ring(10.0).keys == a.ring(10.0).keys == (a.key,)


def test_new_key_wins_even_if_its_creators_clock_is_behind():
    a, b = host("a"), host("b")
    a.rotate(0.0, 5000)
    ask(b, a)
    record = b.rotate(10.0, 1000)
    assert a.note_key_record(record.version, record.body, 10.0)
    assert ask(a, b, 10.0, name="b") is KeyRequestStatus.GIVEN
    assert a.key == b.key


def test_known_host_public_key_cannot_be_replaced():
    a, c = host("a"), host("c")
    a.remember_public_key(b"b" * 16, public_key(b"c" * 32))
    a.rotate(0.0, 1000)
    c._me = b"b" * 16
    with pytest.raises(WireError, match="failed authentication"):
        a.asked(c.ask(b"a" * 16, 0.0), 0.0)


@pytest.mark.parametrize(
    ("version", "signer", "right"),
    [
        (Version(0, INCARNATION_MAX, b""), OPERATOR, True),
        (Version(0, INCARNATION_MAX + 1, b""), OPERATOR, False),
        (Version(2, 0, b""), OPERATOR, True),
        (Version(2, 0, b""), Ed25519PrivateKey.from_private_bytes(b"x" * 32), False),
    ],
)
def test_key_version_that_counts_expulsions_requires_the_operator_signature(version, signer, right):
    assert host("a").is_version_signed(version, b"c" * 16, expelled("c", 2, signer).signature) is right
    assert not host("a").is_version_signed(Version(3, 0, b""), b"c" * 16, expelled("c", 2, signer).signature)


def test_key_reply_is_accepted_once_and_within_five_seconds():
    a, b = host("a"), host("b")
    a.rotate(0.0, 1000)
    late = a.asked(b.ask(b"a" * 16, 0.0), 0.0)
    with pytest.raises(WireError, match="does not match any pending request"):
        b.answered(late, 5.1)
    answer = a.asked(b.ask(b"a" * 16, 10.0), 10.0)
    b.answered(answer, 15.0)
    with pytest.raises(WireError, match="does not match any pending request"):
        b.answered(answer, 15.0)


def test_stored_ring_key_is_matched_to_its_record_after_a_restart():
    a = host("a")
    record = a.rotate(0.0, 1000)
    restarted = host("a", *a.ring(0.0).keys)
    assert restarted.note_key_record(record.version, record.body, 0.0) is False
    assert restarted.ring(0.0).primary.id == record.body.key_id
    assert restarted.version == record.version
    behind = host("b")
    assert behind.ring(0.0).keys == (FIRST,)
    assert behind.note_key_record(record.version, record.body, 0.0) is True
    assert behind.is_key_request_due(0.0) is False
    assert behind.is_key_request_due(behind.deadline()) is True


def test_join_token_is_exchanged_for_the_ring_key_unless_expired():
    a, joining = host("a"), host("d", RingKey(9, b"i" * 32))
    for why_not, answer in (
        (KeyRequestStatus.EXPIRED, KeyRequestStatus.EXPIRED),
        (None, KeyRequestStatus.IN_USE),
    ):
        datagram = joining.ask_to_join(joining.key, public_key(b"d" * 32), 0.0)
        question = open_request(b"i" * 32, datagram)
        assert said(joining.answered(a.answer(b"i" * 32, question, why_not, 0.0), 0.0)) is answer
    assert joining.ring(0.0).keys == (FIRST,)


def test_join_refusal_contains_no_key():
    question = KeyRequest(bytes(16), Version(0, 0, b""), b"")
    answer, given = open_answer(
        b"i" * 32, host("a").answer(b"i" * 32, question, KeyRequestStatus.USED_UP, 0.0)
    )
    assert (answer, given.key.secret) == (2, bytes(32))


def test_join_token_does_not_downgrade_a_member_to_an_older_key():
    a, b, token = host("a"), host("b"), RingKey(9, b"i" * 32)
    a.rotate(0.0, 1000)
    newest, question = a.key, open_request(token.secret, a.ask_to_join(token, b"", 0.0))
    a.answered(b.answer(token.secret, question, None, 0.0), 0.0)
    assert a.key == newest


def test_ring_key_hash_depends_on_the_secret_without_exposing_it():
    assert key_fingerprint(FIRST) != key_fingerprint(RingKey(1, b"l" * 32))
    assert key_fingerprint(FIRST) not in FIRST.secret


def test_ring_key_record_is_stable_across_releases_and_expulsion_order():
    assert key_fingerprint(FIRST).hex() == "25d3df2ec35f352c"
    for order in ("bcd", "dcb"):
        a = host("a")
        for name in order:
            expel(a, name, 1 if name == "d" else 2)
        made = a.rotate(0.0, 1000)
        without = bytes.fromhex("1a48757a8ee024b0")
        assert made.body == RingKeyFacts(
            a.key.id,
            key_fingerprint(a.key),
            without,
            b"c" * 16,
            expelled("c", 2).signature,
            a.authority.stamp,
        )
        assert made.key == (Kind.RING_KEY, bytes(16))


def test_new_key_version_exceeds_all_known_versions_and_restarts_after_an_expulsion():
    a, b = host("a"), host("b")
    for record in reversed([a.rotate(0.0, 4000), a.rotate(0.0, 5000)]):
        b.note_key_record(record.version, record.body, 0.0)
    assert b.rotate(0.0, 1000).version == Version(0, 5001, b"b" * 16)
    expel(b, "c")
    assert b.rotate(0.0, 1000).version == Version(1, 1000, b"b" * 16)


def test_new_key_id_differs_from_all_ids_in_the_keyring():
    drawn = iter([b"\0\1", b"\0\2", b"\0\3", b"n" * 32])
    ring = Keyring((FIRST, RingKey(2, b"l" * 32)))
    a = Keys(b"a" * 16, TrustCredentials(b"a" * 32, CLUSTER, list), ring, lambda _: next(drawn))
    assert a.ring(1e9) == ring, "keys from disk stay until there is a newer one"
    a.rotate(1e9, 1000)
    assert a.key == RingKey(3, b"n" * 32)


def test_up_to_16_keys_stay_accepted_for_a_minute_after_replacement():
    a, made = host("a"), []
    for now in range(20):
        a.rotate(now, 1000)
        made.insert(0, a.key)
    assert a.ring(30.0).keys == tuple(made[:16])
    assert a.ring(78.0).keys == tuple(made[:2])


def test_record_of_the_current_or_an_older_key_is_ignored():
    a = host("a")
    for record in (host("b").rotate(0.0, 999), a.rotate(0.0, 1000)):
        assert a.note_key_record(record.version, record.body, 0.0) is False
    assert (a.ring(0.0).primary, a.deadline()) == (FIRST, 2.0)


def test_a_key_is_not_recognised_by_its_id_alone():
    record = host("a").rotate(0.0, 1000)
    assert host("b", RingKey(record.body.key_id, b"x" * 32)).note_key_record(record.version, record.body, 0.0)


def test_post_expulsion_key_from_disk_is_accepted_only_under_the_same_operator():
    a = host("a")
    expel(a, "d")
    record = a.rotate(0.0, 1000)
    restarted = host("a", a.key)
    restarted.note_key_record(record.version, record.body, 0.0)
    b, c = host("b"), host("c", operator=Ed25519PrivateKey.from_private_bytes(b"x" * 32))
    assert (ask(b, restarted), b.key) == (KeyRequestStatus.IN_USE, a.key)
    assert (ask(c, restarted), c.key) == (None, FIRST)


def test_key_requests_repeat_until_the_recorded_key_arrives():
    a, b, c = map(host, NAMES)
    a.rotate(0.0, 1000)
    record = c.rotate(0.0, 2000)
    b.note_key_record(record.version, record.body, 0.0)
    ask(b, a)
    assert [b.is_key_request_due(now) for now in (0.24, 0.25, 0.49, 0.5)] == [False, True, False, True]
    ask(b, c, 0.5, name="c")
    assert not b.is_key_request_due(100.0)


def test_duplicate_key_reply_is_ignored():
    a, b = host("a"), host("b")
    a.rotate(0.0, 1000)
    answers = [a.asked(b.ask(b"a" * 16, 0.0), 0.0) for _ in range(2)]
    with pytest.raises(WireError, match="failed authentication"):
        b.answered(answers[0][:-1], 0.0)
    assert [said(b.answered(answer, 0.0)) for answer in answers] == [KeyRequestStatus.GIVEN, None]


def test_key_is_requested_only_from_other_hosts_with_a_known_public_key():
    a = host("a")
    a.remember_public_key(b"d" * 16, b"")
    assert a.ask(b"d" * 16, 0.0) is a.ask(b"a" * 16, 0.0) is None
    a.remember_public_key(b"d" * 16, public_key(b"d" * 32))
    assert a.ask(b"d" * 16, 0.0)


def test_only_the_last_256_key_requests_stay_pending():
    a, joining = host("a"), host("d")
    asked = [joining.ask_to_join(FIRST, b"", 0.0) for _ in range(257)]
    assert len({datagram[12:24] for datagram in asked}) == 257, "each has its own nonce"
    first, second = (
        a.answer(FIRST.secret, open_request(FIRST.secret, each), None, 0.0) for each in asked[:2]
    )
    with pytest.raises(WireError, match="does not match any pending request"):
        joining.answered(first, 0.0)
    assert said(joining.answered(second, 0.0)) is KeyRequestStatus.IN_USE


def test_received_key_is_used_immediately_if_its_sender_already_uses_it():
    a, b = host("a"), host("b")
    a.rotate(0.0, 1000)
    assert a.ring(100.0).keys == (a.key,)
    assert ask(b, a, 100.0) is KeyRequestStatus.IN_USE
    assert b.ring(100.0).primary == a.key


@pytest.mark.parametrize("public", [b"short", bytes(32)], ids=["short", "of low order"])
def test_member_with_an_invalid_public_key_is_excluded_from_key_exchange(public):
    a = host("a")
    a.remember_public_key(b"d" * 16, public)
    assert a.ask(b"d" * 16, 0.0) is None
    with pytest.raises(WireError, match="own key is not known"):
        a.asked(host("d").ask(b"a" * 16, 0.0), 0.0)


def test_key_reply_with_an_unknown_status_is_ignored():
    joining, given = host("d"), VersionedKey(Version(0, 0, b""), RingKey(0, bytes(32)))
    question = open_request(FIRST.secret, joining.ask_to_join(FIRST, b"", 0.0)).question
    assert joining.answered(seal_answer(FIRST.secret, question, 200, given, bytes(12)), 0.0) is None
    assert joining.key == FIRST
