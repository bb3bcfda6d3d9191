"""Tokens for one host, or for some time."""

import itertools

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.errors import BadRequest, Unavailable
from meshd.hosts import invitations
from meshd.model import Address, Invitation, Kind
from meshd.node import JoinAsked, NotInvited, Trust
from meshd.node.ringkeys import RingKeys
from meshd.wire.items import decode_item, encode_item
from meshd.wire.keys import parse_keyring
from meshd.wire.ringask import Answer
from tests.unit.fake_cluster import World

A, B = b"a" * 16, b"b" * 16
DAY_S = 24 * 3600


def invitation(once=False, expires_ms=0, admitted=()):
    return Invitation(1, b"i" * 32, once, expires_ms, admitted)


@pytest.mark.parametrize(
    ("made", "host", "why_not"),
    [
        (invitation(once=True), A, None),
        (invitation(once=True, admitted=(A,)), A, None),  # its answer was lost
        (invitation(once=True, admitted=(A,)), B, Answer.USED_UP),
        (invitation(expires_ms=1001), A, None),
        (invitation(expires_ms=1000), A, Answer.EXPIRED),
        (invitation(expires_ms=1000, admitted=(A,)), A, None),
        (invitation(expires_ms=1001, admitted=(A,)), B, None),
        (invitation(once=True, expires_ms=1000, admitted=(A,)), B, Answer.EXPIRED),
    ],
)
def test_a_token_lets_in_whom_it_was_made_for(made, host, why_not):
    assert invitations.refusal(made, host, 1000) is why_not


async def test_an_invitation_has_an_end_or_is_for_one():
    (host,) = World().hosts
    with pytest.raises(BadRequest, match="once or expires_s is missing"):
        await invitations.invite(host, invitations.InviteRequest())
    first, second = [await invitations.invite(host, invitations.InviteRequest(once=True)) for _ in "12"]
    assert first != second


def coming(name, token):
    """The question of a host that has come by a token."""
    ring, drawn = parse_keyring(token, "token"), itertools.count()
    asking = RingKeys(name, Trust(name * 2, b"c" * 16, bytes), ring, lambda n: bytes([next(drawn)]) * n, 0.0)
    return JoinAsked(asking.ask_to_join(name * 2, 0.0), Address("192.0.2.9", 7947))


def answers_of(host):
    """Have a host note whom it answers, and why it does not let him in."""
    told = []
    host.node.admit = lambda secret, who, question, why_not, source, now: told.append((who, why_not))
    return told


async def test_a_token_lasts_until_its_end_however_long_ago_a_host_joined_by_it():
    world = World()
    (host,) = world.hosts
    told = answers_of(host)
    for_a_week = await invitations.invite(host, invitations.InviteRequest(expires_s=7 * DAY_S))
    for_one = await invitations.invite(host, invitations.InviteRequest(once=True))
    for token in (for_a_week, for_one):
        await invitations.admit(host, coming(A, token))
    world.time += 2 * DAY_S
    await invitations.invite(host, invitations.InviteRequest(once=True))  # which forgets ended ones
    for token in (for_a_week, for_one):
        await invitations.admit(host, coming(B, token))
    assert told == [(A, None), (A, None), (B, None)], "the one that is used up is not known any more"


async def test_of_two_hosts_that_come_at_once_by_a_token_for_one_one_is_let_in():
    (host,) = World().hosts
    text = await invitations.invite(host, invitations.InviteRequest(once=True))
    told = answers_of(host)
    events = [coming(name, text) for name in (A, B)]
    async with trio.open_nursery() as nursery:
        for event in events:
            nursery.start_soon(invitations.admit, host, event)
    assert sorted(why_not is None for _, why_not in told) == [False, True]
    (let_in,) = (who for who, why_not in told if why_not is None)
    told.clear()
    for event in events:
        await invitations.admit(host, event)
    assert {who: why_not is None for who, why_not in told} == {A: let_in == A, B: let_in == B}


