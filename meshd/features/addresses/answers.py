"""Answers other hosts' requests for blocks, subnets and confirmations (networks/grant_requests.py)."""

from collections.abc import Iterator, Sequence

from meshd.errors import MeshdError, Unavailable
from meshd.features.addresses.context import AddressContext
from meshd.features.addresses.space import grant_addresses
from meshd.features.networks.grant_requests import Ask, record_message
from meshd.features.networks.update import add_subnets_for_peer
from meshd.messages import BlockAnswer, Held, Hold, SubnetAsk
from meshd.model import Grant, HostId, Item, Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

REFUSAL_MAX_CHARS = 200  # the longest refusal text that messages.BlockAnswer can carry
ANSWERS_KEPT = 256  # how many answers are remembered, in case their requests are resent


async def grant_or_refuse(ctx: AddressContext, asker: HostId, ask: Ask) -> BlockAnswer:
    """Grant another host's request for a block or subnet, or return the reason for refusing it."""
    cluster = ctx.cluster
    try:
        if asker == cluster.me or asker not in cluster.members:
            raise Unavailable("addresses and subnets can only be granted to another member of the cluster")
        if isinstance(ask, SubnetAsk):
            return BlockAnswer(ask.request, (await add_subnets_for_peer(cluster, ask),))
        return BlockAnswer(ask.request, tuple(await grant_addresses(ctx, asker, ask)))
    except MeshdError as error:
        return BlockAnswer(ask.request, (), error.what[:REFUSAL_MAX_CHARS])


async def answer(ctx: AddressContext, peer: HostId, ask: Ask) -> None:
    """Answer a peer's request for a block or subnet. A resent request gets the same answer."""
    cluster = ctx.cluster
    recent = ctx.recent_answers
    if (peer, ask) not in recent:
        while len(recent) >= ANSWERS_KEPT:
            del recent[next(iter(recent))]
        recent[peer, ask] = None
        recent[peer, ask] = await grant_or_refuse(ctx, peer, ask)
    if (answer := recent[peer, ask]) is None:
        return
    cluster.peers.send(peer, [*map(record_message, _last_user_tombstones(cluster, answer.grants)), answer])


def _last_user_tombstones(tables: Tables, grants: Sequence[Item]) -> Iterator[Item]:
    """Yield the tombstone of the last endpoint that used each individually granted address.

    The next endpoint with that address reuses the old endpoint's id, so its record needs a higher version
    than the tombstone. The requesting host may not have received the tombstone by gossip yet.
    """
    for grant in (item.body for item in grants):
        if isinstance(grant, Grant) and grant.size == 1:
            former = tables.usage.of(grant.network).former.get(grant.start, ())
            found = [tables.store.get(Kind.ENDPOINT, endpoint) for endpoint in former]
            yield from sorted(filter(None, found), key=lambda item: item.version)[-1:]


async def confirm_grants(cluster: Cluster, peer: HostId, hold: Hold) -> None:
    """Confirm to a peer which of the grants listed in its request ``hold`` are on this host's disk.

    Nothing is sent if none of them are, or if this host's state may be outdated.

    A disk error is not logged here: it already raises an alarm, and peers ask twice a second.
    """
    if cluster.alarms.state_in_doubt:
        return
    sound = cluster.grants.is_uncontested
    # List the grants before waiting for the disk write, which may not include grants that arrive later.
    here = [key for key in hold.grants if sound(key)]
    try:
        await cluster.writer.on_disk()
    except Unavailable:
        return
    known = tuple(key for key in here if sound(key))  # check again: a conflicting grant may have arrived
    if known and not cluster.alarms.state_in_doubt:
        cluster.peers.send(peer, [Held(known)])
