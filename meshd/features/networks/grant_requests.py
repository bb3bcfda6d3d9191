"""Asks other hosts for address blocks, subnets and grant confirmations. addresses/answers.py answers them.

A request is resent until it is answered, for at most BLOCK_ASK_TIMEOUT_S, so that the caller can soon turn to
another host. If no other host can help, ``GrantRequests.with_retries`` repeats the caller's whole operation.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import trio

from meshd.config import BLOCK_ASK_TIMEOUT_S, HOLD_IDS_MAX, LEAVE_ASK_S
from meshd.errors import AddressInUse, Conflict, MeshdError, Unavailable
from meshd.messages import BlockAnswer, BlockAsk, Held, Hold, News, SubnetAsk
from meshd.model import Grant, HostId, Item, NetworkId
from meshd.system.agent import unsafe_peers
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.retries import retry

T = TypeVar("T")
Ask = BlockAsk | SubnetAsk

RESEND_S = 0.25
SYNC_S = 4.0  # time limit for syncing with a host before a refused operation is repeated


def record_message(item: Item) -> News:
    """Wrap one record in a message."""
    return News((item,))


class TransferRefusal(Unavailable):
    """The host that owns some addresses has refused to transfer them to this host."""

    def __init__(self, host: HostId, name: str, why: str) -> None:
        super().__init__(f"host {name} refuses to transfer addresses: {why}")
        self.host = host


class OwnerTimeout(Unavailable):
    """A host that owns the needed addresses has not answered, although it is not known to have failed."""


class GrantRequests:
    """Tracks this host's requests for address blocks and subnets. There is one per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._open: dict[int, tuple[HostId, trio.MemorySendChannel[BlockAnswer]]] = {}
        self._awaited: list[dict[HostId, dict[bytes, Item]]] = []
        self._more_held = trio.Event()
        self._timed_out_at: dict[HostId, float] = {}  # when a request to each host last timed out

    async def with_retries(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation that may request addresses, and repeat it while their owner does not answer.

        A refusal may only mean that one of two hosts has missed a record, such as an endpoint's tombstone. So
        the hosts sync, and the operation is repeated once. It must reserve nothing if it fails.
        """

        async def attempt() -> T:
            try:
                return await operation()
            except (TransferRefusal, AddressInUse) as error:
                if not await self._sync_with_holder(error):
                    raise
            return await operation()

        return await retry(attempt, lambda error: isinstance(error, OwnerTimeout))

    async def _sync_with_holder(self, error: TransferRefusal | AddressInUse) -> bool:
        """Sync with the live peer that has refused an address or uses it. Return False if there is none."""
        cluster = self._cluster
        if isinstance(error, TransferRefusal):
            hosts = {error.host}
        else:
            hosts = {cluster.endpoints[id_].host for id_ in error.holders if id_ in cluster.endpoints}
        peers = hosts.intersection(cluster.alive()) - {cluster.me}
        with trio.move_on_after(SYNC_S):
            for peer in peers:
                await cluster.peers.streams.exchange(peer, cluster.members[peer].address)
        return bool(peers)

    def timed_out_since(self, time: float) -> set[HostId]:
        """Return the hosts to which a request has timed out after ``time``, on trio's clock."""
        return {host for host, at in self._timed_out_at.items() if at > time}

    # --- outgoing requests ----------------------------------------------------------------------------------
    async def block(
        self,
        owner: HostId,
        network: NetworkId,
        size: int,
        exact_start: int | None = None,
        *,
        near: int = 0,
    ) -> list[Item]:
        """Ask the host ``owner`` for a block of addresses.

        Addresses are given by their number within the network. The block must start at ``exact_start``. If
        that is None, any block will do that is in the same subnet as the address ``near``.

        Returns the grants, after committing them. Raises Unavailable with the owner's name and its reason.
        """
        name = self._cluster.host_name(owner)
        unsafe_peers.require_safe_peers(self._cluster, f"get addresses from {name}")
        exact = exact_start is not None
        start = near if exact_start is None else exact_start
        return await self._request_grants(
            owner,
            lambda number: BlockAsk(number, network, size, exact, start),
            Unavailable(
                f"host {name} owns the addresses and does not answer",
                f"wait until {name} is back, or choose an address without --ip",
                unchanged=True,
            ),
            lambda why: TransferRefusal(owner, name, why),
        )

    async def subnet(
        self, creator: HostId, network: NetworkId, subnets: Sequence[str], gateways: Sequence[str]
    ) -> list[Item]:
        """Ask the host that created a network to add subnets. Commit and return the grant that adds them.

        Raises Conflict with the creator's reason if it refuses, and Unavailable if it does not answer.
        """
        name = self._cluster.host_name(creator)
        request = partial(
            self._request_grants,
            creator,
            lambda number: SubnetAsk(number, network, tuple(subnets), tuple(gateways)),
            Unavailable(
                f"host {name}, which adds this network's subnets, does not answer; whether the subnet was "
                "added is unknown until it does",
                f"bring {name} back: only that host can add subnets, so that no address is ever allocated "
                "twice",
            ),
            lambda why: Conflict(f"host {name}, which adds this network's subnets, refuses: {why}"),
        )
        return await self.with_retries(request)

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
                            self._cluster.peers.send(host, [*map(record_message, some), ask])
                    with trio.move_on_after(LEAVE_ASK_S):
                        await self._more_held.wait()
        finally:
            self._awaited = [each for each in self._awaited if each is not awaited]
        return sorted(host for host, items in awaited.items() if items)

    async def _request_grants(
        self,
        host: HostId,
        ask: Callable[[int], Ask],
        silent: MeshdError,
        refused: Callable[[str], MeshdError],
    ) -> list[Item]:
        """Ask ``host`` for an address block or subnets, then commit and return the grants in its answer.

        ``ask`` builds the request from a request id.
        Raises OwnerTimeout with the text of ``silent``, or ``refused(reason)`` if the host refuses.
        """
        request = int.from_bytes(self._cluster.entropy(7), "big")
        send, receive = trio.open_memory_channel[BlockAnswer](1)
        self._open[request] = host, send
        answer = None
        try:
            with trio.fail_after(BLOCK_ASK_TIMEOUT_S):
                while answer is None:
                    self._cluster.peers.send(host, [ask(request)])
                    with trio.move_on_after(RESEND_S):
                        answer = await receive.receive()
        except trio.TooSlowError:
            self._timed_out_at[host] = trio.current_time()
            raise OwnerTimeout(silent.what, silent.hint, unchanged=silent.unchanged) from None
        finally:
            del self._open[request]
        if answer.refusal:
            raise refused(answer.refusal)
        grants = [item for item in answer.grants if isinstance(item.body, Grant)]
        await self._cluster.writer.commit(grants)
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
        said = {*held.grants}
        for waited in [awaited.get(peer, {}) for awaited in self._awaited]:
            if waited.keys() & said:
                for key in said:
                    waited.pop(key, None)
                self._more_held.set()
                self._more_held = trio.Event()
