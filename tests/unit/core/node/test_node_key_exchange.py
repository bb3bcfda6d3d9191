"""How one Node gets and gives the ring key, and what it does about an expelled host."""

from unittest import mock

import pytest
from msgspec.structs import replace
from node_peers import BOOT, OPERATORS_KEY, Among, address, expulsion, facts, host, member, record

from meshd.core.node import JoinRequested, KeyringChanged, RingKeyRefused
from meshd.core.node.gate import next_token_record
from meshd.core.swim.events import MemberLeft
from meshd.core.wire.header import PREFIX, PayloadType
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.core.wire.keys import Keyring, RingKey
from meshd.messages import News
from meshd.model import Forgotten, Item, Kind, Rank, Version
from tests.sim.world import RING

FIRST, INVITATION = RING.primary, RingKey(9, b"i" * 32)


def answer(here, n):
    """Have a peer answer the last question that it got."""
    peer = here.peer(n)
    return here.receive(n, peer.keys.asked(peer.last[PayloadType.KEY_ASK], here.now))


def question(here, n):
    return here.peer(n).keys.ask(host(0), here.now)


# --- ring keys ----------------------------------------------------------------------------------------------
def test_each_key_rotation_step_emits_a_keyring_event_on_time():
    here = Among()
    here.run(0.5)
    assert here.node.rotate(here.now, 77).version == Version(0, 77, host(0))
    new = here.node.ring.key
    assert here.events() == [KeyringChanged(Keyring((FIRST, new)), False)]
    for seconds, keys, rotated in ((2, (new, FIRST), True), (58, (new,), False)):
        here.run(seconds - 0.25)
        assert here.events() == []
        here.run(0.25)
        assert here.events() == [KeyringChanged(Keyring(keys), rotated)]
        assert here.node.sealer.keyring.keys == keys


def test_startup_uses_the_ring_key_named_in_the_stored_record():
    maker = Among().node
    item = maker.rotate(100.0, 77)
    here = Among(disk=[item], ring=maker.sealer.keyring)
    assert here.node.sealer.keyring.keys == (maker.ring.key, FIRST)


@pytest.mark.parametrize(("peers", "at_once"), [((1,), 1), ((1, 2), 2), ((1, 2, 3), 2)])
def test_new_key_is_requested_from_its_announcer_then_from_two_live_peers(peers, at_once):
    here = Among(*peers, disk=[member(4, Rank.LEFT)])
    maker = here.peer(1).keys
    assert here.news(1, maker.rotate(here.now, 77))[0] == (1, PayloadType.KEY_ASK)
    for _ in range(6):
        assert [kind for _, kind in here.run(0.25)] == [PayloadType.KEY_ASK] * at_once
    assert answer(here, 1) == [(1, PayloadType.HELLO)]
    assert here.events(KeyringChanged) == [KeyringChanged(Keyring((FIRST, maker.key)), False)]
    here.greeted(1)
    assert here.run(1) == []


def test_key_request_retry_does_not_list_all_addresses_per_member():
    here = Among(*range(1, 50))
    here.news(1, here.peer(1).keys.rotate(here.now, 77))
    exchange = here.node.key_exchange
    exchange._addresses = listings = mock.Mock(wraps=exchange._addresses)
    asked = [kind for _, kind in here.run(0.25)]
    assert asked == [PayloadType.KEY_ASK] * 2
    assert listings.call_count <= 1 + len(asked)


def test_datagram_with_an_unknown_key_triggers_rate_limited_key_requests():
    here = Among(1, 2)
    peer = here.peer(2)
    peer.keys.rotate(0.0, 77)
    peer.sealer.keyring = Keyring((peer.keys.key,))
    assert here.receive(2, b"junk") == []
    assert here.receive(9, here.sealed(2)) == [], "no member is there"
    assert [each for _ in range(25) for each in here.hear(2)] == [(2, PayloadType.KEY_ASK)] * 19
    assert answer(here, 2) == [(2, PayloadType.HELLO)]
    assert peer.sealer.open(peer.last[PayloadType.HELLO], address(0), here.now).host == host(0)


