"""Whom a token admits and for how long; listing and revoking tokens."""

import os
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd.core.node import JoinRequested, TrustCredentials
from meshd.core.node.gate import next_token_record, token_record_key
from meshd.core.node.ringkeys import RingKeys
from meshd.core.wire.items import decode_item, encode_item
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.core.wire.keys import Keyring, RingKey
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.features.hosts import expel, invitations, ringkeys
from meshd.model import Address, Invitation, Item, Kind, Version
from tests.sim.world import OPERATORS_KEY
from tests.unit.features.hosts.keyed import keyed, signed

A, B = b"a" * 16, b"b" * 16
DAY_S = 24 * 3600
JOINED = KeyRequestStatus.IN_USE


@pytest.fixture
def host(tmp_path):
    return keyed(tmp_path, 1)[0]


async def invite(host, **how):
    return await invitations.create_token(host, invitations.InviteRequest(**how))


async def present(host, token, newcomer=A, public=None):
    """Return the answer to a newcomer with this token, or None."""
    trust = TrustCredentials(newcomer * 2, host.cluster_id, lambda: [OPERATORS_KEY])
    asking, at = RingKeys(newcomer, trust, Keyring((token,)), os.urandom, 0.0), Address("192.0.2.9", 7947)
    await invitations.answer_admission_request(
        host, JoinRequested(asking.ask_to_join(token, public or newcomer * 2, 0.0), at)
    )
    answers = [asking.answered(datagram, 0.0) for datagram, to in host.node.take_datagrams() if to == at]
    if not answers:
        return None
    given = answers[0].answer in (KeyRequestStatus.GIVEN, KeyRequestStatus.IN_USE)
    assert given == (asking.key == host.node.ring.key) or token == host.node.ring.key
    return JOINED if given else answers[0].answer


async def test_a_token_has_an_end_or_is_for_one_host(host):
    with pytest.raises(BadRequest, match="once or expires_s is missing"):
        await invite(host)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"expires_s": 366 * DAY_S + 1}, invitations.InviteRequest)


async def test_a_token_for_one_host_admits_one_which_may_ask_again_with_the_same_host_key(host):
    token = await invite(host, once=True)
    assert [await present(host, token, each) for each in (A, B, A)] == [
        JOINED,
        KeyRequestStatus.USED_UP,
        JOINED,
    ]
    assert await present(host, token, A, public=b"x" * 32) is KeyRequestStatus.NOT_ADMITTED


async def test_a_used_token_stays_used_when_its_record_is_restored_from_a_backup(host):
    token = await invite(host, once=True)
    (unused,) = host.store.live(Kind.INVITATION)
    assert await present(host, token, A) is JOINED
    await host.writer.commit([unused], forget=[unused.key])
    assert await present(host, token, B) is KeyRequestStatus.USED_UP


async def test_of_two_hosts_that_come_at_once_with_a_token_for_one_one_is_admitted(host):
    token = await invite(host, once=True)
    async with trio.open_nursery() as nursery:
        for newcomer in (A, B):
            nursery.start_soon(present, host, token, newcomer)
    assert len([*host.store.all(Kind.ADMISSION)]) == 1


async def test_a_token_expires(host):
    token = await invite(host, expires_s=60)
    host.world.time += 59
    assert await present(host, token, A) is JOINED
    host.world.time += 1
    assert [await present(host, token, each) for each in (A, B)] == [JOINED, KeyRequestStatus.EXPIRED]


async def test_no_host_is_answered_before_its_admission_is_on_disk(host):
    token = await invite(host, once=True)
    host.disk.full = True
    with pytest.raises(Unavailable):
        await present(host, token)
    assert host.node.take_datagrams() == []


async def test_a_rotation_ends_all_tokens_also_for_the_hosts_that_they_admitted(host):
    tokens = [await invite(host, once=True), await invite(host, expires_s=60), host.node.ring.key]
    assert [await present(host, token) for token in tokens] == [JOINED] * 3
    await ringkeys.create_ring_key(host, host.features.hosts.ring_file)
    assert [await present(host, token) for token in tokens] == [KeyRequestStatus.OUTDATED] * 3
    assert await present(host, host.node.ring.key, B) is JOINED


