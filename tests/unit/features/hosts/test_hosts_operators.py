"""Which operator's key a host trusts, and what it says when others trust another."""

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.errors import BadRequest, Conflict
from meshd.features.hosts import expel, operators, ringkeys
from meshd.features.hosts.operators import OperatorRequest
from tests.sim.world import OPERATORS_KEY
from tests.unit.features.hosts.keyed import keyed, signed

NEW = Ed25519PrivateKey.from_private_bytes(b"n" * 32)
NEW_KEY = NEW.public_key().public_bytes_raw()


def hears(host, keys):
    for id_, key in zip(host.hosts, keys, strict=True):
        host.hosts[id_] = msgspec.structs.replace(host.hosts[id_], operator=key)


def signatures(host):
    shown = operators.trusted_operator_key(host)
    return {each.id: NEW.sign(bytes.fromhex(each.text)).hex() for each in (*shown.expelled, *shown.rolls)}


@pytest.fixture
async def alone(tmp_path):
    """A host that has expelled the only other one."""
    host, _ = keyed(tmp_path, 2)
    await expel.expel(host, host.features.hosts.ring_file, signed(expel.draft_expulsion(host, "host2")))
    host.features.hosts.own_record.operator_since = host.clock.now()
    return host


async def test_a_former_key_is_dropped_once_the_new_one_has_signed_all_that_it_had(alone):
    request = OperatorRequest(NEW_KEY.hex(), signatures(alone))
    with pytest.raises(Conflict, match="already trusts another operator key"):
        await operators.trust_new_key(alone, alone.features.hosts.own_record, request)
    shown = await operators.trust_new_key(
        alone, alone.features.hosts.own_record, msgspec.structs.replace(request, replace=True)
    )
    assert (shown.key, shown.former) == (NEW_KEY.hex(), [OPERATORS_KEY.hex()])
    await operators.drop_former_keys(alone, alone.features.hosts.own_record)
    assert alone.former_operators == (OPERATORS_KEY,), "it still proves the ring key"
    await ringkeys.create_ring_key(alone, alone.features.hosts.ring_file)
    await operators.drop_former_keys(alone, alone.features.hosts.own_record)
    assert alone.former_operators == ()


async def test_a_key_that_has_signed_an_expulsion_outlasts_any_number_of_others(alone):
    for number in range(40):
        await operators.trust_new_key(
            alone, alone.features.hosts.own_record, OperatorRequest(f"{number + 1:064x}", replace=True)
        )
    await ringkeys.create_ring_key(alone, alone.features.hosts.ring_file)
    await operators.drop_former_keys(alone, alone.features.hosts.own_record)
    assert alone.former_operators == (OPERATORS_KEY,)


async def test_former_keys_are_kept_while_a_member_has_not_been_heard_with_the_new_one(tmp_path):
    host, *_ = keyed(tmp_path)
    host.features.hosts.own_record.operator_since = host.clock.now()
    await operators.trust_new_key(
        host, host.features.hosts.own_record, OperatorRequest(NEW_KEY.hex(), replace=True)
    )
    await operators.drop_former_keys(host, host.features.hosts.own_record)
    assert host.former_operators == (OPERATORS_KEY,)


async def test_a_key_with_a_wrong_signature_is_not_trusted(alone):
    (id_, _), (_, other) = signatures(alone).items()
    for wrong, words in (({"00" * 16: other}, "was not expelled"), ({id_: other}, "is not valid")):
        with pytest.raises(BadRequest, match=words):
            await operators.trust_new_key(
                alone, alone.features.hosts.own_record, OperatorRequest(NEW_KEY.hex(), wrong, replace=True)
            )
    assert alone.operator == OPERATORS_KEY


@pytest.mark.parametrize(
    ("mine", "theirs", "trusted", "alarm"),
    [
        (b"", (b"", b""), b"", False),
        (b"", (b"a", b""), b"a", False),
        (b"", (b"b", b"a"), b"", True),
        (b"m", (b"m", b""), b"m", False),
        (b"m", (b"a", b"a"), b"m", True),
    ],
)
async def test_a_host_without_a_key_takes_the_only_one_and_differences_raise_an_alarm(
    tmp_path, mine, theirs, trusted, alarm
):
    host, *_ = keyed(tmp_path)
    host.operator = mine
    hears(host, [mine, *theirs])
    await operators.adopt_peers_operator_key(host, host.features.hosts.own_record)
    assert (host.operator, bool(host.alarms)) == (trusted, alarm)


async def test_the_alarm_names_keys_hosts_and_the_command_and_ends_with_the_difference(tmp_path):
    host, *_ = keyed(tmp_path)
    hears(host, [OPERATORS_KEY, NEW_KEY, NEW_KEY])
    operators.update_key_mismatch_alarm(host)
    assert f"{NEW_KEY.hex()} on host2, host3" in host.alarms["operators"]
    assert host.alarms["operators"].endswith("meshctl key trust KEY")
    await operators.trust_new_key(
        host, host.features.hosts.own_record, OperatorRequest(NEW_KEY.hex(), replace=True)
    )
    assert host.alarms == {}


@pytest.mark.parametrize(
    "wrong", [{"key": "a" * 63}, {"signatures": {"h": "a" * 130}}, {"former": ["g"]}, {"x": 1}]
)
def test_a_malformed_request_does_not_decode(wrong):
    right = {"key": "a" * 64, "signatures": {"h": "a" * 128}}
    msgspec.convert(right, OperatorRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(right | wrong, OperatorRequest)
