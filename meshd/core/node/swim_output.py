"""Acts on the failure detector's output: stores its records, sends its messages and handles its events."""

from collections.abc import Callable

from meshd import messages as msg
from meshd.core.node.anti_entropy import AntiEntropy
from meshd.core.node.broadcast import Broadcaster
from meshd.core.node.direct import DirectPaths
from meshd.core.node.events import StreamProbeWanted
from meshd.core.node.hello_schedule import HelloSchedule
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import UNSETTLED, PendingWork
from meshd.core.node.records import RecordMerger
from meshd.core.node.routes import PeerPathSelector
from meshd.core.node.sender import Sender
from meshd.core.swim.core import Swim
from meshd.core.swim.events import DigestSeen, LinkCut, MemberDegraded, StreamProbe, SwimEvent
from meshd.core.wire.codec import encode_message
from meshd.model import HostId


class SwimOutputHandler:
    """Drains a Swim. ``renew_session`` is called if peers seem to reject this host's session."""

    def __init__(
        self,
        *,
        swim: Swim,
        routes: PeerPathSelector,
        direct: DirectPaths,
        peers: PeerTracker,
        pending: PendingWork,
        sender: Sender,
        broadcaster: Broadcaster,
        anti_entropy: AntiEntropy,
        records: RecordMerger,
        hello_schedule: HelloSchedule,
        renew_session: Callable[[str, float], None],
    ) -> None:
        self._swim = swim
        self._routes = routes
        self._direct = direct
        self._peers = peers
        self._pending = pending
        self._sender = sender
        self._broadcaster = broadcaster
        self._anti_entropy = anti_entropy
        self._records = records
        self._hello_schedule = hello_schedule
        self._renew_session = renew_session

    def process(self, now: float) -> None:
        """Process the records, messages and events from the failure detector, until none remain."""
        while self._swim.has_output():
            items = self._swim.take_member_records()
            broadcasts = self._swim.take_broadcast_messages()
            sends = self._swim.take_sends()
            events = self._swim.take_events()
            for item in items:
                self._records.accept(item, None, now)
            for claim, exclude in broadcasts:
                self._broadcaster.flood(claim, exclude)
            for host, message in sends:
                member = self._swim.members.get(host)
                if isinstance(message, msg.Ping) and member is not None and member.state == "failed":
                    # Start a handshake too. If both hosts have restarted, neither knows the other's session,
                    # so the ping cannot be encrypted.
                    self._hello_schedule.start_handshake(self._routes.address_of(member), now)
                self._sender.outbox.queue_urgent(host, encode_message(message))
            for event in events:
                self._handle_event(event, now)

    def _handle_event(self, event: SwimEvent, now: float) -> None:
        if isinstance(event, DigestSeen):
            self._anti_entropy.compare_digest(event.peer, event.digest, now)
            return
        self._pending.settled_until = UNSETTLED
        self._hello_schedule.expedite_next_round(now)
        match event:
            case LinkCut():
                self._routes.check(event.id, now)
                self._pending.events.append(event)
            case StreamProbe():
                self._routes.check(event.target, now)
                self._direct.check(event.target, now)
                if (address := self._peers.address_of(event.target)) is not None:
                    self._pending.events.append(StreamProbeWanted(event.target, address, event.nonce))
            case MemberDegraded(degraded=True):
                self._pending.events.append(event)
                self._note_tcp_only(event.id, now)
            case _:
                self._pending.events.append(event)

    def _note_tcp_only(self, peer: HostId, now: float) -> None:
        """Note a peer that answers over TCP but not UDP, and switch to a new session if that may help.

        If two peers in a row (or the only peer) answer only over TCP, they are probably rejecting this host's
        session. If a new session does not help, the network is at fault, so there is no second switch.
        """
        self._peers.tcp_only.add(peer)
        if len(self._peers.tcp_only) == min(2, len(self._swim.alive_and_suspect_ids()) - 1):
            self._renew_session("no other host accepts this host's UDP datagrams, although TCP works", now)