async def test_a_new_token_admits_a_new_identity_but_never_the_expelled_one(tmp_path):
    host, thief = keyed(tmp_path, 2)
    await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host2")))
    token = await invite(host, expires_s=60)
    assert [await present(host, token, each) for each in (thief.me, A)] == [KeyRequestStatus.EXPELLED, JOINED]
    assert [host.node.authority.is_member(each) for each in (A, B)] == [True, False]


@pytest.mark.parametrize(("made_ms", "answer"), [(-1, KeyRequestStatus.OUTDATED), (1, JOINED)])
async def test_a_token_of_an_earlier_version_works_unless_it_is_older_than_the_ring_key(
    host, made_ms, answer
):
    await ringkeys.create_ring_key(host, host.features.hosts.ring_file)
    token, version = RingKey(7, b"i" * 32), Version(0, host.clock.wall_ms() + made_ms, host.me)
    host.take(
        Item(Kind.INVITATION, token_record_key(token), version, Invitation(token.id, token.secret, True))
    )
    await invitations.bind_old_tokens(host)
    assert await present(host, token) is answer
    await ringkeys.create_ring_key(host, host.features.hosts.ring_file)
    assert await present(host, token) is KeyRequestStatus.OUTDATED


async def test_tokens_with_one_key_id_are_told_apart_by_their_secrets(host):
    entropy = host.entropy
    host.entropy = lambda size: b"id" if size == 2 else entropy(size)
    tokens = [await invite(host, once=True) for _ in range(2)]
    assert [await present(host, *each) for each in zip(tokens, (A, B), strict=True)] == [JOINED] * 2


@pytest.mark.parametrize(
    ("later_s", "answers"),
    [(DAY_S - 1, [KeyRequestStatus.EXPIRED, KeyRequestStatus.USED_UP]), (DAY_S + 1, [None, None])],
)
async def test_an_ended_token_is_remembered_for_a_day_and_an_unused_one_for_ever(host, later_s, answers):
    tokens = [await invite(host, expires_s=60), await invite(host, once=True), await invite(host, once=True)]
    host.world.time += 60
    await present(host, tokens[1], A)
    host.world.time += later_s
    await invite(host, once=True)
    assert [await present(host, token, B) for token in tokens] == [*answers, JOINED]


async def test_a_token_admits_more_hosts_than_its_record_holds(host):
    token = await invite(host, expires_s=60)
    (made,), earlier = host.disk.batches[-1], tuple(number.to_bytes(16) for number in range(1024))
    host.take(next_token_record(made, 0, admitted=earlier))
    assert await present(host, token) is JOINED
    assert decode_item(encode_item(host.store.lookup(made.key)), local=True).body.admitted == (
        *earlier[1:],
        A,
    )


async def test_a_revoked_token_is_listed_so_and_refused_also_to_a_host_that_it_admitted(host):
    token, other = await invite(host, expires_s=60), await invite(host, once=True)
    await present(host, token)
    assert (await invitations.revoke_token(host, token_record_key(token).hex()[:8])).joined == [A.hex()[:8]]
    listed = {each.kind: each.state for each in (await invitations.list_tokens(host)).tokens}
    assert listed == {"shared": "valid", "expiring": "revoked", "once": "valid"}
    assert [await present(host, each) for each in (token, other)] == [KeyRequestStatus.REVOKED, JOINED]


async def test_the_shared_token_and_an_unknown_one_are_not_revoked(host):
    with pytest.raises(Conflict) as refused:
        await invitations.revoke_token(host, (await invitations.list_tokens(host)).tokens[0].id)
    assert refused.value.hint.endswith("meshctl key rotate")
    with pytest.raises(NotFound):
        await invitations.revoke_token(host, "00000000")


async def test_a_host_that_does_not_answer_is_named_since_it_may_have_the_token(tmp_path):
    async def unreachable(*_):
        raise OSError

    host, _ = keyed(tmp_path, 2)
    host.peers.streams = SimpleNamespace(query=unreachable)
    assert (await invitations.list_tokens(host)).unanswered == ["host2"]
    with pytest.raises(Unavailable, match="no answer from host2"):
        await invitations.revoke_token(host, "00000000")
