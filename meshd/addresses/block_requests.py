"""Requests address blocks, subnets and grant confirmations from other hosts, and answers their requests.

This module handles timeouts and matches answers to requests. addresses/space.py and networks/update.py decide
which blocks and subnets are granted.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import trio

from meshd.addresses.space import hand_on
from meshd.config import BLOCK_ASK_TIMEOUT_S, HOLD_IDS_MAX, LEAVE_ASK_S
from meshd.errors import Conflict, MeshdError, Unavailable
from meshd.messages import BlockAnswer, BlockAsk, Held, Hold, Message, News, SubnetAsk
from meshd.model import NO_PARENT, Grant, HostId, Item, Kind, NetworkId
from meshd.networks.update import add_for
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.grants import grant_item

Ask = BlockAsk | SubnetAsk

NAMINGS_ALONG = 2
"""How many of the latest grants that appoint successors accompany an answer. Older ones are known already."""
REFUSAL_MAX_CHARS = 200  # the limit of messages.BlockAnswer


def _news(item: Item) -> News:
    return News((item,))


async def answer_for(cluster: Cluster, asker: HostId, ask: Ask) -> BlockAnswer:
    """Grant another host's request for a block or subnet, or return the reason for refusing it."""
    try:
        if asker == cluster.me or asker not in cluster.members:
            raise Unavailable("only another member is given addresses or subnets")
        if isinstance(ask, SubnetAsk):
            return BlockAnswer(ask.request, (await add_for(cluster, ask),))
        return BlockAnswer(ask.request, tuple(await hand_on(cluster, asker, ask)))
    except MeshdError as error:
        return BlockAnswer(ask.request, (), error.what[:REFUSAL_MAX_CHARS])


