"""Tokens for one host, or for some time (`meshctl token --once`, `--expires`).

Such a token has a key of its own, which opens nothing but the question for the ring key. The host that made it answers, and
nobody else knows of it: nothing piles up in the cluster, and nothing is left to be found out once it has been used."""

import hashlib
from typing import Annotated

import msgspec
import structlog
import trio

from meshd.errors import BadRequest
from meshd.model import ID_BYTES, HostId, Invitation, Item, Kind, Version, text_id
from meshd.node import JoinAsked, NotInvited
from meshd.runtime.cluster import Cluster
from meshd.wire.errors import WireError
from meshd.wire.header import PREFIX
from meshd.wire.keys import SECRET_BYTES, RingKey, format_key
from meshd.wire.ringask import Answer, asker_of, open_question

log = structlog.get_logger()

REMEMBERED_MS = 24 * 3600 * 1000  # an ended invitation, to say why it is refused
LONGEST_S = 366 * 24 * 3600
ADMITTED_MAX = 1024  # the latest hosts are remembered, as many as model.Invitation may hold
WHY = {
    Answer.USED_UP: "the token was for one host, and another one has joined by it",
    Answer.EXPIRED: "the token has expired",
}
REFUSED = "invitation"
_one_at_a_time = trio.Lock()  # between looking whether a token is used up and writing that down


class InviteRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/invitations. ``once``: for one host. ``expires_s``: seconds from now; 0 for no end."""

    once: bool = False
    expires_s: Annotated[int, msgspec.Meta(ge=0, le=LONGEST_S)] = 0


async def invite(cluster: Cluster, request: InviteRequest) -> str:
    """Make an invitation. Return its key, ``KEYID:BASE64``. Raises BadRequest, Unavailable (disk)."""
    if not (request.once or request.expires_s):
        raise BadRequest("once or expires_s is missing", "a token for all and for ever: GET /v1/token")
    now_ms = cluster.wall_ms()
    key = RingKey(int.from_bytes(cluster.entropy(2), "big"), cluster.entropy(SECRET_BYTES))
    expires_ms = now_ms + 1000 * request.expires_s if request.expires_s else 0
    made = Invitation(key.id, key.secret, request.once, expires_ms)
    ended = [item.key for item in cluster.store.live(Kind.INVITATION) if _long_over(item, now_ms)]
    id_ = hashlib.sha256(key.secret).digest()[:ID_BYTES]
    await cluster.commit([Item(Kind.INVITATION, id_, Version(0, now_ms, cluster.me), made)], ended)
    return format_key(key)


def _long_over(item: Item, now_ms: int) -> bool:
    body = item.body
    if not isinstance(body, Invitation):
        return False
    ended_ms = item.version.counter if body.once and body.admitted else body.expires_ms
    return 0 < ended_ms < now_ms - REMEMBERED_MS


async def admit(cluster: Cluster, event: JoinAsked) -> None:
    """Answer a host that has come by an invitation of this one. It is written down first, so that a token for one host
    never lets in two. Raises Unavailable (disk)."""
    async with _one_at_a_time:
        await _admit(cluster, event)


async def _admit(cluster: Cluster, event: JoinAsked) -> None:
    key_id = PREFIX.unpack_from(event.datagram)[2]
    for item in list(cluster.store.live(Kind.INVITATION)):
        body = item.body
        if not isinstance(body, Invitation) or body.key_id != key_id:
            continue
        try:
            host, question = asker_of(event.datagram), open_question(body.secret, event.datagram)
        except WireError:
            continue
        why_not = refusal(body, host, cluster.wall_ms())
        if why_not is None and host not in body.admitted:
            version = Version(0, max(cluster.wall_ms(), item.version.counter + 1), cluster.me)
            admitted = msgspec.structs.replace(body, admitted=(*body.admitted, host)[-ADMITTED_MAX:])
            await cluster.commit([msgspec.structs.replace(item, version=version, body=admitted)])
        refused = "" if why_not is None else WHY[why_not]
        log.info("a host came by an invitation", id=text_id(host), at=str(event.source), refused=refused)
        cluster.node.admit(body.secret, host, question, why_not, event.source, cluster.now())
        cluster.gossip.pump()
        return


def refusal(invitation: Invitation, host: HostId, now_ms: int) -> Answer | None:
    """Return why a host is not let in, None where it is. One that was let in may ask again: the answer can be lost."""
    if host in invitation.admitted:
        return None
    if invitation.expires_ms and now_ms >= invitation.expires_ms:
        return Answer.EXPIRED
    return Answer.USED_UP if invitation.once and invitation.admitted else None


def tell_refused(cluster: Cluster, event: NotInvited) -> None:
    """Tell the operator of a host that has come by an invitation why it is not let in."""
    cluster.alarm(
        REFUSED, f"{WHY[event.why]}: make another one, with `meshctl token` on a member, then join anew"
    )
