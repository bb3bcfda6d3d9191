"""Who may expel a host, and which operator a host obeys."""

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from meshd.errors import BadRequest, Conflict, NotFound
from meshd.hosts import expel
from meshd.model import Forgotten, Item, Kind, Version, text_id
from meshd.networks.networks import create_network
from meshd.state.networks.request import NetworkRequest
from meshd.wire.hostkeys import expulsion, signed
from tests.unit.fake_cluster import World
from tests.unit.hosts.test_hosts_ringkeys import rotating

DAY_S = 24 * 3600
OPERATOR = Ed25519PrivateKey.from_private_bytes(b"o" * 32)
KEY = OPERATOR.public_key().public_bytes_raw()


async def test_expelling_takes_the_operator_s_signature_for_this_host():
    world = World(2)
    host, other = world.hosts
    host.learn(other)
    with pytest.raises(Conflict, match="has no operator's key"):
        expel.draft(host, other.name)
    host.operator = OPERATOR.public_key().public_bytes_raw()
    with pytest.raises(NotFound):
        expel.draft(host, "nobody")
    draft = expel.draft(host, other.name)
    assert (draft.host, draft.number, draft.operator) == (other.name, 1, host.operator.hex())
    signature = OPERATOR.sign(bytes.fromhex(draft.text))
    assert signed(host.operator, signature, bytes.fromhex(draft.text))
    for request in (
        expel.ExpelRequest(draft.id, 2, signature.hex()),
        expel.ExpelRequest(draft.id, 1, OPERATOR.sign(b"else").hex()),
    ):
        with pytest.raises(
            BadRequest, match="not the operator's signature for this host; nothing was changed"
        ):
            await expel.expel(host, request)
    assert host.forgotten == {}


async def test_a_host_is_expelled_though_one_whose_clock_is_ahead_has_forgotten_it(monkeypatch):
    world = World(3)
    host, other, thief = world.hosts
    host.operator = OPERATOR.public_key().public_bytes_raw()
    ahead_ms = host.wall_ms() + 1000 * DAY_S
    forgotten = Forgotten(thief.name, other.name, ahead_ms)
    await other.commit([Item(Kind.FORGOTTEN, thief.me, Version(0, ahead_ms, other.me), forgotten)])

    async def change(_):
        pass  # the ring key is another test's

    monkeypatch.setattr(expel.ringkeys, "change", change)
    draft = expel.draft(host, thief.name)
    signature = OPERATOR.sign(bytes.fromhex(draft.text))
    await expel.expel(host, expel.ExpelRequest(draft.id, draft.number, signature.hex(), leave_out=True))
    for each in (host, other):
        assert each.forgotten[thief.me].signature == signature


def test_an_expulsion_counts_above_one_that_a_former_operator_signed():
    world = World(2)
    host, thief = world.hosts
    host.operator = OPERATOR.public_key().public_bytes_raw()
    former = Forgotten(thief.name, host.name, 1, 3, bytes(64))
    host.take(Item(Kind.FORGOTTEN, thief.me, Version(3, 1, host.me), former))
    assert expel.draft(host, thief.name).number == 4


async def test_a_new_operator_signs_anew_whom_the_former_one_expelled():
    world = World(2)
    host, thief = world.hosts
    host.operator = b"f" * 32
    former = Forgotten(thief.name, host.name, 1, 3, bytes(64))
    host.take(Item(Kind.FORGOTTEN, thief.me, Version(3, 1, host.me), former))

    async def obey(key):
        host.operator = key

    host.obey = obey
    key = OPERATOR.public_key().public_bytes_raw()
    text = expulsion(host.cluster_id, thief.me, 3)
    signatures = {text_id(thief.me): OPERATOR.sign(text).hex()}
    with pytest.raises(Conflict, match="trusts another operator's key already"):
        await expel.obey(host, expel.OperatorRequest(key.hex(), signatures))
    await expel.obey(host, expel.OperatorRequest(key.hex(), signatures, replace=True))
    record = host.store.get(Kind.FORGOTTEN, thief.me)
    assert record.version == Version(3, 2, host.me)
    assert signed(host.operator, record.body.signature, text)


def obedient(host, operator=b""):
    """Let a host obey an operator, and another one when it is told to."""

    async def obey(key):
        host.operator = key

    host.obey, host.operator = obey, operator


def hears(host, operators):
    """Let a host know whom each host obeys, in the order of their names."""
    for id_, operator in zip(host.hosts, operators, strict=True):
        host.hosts[id_] = replace(host.hosts[id_], operator=operator)


async def test_an_expulsion_hands_the_blocks_on_then_changes_the_ring_key_and_happens_once(tmp_path):
    host, _, thief = rotating(tmp_path)
    await create_network(host, NetworkRequest("blue"))
    host.journal.clear()
    obedient(host, KEY)
    signature = OPERATOR.sign(expulsion(host.cluster_id, thief.me, 5))
    request = expel.ExpelRequest("host3", 5, signature.hex())
    hears(host, [KEY, b"", b""])
    with pytest.raises(Conflict, match=r"^host2: another operator"):
        await expel.expel(host, request)
    hears(host, [KEY, KEY, b""])
    member, handed = await expel.expel(host, request)
    assert (member.id, [each.to for each in handed]) == (thief.me, ["host1"])
    host.node.ring.expelled.update(host.forgotten)
    assert await expel.expel(host, request) == (member, handed)
    (record, _), _, (key,) = host.journal
    assert record.body == Forgotten("host3", "host1", host.wall_ms(), 5, signature)
    assert (record.version, key.kind) == (Version(5, host.wall_ms(), host.me), Kind.RING_KEY)


