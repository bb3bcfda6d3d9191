"""Expels a host that is no longer trusted: stolen, sold or broken into (`meshctl expel`).

The daemon drafts the expulsion and its roll (the list of hosts and records that stay). meshctl signs both
with a secret code that the operator enters, and the daemon commits them. No host stores that code, because a
thief with one host could otherwise expel all the others.
"""

from collections.abc import Collection, Sequence
from typing import Annotated

import msgspec

from meshd.core.node import Node
from meshd.core.node import expulsion as records
from meshd.core.state.lookup import matching_hosts
from meshd.core.swim.members import Member
from meshd.core.wire import rolls
from meshd.core.wire.codec import decode_item, encode_item
from meshd.core.wire.errors import WireError
from meshd.core.wire.hostkeys import expulsion_text_to_sign, verify_signature
from meshd.errors import BadRequest, Conflict, NotFound
from meshd.features.hosts import ringkeys
from meshd.features.hosts.block_transfers import Handed
from meshd.features.hosts.forget import commit_removal, list_transferred_blocks
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.model import ID_BYTES, Admission, HostId, Kind, Roll, text_id
from meshd.system.agent.cluster import Cluster

Signature = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{128}$")]
Hex = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]*$")]


class Staying(msgspec.Struct, frozen=True):
    """A host that stays in the cluster after an expulsion, and so gets the new ring key."""

    name: str
    id: str
    address: str
    state: str
    # When the host joined, in Unix seconds. None for the first host, or if an earlier version admitted it.
    joined: float | None
    through: str  # the member that admitted the host to the cluster
    token: str  # the id of the token with which the host joined; "" for the shared token
    # Whether the host's meshd is new enough to reject hosts that an expulsion does not list as staying.
    upgraded: bool


class Draft(msgspec.Struct, frozen=True):
    """The texts that the operator must sign to expel ``host``. Keys and texts are in hex."""

    host: str
    id: str
    number: int  # the expulsion's serial number
    text: str
    operator: str  # the operator's public key, against which the signatures are checked
    # The encoded roll (the list of hosts and records that stay), which the client sends back unchanged. It is
    # "" if the cluster is too large for a roll.
    roll: str = ""
    roll_text: str = ""
    staying: list[Staying] = []
    left_out: list[str] = []  # names of the other hosts that will need a new token to return


class ExpelRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/expel.

    Older clients send no roll (the signed list of hosts that stay). The cluster then rejects only the
    expelled host's id, and not other identities that an attacker may have created with its key.
    """

    host: str
    number: Annotated[int, msgspec.Meta(ge=1, le=2**62)]
    signature: Signature
    leave_out: bool = False  # expel the host even if some other hosts cannot receive the new ring key
    roll: Hex = ""
    roll_signature: Hex = ""


def draft_expulsion(cluster: Cluster, host: str, without: Sequence[str] = ()) -> Draft:
    """Draft an expulsion for the operator to sign. Raises NotFound, Conflict.

    ``without`` names further hosts to leave off the roll (the list of hosts that stay).
    """
    member = _find_host(cluster, host)
    others = {_find_host(cluster, other).id for other in without}
    if not cluster.operator:
        raise Conflict(
            "this cluster has no operator key, which `expel` needs",
            "create one: meshctl key operator",
            unchanged=True,
        )
    number = records.expulsion_number(cluster.node, member.id)
    text = expulsion_text_to_sign(cluster.cluster_id, member.id, number)
    packed = roll_text = b""
    if (roll := records.build_roll(cluster.node, member.id, cluster.entropy(ID_BYTES), others)) is not None:
        item = rolls.roll_item(roll, cluster.me)
        packed = encode_item(item)
        roll_text = rolls.text_to_sign(cluster.cluster_id, member.id, item.id)
    elif others:
        raise Conflict("the cluster is too large to leave hosts out", "expel them one by one", unchanged=True)
    listed = staying(cluster, member.id, others)
    accounted = {member.id, *cluster.forgotten, *cluster.store.excluded_hosts}
    accounted.update(bytes.fromhex(each.id) for each in listed)
    left_out = sorted(map(cluster.host_name, cluster.members.keys() - accounted))
    return Draft(
        member.facts.name, text_id(member.id), number, text.hex(), cluster.operator.hex(), packed.hex(),
        roll_text.hex(), listed, left_out,
    )  # fmt: skip


def staying(cluster: Cluster, expelled: HostId, without: Collection[HostId] = ()) -> list[Staying]:
    """List the hosts that get the new ring key, in the order in which they joined."""
    found = []
    for member in records.members_after_expulsion(cluster.node, expelled, without):
        joined = None
        through = ""
        token = ""
        item = cluster.store.get(Kind.ADMISSION, member.id)
        if item is not None and isinstance(item.body, Admission):
            joined = item.body.at_ms / 1000
            through = cluster.bare_name(item.body.by)
            token = item.body.token
        where = member.facts.name, text_id(member.id), member.address.host, str(member.state)
        found.append(Staying(*where, joined, through, token, bool(member.facts.signer)))
    return sorted(found, key=lambda each: (each.joined or 0, each.name, each.id))


async def expel(
    cluster: Cluster, ring_file: KeyringFile, request: ExpelRequest
) -> tuple[Member, list[Handed]]:
    """Expel a host and rotate the ring key. Return the host and the new owners of its address blocks.

    Expelling a host again has an effect only if the new roll (the list of hosts that stay) excludes more
    hosts, or if the earlier roll is missing. Raises NotFound, BadRequest, Conflict, Unavailable.
    """
    member = _find_host(cluster, request.host)
    node = cluster.node
    signature = bytes.fromhex(request.signature)
    if not verify_signature(
        cluster.operator, signature, expulsion_text_to_sign(cluster.cluster_id, member.id, request.number)
    ):
        raise BadRequest("this is not the operator's signature for this host", unchanged=True)
    roll = (
        _decode_signed_host_list(cluster, member.id, request)
        if request.roll or request.roll_signature
        else None
    )
    earlier = node.authority.expelled.get(member.id)
    if earlier is not None and (roll is None or _is_roll_redundant(cluster.node, earlier.roll, roll)):
        return member, list_transferred_blocks(cluster, member.id)
    if earlier is None:
        ringkeys.check_up_to_date(cluster.node)
    if not request.leave_out:
        off_the_roll = () if roll is None else cluster.members.keys() - rolls.RollIndex(roll).hosts.keys()
        ringkeys.check_members_can_rotate(cluster, without={member.id, *off_the_roll})
    items = records.build_expulsion_records(
        node, member.id, request.number, signature, roll, cluster.clock.wall_ms()
    )
    handed = await commit_removal(cluster, member, items)
    # A host may create a ring key only if it has the records of all expulsions. If this host lacks some, a
    # periodic job rotates the key later.
    if node.ring.can_create_key(node.authority):
        await ringkeys.create_ring_key(cluster, ring_file)
    return member, handed


def _is_roll_redundant(node: Node, earlier: bytes, roll: Roll) -> bool:
    """Return whether a new ``roll`` (a list of the hosts that stay) is redundant.

    It is redundant if the roll with the id ``earlier`` is stored, and the new roll excludes no further host.
    """
    listed = rolls.RollIndex(roll).hosts
    return earlier in node.authority.rolls and all(
        each.id in listed for each in records.current_members(node)
    )


def _decode_signed_host_list(cluster: Cluster, host: HostId, request: ExpelRequest) -> Roll:
    """Decode the request's roll (the list of hosts that stay) and add its signature. Raises BadRequest."""
    try:
        roll, signature = decode_item(bytes.fromhex(request.roll)).body, bytes.fromhex(request.roll_signature)
    except (WireError, ValueError):
        roll = None
        signature = b""
    if isinstance(roll, Roll) and roll.expelled == host:
        text = rolls.text_to_sign(cluster.cluster_id, host, rolls.roll_id(roll))
        if verify_signature(cluster.operator, signature, text):
            return msgspec.structs.replace(roll, signature=signature)
    raise BadRequest("roll: this is not a roll that the operator signed for this host", unchanged=True)


def _find_host(cluster: Cluster, host: str) -> Member:
    """Find the only host, past or present, with this name, id or id prefix. Raises NotFound, Conflict."""
    meant = sorted(
        matching_hosts(host, {member.id: member.facts.name for member in cluster.members.values()})
    )
    if not meant:
        raise NotFound(f"no host {host[:64]!r}", "meshctl members --all lists them")
    if len(meant) > 1:
        listed = ", ".join(_describe_member(cluster, cluster.members[each]) for each in meant)
        raise Conflict(
            f"{host} matches {len(meant)} hosts: {listed}",
            "specify the host by id: meshctl expel ID",
            unchanged=True,
        )
    if meant[0] == cluster.me:
        raise Conflict("a host cannot expel itself", "meshctl leave, or expel it from another host")
    return cluster.members[meant[0]]


def _describe_member(cluster: Cluster, member: Member) -> str:
    state = "forgotten" if member.id in cluster.forgotten else str(member.state)
    state = "expelled" if member.id in cluster.node.authority.expelled else state
    return f"{text_id(member.id)} ({state}, {member.address.host})"
