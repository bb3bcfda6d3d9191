"""Manages the operator's key that this host trusts, and checks that the other hosts trust the same one.

This implements `meshctl key operator` and `key trust`.
"""

from collections.abc import Iterator
from typing import Annotated

import msgspec

from meshd.alarms import AlarmKind
from meshd.core.node import expulsion
from meshd.core.wire.hostkeys import verify_signature
from meshd.errors import BadRequest, Conflict
from meshd.features.hosts.expel import Draft, Signature
from meshd.features.hosts.own_record import OwnRecordPublisher
from meshd.model import Forgotten, Item, text_first, text_id
from meshd.system.agent.cluster import Cluster

DISAGREE = AlarmKind("operators", check="keys")

Key = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class OperatorRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/operator."""

    key: Key  # the public key to trust from now on
    # The new key's signature for each existing expulsion and roll, keyed by the id of that record.
    signatures: dict[str, Signature] = {}
    replace: bool = False  # trust ``key`` even if this host already trusts another one
    former: list[Key] = []  # earlier operator keys, from a join token, whose expulsions stay valid


class RollText(msgspec.Struct, frozen=True):
    """The text, in hex, that a new operator key must sign to keep an expulsion's roll valid.

    A roll lists the hosts and records that stay after the expulsion.
    """

    id: str
    text: str


class Operator(msgspec.Struct, frozen=True):
    """The operator's public key that this host trusts; ``key`` is empty if there is none.

    ``expelled`` and ``rolls`` hold the texts that a replacement key must sign to keep past expulsions valid.
    """

    key: str
    expelled: list[Draft]
    rolls: list[RollText] = []
    former: list[str] = []  # earlier keys whose expulsions this host still accepts


def trusted_operator_key(cluster: Cluster) -> Operator:
    """Show which operator's key this host trusts."""
    key = cluster.operator.hex()
    expelled = []
    rolls = []
    for item, text in expulsion.operator_signed_records(cluster.node, cluster.cluster_id):
        if isinstance(item.body, Forgotten):
            expelled.append(Draft(item.body.name, text_id(item.id), item.body.number, text.hex(), key))
        else:
            rolls.append(RollText(text_id(item.id), text.hex()))
    expelled.sort(key=lambda each: each.number)
    return Operator(key, expelled, rolls, [each.hex() for each in cluster.former_operators])


async def trust_new_key(
    cluster: Cluster, own_record: OwnRecordPublisher, request: OperatorRequest
) -> Operator:
    """Trust an operator's key from now on.

    Raises Conflict if another key is trusted and ``replace`` is not set, BadRequest for an invalid signature,
    and Unavailable on a disk error.
    """
    key = bytes.fromhex(request.key)
    if cluster.operator not in (b"", key) and not request.replace:
        raise Conflict(
            f"this host already trusts another operator key, {cluster.operator.hex()}",
            "if its code is lost: meshctl key operator --replace",
            unchanged=True,
        )
    again = [*_records_with_new_signatures(cluster, key, request.signatures)]
    await store_trusted_key(cluster, own_record, key, *map(bytes.fromhex, request.former))
    await cluster.writer.commit(again)
    update_key_mismatch_alarm(cluster)
    return trusted_operator_key(cluster)


async def store_trusted_key(
    cluster: Cluster, own_record: OwnRecordPublisher, key: bytes, *also_former: bytes
) -> None:
    """Trust ``key``, and keep the old key for verifying past expulsions. Raises Unavailable (disk)."""
    former = [*cluster.former_operators, *also_former, cluster.operator]
    await own_record.trust(key, expulsion.former_keys_to_keep(cluster.node, cluster.cluster_id, former, key))


def _records_with_new_signatures(cluster: Cluster, key: bytes, signatures: dict[str, str]) -> Iterator[Item]:
    """Yield expulsions and rolls with the signatures of a new key. Raises BadRequest."""
    known = expulsion.operator_signed_records(cluster.node, cluster.cluster_id)
    by_id = {text_id(item.id): (item, text) for item, text in known}
    for id_, signature in signatures.items():
        if id_ not in by_id:
            raise BadRequest(f"signatures: {id_[:64]!r} was not expelled", unchanged=True)
        item, text = by_id[id_]
        if not verify_signature(key, bytes.fromhex(signature), text):
            raise BadRequest(f"signatures: the signature for {id_} is not valid", unchanged=True)
        yield expulsion.with_new_signature(item, bytes.fromhex(signature), cluster.clock.wall_ms())


async def adopt_peers_operator_key(cluster: Cluster, own_record: OwnRecordPublisher) -> None:
    """Adopt the operator key that the other hosts trust, if this host has none yet.

    Call when a host's record arrives. Raises Unavailable (disk).
    """
    heard = {facts.operator for facts in cluster.hosts.values() if facts.operator}
    if not cluster.operator and len(heard) == 1:
        await store_trusted_key(cluster, own_record, heard.pop())
    update_key_mismatch_alarm(cluster)


async def drop_former_keys(cluster: Cluster, own_record: OwnRecordPublisher) -> None:
    """Drop former operator keys that are no longer needed. Call periodically. Raises Unavailable (disk)."""
    former = cluster.former_operators
    since = own_record.operator_since
    needed = expulsion.former_keys_still_needed(
        cluster.node, cluster.cluster_id, former, cluster.operator, since
    )
    if needed != former:
        await own_record.trust(cluster.operator, needed)


def update_key_mismatch_alarm(cluster: Cluster) -> None:
    """Raise or clear the alarm that live hosts trust different operator keys."""
    others: dict[bytes, list[str]] = {}
    for host in cluster.alive():
        facts = cluster.hosts.get(host)
        if host != cluster.me and facts is not None and facts.operator not in (b"", cluster.operator):
            others.setdefault(facts.operator, []).append(cluster.host_name(host))
    if len(others) + bool(cluster.operator) < 2:
        cluster.alarms.clear(DISAGREE)
        return
    theirs = [f"{key.hex()} on {text_first(sorted(others[key]))}" for key in sorted(others)]
    cluster.alarms.report(
        DISAGREE(
            "hosts trust different operator keys, so `expel` is refused: "
            f"{cluster.operator.hex() or 'none'} here, {text_first(theirs)}",
            "on each host whose key does not belong to your code",
            remedy="meshctl key trust KEY",
        )
    )
