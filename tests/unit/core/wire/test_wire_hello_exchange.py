import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from wire_material import KEY, OLD_KEY, SOURCE, Host, acquainted

from meshd.core.wire.errors import UnknownSession, WireError
from meshd.core.wire.header import PayloadType
from meshd.core.wire.hello import open_greeting, unpack_ack, unpack_hello, unpack_unknown_session_reply
from meshd.core.wire.keys import Keyring, hello_key
from meshd.core.wire.opened import DecryptedPayload, HandshakeCompleted, HandshakeRequest, UnknownSessionReply
from meshd.core.wire.sessions import CANDIDATE_SESSIONS

PING = bytes(41)  # a Ping is this long


def refused(host: Host, datagram: bytes, now: float = 0.0) -> WireError:
    with pytest.raises(WireError) as caught:
        host.open(datagram, now)
    error = caught.value
    assert error.answer is None or len(error.answer) <= len(datagram)
    return error


def greet(asker: Host, answerer: Host, now: float = 0.0) -> tuple[HandshakeRequest, HandshakeCompleted]:
    greeting = answerer.open(asker.sealer.hello(now), now)
    return greeting, asker.open(greeting.reply, now)


# --- the flows ----------------------------------------------------------------------------------------------
def test_handshake_completes_with_hello_reply_and_first_datagram():
    a, b = Host("a", incarnation=5), Host("b", incarnation=9)
    b.known[a.id] = 4
    hello = a.sealer.hello(0.0)
    greeting = b.open(hello)
    assert greeting == HandshakeRequest(a.id, a.session, 5, greeting.reply)
    assert len(greeting.reply) <= len(hello)
    assert b.sealer.session_of(a.id) is None  # it could be a recording
    with pytest.raises(UnknownSession):
        b.sealer.seal(a.id, PING)
    assert a.open(greeting.reply) == HandshakeCompleted(b.id, b.session, 9, 4)
    assert a.sealer.session_of(b.id) == b.session
    assert b.open(a.sealer.seal(b.id, PING)) == DecryptedPayload(a.id, PING, first=True)
    assert b.sealer.session_of(a.id) == a.session
    assert b.open(a.sealer.seal(b.id, PING)) == DecryptedPayload(a.id, PING, first=False)
    assert a.open(b.sealer.seal(a.id, PING)) == DecryptedPayload(b.id, PING)


def test_restarted_sender_has_a_session_again_after_one_round_trip():
    a, b = Host("a"), Host("b")
    acquainted(a, b)
    b.open(a.sealer.seal(b.id, PING))
    old_tag = a.sealer.tag
    a.restart()
    a.sealer.set_session(b.id, b.session)  # from its snapshot
    error = refused(b, a.sealer.seal(b.id, PING))
    assert error.reason == "unknown-session"
    assert error.answer is not None
    assert error.answer[1] == PayloadType.WHO
    assert error.answer[4:8] == a.sealer.tag != old_tag  # so a's socket filter lets it in
    assert a.open(error.answer) == UnknownSessionReply(SOURCE)
    greet(a, b)
    assert b.open(a.sealer.seal(b.id, PING)) == DecryptedPayload(a.id, PING, first=True)
    assert a.open(b.sealer.seal(a.id, PING)) == DecryptedPayload(b.id, PING)


def test_hello_reply_tells_a_host_its_previously_known_incarnation():
    a, b = Host("a", incarnation=1000), Host("b")
    b.known[a.id] = 5000
    greeting, greeted = greet(a, b)
    assert (greeting.incarnation, greeted.my_incarnation_there) == (1000, 5000)


def test_hello_with_a_stale_incarnation_is_answered_but_opens_no_session():
    a, b = Host("a", incarnation=1000), Host("b")
    b.known[a.id] = 5000
    greet(a, b)
    assert refused(b, a.sealer.seal(b.id, PING)).reason == "unknown-session"
    a.incarnation = 5000
    greet(a, b)
    assert b.open(a.sealer.seal(b.id, PING)) == DecryptedPayload(a.id, PING, first=True)


