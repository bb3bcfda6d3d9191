import struct

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given
from hypothesis import strategies as st
from wire_material import KEY, OLD_KEY, RING, Host, acquainted

from meshd.config import DATAGRAM_MAX_BYTES, PLAINTEXT_MAX_BYTES
from meshd.core.wire import header, sessions
from meshd.core.wire.errors import REASONS, SessionExhausted, UnknownSession, WireError
from meshd.core.wire.keys import Keyring, derive_datagram_key
from meshd.core.wire.opened import DecryptedPayload
from meshd.core.wire.replay import REPLAY_WINDOW
from meshd.core.wire.seal import KEYS_CACHED, MTU_PROBE_MAX_BYTES, SESSION_PACKETS_MAX
from meshd.core.wire.sessions import RETIRED_SESSIONS
from meshd.errors import PeerError

HELLO = b"hello, this is a plaintext"


@pytest.fixture
def pair() -> tuple[Host, Host]:
    a, b = Host("a"), Host("b")
    acquainted(a, b)
    return a, b


def refused(host: Host, datagram: bytes, now: float = 0.0) -> WireError:
    with pytest.raises(WireError) as caught:
        host.open(datagram, now)
    error = caught.value
    assert error.reason in REASONS
    assert error.answer is None or len(error.answer) <= len(datagram)
    return error


def reason(host: Host, datagram: bytes) -> str:
    return refused(host, datagram).reason


# --- what goes in comes out ---------------------------------------------------------------------------------
@given(st.lists(st.binary(max_size=PLAINTEXT_MAX_BYTES), max_size=5))
def test_encrypted_datagram_decrypts_to_its_plaintext(plaintexts):
    a, b = Host("a"), Host("b")
    acquainted(a, b)
    for plaintext in plaintexts:
        datagram = a.sealer.seal(b.id, plaintext)
        assert len(datagram) == len(plaintext) + 40
        assert plaintext not in datagram[24:] or len(plaintext) < 4  # the counter before is zeros
        assert b.open(datagram) == DecryptedPayload(a.id, plaintext)


def test_encrypted_datagram_has_the_documented_layout(pair):
    a, b = pair
    a.sealer.seal(b.id, b"")
    datagram = a.sealer.seal(b.id, HELLO)
    version, kind, key_id, destination, source, session, counter = struct.unpack(">BBH4s4s4sQ", datagram[:24])
    assert (version, kind, key_id, counter) == (0x51, 1, KEY.id, 1)
    assert destination == b.sealer.tag
    assert source == a.sealer.tag
    bound = datagram[:24] + b.id + b.session
    cipher = AESGCM(derive_datagram_key(KEY, a.session, a.id))
    assert cipher.decrypt(session + struct.pack(">Q", counter), datagram[24:], bound) == HELLO


def test_the_largest_plaintext_fits_and_one_byte_more_does_not(pair):
    a, b = pair
    assert len(a.sealer.seal(b.id, bytes(PLAINTEXT_MAX_BYTES))) == DATAGRAM_MAX_BYTES
    with pytest.raises(ValueError):
        a.sealer.seal(b.id, bytes(PLAINTEXT_MAX_BYTES + 1))


def test_encrypting_for_a_host_without_a_session_fails():
    a, b = Host("a"), Host("b")
    with pytest.raises(UnknownSession) as caught:
        a.sealer.seal(b.id, HELLO)
    assert caught.value.host == b.id
    assert isinstance(caught.value, PeerError)


def test_nonces_are_unique_across_recipients_and_restarts():
    a, b, c = Host("a"), Host("b"), Host("c")
    acquainted(a, b, c)
    nonces = [a.sealer.seal(to.id, HELLO)[12:24] for _ in range(50) for to in (b, c)]
    a.restart()
    acquainted(a, b, c)
    nonces += [a.sealer.seal(to.id, HELLO)[12:24] for _ in range(50) for to in (b, c)]
    assert len(set(nonces)) == len(nonces)


def test_renewed_session_uses_a_new_key_and_still_refuses_replays(pair):
    a, b = pair
    old = [a.sealer.seal(b.id, HELLO), b.sealer.seal(a.id, HELLO)]
    a.open(old[1])
    a.session = b"n" * 16
    a.sealer.renew(a.session)
    new = a.sealer.seal(b.id, HELLO)
    assert new[8:16] != old[0][8:16]
    assert reason(a, old[1]) == "not-for-me"
    b.sealer.set_session(a.id, a.session)
    assert b.open(new) == DecryptedPayload(a.id, HELLO)
    assert a.open(b.sealer.seal(a.id, HELLO)) == DecryptedPayload(b.id, HELLO), "it knows its peers still"
    b.sealer._counter = 0  # as if it was put back: what a has read stays read
    assert reason(a, b.sealer.seal(a.id, HELLO)) == "replayed"


