"""Chooses the relays that this host asks for. No I/O.

A host asks for a relay by listing it in its membership record. The relay then forwards packets, and all hosts
take an address in its prefix. This host cannot know which members reach a lost peer, so it tries them in
turn. Once a relay works, the two hosts exchange their distances to the others, and move to a much nearer one.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence

from meshd.core.swim.members import Member
from meshd.model import RELAYS_MAX, HostId

TRIAL_S = 6.0  # time for a relay to start; WireGuard repeats a lost handshake after 5 s
QUICK_TRIALS = 5
SLOW_TRIAL_S = 60.0  # later trials last longer, because each changes this host's membership record
TRIED_AT_ONCE = 3
# How long a relay stays listed after its last use. The peer's WireGuard may still be sending through it.
LINGER_S = 30.0

# A relay is much nearer than another if it saves this share of the round trip, and this many milliseconds.
SAVED_SHARE, SAVED_MS = 1 / 3, 20
CONFIRM_S = 8.0  # for how long a relay must have been much nearer before it is tried
MOVE_S = 2 * TRIAL_S  # for how long it is tried
# The pause between moves. It doubles with each, so an unreliable or congested relay causes no flapping.
HOLD_MIN_S, HOLD_MAX_S = 60.0, 3600.0


def rank_relays(members: Iterable[Member]) -> list[HostId]:
    """Order possible relays as all hosts do, so that few are needed. Those behind NAT come last."""
    return [m.id for m in sorted(members, key=lambda m: (m.facts.hidden, m.id))]


def candidates_to_try(candidates: Sequence[HostId], searched_s: float) -> list[HostId]:
    """Return the candidates to try after a search of ``searched_s`` seconds. The first is tried alone."""
    if searched_s < TRIAL_S or not candidates:
        return [*candidates[:1]]
    slow_s = max(0.0, searched_s - QUICK_TRIALS * TRIAL_S)
    turn = int((searched_s - slow_s) // TRIAL_S + slow_s // SLOW_TRIAL_S)
    first = (turn - 1) * TRIED_AT_ONCE
    return [candidates[(first + n) % len(candidates)] for n in range(min(TRIED_AT_ONCE, len(candidates)))]


def relay_rtt_ms(relay: Member, current: HostId) -> int:
    """Return the shortest recent round-trip time of the ``current`` relay, and the median of any other.

    The relays are probed at different moments. This bias keeps a spell of congestion on the host's own line
    from making one of them look nearer.
    """
    rtts = sorted(relay.recent_rtts)
    return round(1000 * rtts[0 if relay.id == current else len(rtts) // 2])


def find_much_nearer_relay(current: HostId, own: Mapping[HostId, int], peers: Mapping[HostId, int]) -> HostId:
    """Return a relay that is much nearer than ``current``, or b"".

    ``own`` and ``peers`` hold the round-trip times from this host and from the peer, in milliseconds.
    """
    total = {relay: own[relay] + peers[relay] for relay in own.keys() & peers.keys()}
    if current not in total:
        return b""
    least = min(total.values())
    if total[current] - least < max(SAVED_MS, SAVED_SHARE * total[current]):
        return b""
    # Among relays that are about equally near, both hosts must pick the same, whatever the jitter.
    return min(relay for relay in total if total[relay] - least < SAVED_MS / 2)


class RelaySwitchTrial:
    """Decides when the path to one peer tries a nearer relay."""

    def __init__(self) -> None:
        self._relay: HostId = b""
        self._nearer_since = math.inf
        self._began = -math.inf  # when the latest trial began
        self._hold_s = HOLD_MIN_S

    def suggest(self, relay: HostId, now: float) -> None:
        """Note the latest result of ``find_much_nearer_relay``."""
        self._relay = relay
        self._nearer_since = min(self._nearer_since, now) if relay else math.inf
        if now - self._nearer_since >= CONFIRM_S and now - self._began >= self._hold_s:
            is_repeated = now - self._began < 2 * HOLD_MAX_S
            self._hold_s = min(2 * self._hold_s, HOLD_MAX_S) if is_repeated else HOLD_MIN_S
            self._began = now

    def relay_on_trial(self, now: float) -> HostId:
        """Return the relay to move to as soon as the peer answers there, or b""."""
        is_running = self._nearer_since <= self._began and now - self._began < MOVE_S
        return self._relay if is_running else b""


class RequestedRelays:
    """The relays to list in this host's membership record."""

    def __init__(self, listed: Iterable[HostId], now: float) -> None:
        self._until = dict.fromkeys(listed, now + LINGER_S)

    def deadline(self) -> float:
        """Return when a relay that is no longer needed is due to be dropped."""
        return min(self._until.values(), default=math.inf)

    def update(self, used: Collection[HostId], tried: Collection[HostId], now: float) -> tuple[HostId, ...]:
        """Return the list, sorted. If it is too long, relays that are in use are kept first."""
        needed = {*used, *tried}
        lingering = {relay: min(until, now + LINGER_S) for relay, until in self._until.items() if until > now}
        until = lingering | dict.fromkeys(needed, math.inf)
        kept = sorted(until, key=lambda relay: (relay not in used, -until[relay], relay))[:RELAYS_MAX]
        self._until = {relay: until[relay] for relay in kept}
        return tuple(sorted(kept))
