"""How an endpoint of this host ends: detached, gone with its namespace, or left by an earlier boot.

Its record goes first, then its link. So its address is free, after a rest, whatever the kernel does, and the reconciler deletes
a link that no record explains.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

import structlog
import trio

from meshd.config import TOMBSTONES_MIN
from meshd.endpoints import lan
from meshd.endpoints.records import following, own_item
from meshd.endpoints.refused import delete_link
from meshd.errors import Conflict, MeshdError, NotFound
from meshd.model import HOST_NETNS, Attachment, Endpoint, EndpointId, Item, Key, Kind, Released, text_id
from meshd.plan import names
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.singles import known_by
from meshd.state.plugged import place_of

log = structlog.get_logger("meshd.detach")

DETACHED_TOGETHER = 50
"""Endpoints that end in one record: 10 ms of the loop."""


async def detach(
    cluster: Cluster,
    endpoint_id: EndpointId,
    *,
    force: bool = False,
    ended: Callable[[], None] = lambda: None,
) -> bool:
    """Detach an endpoint of this host; False where it is gone already. ``ended`` is called once its end is on disk, before its
    link goes.

    Raises Conflict for another host's endpoint, and for the host's own one unless ``force``.
    """
    endpoint, attachment = cluster.endpoints.get(endpoint_id), cluster.attachments.get(endpoint_id)
    if endpoint is not None and endpoint.host != cluster.me:
        host = cluster.host_name(endpoint.host)
        raise Conflict(f"endpoint {endpoint.name} is on {host}, not on this host", f"detach it on {host}")
    if attachment is None:
        return await release(cluster, [endpoint_id])
    if attachment.netns_cookie == HOST_NETNS and not force:
        what = f"endpoint {text_id(endpoint_id)} is this host itself"
        hint = "meshd releases it with the last other endpoint here, or with a --kubernetes network itself"
        raise Conflict(what, hint)
    return await _unplug(cluster, {endpoint_id: attachment}, ended)


async def detach_all(cluster: Cluster, endpoint_ids: Iterable[EndpointId]) -> None:
    """Detach endpoints that are attached here, the host's own too, many at a time."""
    for some in _turns(cluster, endpoint_ids):
        await _unplug(cluster, some)


async def detach_all_ahead(cluster: Cluster, endpoint_ids: Iterable[EndpointId]) -> None:
    """As ``detach_all``, but return once their ends are on disk, as ``detach_ahead`` does."""
    for some in _turns(cluster, endpoint_ids):
        await _ahead(cluster, partial(_unplug, cluster, some))


def _turns(cluster: Cluster, endpoint_ids: Iterable[EndpointId]) -> Iterator[dict[EndpointId, Attachment]]:
    """Yield DETACHED_TOGETHER attachments at a time, as they are by then."""
    ids = list(endpoint_ids)
    for start in range(0, len(ids), DETACHED_TOGETHER):
        some = ids[start : start + DETACHED_TOGETHER]
        yield {id_: cluster.attachments[id_] for id_ in some if id_ in cluster.attachments}


async def _unplug(
    cluster: Cluster, plugged: Mapping[EndpointId, Attachment], ended: Callable[[], None] = lambda: None
) -> bool:
    """End endpoints in one record, then delete their links together. Locks are taken in one order, so that two callers do not
    wait for each other."""
    async with AsyncExitStack() as locks:
        for place in sorted({place_of(at.netns_cookie, at.ifname, at.owner) for at in plugged.values()}):
            await locks.enter_async_context(cluster.locks.place(place))
        for id_ in sorted(plugged):
            await locks.enter_async_context(cluster.locks.plugging(id_))
        # While this waited, others may have detached them, and attached the same ids elsewhere.
        mine = {id_: at for id_, at in plugged.items() if cluster.attachments.get(id_) == at}
        if not mine:
            return False
        gone = await release(cluster, [*mine])
        ended()
        await cluster.reconciler.settled()  # it deletes the links of all that end at once together
        for attachment in mine.values():
            await delete_link(cluster, attachment.host_if)  # where it has not
        if any(
            at.host_if.startswith(names.CONTAINER_DEVICE) and lan.may_be_made_for(at.parent)
            for at in mine.values()
        ):
            await lan.sweep(cluster)
    return gone


