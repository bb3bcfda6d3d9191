"""`meshctl expel`: which host is meant, what the operator is shown and signs, and what is committed."""

import msgspec
import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.core.wire.hostkeys import expulsion_text_to_sign
from meshd.core.wire.rolls import HostPublicKeys
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.features.hosts import expel, ringkeys
from meshd.features.networks.networks import create_network
from meshd.model import Forgotten, Item, Kind, Rank, Version
from tests.sim.world import OPERATOR
from tests.unit.features.hosts.keyed import keyed, know, signed

OTHER = b"x" * 16


def test_a_draft_needs_an_operator_and_another_known_host(tmp_path):
    host, *_ = keyed(tmp_path)
    with pytest.raises(NotFound):
        expel.draft_expulsion(host, "nobody")
    with pytest.raises(Conflict, match="cannot expel itself"):
        expel.draft_expulsion(host, "host1")
    host.operator = b""
    with pytest.raises(Conflict, match="has no operator key"):
        expel.draft_expulsion(host, "host2")


@pytest.mark.parametrize("rank", Rank)
def test_a_name_that_two_hosts_have_had_is_refused_with_both_ids(tmp_path, rank):
    host, second, _ = keyed(tmp_path)
    know(host, "host2", OTHER, rank)
    with pytest.raises(Conflict, match="host2 matches 2 hosts") as refused:
        expel.draft_expulsion(host, "host2")
    assert all(each.hex() in refused.value.what for each in (second.me, OTHER))
    assert expel.draft_expulsion(host, OTHER.hex()).id == OTHER.hex()


def test_the_draft_lists_who_gets_the_key_with_when_and_through_whom_each_joined(tmp_path):
    host, second, _ = keyed(tmp_path)
    know(host, "old", OTHER, Rank.FAILED, signer=b"")
    know(host, "sold", b"y" * 16, Rank.LEFT)
    know(host, "same-machine", b"z" * 16, Rank.FAILED, at="192.0.2.3")
    host.take(
        host.node.authority.build_admission_record(
            second.me, HostPublicKeys(b"", b""), host.me, 5000, "1a2b3c4d"
        )
    )
    listed = [
        (each.name, *msgspec.structs.astuple(each)[4:])
        for each in expel.draft_expulsion(host, "host3").staying
    ]
    assert listed == [
        ("host1", None, "", "", True),
        ("old", None, "", "", False),
        ("host2", 5.0, "host1", "1a2b3c4d", True),
    ]


async def test_nothing_is_committed_without_both_signatures_for_this_host(tmp_path):
    host, *_ = keyed(tmp_path)
    draft, other = expel.draft_expulsion(host, "host3"), signed(expel.draft_expulsion(host, "host2"))
    for wrong in (
        {"number": 2},
        {"signature": other.signature},
        {"roll": other.roll, "roll_signature": other.roll_signature},
        {"roll": expel.draft_expulsion(host, "host3").roll},
        {"roll": "abc"},
        {"roll": ""},
    ):
        with pytest.raises(BadRequest, match="nothing was changed"):
            await expel.expel(host, host.features.hosts.ring_file, signed(draft, **wrong))
    assert host.disk.batches == []


async def test_an_expulsion_hands_the_blocks_on_then_changes_the_ring_key_and_happens_once(tmp_path):
    host, _, thief = keyed(tmp_path)
    await create_network(host, NetworkRequest("blue"))
    host.disk.batches.clear()
    member, handed = await expel.expel(
        host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host3"))
    )
    assert (member.id, [each.to for each in handed]) == (thief.me, ["host1"])
    assert await expel.expel(
        host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host3"))
    ) == (
        member,
        handed,
    )
    kinds = [[item.kind for item in batch] for batch in host.disk.batches]
    assert kinds == [[Kind.ROLL, Kind.FORGOTTEN, Kind.MEMBER], [Kind.RING_KEY]]
    assert host.node.gate.current
    assert [expel.draft_expulsion(host, name).number for name in ("host3", "host2")] == [1, 2]


async def test_an_expulsion_by_an_earlier_client_gets_its_roll_when_it_is_repeated(tmp_path):
    host, _, thief = keyed(tmp_path)
    await expel.expel(
        host,
        host.features.hosts.ring_file,
        signed(expel.draft_expulsion(host, "host3"), roll="", roll_signature=""),
    )
    first_key = host.node.ring.key
    assert ({*host.node.authority.expelled}, host.node.authority.rolls) == ({thief.me}, {})
    await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host3")))
    assert len(host.node.authority.rolls) == 1
    assert first_key not in host.node.sealer.keyring.keys


async def test_a_host_is_expelled_though_one_whose_clock_is_ahead_has_forgotten_it(tmp_path):
    host, other, thief = keyed(tmp_path)
    host.take(Item(Kind.FORGOTTEN, thief.me, Version(0, 2**52, other.me), Forgotten("host3", "host2")))
    await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host3")))
    assert thief.me in host.node.authority.expelled


async def test_a_host_that_lacks_the_roll_of_an_expulsion_makes_no_key_until_it_is_repeated(tmp_path):
    host, _, thief = keyed(tmp_path)
    signature = OPERATOR.sign(expulsion_text_to_sign(host.cluster_id, thief.me, 1))
    body = Forgotten("host3", "host2", 1, 1, signature, b"r" * 16)
    host.take(Item(Kind.FORGOTTEN, thief.me, Version(1, 1, OTHER), body))
    with pytest.raises(Unavailable, match="has not received all records"):
        await ringkeys.rotate(host, host.features.hosts.ring_file, ringkeys.RotateRequest())
    with pytest.raises(Unavailable, match="has not received all records"):
        await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host2")))
    await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host3")))
    assert host.node.gate.current


async def test_a_host_that_trusts_another_operator_is_left_out_only_on_request(tmp_path):
    host, second, _ = keyed(tmp_path)
    host.hosts[second.me] = msgspec.structs.replace(host.hosts[second.me], operator=b"")
    draft = expel.draft_expulsion(host, "host3")
    with pytest.raises(Conflict, match=r"^host2: a different operator"):
        await expel.expel(host, host.features.hosts.ring_file, signed(draft))
    await expel.expel(host, host.features.hosts.ring_file, signed(draft, leave_out=True))
    assert host.forgotten


@pytest.mark.parametrize(
    "wrong", [{"number": 0}, {"number": 2**62 + 1}, {"signature": "a" * 127}, {"roll": "g"}, {"force": True}]
)
def test_a_malformed_expulsion_does_not_decode(wrong):
    right = {"host": "h", "number": 1, "signature": "a" * 128}
    msgspec.convert(right, expel.ExpelRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(right | wrong, expel.ExpelRequest)


async def test_further_hosts_are_left_off_the_roll_on_request_also_afterwards(tmp_path):
    host, second, third, _ = keyed(tmp_path, 4)
    know(host, "sold", OTHER, Rank.LEFT)
    host.hosts[second.me] = msgspec.structs.replace(host.hosts[second.me], operator=b"")
    draft = expel.draft_expulsion(host, "host4", ["host2"])
    assert ([each.name for each in draft.staying], draft.left_out) == (["host1", "host3"], ["host2", "sold"])
    await expel.expel(host, host.features.hosts.ring_file, signed(draft))
    assert [host.node.authority.is_member(each.me) for each in (second, third)] == [False, True]
    key = host.node.ring.key
    await expel.expel(
        host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host4", ["host3"]))
    )
    assert not host.node.authority.is_member(third.me)
    assert key not in host.node.sealer.keyring.keys