def test_hello_under_a_secondary_key_is_answered_under_that_key():
    late, b = Host("late", Keyring((OLD_KEY,))), Host("b", Keyring((KEY, OLD_KEY)))
    greeting, greeted = greet(late, b)
    assert greeting.reply[2:4] == b"\x00\x42"
    assert greeted.host == b.id
    assert b.open(late.sealer.seal(b.id, PING)).host == late.id
    stranger = Host("stranger", Keyring((OLD_KEY,)))
    stranger.sealer.set_session(b.id, b.session)
    answer = refused(b, stranger.sealer.seal(b.id, PING)).answer
    assert answer is not None
    assert stranger.open(answer) == UnknownSessionReply(SOURCE)


def test_each_hello_challenge_accepts_only_one_reply():
    a, b, c = Host("a"), Host("b"), Host("c")
    hello = a.sealer.hello(0.0)
    from_b, from_c = b.open(hello).reply, c.open(hello).reply
    assert a.open(from_b).host == b.id
    assert refused(a, from_c).reason == "not-asked"
    assert greet(a, c)[1].host == c.id


# --- what is not believed -----------------------------------------------------------------------------------
def test_hello_reply_is_accepted_once_and_within_five_seconds():
    a, b = Host("a"), Host("b")
    reply = b.open(a.sealer.hello(100.0), 100.0).reply
    assert refused(a, reply, 105.1).reason == "not-asked"
    reply = b.open(a.sealer.hello(200.0), 200.0).reply
    assert isinstance(a.open(reply, 205.0), HandshakeCompleted)
    assert refused(a, reply, 205.0).reason == "not-asked"


def test_unsolicited_hello_reply_is_refused():
    a, b = Host("a"), Host("b")
    reply = b.open(a.sealer.hello(0.0)).reply
    a.sealer._hello_exchange._open_challenges.clear()
    assert refused(a, reply).reason == "not-asked"
    assert a.sealer.session_of(b.id) is None


def test_hello_reply_with_a_wrong_challenge_is_refused():
    a, b = Host("a"), Host("b")
    a.sealer.hello(0.0)
    greeter = b.sealer._hello_exchange
    key, seal = b.ring.primary, greeter._seal
    from meshd.core.wire.hello import HelloAck, pack_ack

    ack = pack_ack(HelloAck(b.id, b.session, bytes(16), 0, 1000))
    forged = seal(PayloadType.HELLO_ACK, key, a.sealer.tag, ack, a.id + a.session)
    assert refused(a, forged).reason == "not-asked"
    assert a.sealer.session_of(b.id) is None


def test_hello_reply_for_another_host_or_session_is_refused():
    a, b, c = Host("a"), Host("b"), Host("c")
    reply = b.open(a.sealer.hello(0.0)).reply
    assert refused(c, reply).reason == "not-for-me"
    assert refused(c, reply[:4] + c.sealer.tag + reply[8:]).reason == "bad-tag"
    a.restart()
    assert refused(a, reply[:4] + a.sealer.tag + reply[8:]).reason == "bad-tag"


def test_hello_reply_with_a_stale_incarnation_is_refused():
    a, b = Host("a"), Host("b", incarnation=1000)
    hello = a.sealer.hello(0.0)
    held_back = b.open(hello).reply
    b.restart()
    a.known[b.id] = b.incarnation
    a.sealer.set_session(b.id, b.session)
    assert refused(a, held_back).reason == "stale"
    assert a.sealer.session_of(b.id) == b.session


def test_hello_reply_from_a_retired_session_is_refused():
    a, b = Host("a"), Host("b")
    held_back = b.open(a.sealer.hello(0.0)).reply
    a.sealer.set_session(b.id, b.session)
    b.restart()
    a.sealer.set_session(b.id, b.session)
    assert refused(a, held_back).reason == "retired-session"
    assert a.sealer.session_of(b.id) == b.session