def test_unanswered_hello_triggers_a_key_request_and_older_replies_are_ignored():
    here = Among(1, 2)
    here.run(0.25)
    for n in (1, 2):
        here.peer(n).keys.rotate(here.now, 77 - n)
        here.node.hello_schedule.start_handshake(address(n), here.now)
    here.sent()
    assert here.run(0.25) == [
        (1, PayloadType.HELLO),
        (1, PayloadType.KEY_ASK),
        (2, PayloadType.HELLO),
        (2, PayloadType.KEY_ASK),
    ]
    answer(here, 1)
    here.events()
    assert (answer(here, 2), here.events(), here.node.ring.key) == ([], [], here.peer(1).keys.key)


def test_key_is_not_requested_from_a_departed_host():
    here = Among(1)
    here.news(1, member(1, Rank.LEFT))
    assert here.news(1, here.peer(1).keys.rotate(here.now, 77)) == []


def test_key_request_is_answered_only_once_a_newer_key_is_stored():
    here = Among(1)
    assert (here.receive(1, question(here, 1)), here.events()) == ([], [])
    record = here.node.rotate(here.now, 77)
    assert here.receive(9, question(here, 1)) == [], "the key is not handed out before its record is stored"
    here.node.put([record], here.now)
    assert (9, PayloadType.KEY_GIVE) in here.sent()
    here.peer(1).keys.answered(here.peer(9).last[PayloadType.KEY_GIVE], here.now)
    assert here.peer(1).keys.key == here.node.ring.key


def test_key_requests_are_limited_to_200_per_second_but_replies_are_not():
    here = Among()
    for datagram in [question(here, 1)] * 201 + [
        bytes([0x51, PayloadType.JOIN_ASK]),
        bytes([0x51, PayloadType.KEY_GIVE]),
    ]:
        assert here.receive(1, datagram) == []
    assert here.refused() == {"no-host-key": 200, "rate-limited": 2, "not-asked": 1}


@pytest.mark.parametrize("why_not", [None, KeyRequestStatus.USED_UP, KeyRequestStatus.EXPIRED])
def test_join_token_gets_the_ring_key_or_a_refusal_reason_from_the_seed(why_not):
    joining, seed = Among(ring=Keyring((INVITATION,))), Among()
    joining.node.use_seeds([address(1)])
    assert joining.run(1.25) == [(1, PayloadType.HELLO), (1, PayloadType.HELLO), (1, PayloadType.JOIN_ASK)]
    datagram = joining.peer(1).last[PayloadType.JOIN_ASK]
    assert (seed.receive(5, datagram), seed.events()) == ([], [JoinRequested(datagram, address(5))])
    token = seed.node.gate.token(INVITATION, once=True, expires_ms=2000, now_ms=0)
    seed.node.put(
        [next_token_record(token, 1, admitted=(host(6),) * (why_not is KeyRequestStatus.USED_UP))], seed.now
    )
    applicant = seed.node.gate.identify_applicant(datagram, seed.now)
    assert (applicant.host, applicant.question.public) == (host(0), facts(0).key)
    seed.node.admit(applicant, address(5), seed.now, 2000 if why_not is KeyRequestStatus.EXPIRED else 1999)
    assert seed.sent() == [(5, PayloadType.KEY_GIVE)]
    sent = joining.receive(1, seed.peer(5).last[PayloadType.KEY_GIVE])
    admitted = [(1, PayloadType.HELLO)], [KeyringChanged(RING, True)]
    assert (sent, joining.events()) == (admitted if why_not is None else ([], [RingKeyRefused()]))
    assert why_not is None or joining.node.key_exchange.refusal.reply.answer is why_not


