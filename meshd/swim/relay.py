"""The helper's side of an indirect probe: ping the target, and relay its ack or send a NACK in time."""

import math

import msgspec

from meshd.config import PROBE_PERIOD_S
from meshd.messages import Message, Nack
from meshd.model import HostId

NACK_AFTER_S = 0.2  # how long a helper waits for the target; the NACK must arrive within the probe period
RELAYS_MAX = 1024  # limit on concurrent indirect probes; enough for 3 per period from each of 300 hosts


class Relay(msgspec.Struct):
    """One PingReq in progress."""

    accuser: HostId
    asked_nonce: int  # the nonce in the requester's PingReq
    target: HostId
    sent: float
    due: float  # when to send the NACK or, after that, to forget the request
    nacked: bool = False


class Relays:
    """The PingReqs being served, by the nonce of this host's own ping."""

    def __init__(self) -> None:
        self._by_nonce: dict[int, Relay] = {}
        self._first = math.inf

    def add(self, nonce: int, accuser: HostId, asked_nonce: int, target: HostId, now: float) -> None:
        """Serve a PingReq. The oldest is forgotten when there are RELAYS_MAX."""
        if len(self._by_nonce) >= RELAYS_MAX:
            del self._by_nonce[next(iter(self._by_nonce))]
        self._by_nonce[nonce] = Relay(accuser, asked_nonce, target, now, now + NACK_AFTER_S)
        self._reckon()

    def ack(self, sender: HostId, nonce: int) -> Relay | None:
        """Process an ack. If it matches a relayed ping, return the PingReq that it completes."""
        relay = self._by_nonce.get(nonce)
        if relay is None or relay.target != sender:
            return None
        del self._by_nonce[nonce]
        self._reckon()
        return relay

    def tick(self, now: float) -> list[tuple[HostId, Message]]:
        """Return the NACKs that are due. A late ack is still relayed for one probe period after the NACK."""
        if now < self._first:
            return []
        sends: list[tuple[HostId, Message]] = []
        for nonce, relay in list(self._by_nonce.items()):
            if relay.due > now:
                continue
            if relay.nacked:
                del self._by_nonce[nonce]
            else:
                sends.append((relay.accuser, Nack(relay.asked_nonce)))
                relay.nacked, relay.due = True, now + PROBE_PERIOD_S
        self._reckon()
        return sends

    def clear(self) -> None:
        """Forget all PingReqs, because this host was paused and has missed their deadlines."""
        self._by_nonce.clear()
        self._reckon()

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` is due, inf if never."""
        return self._first

    def _reckon(self) -> None:
        self._first = min((relay.due for relay in self._by_nonce.values()), default=math.inf)