def test_replayed_hello_and_delayed_datagram_do_not_revive_an_old_session():
    a, b = Host("a", incarnation=1000), Host("b")
    hello = a.sealer.hello(0.0)  # recorded on its way elsewhere: b never sees it
    a.sealer.set_session(b.id, b.session)
    held_back = a.sealer.seal(b.id, PING)
    a.restart()
    b.known[a.id] = a.incarnation
    acquainted(a, b)
    b.open(hello)
    assert refused(b, held_back).reason == "unknown-session"
    assert b.sealer.session_of(a.id) == a.session


def test_half_open_session_is_retired_when_a_newer_session_is_established():
    a, b = Host("a"), Host("b")
    hello = a.sealer.hello(0.0)
    b.open(hello)
    a.sealer.set_session(b.id, b.session)
    held_back = a.sealer.seal(b.id, PING)
    a.restart()
    acquainted(a, b)
    assert refused(b, held_back).reason == "retired-session"
    assert refused(b, hello).reason == "retired-session"
    assert b.sealer.session_of(a.id) == a.session


def test_replay_window_survives_handshake_completion():
    a, b = Host("a"), Host("b")
    greet(a, b)
    datagram = a.sealer.seal(b.id, PING)
    b.open(datagram)
    b.sealer.set_session(a.id, a.session)
    assert refused(b, datagram).reason == "replayed"


def test_reflected_own_hello_is_distinguished_from_a_clones_hello():
    a = Host("a")
    hello = a.sealer.hello(0.0)
    assert refused(a, hello).reason == "own-session"
    a.restart()
    assert refused(a, hello).reason == "own-id"


def test_clones_hello_gets_a_reply_that_reveals_the_duplicate_identity():
    a, b = Host("a"), Host("b")
    copy = Host("a")
    copy.session = b"c" * 16
    copy.sealer.renew(copy.session)
    for host in (a, b):
        hello = copy.sealer.hello(0.0)
        answer = refused(host, hello).answer if host is a else host.open(hello).reply
        assert len(answer) <= len(hello)
        found = copy.open(answer)
        assert (found.host, found.session) == (host.id, host.session)
        assert refused(copy, answer).reason == "not-asked", "once"
    assert a.sealer.session_of(a.id) is copy.sealer.session_of(a.id) is None


def test_handshake_request_citing_a_datagram_we_never_sent_is_refused():
    a, b, c = Host("a"), Host("b"), Host("c")
    for host in (a, c):
        host.sealer.set_session(b.id, b.session)
    answer = refused(b, a.sealer.seal(b.id, PING)).answer
    assert answer is not None
    assert refused(c, answer).reason == "not-for-me"
    c.sealer.seal(b.id, PING)
    greeter = b.sealer._hello_exchange
    forged = greeter._seal(
        PayloadType.WHO, KEY, c.sealer.tag, c.sealer._source_tags[4:] + (1).to_bytes(8, "big")
    )
    assert refused(c, forged).reason == "not-asked"  # c has sealed nothing with counter 1
    forged = greeter._seal(PayloadType.WHO, KEY, c.sealer.tag, bytes(12))
    assert refused(c, forged).reason == "not-asked"


def test_replayed_handshake_request_is_refused():
    a, b = Host("a"), Host("b")
    a.sealer.set_session(b.id, b.session)
    first = refused(b, a.sealer.seal(b.id, PING)).answer
    second = refused(b, a.sealer.seal(b.id, PING)).answer
    assert first is not None
    assert second is not None
    assert a.open(second) == a.open(first) == UnknownSessionReply(SOURCE)
    assert refused(a, first).reason == refused(a, second).reason == "replayed"


GREETINGS = ("hello", "ack", "who")


def one_of_each() -> dict[str, tuple[Host, bytes]]:
    a, b, c = Host("a"), Host("b"), Host("c")
    hello = a.sealer.hello(0.0)
    ack = b.open(hello).reply
    c.sealer.set_session(b.id, b.session)
    who = refused(b, c.sealer.seal(b.id, PING)).answer
    assert who is not None
    return {"hello": (Host("d"), hello), "ack": (a, ack), "who": (c, who)}