def test_session_refuses_to_encrypt_once_its_counter_is_exhausted(pair):
    a, b = pair
    a.sealer._counter = SESSION_PACKETS_MAX - 1
    assert b.open(a.sealer.seal(b.id, HELLO)) == DecryptedPayload(a.id, HELLO)
    with pytest.raises(SessionExhausted):
        a.sealer.seal(b.id, HELLO)


def test_datagram_with_a_counter_beyond_the_limit_is_refused(pair):
    a, b = pair
    datagram = bytearray(a.sealer.seal(b.id, HELLO))
    datagram[16:24] = SESSION_PACKETS_MAX.to_bytes(8, "big")
    assert reason(b, bytes(datagram)) == "counter"


# --- damage and forgery -------------------------------------------------------------------------------------
def test_datagram_with_any_flipped_bit_is_refused_without_side_effects(pair):
    a, b = pair
    datagram = a.sealer.seal(b.id, HELLO)
    reasons = set()
    for bit in range(8 * len(datagram)):
        damaged = bytearray(datagram)
        damaged[bit // 8] ^= 1 << bit % 8
        reasons.add(reason(b, bytes(damaged)))
    assert {"version", "not-for-me", "unknown-key", "unknown-session", "bad-tag"} <= reasons
    assert b.open(datagram) == DecryptedPayload(a.id, HELLO)


def test_truncated_or_extended_datagram_is_refused(pair):
    a, b = pair
    datagram = a.sealer.seal(b.id, HELLO)
    for size in range(len(datagram)):
        assert reason(b, datagram[:size]) == ("short" if size < 40 else "bad-tag")
    assert reason(b, datagram + b"\0") == "bad-tag"
    assert b.open(datagram) == DecryptedPayload(a.id, HELLO)


@given(st.binary(max_size=120), st.sampled_from([b"", b"\x51", *(bytes((0x51, kind)) for kind in range(8))]))
def test_arbitrary_bytes_are_refused_with_wire_errors(junk, start):
    b = Host("b")
    for datagram in (
        start + junk,
        start + junk[:2] + b.sealer.tag + junk,
        start + b"\x12\x34" + b.sealer.tag + junk,
    ):
        refused(b, datagram)


def test_a_forged_tag_does_not_move_the_replay_window(pair):
    a, b = pair
    datagrams = [a.sealer.seal(b.id, HELLO) for _ in range(3)]
    forged = bytearray(datagrams[0])
    forged[16:24] = (2**40).to_bytes(8, "big")
    assert reason(b, bytes(forged)) == "bad-tag"
    assert [b.open(datagram) for datagram in datagrams] == [DecryptedPayload(a.id, HELLO)] * 3


def test_datagram_is_attributed_to_the_host_that_owns_its_session(pair):
    """Every holder of the ring key can make datagrams, but under a learnt session they are of its host."""
    _, b = pair
    c = Host("c")
    assert b.sealer.set_session(c.id, c.session)
    c.sealer.set_session(b.id, b.session)
    assert b.open(c.sealer.seal(b.id, HELLO)).host == c.id


# --- replay -------------------------------------------------------------------------------------------------
def test_a_replay_to_the_same_receiver_is_refused(pair):
    a, b = pair
    datagrams = [a.sealer.seal(b.id, bytes([n])) for n in range(50)]
    for datagram in datagrams:
        b.open(datagram)
    assert {reason(b, datagram) for datagram in datagrams} == {"replayed"}


def test_replay_to_another_receiver_is_refused_even_with_a_rewritten_header():
    a, b, c = Host("a"), Host("b"), Host("c")
    acquainted(a, b, c)
    datagram = a.sealer.seal(b.id, HELLO)
    assert reason(c, datagram) == "not-for-me"
    assert reason(c, datagram[:4] + c.sealer.tag + datagram[8:]) == "bad-tag"


def test_replay_to_a_restarted_receiver_is_refused_even_with_a_rewritten_header(pair):
    a, b = pair
    datagram = a.sealer.seal(b.id, HELLO)
    b.restart()
    b.sealer.set_session(a.id, a.session)
    assert reason(b, datagram) == "not-for-me"
    assert reason(b, datagram[:4] + b.sealer.tag + datagram[8:]) == "bad-tag"


def test_a_replay_after_the_senders_restart_is_refused_without_an_answer(pair):
    a, b = pair
    opened, held = a.sealer.seal(b.id, HELLO), a.sealer.seal(b.id, HELLO)
    b.open(opened)
    a.restart()
    assert b.sealer.set_session(a.id, a.session)
    for datagram in (opened, held):
        error = refused(b, datagram)
        assert (error.reason, error.answer) == ("retired-session", None)


def test_retired_session_cannot_become_current_again(pair):
    a, b = pair
    old = a.session
    a.restart()
    assert b.sealer.set_session(a.id, a.session)
    assert not b.sealer.set_session(a.id, old)
    assert b.sealer.session_of(a.id) == a.session


def test_setting_the_current_session_again_keeps_its_replay_window(pair):
    a, b = pair
    datagram = a.sealer.seal(b.id, HELLO)
    b.open(datagram)
    assert b.sealer.set_session(a.id, a.session)
    assert reason(b, datagram) == "replayed"


def test_forgotten_session_can_neither_send_nor_receive(pair):
    a, b = pair
    datagram = a.sealer.seal(b.id, HELLO)
    b.sealer._sessions.forget(a.id)
    assert b.sealer.session_of(a.id) is None
    assert reason(b, datagram) == "retired-session"
    with pytest.raises(UnknownSession):
        b.sealer.seal(a.id, HELLO)
    a.restart()
    acquainted(a, b)
    assert b.open(a.sealer.seal(b.id, HELLO)) == DecryptedPayload(a.id, HELLO)
    b.sealer._sessions.forget(Host("never heard of").id)


def test_established_session_cannot_be_claimed_by_another_host(pair):
    a, b = pair
    assert not b.sealer.set_session(Host("thief").id, a.session)
    assert b.open(a.sealer.seal(b.id, HELLO)) == DecryptedPayload(a.id, HELLO)


def test_host_never_creates_a_session_with_itself():
    a = Host("a")
    assert not a.sealer.set_session(a.id, a.session)
    assert not a.sealer.set_session(a.id, bytes(16))
    assert a.sealer.session_of(a.id) is None


def test_retired_sessions_are_remembered_up_to_a_bound(monkeypatch):
    assert RETIRED_SESSIONS >= 10_000
    monkeypatch.setattr(sessions, "RETIRED_SESSIONS", 3)
    table = sessions.Sessions(bytes(16))
    host = b"h" * 16
    for n in range(6):
        assert table.set_current(host, bytes([n] * 16))
    assert [table.is_retired(sessions.session_header_tags(bytes([n] * 16))) for n in range(6)] == [
        False,
        False,
        True,
        True,
        True,
        False,
    ]


# --- order --------------------------------------------------------------------------------------------------
@given(st.permutations(range(40)))
def test_reordered_datagrams_are_each_accepted_once(order):
    a, b = Host("a"), Host("b")
    acquainted(a, b)
    datagrams = [a.sealer.seal(b.id, bytes([n])) for n in range(40)]
    assert [b.open(datagrams[n]).plaintext for n in order] == [bytes([n]) for n in order]
    assert {reason(b, datagram) for datagram in datagrams} == {"replayed"}


def test_datagram_older_than_the_replay_window_is_refused(pair):
    a, b = pair
    datagrams = [a.sealer.seal(b.id, HELLO) for _ in range(REPLAY_WINDOW + 1)]
    b.open(datagrams[-1])
    assert reason(b, datagrams[0]) == "replayed"
    assert b.open(datagrams[1]) == DecryptedPayload(a.id, HELLO)


# --- the ring -----------------------------------------------------------------------------------------------
def test_any_ring_key_decrypts_but_only_the_primary_key_encrypts():
    a, b = Host("a", Keyring((OLD_KEY, KEY))), Host("b", Keyring((KEY, OLD_KEY)))
    acquainted(a, b)
    from_a, from_b = a.sealer.seal(b.id, HELLO), b.sealer.seal(a.id, HELLO)
    assert (from_a[2:4], from_b[2:4]) == (b"\x00\x42", b"\x12\x34")
    assert b.open(from_a) == DecryptedPayload(a.id, HELLO)
    assert a.open(from_b) == DecryptedPayload(b.id, HELLO)


def test_datagram_with_an_unknown_key_is_refused_without_a_reply(pair):
    _, b = pair
    stranger = Host("stranger", Keyring((OLD_KEY,)))
    stranger.sealer.set_session(b.id, b.session)
    error = refused(b, stranger.sealer.seal(b.id, HELLO))
    assert (error.reason, error.answer) == ("unknown-key", None)


def test_wrong_secret_under_a_known_key_id_is_refused(pair):
    a, b = pair
    a.sealer.keyring = Keyring((type(KEY)(KEY.id, bytes(32)),))
    assert reason(b, a.sealer.seal(b.id, HELLO)) == "bad-tag"


def test_key_rotation_loses_no_datagram_and_a_removed_key_is_refused(pair):
    a, b = pair
    for ring_a, ring_b in (
        (Keyring((KEY, OLD_KEY)), RING),  # installed on one
        (Keyring((KEY, OLD_KEY)), Keyring((KEY, OLD_KEY))),
        (Keyring((OLD_KEY, KEY)), Keyring((KEY, OLD_KEY))),  # promoted on one
        (Keyring((OLD_KEY, KEY)), Keyring((OLD_KEY, KEY))),
    ):
        a.sealer.keyring, b.sealer.keyring = ring_a, ring_b
        assert b.open(a.sealer.seal(b.id, HELLO)) == DecryptedPayload(a.id, HELLO)
        assert a.open(b.sealer.seal(a.id, HELLO)) == DecryptedPayload(b.id, HELLO)
    a.sealer.keyring = Keyring((KEY, OLD_KEY))
    assert b.open(a.sealer.seal(b.id, HELLO)) == DecryptedPayload(a.id, HELLO)
    b.sealer.keyring = Keyring((OLD_KEY,))
    assert reason(b, a.sealer.seal(b.id, HELLO)) == "unknown-key"


def test_decryption_works_with_more_peers_than_the_key_cache_holds():
    b = Host("b")
    peers = [Host(f"peer {n}") for n in range(KEYS_CACHED + 20)]
    for peer in peers:
        acquainted(peer, b)
    for _ in range(2):
        for peer in peers:
            assert b.open(peer.sealer.seal(b.id, HELLO)).host == peer.id
    assert len(b.sealer._receive_ciphers) == KEYS_CACHED


def test_retired_session_cannot_start_a_new_handshake():
    table = sessions.Sessions(b"m" * 16)
    host, old, new = b"h" * 16, b"o" * 16, b"n" * 16
    table.set_current(host, old)
    table.set_current(host, new)
    table.add_candidate(host, old)
    assert table.find(sessions.session_header_tags(old)) is None
    assert table.current(host).session == new


def test_session_tag_never_equals_the_reserved_zero_tag(monkeypatch):
    class Zeros:
        def digest(self) -> bytes:
            return bytes(32)

    monkeypatch.setattr(header.hashlib, "sha256", lambda data: Zeros())
    assert header.session_header_tags(b"s" * 16)[:4] != header.NOBODY


# --- padded probes ------------------------------------------------------------------------------------------
def test_only_mtu_probes_may_exceed_the_datagram_size_limit(pair):
    a, b = pair
    most = MTU_PROBE_MAX_BYTES - 40
    probe = a.sealer.seal(b.id, bytes(most), probe=True)
    assert len(probe) == MTU_PROBE_MAX_BYTES
    assert b.open(probe) == DecryptedPayload(a.id, bytes(most))
    with pytest.raises(ValueError, match="65496 bytes do not fit a datagram"):
        a.sealer.seal(b.id, bytes(most + 1), probe=True)
    with pytest.raises(ValueError, match="do not fit a datagram"):
        a.sealer.seal(b.id, bytes(PLAINTEXT_MAX_BYTES + 1))


def test_oversized_datagram_is_refused_before_decryption(pair):
    a, b = pair
    hello = a.sealer.hello(0.0)
    assert reason(b, hello + bytes(DATAGRAM_MAX_BYTES + 1 - len(hello))) == "long"
    probe = a.sealer.seal(b.id, bytes(MTU_PROBE_MAX_BYTES - 40), probe=True)
    assert reason(b, probe + b"x") == "long"


def test_ring_key_of_a_peers_last_authenticated_datagram_is_recorded():
    a, b = Host("a"), Host("b", Keyring((KEY, OLD_KEY)))
    assert b.sealer.ring_key_of(a.id) == -1
    acquainted(a, b)
    refused(b, a.sealer.seal(b.id, HELLO)[:-1])
    assert b.sealer.ring_key_of(a.id) == -1
    for key in (OLD_KEY, KEY):
        a.sealer.keyring = Keyring((key,))
        b.open(a.sealer.seal(b.id, HELLO))
        assert b.sealer.ring_key_of(a.id) == key.id


def test_key_cache_keeps_the_most_recently_heard_peers(monkeypatch):
    here, a, b, c = map(Host, "habc")
    acquainted(here, a, b, c)
    derived = []
    monkeypatch.setattr("meshd.core.wire.seal.KEYS_CACHED", 2)
    monkeypatch.setattr(
        "meshd.core.wire.seal.derive_datagram_key",
        lambda *args: derived.append(args[2]) or derive_datagram_key(*args),
    )
    for peer in (a, b, a, c, a, c, b):
        here.open(peer.sealer.seal(here.id, HELLO))
    assert derived == [a.id, b.id, c.id, b.id]
