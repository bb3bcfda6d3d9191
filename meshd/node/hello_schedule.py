"""Decides which addresses this host sends a HELLO to, and when.

A HELLO starts the handshake with a peer. Until some peer is alive, this host greets the seeds and all known
members. After that it greets only the seeds that are not live members, since that is how two separate
clusters merge. An unanswered HELLO is retried a few times.
"""

from collections.abc import Callable, Mapping, Sequence

from meshd.model import Address, HostId, Rng
from meshd.swim.members import Member, State

JOIN_RETRY_S = 1.0  # how often a host without a live peer sends a HELLO to its seeds
JOIN_TARGETS = 64  # the most addresses that are sent a HELLO in one round
SEED_CHECK_S = 10.0  # how often a HELLO is sent to each seed that is not a live member
HELLO_RETRY_S = 0.2  # first retry delay for an unanswered HELLO; it doubles up to JOIN_RETRY_S


class HelloSchedule:
    """The schedule of HELLOs.

    ``own`` is this host's address, which is never greeted. ``hello`` sends a HELLO. ``unanswered`` is called
    with each address that did not answer one.
    """

    def __init__(
        self,
        own: Address,
        seeds: Sequence[Address],
        rng: Rng,
        now: float,
        hello: Callable[[Address, float], None],
        unanswered: Callable[[Address, float], None],
    ) -> None:
        self.own = own
        self.seeds = tuple(seeds)
        self._rng = rng
        self._hello = hello
        self._unanswered = unanswered
        # For each unanswered address: when the next HELLO is due, and the delay after that retry.
        self._retries: dict[Address, tuple[float, float]] = {}
        self._greeted_at: dict[Address, float] = {}
        self._join_at = now
        self._first = True

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` is due."""
        return min([self._join_at, *(at for at, _ in self._retries.values())])

    def restart(self, now: float) -> None:
        """Greet all hosts again, because this host has a new session."""
        self._greeted_at.clear()
        self._first, self._join_at = True, now

    def hurry(self, now: float) -> None:
        """Bring the next round of HELLOs forward, because a member's state has changed."""
        self._join_at = min(self._join_at, now + JOIN_RETRY_S)

    def greet(self, address: Address, now: float) -> None:
        """Send a HELLO to ``address``, unless one was just sent."""
        if address != self.own and now - self._greeted_at.get(address, -1e9) >= HELLO_RETRY_S:
            self._greeted_at[address] = now
            self._hello(address, now)
            self._retries[address] = (now + HELLO_RETRY_S, 2 * HELLO_RETRY_S)

    def answered(self, address: Address) -> None:
        """Stop greeting ``address``."""
        self._retries.pop(address, None)

    def tick(self, members: Mapping[HostId, Member], now: float) -> None:
        """Send the HELLOs that are due."""
        self.join(members, now)
        for address, (at, wait) in list(self._retries.items()):
            if now >= at:
                self._greeted_at[address] = now
                self._hello(address, now)
                self._unanswered(address, now)
                if wait >= JOIN_RETRY_S:
                    del self._retries[address]  # give up; a later join, probe or message sends a new HELLO
                else:
                    self._retries[address] = (now + wait, 2 * wait)

    def join(self, members: Mapping[HostId, Member], now: float) -> None:
        """Send HELLOs to the seeds that are not live members and, if no peer is alive, to known members."""
        if now < self._join_at:
            return
        alive = {member.address for member in members.values() if member.state == State.ALIVE} - {self.own}
        if alive and not self._first:
            self._join_at = now + SEED_CHECK_S
            targets = [seed for seed in self.seeds if seed not in alive]
        else:
            self._join_at = now + JOIN_RETRY_S
            known = [member.address for member in members.values() if member.state != State.LEFT]
            targets = list(dict.fromkeys([*self.seeds, *known]))
            if len(targets) > JOIN_TARGETS:
                targets = self._rng.sample(targets, JOIN_TARGETS)
        self._first = False
        for address in targets:
            self.greet(address, now)
