"""Passes each message of a decrypted datagram to the part of the Node that handles it."""

from collections import Counter
from collections.abc import Sequence

from meshd import messages as msg
from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.direct import DirectPaths
from meshd.core.node.events import FeatureMessageReceived, FetchWanted
from meshd.core.node.fetches import LargeRecordFetches
from meshd.core.node.pathmtu import PathMtuDiscovery
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import PendingWork
from meshd.core.node.records import RecordMerger
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.sender import Sender
from meshd.core.node.wallclock import WallClock
from meshd.core.swim.core import Swim
from meshd.model import Address, HostId

_SWIM_MESSAGES = (msg.Ping, msg.Ack, msg.PingReq, msg.Nack, msg.IndirectAck, msg.Suspect, msg.Restarting)
_ROUTE_MESSAGES = (msg.Challenge, msg.Response)
_DIRECT_PATH_MESSAGES = (msg.DirectOffer, msg.DirectProbe, msg.DirectAck)
_PROBES = (msg.Ping, msg.Ack, msg.PathAsk, msg.PathAnswer)
_ANSWERS = (msg.Ack, msg.Nack, msg.IndirectAck, msg.MtuAck)


class MessageDispatcher:
    """Dispatches messages by their type. Those of features become events."""

    def __init__(
        self,
        *,
        swim: Swim,
        routes: PeerPathSelector,
        direct: DirectPaths,
        path_mtu: PathMtuDiscovery,
        peers: PeerTracker,
        pending: PendingWork,
        clock: WallClock,
        counters: Counter[str],
        sender: Sender,
        anti_entropy: AntiEntropy,
        records: RecordMerger,
        fetches: LargeRecordFetches,
    ) -> None:
        self._swim = swim
        self._routes = routes
        self._direct = direct
        self._path_mtu = path_mtu
        self._peers = peers
        self._pending = pending
        self._clock = clock
        self._counters = counters
        self._sender = sender
        self._anti_entropy = anti_entropy
        self._records = records
        self._fetches = fetches

    def dispatch(self, peer: HostId, messages: Sequence[msg.Message], source: Address, now: float) -> bool:
        """Process one datagram's messages. Return whether all are probes from the expected address."""
        self._swim.note_datagram(peer, now)
        self._peers.heard_at = now
        # Such a datagram may have come through WireGuard's port, so its source is no address for gossip.
        if messages and isinstance(first := messages[0], _DIRECT_PATH_MESSAGES):
            self._counters[type(first).__name__] += 1
            self._direct.receive(peer, first, source, now)
            return False
        is_routine = self._routes.heard(peer, source, now)
        for message in messages:
            self._counters[type(message).__name__] += 1
            is_routine = is_routine and isinstance(message, _PROBES)
            if not is_routine and isinstance(message, _ROUTE_MESSAGES):
                self._routes.receive(peer, message, source, now)
            else:
                self._dispatch_message(peer, message, now)
        return is_routine

    def _dispatch_message(self, sender: HostId, message: msg.Message, now: float) -> None:
        if isinstance(message, _ANSWERS):
            self._peers.tcp_only.clear()
        match message:
            case msg.Ping(you=claim) | msg.Ack(you=claim) | (msg.Suspect() as claim) if (
                claim.incarnation > self._clock.max_plausible_incarnation(now)
            ):
                self._counters["refused wild claim"] += 1
            case _ if isinstance(message, _SWIM_MESSAGES):
                self._swim.receive(sender, message, now)
                if isinstance(message, msg.Restarting):
                    self._direct.check(message.host, now)
            case msg.News():
                for item in message.items:
                    self._records.accept(item, sender, now)
            case msg.Announce():
                missing = self._fetches.start(message.stamps, now)
                if missing and (address := self._peers.address_of(sender)) is not None:
                    self._pending.events.append(FetchWanted(sender, address, missing))
            case msg.Buckets():
                self._anti_entropy.compare_buckets(sender, message, now)
            case msg.Stamps():
                self._anti_entropy.compare_record_versions(sender, message)
            case msg.Want():
                self._anti_entropy.send_requested_records(sender, message)
            case msg.MtuProbe():
                self._sender.send_messages(sender, [msg.MtuAck(message.nonce)])
            case msg.MtuAck():
                self._path_mtu.answered(sender, message.nonce, now)
            case (
                msg.SyncOpen() | msg.StreamPing() | msg.StreamPong() | msg.Query() | msg.Reply() | msg.Done()
            ):
                self._counters["refused stream message in datagram"] += 1
            case _:
                self._pending.events.append(FeatureMessageReceived(sender, message))