def test_a_replaced_token_is_not_presented_again_and_its_late_refusal_is_ignored():
    joining, seed = Among(ring=Keyring((INVITATION,))), Among()
    joining.node.use_seeds([address(1)])
    joining.run(1.25)
    token = seed.node.gate.token(INVITATION, once=True, expires_ms=0, now_ms=0)
    seed.node.put([next_token_record(token, 1, revoked=True)], seed.now)
    applicant = seed.node.gate.identify_applicant(joining.peer(1).last[PayloadType.JOIN_ASK], seed.now)
    seed.node.admit(applicant, address(5), seed.now, 1)
    seed.sent()
    new = RingKey(10, b"n" * 32)
    joining.node.key_exchange.rejoin_with_token(new, [address(1)], joining.now)
    joining.receive(1, seed.peer(5).last[PayloadType.KEY_GIVE])
    assert joining.node.key_exchange.refusal is None
    joining.node.key_exchange.request_key_from(address(1), joining.now)
    joining.sent()
    assert PREFIX.unpack_from(joining.peer(1).last[PayloadType.JOIN_ASK])[2] == new.id


# --- expulsions ---------------------------------------------------------------------------------------------
def test_expelled_host_is_notified_once_and_cannot_rejoin():
    here = Among(1, 2)
    signed = here.peer(1).keys.authority.sign(expulsion(2))
    assert here.news(1, signed) == [(2, News((signed,)))]
    assert here.events(MemberLeft) == [MemberLeft(host(2), facts(2), BOOT, "alive")]
    here.now += 0.25
    assert here.news(1, record(1)) == here.news(1, member(2, incarnation=BOOT + 1)) == []
    assert here.node.swim.members[host(2)].state == "left"
    for datagram in (here.sealed(2), here.peer(2).sealer.hello(here.now)):
        assert here.receive(2, datagram) == []
    assert here.refused() == {"retired-session": 1, "expelled": 1}
    assert here.receive(2, question(here, 2)) == [(2, PayloadType.KEY_GIVE)]
    assert (
        here.peer(2).keys.answered(here.peer(2).last[PayloadType.KEY_GIVE], here.now).answer
        is KeyRequestStatus.EXPELLED
    )


@pytest.mark.parametrize("operator", [OPERATORS_KEY, b"x" * 32], ids=["the same operator", "another"])
def test_expulsion_persists_across_a_restart(operator):
    here = Among(1, 2, disk=[expulsion(2), expulsion(3, 2)], operator=lambda: operator)
    assert here.node.sealer.expelled == {host(2), host(3)}
    assert (here.node.swim.members[host(2)].state, here.node.sealer.session_of(host(2))) == ("left", None)
    assert here.run(0.5) == here.news(1, record(1)) == []
    assert not {"no address", "no session"} & {*here.node.counters}


@pytest.mark.parametrize(
    "item", [expulsion(0), Item(Kind.FORGOTTEN, host(2), Version(0, 1, b""), Forgotten("h", "by"))]
)
def test_host_blocks_neither_itself_nor_a_merely_forgotten_host(item):
    here = Among(1, 2)
    here.news(1, item)
    assert here.store.lookup(item.key).version == item.version
    assert not here.node.sealer.expelled


def test_expulsion_and_key_records_without_the_operator_signature_are_dropped():
    here = Among(1, 2)
    key = replace(here.peer(1).keys.rotate(here.now, 77), version=Version(1, 77, host(1)))
    miscounted = replace(expulsion(2), body=replace(expulsion(2).body, number=0))
    assert here.news(1, key, key, replace(expulsion(3), id=host(2)), miscounted) == []
    assert (here.events(), here.refused()) == ([], {"ring key": 2, "expulsion": 2})


@pytest.mark.parametrize(("other", "wait_s"), [(host(1), 2), (b"\1" * 16, 12)], ids=["lowest id", "second"])
def test_missing_key_rotation_after_an_expulsion_is_staggered_by_host_id(other, wait_s):
    node = Among(disk=[replace(member(1), id=other)]).node
    assert not any(node.ring_key_due(now) for now in (100.0, 105.0))
    for number, now in ((1, 110.0), (2, 130.0)):
        node.put([expulsion(4 + number, number)], now)
        assert [node.ring_key_due(now + later) for later in (0, wait_s - 0.1, wait_s)] == [False, False, True]
        node.put([node.rotate(now + wait_s, 77)], now + wait_s)
        assert not node.ring_key_due(now + 15)
