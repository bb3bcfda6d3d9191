"""Runs the timers of a Node's parts, and turns their output into datagrams and events after every input."""

import math

from meshd.core.node.broadcast import Broadcaster
from meshd.core.node.direct import DirectPaths
from meshd.core.node.dismissal import RemovalConfirmation
from meshd.core.node.events import KeyringChanged, PathMtuChanged, RouteChanged, TopologyChanged
from meshd.core.node.fetches import LargeRecordFetches
from meshd.core.node.hello_schedule import HelloSchedule
from meshd.core.node.key_exchange import KeyExchange
from meshd.core.node.pathmtu import PathMtuDiscovery
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import UNSETTLED, PendingWork
from meshd.core.node.ringkeys import RingKeys
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.sender import Sender
from meshd.core.node.swim_output import SwimOutputHandler
from meshd.core.node.sync_status import SyncStatus
from meshd.core.swim.core import Swim
from meshd.core.wire.seal import Sealer


class Scheduler:
    """Decides which parts run, and in which order. While the node is settled, only Swim does (pending.py)."""

    def __init__(
        self,
        *,
        swim: Swim,
        routes: PeerPathSelector,
        direct: DirectPaths,
        sealer: Sealer,
        ring: RingKeys,
        path_mtu: PathMtuDiscovery,
        peers: PeerTracker,
        pending: PendingWork,
        sender: Sender,
        broadcaster: Broadcaster,
        key_exchange: KeyExchange,
        sync_status: SyncStatus,
        fetches: LargeRecordFetches,
        hello_schedule: HelloSchedule,
        dismissal: RemovalConfirmation,
        swim_output: SwimOutputHandler,
    ) -> None:
        self._swim = swim
        self._routes = routes
        self._direct = direct
        self._sealer = sealer
        self._ring = ring
        self._path_mtu = path_mtu
        self._peers = peers
        self._pending = pending
        self._sender = sender
        self._broadcaster = broadcaster
        self._key_exchange = key_exchange
        self._sync_status = sync_status
        self._fetches = fetches
        self._hello_schedule = hello_schedule
        self._dismissal = dismissal
        self._swim_output = swim_output

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` must be called next; may be inf."""
        parts_deadline = self._pending.settled_until
        if parts_deadline == UNSETTLED:
            parts_deadline = self._next_part_deadline()
        return min(self._swim.deadline(), parts_deadline)

    def _next_part_deadline(self) -> float:
        return min(
            self._sender.outbox.deadline(),
            self._hello_schedule.deadline(),
            self._path_mtu.deadline(),
            self._key_exchange.deadline(),
            self._dismissal.deadline,
            self._routes.deadline(),
            self._direct.deadline(),
        )

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call at or after ``deadline``."""
        if now >= self._swim.deadline():
            self._swim.tick(now)
        if now < self._pending.settled_until:
            self._swim_output.process(now)
            self.flush_messages(now)
            return
        if now >= self._path_mtu.deadline():
            self._path_mtu.tick(now)
        self._routes.tick(now)
        self._direct.tick(now)
        if now >= self._hello_schedule.deadline():
            self._hello_schedule.tick(self._swim.members, now)
        if now >= self._key_exchange.deadline():
            self._key_exchange.tick(self._swim.alive_and_suspect_ids(), now)
        for member in self._dismissal.tick(self._peers.heard_at, now):
            self._key_exchange.ask(member.id, now, self._routes.address_of(member))
        self.flush(now)

    def flush(self, now: float) -> None:
        """Do the work that follows every input: switch ring keys, forward new records and pack datagrams."""
        self._sync_status.clear_alarm_if_in_sync(now)
        self._key_exchange.settle(now)
        keyring = self._ring.ring(now)
        if keyring != self._sealer.keyring:
            rotated = keyring.primary != self._sealer.keyring.primary
            self._sealer.keyring = keyring
            self._fetches.clear()  # peers may have refused fetches that used the former ring key
            self._pending.events.append(KeyringChanged(keyring, rotated))
        self._swim_output.process(now)
        self._process_route_output(now)
        self._broadcaster.flush()
        for peer in self._path_mtu.take_changed():
            self._pending.events.append(PathMtuChanged(peer))
        for probe in self._path_mtu.take_probes():
            self._sender.send_mtu_probe(probe)
        self._sender.flush(now)
        # After an event, a later step above may have made work for an earlier one.
        is_busy = self._pending.events or self._sender.outbox.deadline() < math.inf
        self._pending.settled_until = UNSETTLED if is_busy else self._next_part_deadline()

    def flush_messages(self, now: float) -> None:
        """Like ``flush``, after an input that may have done no more than queue messages."""
        if (
            now < self._pending.settled_until
            and not self._sync_status.recovering
            and not self._swim.has_output()
        ):
            self._sender.flush(now)
        else:
            self.flush(now)

    def _process_route_output(self, now: float) -> None:
        if self._routes.settle(now):
            self._pending.events.append(TopologyChanged())
        self._swim_output.process(now)  # this host's own record may have changed
        for peer, message, address in self._routes.take_sends():
            self._sender.send_to_address(peer, message, address, now)
        for outgoing in self._direct.take_sends():
            self._sender.send_for_direct_path(outgoing)
        for peer in self._routes.take_changed():
            self._peers.choose_measured_path(peer, now)
            self._pending.events.append(RouteChanged(peer))
