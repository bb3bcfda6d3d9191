"""Asks other hosts to confirm that they have stored the grants by which this host received address blocks.

This is only needed while a member runs an earlier version (state/addresses/confirm.py). Otherwise a grant is
stored as confirmed at once, so that its block stays usable if a host with an earlier version joins later.
"""

from collections.abc import Collection

import structlog
import trio

from meshd.config import BLOCK_ASK_TIMEOUT_S, HOLD_RETRY_S
from meshd.core.state.addresses.confirm import ConfirmationTracker, exempt_hosts
from meshd.core.state.addresses.grants import GrantBook, GrantId, grant_item
from meshd.errors import MeshdError
from meshd.messages import Held, Hold, News
from meshd.model import Confirmed, Grant, HostId, Item, Kind, Version
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.holds")

# Delay before asking hosts to confirm a grant, so that gossip delivers the grant first. There is no delay if
# an attach is waiting for the confirmation.
GATHER_S = 0.1


class Confirmations:
    """Collects confirmations of this host's grants. There is one per daemon."""

    def __init__(self, me: HostId, book: GrantBook) -> None:
        self._me = me
        self._book = book
        self._waiting = ConfirmationTracker(me, book)
        self._wake = trio.Event()
        self._awaited = trio.Event()
        self._changed = trio.Event()

    def watch(self, key: GrantId) -> None:
        """Start asking other hosts to confirm a new grant, if this host is the grant's recipient."""
        self._waiting.watch(key)
        if self._waiting:  # most grants are other hosts', and each round visits all members
            self._wake.set()

    def note_confirmed(self, confirmer: HostId, held: Held) -> None:
        """Record the grants that a host has confirmed."""
        self._waiting.heard(confirmer, held.grants)
        self._wake.set()
        self._awaited.set()

    async def run(self, cluster: Cluster) -> None:
        """Ask for missing confirmations until cancelled. Results are persisted to survive a restart."""
        while True:
            self._wake, self._awaited = trio.Event(), trio.Event()
            unasked = _exempt_hosts(cluster)
            done = self._waiting.take_confirmed(unasked)
            for confirmer, keys in self._waiting.due(cluster.clock.now(), cluster.alive(), unasked).items():
                along = [News((grant_item(grant),)) for grant in map(self._book.grant, keys) if grant]
                cluster.peers.send(confirmer, [*along, Hold(tuple(keys))])
            if done:
                self._changed.set()
                self._changed = trio.Event()
                try:
                    await cluster.writer.commit([self._record(key) for key in done])
                # the grants stay usable, but must be confirmed again after a restart
                except MeshdError as error:
                    log.warning("could not save the confirmed grants", error=error.what, seldom=True)
            with trio.move_on_after(HOLD_RETRY_S if self._waiting else float("inf")):
                await self._wake.wait()
            with trio.move_on_after(GATHER_S):
                await self._awaited.wait()

    def _record(self, key: GrantId) -> Item:
        grant = self._book.grant(key)
        if not isinstance(grant, Grant):
            raise TypeError("a confirmed grant must be known")
        return Item(Kind.CONFIRMED, key, Version(0, 0, self._me), Confirmed(grant.network))

    async def settled(self, cluster: Cluster, keys: Collection[GrantId]) -> set[HostId]:
        """Wait for grants to be confirmed, and return the hosts that have not confirmed them.

        Waits at most BLOCK_ASK_TIMEOUT_S, and only while one of the missing confirmers is alive.
        """
        for key in keys:
            self._waiting.follow(key)
        self._wake.set()
        self._awaited.set()
        with trio.move_on_after(BLOCK_ASK_TIMEOUT_S):
            while not all(map(self._book.valid, keys)):
                missing = self._missing(cluster, keys)
                if missing and missing.isdisjoint(cluster.alive()):
                    break
                await self._changed.wait()
        return self._missing(cluster, keys)

    def _missing(self, tables: Tables, keys: Collection[GrantId]) -> set[HostId]:
        unconfirmed, unasked = [key for key in keys if not self._book.valid(key)], _exempt_hosts(tables)
        return {host for key in unconfirmed for host in self._waiting.missing(key, unasked)}


def _exempt_hosts(tables: Tables) -> set[HostId]:
    return exempt_hosts(tables.members.values(), tables.gone())
