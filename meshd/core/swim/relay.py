"""Pings a target on another host's behalf (an indirect probe), and reports an ack or a timeout (NACK)."""

import math

import msgspec

from meshd.config import PROBE_PERIOD_S
from meshd.messages import Message, Nack
from meshd.model import HostId

# How long to wait for the target of an indirect probe before reporting a timeout (NACK); the report must
# arrive within the requester's probe period.
NACK_AFTER_S = 0.2
RELAYS_MAX = 1024  # limit on concurrent indirect probes; enough for 3 per period from each of 300 hosts


class IndirectProbe(msgspec.Struct):
    """One indirect probe that this host is running at another host's request (PingReq)."""

    accuser: HostId
    asked_nonce: int  # the nonce in the requester's PingReq
    target: HostId
    sent: float
    due: float  # when to report a timeout (NACK) or, if that is done, when to forget the request
    nacked: bool = False


class IndirectProbeTable:
    """The indirect probes that this host runs for other hosts, keyed by the nonce of its ping."""

    def __init__(self) -> None:
        self._by_nonce: dict[int, IndirectProbe] = {}
        self._next_due = math.inf

    def add(self, nonce: int, accuser: HostId, asked_nonce: int, target: HostId, now: float) -> None:
        """Track a new indirect probe. If RELAYS_MAX probes are already tracked, the oldest is forgotten."""
        if len(self._by_nonce) >= RELAYS_MAX:
            del self._by_nonce[next(iter(self._by_nonce))]
        self._by_nonce[nonce] = IndirectProbe(accuser, asked_nonce, target, now, now + NACK_AFTER_S)
        self._update_deadline()

    def ack(self, sender: HostId, nonce: int) -> IndirectProbe | None:
        """Return the indirect probe that an ack completes, or None if the ack matches no such probe."""
        relay = self._by_nonce.get(nonce)
        if relay is None or relay.target != sender:
            return None
        del self._by_nonce[nonce]
        self._update_deadline()
        return relay

    def tick(self, now: float) -> list[tuple[HostId, Message]]:
        """Return the timeout reports (NACKs) that are due.

        A late ack is still relayed for one more probe period.
        """
        if now < self._next_due:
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
        self._update_deadline()
        return sends

    def clear(self) -> None:
        """Forget all indirect probes, because this host was paused and has missed their deadlines."""
        self._by_nonce.clear()
        self._update_deadline()

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` is due, inf if never."""
        return self._next_due

    def _update_deadline(self) -> None:
        self._next_due = min((relay.due for relay in self._by_nonce.values()), default=math.inf)
