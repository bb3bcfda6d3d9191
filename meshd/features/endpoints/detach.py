"""Removes local endpoints: on detach, when their namespace is gone, or after a reboot.

The endpoint's record is deleted before its device. So its address is freed (after the reuse delay) even if
the kernel fails to delete the device. The reconciler deletes any device that is left without a record.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

import msgspec
import structlog
import trio

from meshd.config import TOMBSTONES_MIN
from meshd.core.plan import names
from meshd.core.state.addresses.singles import address_reuse_key
from meshd.core.state.attachments import namespace_and_ifname
from meshd.errors import Conflict, MeshdError, NotFound
from meshd.features.addresses.former import FormerAddresses
from meshd.features.endpoints import lan
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.kernel_errors import try_delete_link
from meshd.features.endpoints.records import local_endpoint_record, next_record_version
from meshd.model import HOST_NETNS, Attachment, Endpoint, EndpointId, Item, Key, Kind, Released, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.agent.tasks import TaskSpawner

log = structlog.get_logger("meshd.detach")

DETACHED_TOGETHER = 50
"""The most endpoints released in one journal entry. Such a batch blocks the event loop for 10 ms."""


async def detach(
    ctx: EndpointContext,
    endpoint_id: EndpointId,
    *,
    force: bool = False,
    ended: Callable[[], None] = lambda: None,
) -> bool:
    """Detach a local endpoint. Return False if it is already gone.

    ``ended`` is called once the tombstone is on disk, before the link is deleted.

    Raises Conflict for another host's endpoint, and for a --host-access endpoint unless ``force`` is set.
    """
    cluster = ctx.cluster
    endpoint = cluster.endpoints.get(endpoint_id)
    attachment = cluster.attachments.get(endpoint_id)
    if endpoint is not None and endpoint.host != cluster.me:
        host = cluster.host_name(endpoint.host)
        raise Conflict(f"endpoint {endpoint.name} is on {host}, not on this host", f"detach it on {host}")
    if attachment is None:
        return await write_endpoint_tombstones(cluster, ctx.former_addresses, [endpoint_id])
    if attachment.netns_cookie == HOST_NETNS and not force:
        what = f"endpoint {text_id(endpoint_id)} is the host's own endpoint"
        hint = (
            "meshd releases it with the last other endpoint on this host or, on a --kubernetes network, "
            "when the network is removed"
        )
        raise Conflict(what, hint)
    return await _release_and_delete(ctx, {endpoint_id: attachment}, ended)


async def detach_in_batches(ctx: EndpointContext, endpoint_ids: Iterable[EndpointId]) -> None:
    """Detach local endpoints in batches. Unlike ``detach``, this also accepts --host-access endpoints."""
    for some in _attachment_batches(ctx.cluster, endpoint_ids):
        await _release_and_delete(ctx, some)


async def detach_all_nowait(ctx: EndpointContext, endpoint_ids: Iterable[EndpointId]) -> None:
    """Detach local endpoints in batches, without waiting for the kernel to delete their devices."""
    for some in _attachment_batches(ctx.cluster, endpoint_ids):
        await _detach_in_background(ctx.cluster.tasks, partial(_release_and_delete, ctx, some))


def _attachment_batches(
    tables: Tables, endpoint_ids: Iterable[EndpointId]
) -> Iterator[dict[EndpointId, Attachment]]:
    """Yield attachments in batches of DETACHED_TOGETHER, looking up each batch only when it is needed."""
    ids = list(endpoint_ids)
    for start in range(0, len(ids), DETACHED_TOGETHER):
        some = ids[start : start + DETACHED_TOGETHER]
        yield {id_: tables.attachments[id_] for id_ in some if id_ in tables.attachments}


async def _release_and_delete(
    ctx: EndpointContext, plugged: Mapping[EndpointId, Attachment], ended: Callable[[], None] = lambda: None
) -> bool:
    """Release endpoints in one journal entry, then delete their links together.

    Locks are acquired in sorted order to avoid deadlock.
    """
    cluster = ctx.cluster
    async with AsyncExitStack() as locks:
        for place in sorted(
            {namespace_and_ifname(at.netns_cookie, at.ifname, at.owner) for at in plugged.values()}
        ):
            await locks.enter_async_context(cluster.locks.interface_lock(place))
        for id_ in sorted(plugged):
            await locks.enter_async_context(cluster.locks.endpoint_lock(id_))
        # While we waited for the locks, another task may have detached an endpoint, and even reused its id.
        mine = {
            id_: at for id_, at in plugged.items() if _is_same_attachment(cluster.attachments.get(id_), at)
        }
        if not mine:
            return False
        gone = await write_endpoint_tombstones(cluster, ctx.former_addresses, [*mine])
        ended()
        await cluster.reconciler.settled()  # the reconciler deletes the links in one batch
        for attachment in mine.values():
            # In case the reconciler has not deleted it.
            await try_delete_link(cluster, attachment.host_if)
        if any(
            at.host_if.startswith(names.CONTAINER_DEVICE) and lan.may_be_made_for(at.parent)
            for at in mine.values()
        ):
            await lan.delete_unused_vlans(cluster, ctx.adoption)
    return gone


def _is_same_attachment(now: Attachment | None, before: Attachment) -> bool:
    """Return whether an attachment is unchanged, except that its container may have been identified."""
    return now is not None and msgspec.structs.replace(now, container=before.container) == before


async def detach_nowait(ctx: EndpointContext, endpoint_id: EndpointId) -> bool:
    """Like ``detach``, but return as soon as the tombstone is on disk.

    The kernel takes 20-40 ms to delete a link. If the daemon exits first, the reconciler deletes the link
    after the restart. The interface name in the namespace stays locked until the link is gone.
    """
    return await _detach_in_background(ctx.cluster.tasks, lambda ended: detach(ctx, endpoint_id, ended=ended))


async def _detach_in_background(
    tasks: TaskSpawner, end: Callable[[Callable[[], None]], Awaitable[bool]]
) -> bool:
    """Run a detach in the background, and return as soon as its tombstones are on disk.

    ``end`` performs the detach. It is passed a callback, which it calls once the tombstones are written.
    """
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
                    raise  # the caller no longer waits for the result, so the error is only logged
                send.send_nowait(error)

    tasks.background(job)
    outcome = await receive.receive()
    if isinstance(outcome, MeshdError):
        raise outcome
    return outcome


async def write_endpoint_tombstones(
    cluster: Cluster, former_addresses: FormerAddresses, endpoint_ids: Sequence[EndpointId]
) -> bool:
    """Write the tombstones of local endpoints in one journal entry. Return False if none was live."""
    ended = [
        item
        for endpoint_id in endpoint_ids
        if (item := local_endpoint_record(cluster, endpoint_id)) is not None
    ]
    forget = [Key(Kind.ATTACHMENT, e) for e in endpoint_ids if e in cluster.attachments]
    if ended or forget:
        tombstones = [_build_tombstone(cluster, item) for item in ended]
        formers, replaced = former_addresses.remember(endpoint_ids, cluster.clock.wall_ms(), cluster.boot_id)
        await cluster.writer.commit(
            [*tombstones, *formers], [*forget, *replaced, *_old_local_tombstones(cluster)]
        )
    # An endpoint that was rewritten while its tombstone was being committed needs another tombstone.
    while again := [item for old in ended if (item := local_endpoint_record(cluster, old.id)) is not None]:
        await cluster.writer.commit([_build_tombstone(cluster, item) for item in again])
    return bool(ended)


def _build_tombstone(cluster: Cluster, item: Item) -> Item:
    if not isinstance(item.body, Endpoint):
        raise TypeError("not a live endpoint item")
    return next_record_version(
        cluster, item, Released(item.body.network, address_reuse_key(item.body)), dead=True
    )


def _old_local_tombstones(tables: Tables) -> list[Key]:
    """List the tombstones of endpoints on host-local networks, if there are more than TOMBSTONES_MIN.

    The caller drops these tombstones. They are not needed on disk, because the reuse delay of an address is
    tracked in memory. The threshold avoids dropping them at every detach.
    """
    ended = tables.store.local_tombstones()
    return [Key(Kind.LOCAL_ENDPOINT, id_) for id_ in ended] if len(ended) > TOMBSTONES_MIN else []


async def detach_vanished_endpoints(ctx: EndpointContext, endpoint_ids: Iterable[EndpointId]) -> None:
    """Detach endpoints whose links vanished with their namespaces, unless they were reattached meanwhile."""
    cluster = ctx.cluster
    vanished = {endpoint_id: cluster.attachments.get(endpoint_id) for endpoint_id in endpoint_ids}
    for endpoint_id, attachment in vanished.items():
        endpoint = cluster.endpoints.get(endpoint_id)
        if endpoint is None or cluster.attachments.get(endpoint_id) != attachment:
            continue
        if await detach(ctx, endpoint_id):
            log.info("endpoint released: its link is gone", endpoint=text_id(endpoint_id), name=endpoint.name)


async def release_from_earlier_boots(cluster: Cluster, former_addresses: FormerAddresses) -> int:
    """Release endpoints from earlier boots, whose namespaces are gone, and count them. Call once at start."""
    left = [e for e, attachment in cluster.attachments.items() if attachment.boot_id != cluster.boot_id]
    if left:
        await write_endpoint_tombstones(cluster, former_addresses, left)
        log.info("released endpoints left from an earlier boot", endpoints=len(left))
    return len(left)


def find_endpoint_by_hex_id(tables: Tables, text: str) -> EndpointId:
    """Find a live endpoint by its id in hex. Raises NotFound."""
    try:
        endpoint_id = bytes.fromhex(text)
    except ValueError:
        endpoint_id = b""
    if endpoint_id not in tables.endpoints:
        raise NotFound(f"no endpoint {text[:80]!r}", "meshctl endpoint ls lists them")
    return endpoint_id