async def test_a_host_is_written_down_once_and_before_it_is_answered():
    (host,) = World().hosts
    token = await invitations.invite(host, invitations.InviteRequest(expires_s=60))
    key, made_ms, told = parse_keyring(token, "token").primary, host.wall_ms(), []
    host.node.admit = lambda secret, who, question, why_not, source, now: told.append(
        (secret, who, source.host)
    )
    host.gossip.pump = lambda: told.append("sent")
    host.disk_full = True
    with pytest.raises(Unavailable):
        await invitations.admit(host, coming(A, token))
    host.disk_full = False
    host.world.time -= 5  # the clock is set back
    for name in (A, A, B):
        await invitations.admit(host, coming(name, token))
    assert told == [step for name in (A, A, B) for step in ((key.secret, name, "192.0.2.9"), "sent")]
    (record,) = host.store.live(Kind.INVITATION)
    assert record.body == Invitation(key.id, key.secret, False, made_ms + 60_000, (A, B))


async def test_tokens_with_one_key_id_are_told_apart_by_their_secrets():
    (host,) = World().hosts
    entropy, told = host.entropy, answers_of(host)
    host.entropy = lambda size: b"id" if size == 2 else entropy(size)
    tokens = [await invitations.invite(host, invitations.InviteRequest(once=True)) for _ in range(2)]
    for name, token in zip((A, B), tokens, strict=True):
        await invitations.admit(host, coming(name, token))
    assert told == [(A, None), (B, None)]


@pytest.mark.parametrize(
    ("later_s", "answers"), [(DAY_S, [Answer.EXPIRED, Answer.USED_UP, None]), (DAY_S + 1, [None])]
)
async def test_an_ended_token_is_remembered_for_a_day_and_an_unused_one_for_ever(later_s, answers):
    (host,) = World().hosts
    once, told = invitations.InviteRequest(once=True), answers_of(host)
    tokens = [
        await invitations.invite(host, each) for each in (invitations.InviteRequest(expires_s=60), once, once)
    ]
    host.world.time += 60
    await invitations.admit(host, coming(A, tokens[1]))
    host.world.time += later_s
    await invitations.invite(host, once)
    for token in tokens:
        await invitations.admit(host, coming(B, token))
    assert [why_not for _, why_not in told[1:]] == answers


@pytest.mark.parametrize(
    ("why", "words"), [(Answer.EXPIRED, "has expired"), (Answer.USED_UP, "was for one host")]
)
def test_a_host_that_is_not_let_in_tells_its_operator_why(why, words):
    (host,) = World().hosts
    invitations.tell_refused(host, NotInvited(why))
    assert host.alarms["invitation"].startswith(f"the token {words}")


def test_a_token_lasts_a_leap_year_at_most():
    msgspec.convert({"expires_s": 366 * DAY_S}, invitations.InviteRequest)
    for wrong in (-1, 366 * DAY_S + 1):
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert({"expires_s": wrong}, invitations.InviteRequest)


async def test_a_token_lets_in_more_hosts_than_its_record_holds_and_remembers_the_latest():
    (host,) = World().hosts
    token, told = await invitations.invite(host, invitations.InviteRequest(expires_s=60)), answers_of(host)
    (made,), earlier = host.journal[-1], tuple(number.to_bytes(16, "big") for number in range(1023))
    version = made.version._replace(counter=made.version.counter + 1)
    host.take(replace(made, version=version, body=replace(made.body, admitted=earlier)))
    for name in (A, B):
        await invitations.admit(host, coming(name, token))
    read_back = [decode_item(encode_item(item), local=True).body.admitted for (item,) in host.journal[1:]]
    assert read_back == [(*earlier, A), (*earlier[1:], A, B)]
    assert told == [(A, None), (B, None)]


async def test_a_token_may_be_for_one_host_and_for_some_time_at_once():
    (host,) = World().hosts
    await invitations.invite(host, invitations.InviteRequest(once=True, expires_s=60))
    ((made,),) = host.journal
    assert (made.body.once, made.body.expires_ms) == (True, host.wall_ms() + 60_000)