def test_expulsions_are_numbered_in_order_and_a_host_does_not_expel_itself():
    host, *others = World(5).hosts
    host.operator = KEY
    for other, number in zip(others, (5, 7, 2), strict=False):
        host.node.ring.expelled[other.me] = Forgotten(other.name, "host1", 1, number)
    drafts = [expel.draft(host, other.name) for other in others]
    assert [each.number for each in drafts] == [5, 7, 2, 8]
    assert expel.operator(host) == expel.Operator(KEY.hex(), [drafts[2], *drafts[:2]])
    with pytest.raises(Conflict, match="does not expel itself"):
        expel.draft(host, "host1")


@pytest.mark.parametrize("former", [b"", KEY], ids=["none", "the same"])
async def test_the_first_operator_and_the_same_one_replace_nobody(former):
    (host,) = World().hosts
    obedient(host, former)
    assert await expel.obey(host, expel.OperatorRequest(KEY.hex())) == expel.Operator(KEY.hex(), [])


@pytest.mark.parametrize(
    ("named", "number", "words"), [(b"x" * 16, 3, "was not expelled"), (b"t" * 16, 4, "does not verify")]
)
async def test_an_operator_with_a_wrong_signature_is_not_obeyed(named, number, words):
    (host,) = World().hosts
    obedient(host)
    host.take(Item(Kind.FORGOTTEN, b"t" * 16, Version(3, 1, host.me), Forgotten("thief", "host1", 1, 3)))
    signatures = {named.hex(): OPERATOR.sign(expulsion(host.cluster_id, named, number)).hex()}
    with pytest.raises(BadRequest, match=words):
        await expel.obey(host, expel.OperatorRequest(KEY.hex(), signatures))
    assert (host.operator, host.journal) == (b"", [])


@pytest.mark.parametrize(
    ("mine", "theirs", "obeyed", "alarms"),
    [
        (b"", (b"", b""), b"", []),
        (b"", (b"a", b""), b"a", []),
        (b"", (b"a", b"a"), b"a", []),
        (b"", (b"b", b"a"), b"", ["operators"]),
        (b"m", (b"a", b"a"), b"m", []),
    ],
)
async def test_a_host_without_an_operator_obeys_the_only_one_that_it_hears_of(mine, theirs, obeyed, alarms):
    host = World(3).hosts[0]
    obedient(host, mine)
    hears(host, [b"", *theirs])
    await expel.learn_operator(host)
    assert (host.operator, [*host.alarms]) == (obeyed, alarms)


@pytest.mark.parametrize(
    "wrong",
    [
        {"number": 0},
        {"number": 2**62 + 1},
        {"signature": "a" * 127},
        {"signature": "g" * 128},
        {"force": True},
    ],
)
def test_a_malformed_expulsion_does_not_decode(wrong):
    right = {"host": "h", "number": 1, "signature": "a" * 128}
    msgspec.convert(right, expel.ExpelRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(right | wrong, expel.ExpelRequest)


@pytest.mark.parametrize("settled_by", ["the operator", "the other hosts"])
async def test_the_alarm_about_different_operators_ends_once_the_host_obeys_one(settled_by):
    host = World(3).hosts[0]
    obedient(host)
    hears(host, [b"", KEY, b"x" * 32])
    await expel.learn_operator(host)
    assert "meshctl key trust KEY" in host.alarms["operators"]
    if settled_by == "the operator":
        await expel.obey(host, expel.OperatorRequest(KEY.hex()))
    else:
        hears(host, [b"", KEY, KEY])
        await expel.learn_operator(host)
    assert (host.operator, host.alarms) == (KEY, {})


async def test_all_expulsions_are_signed_anew_in_one_write_each_at_its_number():
    (host,), signatures = World().hosts, {}
    obedient(host)
    for number, id_ in enumerate((b"a" * 16, b"b" * 16), 1):
        host.take(Item(Kind.FORGOTTEN, id_, Version(0, 1, host.me), Forgotten("thief", "host1", 1, number)))
        signatures[id_.hex()] = OPERATOR.sign(expulsion(host.cluster_id, id_, number)).hex()
    await expel.obey(host, expel.OperatorRequest(KEY.hex(), signatures))
    (written,) = host.journal
    assert {item.id.hex(): item.body.signature.hex() for item in written} == signatures
    assert [item.version for item in written] == [Version(1, 2, host.me), Version(2, 2, host.me)]


async def test_the_keys_of_different_operators_are_named_in_order():
    host = World(5).hosts[0]
    hears(host, [b"", b"d", b"b", b"a", b"c"])
    await expel.learn_operator(host)
    assert "keys: 61, 62, 63, 64;" in host.alarms["operators"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"key": "a" * 63},
        {"key": "a" * 66},
        {"key": "g" * 64},
        {"signatures": {"h": "a" * 130}},
        {"force": True},
    ],
)
def test_a_malformed_operator_does_not_decode(wrong):
    right = {"key": "a" * 64, "signatures": {"h": "a" * 128}}
    msgspec.convert(right, expel.OperatorRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(right | wrong, expel.OperatorRequest)