async def detach_ahead(cluster: Cluster, endpoint_id: EndpointId) -> bool:
    """As ``detach``, but return once the endpoint's end is on disk: the kernel takes 20-40 ms to remove a link. Should this
    process end before, the next one's reconciler removes it. The place in the namespace stays locked until the link is gone."""
    return await _ahead(cluster, lambda ended: detach(cluster, endpoint_id, ended=ended))


async def _ahead(cluster: Cluster, end: Callable[[Callable[[], None]], Awaitable[bool]]) -> bool:
    """Run ``end`` in the background. Return what it returns, or True as soon as it calls what it is given."""
    send, receive = trio.open_memory_channel[bool | MeshdError](2)

    async def job() -> None:
        told = trio.Event()

        def ended() -> None:
            told.set()
            send.send_nowait(True)

        with send:
            try:
                send.send_nowait(await end(ended))
            except MeshdError as error:
                if told.is_set():
                    raise  # logged: whoever asked has gone
                send.send_nowait(error)

    cluster.background(job)
    outcome = await receive.receive()
    if isinstance(outcome, MeshdError):
        raise outcome
    return outcome


async def release(cluster: Cluster, endpoint_ids: Sequence[EndpointId]) -> bool:
    """Write the end of endpoints of this host in one record; False where there was none to end."""
    ended = [item for endpoint_id in endpoint_ids if (item := own_item(cluster, endpoint_id)) is not None]
    forget = [Key(Kind.ATTACHMENT, e) for e in endpoint_ids if e in cluster.attachments]
    if ended or forget:
        tombstones = [_tombstone(cluster, item) for item in ended]
        await cluster.commit(tombstones, [*forget, *_old_local_tombstones(cluster)])
    # An endpoint that was written anew while its end was on its way to the disk is ended again.
    while again := [item for old in ended if (item := own_item(cluster, old.id)) is not None]:
        await cluster.commit([_tombstone(cluster, item) for item in again])
    return bool(ended)


def _tombstone(cluster: Cluster, item: Item) -> Item:
    if not isinstance(item.body, Endpoint):
        raise TypeError("not a live endpoint item")
    return following(cluster, item, Released(item.body.network, known_by(item.body)), dead=True)


def _old_local_tombstones(cluster: Cluster) -> list[Key]:
    """Return tombstones of endpoints that only this host knows, to be forgotten: how long an address rests is counted in
    memory. Some are kept, so that this is not done each time."""
    ended = cluster.store.ended_locals()
    return [Key(Kind.LOCAL_ENDPOINT, id_) for id_ in ended] if len(ended) > TOMBSTONES_MIN else []


async def release_vanished(cluster: Cluster, endpoint_ids: Iterable[EndpointId]) -> None:
    """Detach endpoints whose links vanished with their namespaces. One that is attached anew meanwhile has a link again, and
    stays."""
    vanished = {endpoint_id: cluster.attachments.get(endpoint_id) for endpoint_id in endpoint_ids}
    for endpoint_id, attachment in vanished.items():
        endpoint = cluster.endpoints.get(endpoint_id)
        if endpoint is None or cluster.attachments.get(endpoint_id) != attachment:
            continue
        if await detach(cluster, endpoint_id):
            log.info("released: its link is gone", endpoint=text_id(endpoint_id), name=endpoint.name)


async def release_other_boots(cluster: Cluster) -> int:
    """Release what an earlier boot left, whose namespaces ended with it; return how many. Call once, at start."""
    left = [e for e, attachment in cluster.attachments.items() if attachment.boot_id != cluster.boot_id]
    if left:
        await release(cluster, left)
        log.info("released what an earlier boot left", endpoints=len(left))
    return len(left)


def find(cluster: Cluster, text: str) -> EndpointId:
    """Find a live endpoint by its id in hex. Raises NotFound."""
    try:
        endpoint_id = bytes.fromhex(text)
    except ValueError:
        endpoint_id = b""
    if endpoint_id not in cluster.endpoints:
        raise NotFound(f"no endpoint {text[:80]!r}", "meshctl endpoint ls lists them")
    return endpoint_id