@pytest.mark.parametrize("which", GREETINGS)
def test_handshake_datagram_with_any_flipped_bit_is_refused_without_side_effects(which):
    host, datagram = one_of_each()[which]
    for bit in range(8 * len(datagram)):
        damaged = bytearray(datagram)
        damaged[bit // 8] ^= 1 << bit % 8
        refused(host, bytes(damaged), float(bit))
    host.sealer._hello_exchange._open_challenges.update(
        dict.fromkeys(host.sealer._hello_exchange._open_challenges, 1e6)
    )
    assert isinstance(host.open(datagram, 1e6), HandshakeRequest | HandshakeCompleted | UnknownSessionReply)


@pytest.mark.parametrize("which", GREETINGS)
def test_truncated_handshake_datagram_is_refused_at_every_length(which):
    host, datagram = one_of_each()[which]
    for size in range(len(datagram)):
        assert refused(host, datagram[:size], float(size)).reason == ("short" if size < 40 else "bad-tag")


@pytest.mark.parametrize("kind", [PayloadType.HELLO, PayloadType.HELLO_ACK, PayloadType.WHO])
@pytest.mark.parametrize("size", [0, 1, 11])
def test_authenticated_handshake_datagram_with_a_short_body_is_refused(kind, size):
    a, b = Host("a"), Host("b")
    destination = bytes(4) if kind == PayloadType.HELLO else a.sealer.tag
    binding = a.id + a.session if kind == PayloadType.HELLO_ACK else b""
    datagram = b.sealer._hello_exchange._seal(kind, KEY, destination, bytes(size), binding)
    assert refused(a, datagram).reason == "malformed"


def test_unknown_trailing_bytes_in_a_hello_are_ignored():
    from meshd.core.wire.hello import Hello, pack_hello

    a, b = Host("a"), Host("b")
    body = pack_hello(Hello(b.id, b.session, 7, bytes(16))) + b"something new"
    greeting = a.open(b.sealer._hello_exchange._seal(PayloadType.HELLO, KEY, bytes(4), body))
    assert (greeting.host, greeting.incarnation) == (b.id, 7)


def test_datagram_with_an_unknown_or_tcp_only_type_is_refused():
    a = Host("a")
    hello = a.sealer.hello(0.0)
    for kind in range(256):
        if kind not in (PayloadType.DATA, PayloadType.HELLO, PayloadType.HELLO_ACK, PayloadType.WHO):
            assert refused(Host("b"), hello[:1] + bytes([kind]) + hello[2:]).reason == "type"


# --- amounts ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("size", [0, 11, 12, 60])
def test_handshake_reply_is_never_larger_than_its_request(size):
    a, b = Host("a"), Host("b")
    a.sealer.set_session(b.id, b.session)
    datagram = a.sealer.seal(b.id, bytes(size))
    answer = refused(b, datagram).answer
    assert (answer is None) == (size < 12)
    assert answer is None or len(answer) <= len(datagram)
    hello = a.sealer.hello(0.0)
    assert len(b.open(hello).reply) <= len(hello)


def test_replies_to_unknown_sessions_are_limited_to_20_per_second():
    a, b = Host("a"), Host("b")
    a.sealer.set_session(b.id, b.session)

    def answers(count: int, now: float) -> int:
        return sum(refused(b, a.sealer.seal(b.id, PING), now).answer is not None for _ in range(count))

    assert answers(100, 50.0) == 20
    assert answers(100, 50.0) == 0
    assert answers(100, 51.0) == 20


def test_hello_flood_is_rate_limited_without_blocking_replies_or_data():
    a, b, c = Host("a"), Host("b"), Host("c")
    acquainted(b, c)
    asked = b.sealer.hello(0.0)
    junk = bytearray(a.sealer.hello(0.0))
    junk[-1] ^= 1
    assert [refused(b, bytes(junk)).reason for _ in range(500)] == ["bad-tag"] * 500
    assert refused(b, a.sealer.hello(0.0)).reason == "rate-limited"
    assert b.open(a.open(asked).reply).host == a.id
    unread = b.sealer.seal(a.id, PING)
    assert b.open(refused(Host("a"), unread).answer) == UnknownSessionReply(SOURCE)
    assert b.open(c.sealer.seal(b.id, PING)) == DecryptedPayload(c.id, PING)
    assert isinstance(b.open(a.sealer.hello(0.0), 1.0), HandshakeRequest)


def test_oldest_half_open_sessions_and_challenges_are_evicted_at_the_limit():
    b = Host("b")
    first, last = Host("first"), Host("last")
    greet(first, b)
    for n in range(CANDIDATE_SESSIONS - 1):
        b.sealer._sessions.add_candidate(b"%016d" % n, b"%016d" % n)
    greet(first, b, 10.0)  # heard of again: no longer the oldest
    greet(last, b, 10.0)
    assert len(b.sealer._sessions._candidates) == len(b.sealer._sessions._by_source) == CANDIDATE_SESSIONS
    assert b.open(first.sealer.seal(b.id, PING)).first
    assert b.open(last.sealer.seal(b.id, PING)).first

    oldest, second, *_ = (b.sealer.hello(0.0) for _ in range(1025))
    assert b.open(first.open(second, 20.0).reply).host == first.id
    assert refused(b, first.open(oldest, 20.0).reply, 0.0).reason == "not-asked"


def test_handshake_datagrams_have_the_documented_layout_and_unique_nonces():
    a, b = Host("a", Keyring((KEY, OLD_KEY)), incarnation=5), Host("b", incarnation=9)
    b.known[a.id] = 4
    a.sealer.set_session(b.id, b.session)
    unread, hello = a.sealer.seal(b.id, PING), a.sealer.hello(0.0)
    who, ack = refused(b, unread).answer, b.open(hello).reply
    challenge = open_greeting(KEY, hello)[40:56]
    assert hello[:12] == b"\x51\2\x12\x34" + bytes(4) + a.sealer.tag
    assert open_greeting(KEY, hello) == a.id + a.session + (5).to_bytes(8) + challenge + bytes(8)
    assert ack[:12] == b"\x51\3\x12\x34" + a.sealer.tag + b.sealer.tag
    body = b.id + b.session + challenge + (4).to_bytes(8) + (9).to_bytes(8)
    assert (
        AESGCM(hello_key(KEY, b.sealer.tag)).decrypt(ack[12:24], ack[24:], ack[:24] + a.id + a.session)
        == body
    )
    assert who[:12] == b"\x51\4" + ack[2:12]
    assert open_greeting(KEY, who) == unread[12:24]
    assert who[12:24] != ack[12:24]


@pytest.mark.parametrize(
    ("unpack", "size"), [(unpack_hello, 64), (unpack_ack, 64), (unpack_unknown_session_reply, 12)]
)
def test_handshake_body_may_be_longer_but_not_shorter_than_its_layout(unpack, size):
    assert unpack(bytes(size) + b"new") == unpack(bytes(size))
    with pytest.raises(WireError, match="wrong size"):
        unpack(bytes(size - 1))


def test_expelled_host_gets_no_session_even_after_either_side_restarts():
    a, b = Host("a"), Host("b")
    acquainted(a, b)
    b.sealer.expel(a.id)
    assert refused(b, a.sealer.seal(b.id, PING)).reason == "retired-session"
    a.restart()
    b.sealer.renew(b"n" * 16)
    error = refused(b, a.sealer.hello(0.0))
    assert (error.reason, error.answer) == ("expelled", None)
    refused(b, a.open(b.sealer.hello(0.0)).reply)
    assert not b.sealer.set_session(a.id, a.session)
    assert (b.sealer.session_of(a.id), b.sealer.expelled) == (None, {a.id})