class Asks:
    """Tracks this host's pending requests and answers those of its peers. There is one per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._open: dict[int, tuple[HostId, trio.MemorySendChannel[BlockAnswer]]] = {}
        self._awaited: list[dict[HostId, dict[bytes, Item]]] = []
        self._more_held = trio.Event()

    # --- outgoing requests ----------------------------------------------------------------------------------
    async def block(
        self,
        owner: HostId,
        network: NetworkId,
        size: int,
        exact_start: int | None = None,
        *,
        near: int = 0,
        proof: Sequence[Item] = (),
    ) -> list[Item]:
        """Ask ``owner`` for the block at ``exact_start``, or else any block in the subnet of index ``near``.

        ``proof`` holds the grants that make that host the owner, in case it has not received them yet.

        Returns the grants, after committing them. Raises Unavailable with the owner's name and its reason.
        """
        name, exact = self._cluster.host_name(owner), exact_start is not None
        start = near if exact_start is None else exact_start
        return await self._granted(
            owner,
            lambda number: BlockAsk(number, network, size, exact, start),
            Unavailable(
                f"host {name} owns the addresses and does not answer; nothing was changed",
                f"wait until {name} is back, or choose an address without --ip",
            ),
            lambda why: Unavailable(f"host {name} does not hand addresses on: {why}"),
            [*map(_news, proof)],
        )

    async def subnet(
        self, creator: HostId, network: NetworkId, subnets: Sequence[str], gateways: Sequence[str]
    ) -> list[Item]:
        """Ask the network's creator to add subnets, and return the grant that adds them once committed.

        Raises Conflict with the creator's reason if it refuses, and Unavailable if it does not answer.
        """
        name = self._cluster.host_name(creator)
        return await self._granted(
            creator,
            lambda number: SubnetAsk(number, network, tuple(subnets), tuple(gateways)),
            Unavailable(
                f"host {name}, which adds this network's subnets, does not answer; "
                "whether the subnet was added shows once it does",
                f"bring {name} back: only it adds subnets, so that no address is ever given twice",
            ),
            lambda why: Conflict(f"host {name}, which adds this network's subnets, refuses: {why}"),
        )

    async def confirmed(self, grants: Collection[bytes]) -> set[HostId]:
        """Wait briefly for grants to be confirmed. Return the hosts that have not confirmed them."""
        return await self._cluster.holds.settled(self._cluster, grants)

    async def held_by(self, asked: Mapping[HostId, Sequence[Item]], within_s: float) -> list[HostId]:
        """Send grants to hosts until each has them on disk. Return the hosts that did not confirm in time."""
        awaited = {host: {item.id: item for item in items} for host, items in asked.items()}
        self._awaited.append(awaited)
        try:
            with trio.move_on_after(within_s):
                while any(awaited.values()):
                    for host, items in awaited.items():
                        some = [*items.values()][:HOLD_IDS_MAX]
                        if some:
                            ask = Hold(tuple(item.id for item in some))
                            self._cluster.send(host, [*map(_news, some), ask])
                    with trio.move_on_after(LEAVE_ASK_S):
                        await self._more_held.wait()
        finally:
            self._awaited = [each for each in self._awaited if each is not awaited]
        return sorted(host for host, items in awaited.items() if items)

    async def _granted(
        self,
        host: HostId,
        ask: Callable[[int], Ask],
        silent: MeshdError,
        refused: Callable[[str], MeshdError],
        along: Sequence[Message] = (),
    ) -> list[Item]:
        """Send the messages ``along`` and a request with a fresh id, then commit and return the grants.

        Raises ``silent`` on a timeout, and ``refused(reason)`` if the host refuses.
        """
        request = int.from_bytes(self._cluster.entropy(7), "big")
        send, receive = trio.open_memory_channel[BlockAnswer](1)
        self._open[request] = host, send
        try:
            self._cluster.send(host, [*along, ask(request)])
            with trio.fail_after(BLOCK_ASK_TIMEOUT_S):
                answer = await receive.receive()
        except trio.TooSlowError:
            raise silent from None
        finally:
            del self._open[request]
        if answer.refusal:
            raise refused(answer.refusal)
        grants = [item for item in answer.grants if isinstance(item.body, Grant)]
        await self._cluster.commit(grants)
        return grants

    # --- incoming messages ----------------------------------------------------------------------------------
    def answered(self, peer: HostId, answer: BlockAnswer) -> None:
        """Deliver an answer to the waiting request, if it comes from the host that was asked."""
        asked = self._open.get(answer.request)
        if asked is not None and asked[0] == peer:
            with contextlib.suppress(trio.WouldBlock):  # a duplicate answer is ignored
                asked[1].send_nowait(answer)

    def held(self, peer: HostId, held: Held) -> None:
        """Record which grants a peer has on disk."""
        self._cluster.holds.heard(peer, held)
        said = {*held.grants}
        for waited in [awaited.get(peer, {}) for awaited in self._awaited]:
            if waited.keys() & said:
                for key in said:
                    waited.pop(key, None)
                self._more_held.set()
                self._more_held = trio.Event()

    async def answer(self, peer: HostId, ask: Ask) -> None:
        """Answer a peer's request for a block or subnet."""
        answer = await answer_for(self._cluster, peer, ask)
        namings = self._namings(item.id for item in answer.grants)
        self._cluster.send(peer, [*map(_news, self._last_at(answer.grants)), *namings, answer])

    def _last_at(self, grants: Sequence[Item]) -> Iterator[Item]:
        """Yield the tombstone of the last endpoint that used each individually granted address.

        The next endpoint with that address reuses its id and needs a higher version, but the requesting host
        may not have received the tombstone yet.
        """
        for grant in (item.body for item in grants):
            if isinstance(grant, Grant) and grant.size == 1:
                former = self._cluster.usage.of(grant.network).former.get(grant.start, ())
                found = [self._cluster.store.get(Kind.ENDPOINT, endpoint) for endpoint in former]
                yield from sorted(filter(None, found), key=lambda item: item.version)[-1:]

    def _namings(self, grants: Iterable[bytes]) -> Iterator[News]:
        """Yield the latest grants that appoint successors in the networks of ``grants``.

        The recipient of a block must have it confirmed by the successors, and may not know them yet.
        """
        book = self._cluster.grants
        for network in {grant.network for grant in map(book.grant, grants) if grant is not None}:
            for grant in map(book.grant, book.namings(network)[-NAMINGS_ALONG:]):
                if grant is not None and grant.parent != NO_PARENT:
                    yield _news(grant_item(grant))

    async def vouch(self, peer: HostId, hold: Hold) -> None:
        """Confirm the requested grants that are on this host's disk, unless this host doubts its own state.

        A disk error is not logged here: it already raises an alarm, and peers ask twice a second.
        """
        if self._cluster.doubtful:
            return
        sound = self._cluster.grants.sound
        here = [key for key in hold.grants if sound(key)]  # grants that arrive later may not be on disk yet
        try:
            await self._cluster.on_disk()
        except Unavailable:
            return
        known = tuple(key for key in here if sound(key))  # a conflicting grant may have arrived
        if known and not self._cluster.doubtful:
            self._cluster.send(peer, [*self._namings(known), Held(known)])
