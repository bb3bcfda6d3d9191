"""Throwing a host out that is not trusted any more: stolen, sold, broken into (`meshctl expel`).

Any member could ask for that, the thief's first of all. So the hosts obey only the operator, whose signature it takes. The key
for it is a code that `meshctl init` shows and that no host keeps. Each host knows the public half: from the token that it came
with, or from the others, and it believes the first one that it hears of."""

from typing import Annotated

import msgspec

from meshd.errors import BadRequest, Conflict
from meshd.hosts import ringkeys
from meshd.hosts.leave import Handed, give_up, named, transferred
from meshd.model import Forgotten, HostId, Item, Kind, text_id
from meshd.runtime.cluster import Cluster
from meshd.swim.members import Member
from meshd.wire.hostkeys import expulsion, signed

MAKE_ONE = "make one: meshctl key operator"
DISAGREE = "operators"

Key = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
Signature = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{128}$")]


class Draft(msgspec.Struct, frozen=True):
    """What the operator is to sign (hex) to expel ``host``, as the ``number``-th one. ``operator``: whose signature counts."""

    host: str
    id: str
    number: int
    text: str
    operator: str


class ExpelRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/expel. ``host``, ``number``: as in Draft. ``leave_out``: also without hosts that cannot take a new key."""

    host: str
    number: Annotated[int, msgspec.Meta(ge=1, le=2**62)]
    signature: Signature
    leave_out: bool = False


class OperatorRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/operator. ``key``: the public key to obey from now on. ``signatures``: of that operator, for the hosts that a
    former one has expelled, by host id. ``replace``: also where another one is obeyed."""

    key: Key
    signatures: dict[str, Signature] = {}
    replace: bool = False


class Operator(msgspec.Struct, frozen=True):
    """The operator's public key that this host obeys, "" for none, and the expulsions that were signed."""

    key: str
    expelled: list[Draft]


def draft(cluster: Cluster, host: str) -> Draft:
    """Return what is to be signed. Raises NotFound, Conflict."""
    member = named(cluster, host)
    if member.id == cluster.me:
        raise Conflict("this host does not expel itself", "meshctl leave, or expel it from another host")
    if not cluster.operator:
        raise Conflict(
            "this cluster has no operator's key, which expelling takes; nothing was changed", MAKE_ONE
        )
    known, before = cluster.node.ring.expelled, cluster.store.get(Kind.FORGOTTEN, member.id)
    above = [each.number for each in known.values()]
    above += [before.version.incarnation] if before is not None else []  # a former operator's, maybe
    number = known[member.id].number if member.id in known else 1 + max(above, default=0)
    return _draft(cluster, member.id, member.facts.name, number)


def _draft(cluster: Cluster, host: HostId, name: str, number: int) -> Draft:
    text = expulsion(cluster.cluster_id, host, number)
    return Draft(name, text_id(host), number, text.hex(), cluster.operator.hex())


async def expel(cluster: Cluster, request: ExpelRequest) -> tuple[Member, list[Handed]]:
    """Expel a host: nobody reads or writes it any more, and the ring key changes. What it had goes where ``forget`` sends it.
    Return it, and where its blocks go. Raises NotFound, BadRequest, Conflict, Unavailable (disk)."""
    member = named(cluster, request.host)
    signature, text = (
        bytes.fromhex(request.signature),
        expulsion(cluster.cluster_id, member.id, request.number),
    )
    if not signed(cluster.operator, signature, text):
        raise BadRequest("this is not the operator's signature for this host; nothing was changed")
    if member.id in cluster.node.ring.expelled:
        return member, transferred(cluster, member.id)
    if not request.leave_out:
        ringkeys.check_all_follow(cluster, without=member.id)
    handed = await give_up(cluster, member, request.number, signature)
    await ringkeys.change(cluster)
    return member, handed


def operator(cluster: Cluster) -> Operator:
    """Show whom this host obeys."""
    expelled = sorted(cluster.node.ring.expelled.items(), key=lambda each: each[1].number)
    return Operator(
        cluster.operator.hex(), [_draft(cluster, host, each.name, each.number) for host, each in expelled]
    )


async def obey(cluster: Cluster, request: OperatorRequest) -> Operator:
    """Obey an operator from now on. Raises Conflict where that is another one, BadRequest, Unavailable (disk)."""
    key = bytes.fromhex(request.key)
    if cluster.operator not in (b"", key) and not request.replace:
        raise Conflict(
            f"this host trusts another operator's key already, {cluster.operator.hex()}; nothing was changed",
            "if its code is lost: meshctl key operator --replace",
        )
    anew = [_signed_anew(cluster, key, host, signature) for host, signature in request.signatures.items()]
    await cluster.obey(key)
    cluster.calm(DISAGREE)
    await cluster.commit(anew)
    return operator(cluster)


def _signed_anew(cluster: Cluster, key: bytes, host: str, signature: str) -> Item:
    """Return the record of an expelled host with a new operator's signature. Raises BadRequest."""
    item = next((item for item in cluster.store.all(Kind.FORGOTTEN) if text_id(item.id) == host), None)
    if item is None or not isinstance(item.body, Forgotten):
        raise BadRequest(f"signatures: {host[:64]!r} was not expelled; nothing was changed")
    made = bytes.fromhex(signature)
    if not signed(key, made, expulsion(cluster.cluster_id, item.id, item.body.number)):
        raise BadRequest(f"signatures: that for {host} does not verify; nothing was changed")
    version = item.version._replace(incarnation=item.body.number, counter=item.version.counter + 1)
    return msgspec.structs.replace(
        item, version=version, body=msgspec.structs.replace(item.body, signature=made)
    )


async def learn_operator(cluster: Cluster) -> None:
    """Obey the operator whom the others obey, where this host obeys none yet. Call when a host's record comes. Raises
    Unavailable (disk)."""
    if cluster.operator:
        return
    heard = {facts.operator for facts in cluster.hosts.values() if facts.operator}
    if len(heard) == 1:
        await cluster.obey(heard.pop())
        cluster.calm(DISAGREE)
    elif heard:
        keys = ", ".join(sorted(key.hex() for key in heard))
        cluster.alarm(
            DISAGREE,
            f"hosts trust different operators' keys: {keys}; say which is right: meshctl key trust KEY",
        )
